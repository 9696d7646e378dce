//! Turns a journal and a status into the things that a person should hear. No sentence here names a file.

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_proto::verdict::Answer;

use super::{Cause, DAY_MS, HOUR_MS, Hold, Journal, Outcome};
use crate::human;
use crate::session::Copies;
use crate::tasks::housekeeping::{Chores, WARNING_DAYS};
use crate::tasks::status::newcomers::Newcomer;
use crate::tasks::status::{OVERDUE_MS, Reports, Status};

/// A machine that wakes gets so long to catch up before its backup counts as overdue.
const CATCH_UP_MS: u64 = HOUR_MS;

/// A friend who is away for less is only sleeping. While all are up, repair gets the shorter time.
const SLEEP_MS: u64 = 4 * DAY_MS;
const REPAIR_MS: u64 = 6 * HOUR_MS;

/// For so long a machine's arrival is news.
const NEWS_MS: u64 = 7 * DAY_MS;

/// The time between two tests of the paper.
const YEAR_MS: u64 = 365 * DAY_MS;

const SEE: &str = "'potluck open' says more.";

const MORE_ROOM: &str = "Give more space with 'potluck join --space', ask for a larger quota, or keep less.";

/// A cause that holds now.
#[derive(Debug, Clone, Default)]
pub struct Finding {
    pub(super) text: String,
    /// It is told once it has been seen for so long.
    pub(super) patience_ms: u64,
    /// The time of the event, for a cause that is one. A later event is told again.
    pub(super) event_ms: u64,
}

/// The result of one look. A cause that is not listed could not be judged.
#[derive(Debug, Default)]
pub struct Findings {
    pub(super) causes: BTreeMap<Cause, Option<Finding>>,
    pub(super) revision: u64,
}

impl Findings {
    pub(super) fn set(&mut self, cause: Cause, patience_ms: u64, text: Option<String>) {
        self.causes.insert(cause, text.map(|text| Finding { text, patience_ms, event_ms: 0 }));
    }

    /// Sets a cause that is told at once, and again after a later event.
    fn set_event(&mut self, cause: Cause, event_ms: Option<u64>, text: Option<String>) {
        self.causes.insert(cause, text.map(|text| Finding { text, patience_ms: 0, event_ms: event_ms.unwrap_or(0) }));
    }

    fn add_gaps(&mut self, journal: &Journal) {
        let gaps = |cause| journal.gaps.text(|kind| Cause::of_gap(kind) == cause);
        let text =
            |gaps| format!("The last backup has a gap: {gaps}. 'potluck open' or 'potluck gaps' names the files.");
        let left_out = journal.runs.iter().rfind(|run| run.outcome.is_good()).map_or(0, |run| run.left_out);
        let unnamed =
            (left_out > 0 && journal.gaps.all().is_empty()).then(|| human::count(left_out, "file") + " left out");
        self.set_event(
            Cause::LeftOut,
            journal.grown_ms.get(&Cause::LeftOut).copied(),
            gaps(Cause::LeftOut).or(unnamed).map(text),
        );
        // Without such a gap, only the cluster can say whether room is short.
        if let Some(gaps) = gaps(Cause::Room) {
            let text = format!("{} {MORE_ROOM}", text(gaps));
            self.set_event(Cause::Room, journal.grown_ms.get(&Cause::Room).copied(), Some(text));
        }
    }

    fn add_chores(&mut self, chores: &Chores, now_ms: u64) {
        let (found_ms, text) = chores.last_loss(8, now_ms).unzip();
        self.set_event(Cause::Shrunk, found_ms, text);
        let text = chores.crowded_ms.map(|_| {
            format!(
                "Room runs short, so Potluck will drop deleted files early, the oldest first. It begins {WARNING_DAYS} \
                 days after the first such notice. Put back what you still need. {MORE_ROOM}"
            )
        });
        self.set_event(Cause::Thinning, chores.crowded_ms, text);
    }

    /// Judges the runs. A person's own run of the profile has last succeeded `by_hand_ms`.
    #[must_use]
    pub fn of_runs(journal: &Journal, by_hand_ms: Option<u64>, hold: Option<Hold>, now_ms: u64) -> Self {
        let times = [journal.succeeded_ms, by_hand_ms, Some(journal.since_ms)];
        let good_ms = times.into_iter().flatten().filter(|ms| *ms <= now_ms + HOUR_MS).max().unwrap_or(now_ms);
        let since = || journal.runs.iter().rev().take_while(|run| run.ended_ms > good_ms && !run.outcome.is_good());
        let failure = since().find(|run| matches!(run.outcome, Outcome::Failed | Outcome::Partial));
        let mut found = Self { causes: BTreeMap::new(), revision: journal.revision };
        let failed = failure.map(|run| format!("{} {SEE}", run.cause.as_deref().unwrap_or(run.outcome.text())));
        found.set_event(Cause::Failed, journal.grown_ms.get(&Cause::Failed).copied(), failed);
        let age = now_ms.saturating_sub(good_ms);
        let overdue = (age > OVERDUE_MS && failure.is_none()).then(|| {
            let last = || since().next().map_or("None has begun.", |run| run.outcome.text()).into();
            let why = hold.map_or_else(last, |hold| format!("Potluck waits for {}.", hold.text()));
            format!("No backup has succeeded for {}. {why} {SEE}", human::span(Duration::from_millis(age)))
        });
        found.set(Cause::Overdue, CATCH_UP_MS, overdue);
        found.add_gaps(journal);
        found.add_chores(&journal.chores, now_ms);
        let step = journal.has_failed_step.then_some("A step that follows the backup has failed.");
        found.set(Cause::Upkeep, 0, journal.chores.trouble().or(step).map(|what| format!("{what} {SEE}")));
        found
    }

    /// Adds that the member should find the paper, if its words were last shown a year ago.
    pub fn add_paper(&mut self, checked_ms: Option<u64>, now_ms: u64) {
        let text = "Without its 24 words, nobody can get your files back once this computer is gone. Find the paper, \
                    and run 'potluck vault sheet --check'. If it is lost, 'potluck vault sheet --help' says what to do.";
        let is_due = checked_ms.is_some_and(|ms| now_ms.saturating_sub(ms) >= YEAR_MS);
        // One day with a fast clock makes no year.
        self.set(Cause::Words, DAY_MS, is_due.then(|| text.into()));
    }

    /// Adds that it is time to plug a copy's disk in.
    pub fn add_copies(&mut self, copies: &Copies, now_ms: u64) {
        let text = copies.all.values().find(|kept| kept.is_old(now_ms)).map(|kept| match kept.failure {
            Some(_) => {
                format!("A copy of your backups has not been updated for a month, and the last try failed. {SEE}")
            }
            None => "A copy of your backups has not been updated for a month. Plug its disk in for a while.".into(),
        });
        self.set(Cause::Copy, DAY_MS, text);
    }

    /// Adds the newest version that two members run, if that is newer than this program. One alone may be lying.
    pub fn add_versions<'a>(&mut self, own: &str, members: impl Iterator<Item = &'a str>) {
        let parse = |text: &str| {
            let numbers = text.trim_start_matches("potluck ").split('.').map(|number| number.parse::<u16>().ok());
            <[u16; 3]>::try_from(numbers.collect::<Option<Vec<_>>>()?).ok()
        };
        let mut all = Vec::from_iter(members.filter_map(parse));
        all.sort_unstable();
        let newer = all.iter().rev().nth(1).copied().filter(|second| parse(own).is_some_and(|own| own < *second));
        let text = newer.map(|[major, minor, patch]| {
            format!("Machines of your club run Potluck {major}.{minor}.{patch}, and this one {own}. Upgrade it when you can.")
        });
        let rank = newer.map(|numbers| numbers.iter().fold(0, |rank, number| rank << 16 | u64::from(*number)));
        self.set_event(Cause::Version, rank, text);
    }

    /// Adds that the agent cannot write its own files, so no run can begin.
    pub fn add_full_disk(&mut self) {
        self.set(Cause::Failed, 0, Some("The disk of this machine is full or read-only. Make room on it.".into()));
    }

    /// Adds that the settings have a slip.
    pub fn add_unreadable_settings(&mut self) {
        self.set(Cause::Upkeep, 0, Some("The agent's settings cannot be read: 'potluck status' says why.".into()));
    }

    /// `size` is that of the last backup. Room can return by itself, even between a backup and its notice.
    fn add_room(&mut self, status: &Status, reports: &Reports, size: u64) {
        let room = status.room_by_quota().unwrap_or(u64::MAX).min(reports.room());
        let until_ms = status.guard.as_ref().and_then(|guard| guard.waiting_until_ms);
        let returning = until_ms.map(|ms| format!(" The room of pruned data returns by {}.", human::date(ms)));
        let (left, returning) = (human::size(room), returning.unwrap_or_default());
        if let Some(Some(gap)) = self.causes.get_mut(&Cause::Room) {
            gap.text += &format!(" The next backup tries again, and about {left} are free now.{returning}");
            return;
        }
        let (days, some_sleep) = (status.account().and_then(|it| it.days_left), reports.overview.stripes.silent > 0);
        let short = (days.is_some() || room <= size / 20).then(|| {
            let lasts = days.map(|days| format!(", or {}", human::count(days, "day"))).unwrap_or_default();
            format!("About {left} are left{lasts}. {MORE_ROOM}{returning}")
        });
        self.set(Cause::Room, if some_sleep && days.is_none() { SLEEP_MS } else { 0 }, short);
    }

    /// Adds what the cluster and the vault say.
    pub fn add(&mut self, status: &Status) {
        let Some(reports) = &status.reports else { return };
        let joined = Vec::from_iter(status.newcomers.iter().filter(|it| it.seen_ms + NEWS_MS > status.now_ms));
        let text = Newcomer::text(&joined).map(|text| format!("New in your cluster: {text}"));
        self.set_event(Cause::Joined, joined.first().map(|it| it.seen_ms), text);
        let (verdict, some_sleep) = (status.verdict_without_schedules(), reports.overview.stripes.silent > 0);
        let text = Vec::from_iter([verdict.text.clone()].into_iter().chain(verdict.advice.clone())).join(" ");
        let is_by_absence = some_sleep && verdict == status.answer_on_stored();
        let patience = |otherwise| if is_by_absence { SLEEP_MS } else { otherwise };
        if verdict.answer == Answer::Unknown {
            self.set(Cause::Careful, SLEEP_MS, Some(text));
        } else {
            self.set(Cause::No, patience(0), (verdict.answer == Answer::No).then(|| text.clone()));
            if verdict.answer != Answer::No {
                self.set(Cause::Careful, patience(REPAIR_MS), (verdict.answer == Answer::Careful).then_some(text));
            }
        }
        let Some(backups) = &status.backups else { return };
        let size = backups.last.as_ref().map_or(0, |kept| kept.snapshot.size());
        self.add_room(status, reports, size);
        let stopped = Vec::from_iter(status.club.iter().filter(|member| member.needs_a_call(status.now_ms)));
        let names = Vec::from_iter(stopped.iter().map(|member| human::name(member.name.as_bytes()))).join(", ");
        let text =
            format!("No backup has been made for more than three days by: {names}. They have asked that you are told.");
        let last_ms = stopped.iter().filter_map(|member| member.last_backup_ms).max();
        // By a wrong clock everybody seems to have stopped.
        if status.chores.true_ms.is_none() {
            self.set_event(Cause::Friend, last_ms, last_ms.map(|_| text));
        }
        let stale = "The machines or their addresses have changed. Print a new one: 'potluck vault sheet'.";
        self.set(Cause::Sheet, 0, status.is_sheet_stale.then(|| stale.into()));
        if let Some(guard) = &status.guard {
            let misled = guard.concern().map(|it| (format!("Careful: {}. {}", it.text, it.advice), u64::MAX));
            let last = misled.or(guard.large_deletions.last().map(|large| (large.text(), large.since_ms)));
            // A search that has not ended can raise an alarm, but cannot end one.
            if guard.searched || last.is_some() {
                let finding = last.map(|(text, event_ms)| Finding { text, patience_ms: 0, event_ms });
                self.causes.insert(Cause::Deleted, finding);
            }
        }
    }
}
