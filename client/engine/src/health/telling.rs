//! Presents the problems as notices: once for each, again as a reminder, and once when all is well again.
//!
//! What it remembers between two looks also feeds the ping and the agent's metrics.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::notice::{Channel, Notice, Targets, Urgency};
use potluck_proto::text::gauges::{Gauges, label};
use potluck_proto::verdict::Answer;
use serde::{Deserialize, Serialize};

use super::facts::Status;
use super::policy::{Effect, ProblemKind};
use super::problem::{Problem, Witness};
use crate::nightly::{AgentFile, Cause, HOUR_MS, Journal, MINUTE_MS, Outcome};

/// The time between two looks at the cluster, and between two looks at the journal while anything is pending.
const SURVEY_MS: u64 = 6 * HOUR_MS;
const GLANCE_MS: u64 = 15 * MINUTE_MS;

/// The time between two looks at the cluster after one without a Yes. A friend may be up only in the evening.
const RESURVEY_MS: u64 = HOUR_MS;

/// Most problems of one kind in a notice.
const TOLD_OF_A_KIND: usize = 12;

/// The result of one look.
#[derive(Debug, Default)]
pub struct Findings {
    problems: BTreeMap<ProblemKind, Vec<Problem>>,
    /// The witnesses that have answered in full.
    heard: BTreeSet<Witness>,
    revision: u64,
    /// The nodes' time, if this computer's clock is wrong. Reminders go by it, so that a jump brings none.
    true_ms: Option<u64>,
}

impl Findings {
    /// Those of a status.
    #[must_use]
    pub fn of(status: &Status) -> Self {
        let mut found = Self { revision: status.local.journal.as_ref().map_or(0, |it| it.revision), ..Self::default() };
        found.add(status);
        found
    }

    /// Adds those of a status.
    pub fn add(&mut self, status: &Status) {
        self.true_ms = status.chores.true_ms;
        for problem in status.problems() {
            self.problems.entry(problem.kind).or_default().push(problem);
        }
        let heard = [
            (Witness::Computer, true),
            (Witness::Nodes, status.answer_on_stored().answer != Answer::Unknown),
            (Witness::Vault, status.backups.is_some()),
            (Witness::History, status.guard.as_ref().is_some_and(|guard| guard.searched)),
        ];
        // No witness will answer a replaced computer again.
        let is_final = self.problems.contains_key(&ProblemKind::Replaced);
        self.heard
            .extend(heard.into_iter().filter_map(|(witness, is_heard)| (is_heard || is_final).then_some(witness)));
    }

    fn ends(&self, kind: ProblemKind, witness: Option<Witness>) -> bool {
        // Released versions have noted no witness.
        let witness = witness.unwrap_or(if kind <= ProblemKind::Careful { Witness::Nodes } else { Witness::Computer });
        let is_hidden = kind == ProblemKind::Careful && self.problems.contains_key(&ProblemKind::No);
        self.heard.contains(&witness) && !self.problems.contains_key(&kind) && !is_hidden
    }
}

/// What the agent has seen and told. Times are milliseconds since 1970.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Told {
    looked_ms: u64,
    /// That of the journal then.
    revision: u64,
    /// When the cluster was last asked.
    surveyed_ms: u64,
    /// That has given no verdict, as in the first seconds after waking.
    is_unsure: bool,
    /// Where notices go, also while the settings cannot be read.
    pub targets: Targets,
    open: BTreeMap<ProblemKind, OpenProblem>,
    /// When each kind was last told, and its event then.
    last: BTreeMap<ProblemKind, (u64, u64)>,
    /// Bad news has gone out, and no good news since.
    owes_relief: bool,
    /// The notices that have not been delivered: at most one for each cause and channel.
    pub outbox: Vec<Letter>,
    /// Since when there are nodes for a spare copy of data that has none.
    pub spreadable_ms: Option<u64>,
}

/// The problems of one kind that held at the last look.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct OpenProblem {
    text: String,
    witness: Option<Witness>,
    event: u64,
    since_ms: Option<u64>,
    /// When it was last seen, and for how long in all. Time in which this machine was off counts little.
    seen_ms: u64,
    lasted_ms: u64,
    /// Its wait is over.
    #[serde(rename = "is_ripe")]
    has_delay_elapsed: bool,
}

/// A notice on its way.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Letter {
    /// Its way.
    pub channel: Channel,
    /// What it says.
    pub notice: Notice,
    /// How much it may disturb. Released versions have not noted that.
    pub urgency: Option<Urgency>,
    /// Why the last try has failed.
    pub failure: Option<String>,
}

impl AgentFile for Told {
    const FILE: &str = "agent.told";
}

impl Told {
    /// Whether the cluster should be asked.
    #[must_use]
    pub fn is_survey_due(&self, journal: &Journal, now_ms: u64) -> bool {
        let remote = || self.open.iter().filter(|(_, open)| open.witness != Some(Witness::Computer));
        let is_unsure =
            self.is_unsure || remote().any(|(_, open)| open.witness == Some(Witness::Nodes) && !open.has_delay_elapsed);
        let age = now_ms.abs_diff(if self.surveyed_ms == 0 { journal.since_ms } else { self.surveyed_ms });
        let has_backed_up = journal.succeeded_ms.is_some_and(|ms| self.surveyed_ms < ms && ms <= now_ms);
        // A backup may have ended these, and the notice of a backup without room says how much is left.
        let may_have_changed = remote()
            .any(|(kind, _)| kind.policy().effect != Effect::None || *kind == ProblemKind::Room)
            || journal.runs.last().is_some_and(|run| run.outcome == Outcome::Crowded);
        age >= SURVEY_MS || (is_unsure && age >= RESURVEY_MS) || ((is_unsure || may_have_changed) && has_backed_up)
    }

    /// Notes that the cluster was asked, with this result.
    pub fn surveyed(&mut self, findings: &Findings, now_ms: u64) {
        self.surveyed_ms = now_ms;
        self.is_unsure = !findings.heard.contains(&Witness::Nodes);
    }

    /// Sets the targets. If one is new, all that holds is told again.
    pub fn aim(&mut self, targets: Targets) {
        if targets.channels().iter().any(|channel| !self.targets.channels().contains(channel)) {
            self.last.clear();
        }
        self.targets = targets;
    }

    /// Whether it is time for a look, with or without the cluster.
    #[must_use]
    pub fn is_look_due(&self, journal: &Journal, now_ms: u64) -> bool {
        let has_news = journal.revision != self.revision;
        let is_pending = !self.outbox.is_empty()
            || self.open.iter().any(|(kind, open)| !open.has_delay_elapsed && kind.policy().wait_ms == HOUR_MS);
        has_news || self.is_survey_due(journal, now_ms) || (is_pending && now_ms.abs_diff(self.looked_ms) >= GLANCE_MS)
    }

    fn delay_elapsed(&self) -> impl DoubleEndedIterator<Item = (ProblemKind, &OpenProblem)> {
        self.open.iter().filter(|(_, open)| open.has_delay_elapsed).map(|(kind, open)| (*kind, open))
    }

    /// The causes that hold and have lasted, the worst first, each with the sentences of its worst problem.
    pub fn causes(&self) -> impl Iterator<Item = (Cause, &str)> {
        BTreeMap::from_iter(self.delay_elapsed().rev().map(|(kind, open)| (kind.policy().cause, &open.text[..])))
            .into_iter()
    }

    /// When each kind of problem that holds was first seen.
    #[must_use]
    pub fn first_seen_ms(&self) -> BTreeMap<ProblemKind, u64> {
        self.open.iter().filter_map(|(kind, open)| Some((*kind, open.since_ms?))).collect()
    }

    /// Whether the ping reports a failure.
    #[must_use]
    pub fn fails_ping(&self) -> bool {
        self.delay_elapsed().any(|(kind, _)| kind.policy().fails_ping)
    }

    /// Adds the series of the problems and the notices.
    pub fn add_metrics(&self, gauges: &mut Gauges) {
        let kinds = self.open.keys().map(|kind| (label("kind", kind.policy().name), 1));
        gauges.add("problem", "1 for each kind of problem at the last look", kinds);
        let causes = self.causes().map(|(cause, _)| (label("cause", cause.words().0), 1));
        gauges.add("trouble", "1 for each cause of a notice", causes);
        gauges.one("undelivered_notices", "Notices that wait for their channel", self.outbox.len() as u64);
    }

    /// Whether a cause holds, and its notice has gone out in at least one of the ways that are set up.
    #[must_use]
    pub fn has_told(&self, cause: Cause) -> bool {
        self.told_event(cause).is_some()
    }

    /// The same, with the newest event that the notice has covered.
    #[must_use]
    pub fn told_event(&self, cause: Cause) -> Option<u64> {
        let ways = self.targets.channels().into_iter().filter(|channel| *channel != Channel::Ping).count();
        let waiting = self.outbox.iter().filter(|letter| letter.notice.cause == cause.words().0).count();
        let kinds = self.open.keys().filter(|kind| kind.policy().cause == cause && waiting < ways.max(1));
        kinds.filter_map(|kind| self.last.get(kind)).map(|(_, event)| *event).max()
    }

    /// Takes a look in, and fills the outbox for these channels. `sender` names this machine.
    pub fn judge(&mut self, findings: Findings, channels: &[Channel], sender: &str, now_ms: u64) {
        let true_ms = findings.true_ms.unwrap_or(now_ms);
        let due = self.take_in(findings, now_ms);
        let holding = Vec::from_iter(self.causes().map(|(cause, _)| cause.words().0));
        self.outbox.retain(|it| {
            channels.contains(&it.channel) && (it.notice.is_good || holding.contains(&&it.notice.cause[..]))
        });
        let notice = |(cause, title): (&str, &str), text, is_good| Notice {
            cause: cause.into(),
            title: format!("Potluck on {sender}: {title}"),
            text,
            is_good,
        };
        // One notice tells all problems of its cause, so their reminders come together too.
        for cause in due {
            let mut texts = Vec::new();
            let mut urgency = Urgency::Normal;
            for (kind, open) in self.open.iter_mut().filter(|(kind, _)| kind.policy().cause == cause) {
                // Friends who only sleep are not worth a mention.
                if !open.has_delay_elapsed && open.witness != Some(Witness::Computer) {
                    continue;
                }
                open.has_delay_elapsed = true;
                self.last.insert(*kind, (true_ms, open.event));
                self.owes_relief |= !kind.is_lesser();
                urgency = urgency.max(kind.policy().urgency);
                texts.push(open.text.clone());
            }
            self.post(&notice(cause.words(), texts.join(" "), false), urgency, channels);
        }
        self.owes_relief &= !self.open.contains_key(&ProblemKind::Replaced);
        if self.owes_relief && self.open.keys().all(|kind| kind.is_lesser()) {
            self.owes_relief = false;
            let rest: String = self.causes().map(|(cause, _)| format!(" But {}.", cause.words().1)).collect();
            let text = format!("The trouble with your backups is over.{rest}");
            self.post(&notice(("well", "all is well again"), text, true), Urgency::Normal, channels);
        }
    }

    /// Brings the open problems up to date. Returns the causes whose notice is due.
    pub fn take_in(&mut self, findings: Findings, now_ms: u64) -> BTreeSet<Cause> {
        self.looked_ms = now_ms;
        self.revision = findings.revision;
        self.open.retain(|kind, open| !findings.ends(*kind, open.witness));
        self.last.retain(|kind, _| self.open.contains_key(kind) || kind.is_lesser());
        let true_ms = findings.true_ms.unwrap_or(now_ms);
        let mut due = BTreeSet::new();
        for (kind, problems) in findings.problems {
            let open = self.open.entry(kind).or_insert(OpenProblem { seen_ms: now_ms, ..OpenProblem::default() });
            open.lasted_ms = open.lasted_ms.saturating_add(now_ms.saturating_sub(open.seen_ms).min(2 * SURVEY_MS));
            open.seen_ms = now_ms;
            open.since_ms = problems.iter().map(|it| it.since_ms).min();
            open.text = Vec::from_iter(problems.iter().take(TOLD_OF_A_KIND).map(Problem::notice)).join(" ");
            open.witness = problems.iter().map(|it| it.witness).max();
            open.event = problems.iter().map(|it| it.event).max().unwrap_or(0);
            open.has_delay_elapsed |= problems.iter().any(|it| open.lasted_ms >= it.wait_ms);
            let is_due =
                |(ms, event): &(u64, u64)| true_ms.abs_diff(*ms) >= kind.policy().reminder_ms || open.event > *event;
            if open.has_delay_elapsed && self.last.get(&kind).is_none_or(is_due) {
                due.insert(kind.policy().cause);
            }
        }
        due
    }

    fn post(&mut self, notice: &Notice, urgency: Urgency, channels: &[Channel]) {
        self.outbox.retain(|letter| letter.notice.cause != notice.cause && !letter.notice.is_good);
        // The ping follows each backup instead.
        for channel in channels.iter().copied().filter(|channel| *channel != Channel::Ping) {
            self.outbox.push(Letter { channel, notice: notice.clone(), urgency: Some(urgency), failure: None });
        }
    }
}
