//! Decides which notices go out: once for each cause, again as a reminder, and once when all is well again.

use std::collections::BTreeMap;

use potluck_proto::notice::{Channel, Notice, Targets};
use serde::{Deserialize, Serialize};

use super::{AgentFile, Cause, DAY_MS, Findings, HOUR_MS, Journal, MINUTE_MS, Outcome};

/// The time between two looks at the cluster, and between two looks at the journal while anything is pending.
const SURVEY_MS: u64 = 6 * HOUR_MS;
const GLANCE_MS: u64 = 15 * MINUTE_MS;

/// The time between two looks at the cluster after one without a Yes. A friend may be up only in the evening.
const RESURVEY_MS: u64 = HOUR_MS;

/// What the agent has seen and told. Times are milliseconds since 1970.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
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
    open: BTreeMap<Cause, Open>,
    /// When each cause was last told, and the time of its event.
    last: BTreeMap<Cause, (u64, u64)>,
    /// Bad news has gone out, and no good news since.
    owes_relief: bool,
    /// The notices that have not been delivered: at most one for each cause and channel.
    pub outbox: Vec<Letter>,
    /// Since when there are nodes for a spare copy of data that has none.
    pub spreadable_ms: Option<u64>,
}

/// A cause that held at the last look.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Open {
    text: String,
    /// When it was last seen, and for how long in all. Time in which this machine was off counts little.
    seen_ms: u64,
    lasted_ms: u64,
    is_ripe: bool,
}

/// A notice on its way.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Letter {
    /// Its way.
    pub channel: Channel,
    /// What it says.
    pub notice: Notice,
    /// Why the last try has failed.
    pub failure: Option<String>,
}

impl Cause {
    /// A lesser cause may come and go, and is told no more often than its reminder. It does not hold back "all is
    /// well".
    fn is_lesser(self) -> bool {
        !matches!(self, Self::No | Self::Failed | Self::Overdue | Self::Careful | Self::Upkeep)
    }

    fn reminder_ms(self) -> u64 {
        match self {
            Self::Version => 365 * DAY_MS,
            Self::LeftOut | Self::Sheet | Self::Joined | Self::Words | Self::Copy => 30 * DAY_MS,
            _ => 7 * DAY_MS,
        }
    }
}

impl AgentFile for Told {
    const FILE: &str = "agent.told";
}

impl Told {
    /// Whether the cluster should be asked.
    #[must_use]
    pub fn is_survey_due(&self, journal: &Journal, now_ms: u64) -> bool {
        let is_unsure = self.is_unsure
            || [Cause::No, Cause::Careful].iter().any(|cause| self.open.get(cause).is_some_and(|open| !open.is_ripe));
        let age = now_ms.abs_diff(if self.surveyed_ms == 0 { journal.since_ms } else { self.surveyed_ms });
        let has_backed_up = journal.succeeded_ms.is_some_and(|ms| self.surveyed_ms < ms && ms <= now_ms);
        let had_no_room = self.open.contains_key(&Cause::Room)
            || journal.runs.last().is_some_and(|run| run.outcome == Outcome::Crowded);
        age >= SURVEY_MS || (is_unsure && age >= RESURVEY_MS) || ((is_unsure || had_no_room) && has_backed_up)
    }

    /// Notes that the cluster was asked, with this result.
    pub fn surveyed(&mut self, findings: &Findings, now_ms: u64) {
        (self.surveyed_ms, self.is_unsure) = (now_ms, !findings.causes.contains_key(&Cause::No));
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
        let is_pending = !self.outbox.is_empty() || self.open.get(&Cause::Overdue).is_some_and(|open| !open.is_ripe);
        has_news || self.is_survey_due(journal, now_ms) || (is_pending && now_ms.abs_diff(self.looked_ms) >= GLANCE_MS)
    }

    /// The causes that hold and have lasted, the worst first, each with its sentences.
    pub fn causes(&self) -> impl Iterator<Item = (Cause, &str)> {
        self.open.iter().filter(|(_, open)| open.is_ripe).map(|(cause, open)| (*cause, &open.text[..]))
    }

    /// Whether a cause holds, and its notice has gone out in at least one of the ways that are set up.
    #[must_use]
    pub fn has_told(&self, cause: Cause) -> bool {
        let ways = self.targets.channels().into_iter().filter(|channel| *channel != Channel::Ping).count();
        let waiting = self.outbox.iter().filter(|letter| letter.notice.cause == cause.words().0).count();
        self.open.contains_key(&cause) && self.last.contains_key(&cause) && waiting < ways.max(1)
    }

    /// Takes a look in, and fills the outbox for these channels. `sender` names this machine.
    pub fn judge(&mut self, findings: Findings, channels: &[Channel], sender: &str, now_ms: u64) {
        (self.looked_ms, self.revision) = (now_ms, findings.revision);
        let notice = |(cause, title): (&str, &str), text, is_good| Notice {
            cause: cause.into(),
            title: format!("Potluck on {sender}: {title}"),
            text,
            is_good,
        };
        let mut notices = Vec::new();
        for (cause, finding) in findings.causes {
            let Some(finding) = finding else {
                self.open.remove(&cause);
                self.last.retain(|other, _| *other != cause || cause.is_lesser());
                self.outbox.retain(|letter| letter.notice.cause != cause.words().0);
                continue;
            };
            let open = self.open.entry(cause).or_insert(Open { seen_ms: now_ms, ..Open::default() });
            open.lasted_ms = open.lasted_ms.saturating_add(now_ms.saturating_sub(open.seen_ms).min(2 * SURVEY_MS));
            (open.seen_ms, open.text) = (now_ms, finding.text.clone());
            open.is_ripe |= open.lasted_ms >= finding.patience_ms;
            let is_due = |(ms, event_ms): &(u64, u64)| {
                now_ms.abs_diff(*ms) >= cause.reminder_ms() || finding.event_ms > *event_ms
            };
            if open.is_ripe && self.last.get(&cause).is_none_or(is_due) {
                self.last.insert(cause, (now_ms, finding.event_ms));
                self.owes_relief |= !cause.is_lesser();
                notices.push(notice(cause.words(), finding.text, false));
            }
        }
        if self.owes_relief && self.open.keys().all(|cause| cause.is_lesser()) {
            self.owes_relief = false;
            let rest: String = self.causes().map(|(cause, _)| format!(" But {}.", cause.words().1)).collect();
            notices.push(notice(
                ("well", "all is well again"),
                format!("The trouble with your backups is over.{rest}"),
                true,
            ));
        }
        for notice in notices {
            self.outbox.retain(|letter| letter.notice.cause != notice.cause && !letter.notice.is_good);
            // A ping says only how each backup has gone.
            let channels = channels.iter().filter(|channel| **channel != Channel::Ping);
            self.outbox.extend(channels.map(|channel| Letter {
                channel: *channel,
                notice: notice.clone(),
                failure: None,
            }));
        }
        self.outbox.retain(|letter| channels.contains(&letter.channel));
    }
}
