//! Decides which notifications the agent sends: one when a problem has lasted long enough, a reminder at intervals, and
//! one when all is well again.
//!
//! The agent runs health *checks*. A *survey* is a check that also queries the cluster. The state between checks is
//! kept in `agent.told`, which also feeds the agent's metrics and its *ping* to a monitoring service.
//!
//! A problem is *open* from the check that finds it until a check shows that it is resolved. Each kind of problem has a
//! *cause*, which is the topic of its notification; the open problems of one cause share a notification. A problem's
//! *event* number increases with each new occurrence, which is then notified without waiting for the reminder.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::notification::{Notification, NotificationChannel, NotificationTargets, Urgency};
use potluck_proto::text::gauges::{Gauges, label};
use potluck_proto::time_units::{HOUR_MS, MINUTE_MS};
use potluck_proto::verdict::SafetyAnswer;
use serde::{Deserialize, Serialize};

use super::facts::HealthStatus;
use super::policy::{Effect, ProblemKind};
use super::problem::{FactSource, Problem};
use crate::nightly::{AgentFile, AgentJournal, NotificationCause, RunOutcome};

/// The interval between two surveys.
const SURVEY_INTERVAL_MS: u64 = 6 * HOUR_MS;

/// The interval between two local checks while a notification is pending.
const PENDING_CHECK_INTERVAL_MS: u64 = 15 * MINUTE_MS;

/// The shorter interval between surveys while the nodes give no verdict, or report a problem that has not been notified
/// yet. A friend's node may be up only in the evening.
const SURVEY_RETRY_INTERVAL_MS: u64 = HOUR_MS;

/// The maximum number of problems of one kind in a notification.
const MAX_PROBLEMS_PER_KIND: usize = 12;

/// The result of one health check.
#[derive(Debug, Default)]
pub struct HealthFindings {
    problems: BTreeMap<ProblemKind, Vec<Problem>>,
    /// The sources of facts (this computer, the nodes, the vault, its history) that have answered completely.
    answered: BTreeSet<FactSource>,
    /// The revision of the agent's journal at the time of the check.
    revision: u64,
    /// The nodes' time, if this computer's clock is wrong. Reminders use it, so that a clock jump triggers none.
    true_ms: Option<u64>,
}

impl HealthFindings {
    /// Collects the problems of a status.
    #[must_use]
    pub fn of(status: &HealthStatus) -> Self {
        let mut found =
            Self { revision: status.local.journal.as_ref().map_or(0, |journal| journal.revision), ..Self::default() };
        found.add(status);
        found
    }

    /// Adds the problems of another status.
    pub(crate) fn add(&mut self, status: &HealthStatus) {
        self.true_ms = status.maintenance.corrected_time_ms;
        for problem in status.problems() {
            self.problems.entry(problem.kind).or_default().push(problem);
        }
        let answered = [
            (FactSource::Computer, true),
            (FactSource::Nodes, status.answer_on_stored().answer != SafetyAnswer::Unknown),
            (FactSource::Vault, status.backups.is_some()),
            (FactSource::History, status.guard.as_ref().is_some_and(|guard| guard.searched)),
        ];
        // A computer that another has replaced will never reach the sources again, so count them all as answered.
        let is_final = self.problems.contains_key(&ProblemKind::Replaced);
        for (witness, has_answered) in answered {
            if has_answered || is_final {
                self.answered.insert(witness);
            }
        }
    }

    /// Whether this check shows that an open problem is resolved: the problem is gone, and its source of facts,
    /// `witness`, has answered.
    fn resolves(&self, kind: ProblemKind, witness: Option<FactSource>) -> bool {
        let witness = witness.unwrap_or_else(|| super::legacy::default_fact_source(kind));
        // A verdict of No hides a Careful that may still apply.
        let is_hidden = kind == ProblemKind::Careful && self.problems.contains_key(&ProblemKind::No);
        self.answered.contains(&witness) && !self.problems.contains_key(&kind) && !is_hidden
    }
}

/// The problems that the agent has seen, and the notifications about them. Times are milliseconds since 1970.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NotificationState {
    /// The time of the last check.
    #[serde(rename = "looked_ms")]
    checked_ms: u64,
    /// The revision of the agent's journal at the last check.
    revision: u64,
    /// The time of the last survey.
    surveyed_ms: u64,
    /// The last survey got no verdict, as happens in the first seconds after waking.
    is_unsure: bool,
    /// Where notifications go. This copy works even while the settings cannot be read.
    pub targets: NotificationTargets,
    /// The problems that are not known to be resolved.
    open: BTreeMap<ProblemKind, OpenProblem>,
    /// The time and the event number of the last notification of each kind.
    last: BTreeMap<ProblemKind, (u64, u64)>,
    /// A problem has been reported, and "all is well again" has not been sent since.
    #[serde(rename = "owes_relief")]
    needs_all_clear: bool,
    /// The undelivered notifications: at most one for each cause and channel.
    pub outbox: Vec<PendingNotification>,
    /// Since when the cluster has had enough nodes to add redundancy to data that has none.
    pub spreadable_ms: Option<u64>,
}

/// The problems of one kind that existed at the last check.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct OpenProblem {
    /// The text for the notification.
    text: String,
    /// The source of facts that must answer before the problem can count as resolved.
    witness: Option<FactSource>,
    /// The highest event number of these problems.
    event: u64,
    since_ms: Option<u64>,
    /// When it was last seen, and its total duration. Long gaps between checks count only in part.
    seen_ms: u64,
    lasted_ms: u64,
    /// It has lasted long enough for a notification.
    #[serde(rename = "is_ripe")]
    has_delay_elapsed: bool,
}

/// A notification that has not been delivered yet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PendingNotification {
    /// The channel to send it through.
    pub channel: NotificationChannel,
    /// The content.
    pub notice: Notification,
    /// The priority; `None` if an older version has queued it.
    pub urgency: Option<Urgency>,
    /// Why the last attempt to send it failed.
    pub failure: Option<String>,
}

impl AgentFile for NotificationState {
    const FILE: &str = "agent.told";
}

impl NotificationState {
    /// Whether the next check should query the cluster.
    #[must_use]
    pub fn is_survey_due(&self, journal: &AgentJournal, now_ms: u64) -> bool {
        let remote = || self.open.iter().filter(|(_, open)| open.witness != Some(FactSource::Computer));
        let is_unsure = self.is_unsure
            || remote().any(|(_, open)| open.witness == Some(FactSource::Nodes) && !open.has_delay_elapsed);
        let age = now_ms.abs_diff(if self.surveyed_ms == 0 { journal.since_ms } else { self.surveyed_ms });
        let has_backed_up = journal.succeeded_ms.is_some_and(|ms| self.surveyed_ms < ms && ms <= now_ms);
        // A backup may have resolved these problems, and a notification about a full quota must state the free space.
        let may_have_changed = remote()
            .any(|(kind, _)| kind.policy().effect != Effect::None || *kind == ProblemKind::Room)
            || journal.runs.last().is_some_and(|run| run.outcome == RunOutcome::OutOfSpace);
        age >= SURVEY_INTERVAL_MS
            || (is_unsure && age >= SURVEY_RETRY_INTERVAL_MS)
            || ((is_unsure || may_have_changed) && has_backed_up)
    }

    /// Records that a survey has been made, with this result.
    pub fn record_survey(&mut self, findings: &HealthFindings, now_ms: u64) {
        self.surveyed_ms = now_ms;
        self.is_unsure = !findings.answered.contains(&FactSource::Nodes);
    }

    /// Sets the notification targets. If a channel is new, all open problems are reported again.
    pub fn set_targets(&mut self, targets: NotificationTargets) {
        if targets.channels().iter().any(|channel| !self.targets.channels().contains(channel)) {
            self.last.clear();
        }
        self.targets = targets;
    }

    /// Whether a check is due, with or without a survey.
    #[must_use]
    pub fn is_check_due(&self, journal: &AgentJournal, now_ms: u64) -> bool {
        let has_news = journal.revision != self.revision;
        let is_pending = !self.outbox.is_empty()
            // A problem whose delay is one hour is checked more often, so that its notification is not late.
            || self.open.iter().any(|(kind, open)| !open.has_delay_elapsed && kind.policy().wait_ms == HOUR_MS);
        has_news
            || self.is_survey_due(journal, now_ms)
            || (is_pending && now_ms.abs_diff(self.checked_ms) >= PENDING_CHECK_INTERVAL_MS)
    }

    /// Returns the open problems that have lasted long enough for a notification.
    fn notifiable(&self) -> impl DoubleEndedIterator<Item = (ProblemKind, &OpenProblem)> {
        self.open.iter().filter(|(_, open)| open.has_delay_elapsed).map(|(kind, open)| (*kind, open))
    }

    /// Returns the causes of the problems that have lasted long enough, worst first, each with its worst problem's
    /// text.
    pub fn causes(&self) -> impl Iterator<Item = (NotificationCause, &str)> {
        BTreeMap::from_iter(self.notifiable().rev().map(|(kind, open)| (kind.policy().cause, &open.text[..])))
            .into_iter()
    }

    /// Returns when each kind of open problem was first seen.
    #[must_use]
    pub fn first_seen_ms(&self) -> BTreeMap<ProblemKind, u64> {
        self.open.iter().filter_map(|(kind, open)| Some((*kind, open.since_ms?))).collect()
    }

    /// Whether the ping to the monitoring service should report a failure.
    #[must_use]
    pub fn fails_ping(&self) -> bool {
        self.notifiable().any(|(kind, _)| kind.policy().fails_ping)
    }

    /// Adds the metrics about problems and notifications.
    pub fn add_metrics(&self, gauges: &mut Gauges) {
        let kinds = self.open.keys().map(|kind| (label("kind", kind.policy().name), 1));
        gauges.add("problem", "1 for each kind of problem at the last look", kinds);
        let causes = self.causes().map(|(cause, _)| (label("cause", cause.name_and_title().0), 1));
        gauges.add("trouble", "1 for each cause of a notice", causes);
        gauges.one("undelivered_notices", "Notices that wait for their channel", self.outbox.len() as u64);
    }

    /// Whether a cause is open, and its notification has been delivered through at least one channel.
    #[must_use]
    pub fn has_notified(&self, cause: NotificationCause) -> bool {
        self.notified_event(cause).is_some()
    }

    /// Like `has_notified`, but returns the newest event that the notification has covered.
    #[must_use]
    pub fn notified_event(&self, cause: NotificationCause) -> Option<u64> {
        // The notification has been delivered if it is waiting on fewer channels than are configured.
        let channel_count =
            self.targets.channels().into_iter().filter(|channel| *channel != NotificationChannel::Ping).count();
        let waiting = self.outbox.iter().filter(|pending| pending.notice.cause == cause.name_and_title().0).count();
        let kinds = self.open.keys().filter(|kind| kind.policy().cause == cause && waiting < channel_count.max(1));
        kinds.filter_map(|kind| self.last.get(kind)).map(|(_, event)| *event).max()
    }

    /// Records a check, and queues the notifications that are due on `channels`. `sender` is this computer's name.
    pub fn process_check(
        &mut self,
        findings: HealthFindings,
        channels: &[NotificationChannel],
        sender: &str,
        now_ms: u64,
    ) {
        let true_ms = findings.true_ms.unwrap_or(now_ms);
        let due = self.update_problems(findings, now_ms);
        // Drop the queued notifications whose channel was removed, or whose problem is resolved.
        let open_causes = Vec::from_iter(self.causes().map(|(cause, _)| cause.name_and_title().0));
        self.outbox.retain(|pending| {
            channels.contains(&pending.channel)
                && (pending.notice.is_good || open_causes.contains(&&pending.notice.cause[..]))
        });
        let notice = |(cause, title): (&str, &str), text, is_good| Notification {
            cause: cause.into(),
            title: format!("Potluck on {sender}: {title}"),
            text,
            is_good,
        };

        // One notification covers all problems of its cause, so their reminders are sent together too.
        for cause in due {
            let mut texts = Vec::new();
            let mut urgency = Urgency::Normal;
            for (kind, open) in self.open.iter_mut().filter(|(kind, _)| kind.policy().cause == cause) {
                // Omit remote problems that are still within their delay: the nodes may only be asleep.
                if !open.has_delay_elapsed && open.witness != Some(FactSource::Computer) {
                    continue;
                }
                open.has_delay_elapsed = true;
                self.last.insert(*kind, (true_ms, open.event));
                self.needs_all_clear |= !kind.is_minor();
                urgency = urgency.max(kind.policy().urgency);
                texts.push(open.text.clone());
            }
            self.enqueue(&notice(cause.name_and_title(), texts.join(" "), false), urgency, channels);
        }

        // Send "all is well again" once only minor problems remain, but never from a computer that has been replaced.
        self.needs_all_clear &= !self.open.contains_key(&ProblemKind::Replaced);
        if self.needs_all_clear && self.open.keys().all(|kind| kind.is_minor()) {
            self.needs_all_clear = false;
            let rest: String = self.causes().map(|(cause, _)| format!(" But {}.", cause.name_and_title().1)).collect();
            let text = format!("The trouble with your backups is over.{rest}");
            self.enqueue(&notice(("well", "all is well again"), text, true), Urgency::Normal, channels);
        }
    }

    /// Updates the open problems from a check. Returns the causes whose notification is due.
    pub fn update_problems(&mut self, findings: HealthFindings, now_ms: u64) -> BTreeSet<NotificationCause> {
        self.checked_ms = now_ms;
        self.revision = findings.revision;
        self.open.retain(|kind, open| !findings.resolves(*kind, open.witness));
        // Keep the last notification of a resolved minor problem, so that it is not notified again each time it
        // returns.
        self.last.retain(|kind, _| self.open.contains_key(kind) || kind.is_minor());
        let true_ms = findings.true_ms.unwrap_or(now_ms);
        let mut due = BTreeSet::new();
        for (kind, problems) in findings.problems {
            let open = self.open.entry(kind).or_insert(OpenProblem { seen_ms: now_ms, ..OpenProblem::default() });
            open.lasted_ms =
                open.lasted_ms.saturating_add(now_ms.saturating_sub(open.seen_ms).min(2 * SURVEY_INTERVAL_MS));
            open.seen_ms = now_ms;
            open.since_ms = problems.iter().map(|problem| problem.since_ms).min();
            open.text =
                Vec::from_iter(problems.iter().take(MAX_PROBLEMS_PER_KIND).map(Problem::notification)).join(" ");
            open.witness = problems.iter().map(|problem| problem.source).max();
            open.event = problems.iter().map(|problem| problem.event).max().unwrap_or(0);
            open.has_delay_elapsed |= problems.iter().any(|problem| open.lasted_ms >= problem.wait_ms);
            let is_due =
                |(ms, event): &(u64, u64)| true_ms.abs_diff(*ms) >= kind.policy().reminder_ms || open.event > *event;
            if open.has_delay_elapsed && self.last.get(&kind).is_none_or(is_due) {
                due.insert(kind.policy().cause);
            }
        }
        due
    }

    /// Queues a notification on each channel. It replaces an undelivered one of the same cause, and any "all is well".
    fn enqueue(&mut self, notice: &Notification, urgency: Urgency, channels: &[NotificationChannel]) {
        self.outbox.retain(|pending| pending.notice.cause != notice.cause && !pending.notice.is_good);
        // The ping is sent after each backup instead.
        for channel in channels.iter().copied().filter(|channel| *channel != NotificationChannel::Ping) {
            self.outbox.push(PendingNotification {
                channel,
                notice: notice.clone(),
                urgency: Some(urgency),
                failure: None,
            });
        }
    }
}
