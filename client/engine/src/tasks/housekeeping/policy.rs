//! Decides which backups of one computer may go. It reads nothing and deletes nothing.
//!
//! Another computer's guest may be in a thief's hands, so no word of it can harm its earlier backups:
//!
//! - Its wish only lengthens the rule, for that backup and all before it. Its `--thin on` speaks for no earlier backup.
//! - Its backups age from the time at which this computer first saw them, whatever their dates are.
//! - An exclusion raises no alarm, so the last backup before one stays for good, as after a change of the folders.
//! - None of them goes early for room, and none goes after the guest was revoked.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use jiff::tz::TimeZone;

use super::chores::NOTICE_MS;
use crate::computers::facts::series_of;
use crate::computers::{ComputerRecord, Consent, DAY_MS, Keep, LargeLoss, VANISHED_MS, Wish};
use crate::session::ListedSnapshot;
use crate::tasks::retention::{Dated, Policy};

/// Snapshots stay at least so long, and at most one in so many goes in a day. A wrong rule then shows before it has
/// taken much, and thinning never looks like a thief's work.
const YOUNG_MS: u64 = 2 * DAY_MS;
const GENTLY: usize = 5;

/// A computer that thins out its own backups is left to that until it has made none for so long.
const SILENT_MS: u64 = 30 * DAY_MS;

/// Whether another computer needs no help.
pub(super) fn thins_itself(computer: &ComputerRecord, now_ms: u64) -> bool {
    computer.thins() && computer.backed_up_ms.is_some_and(|ms| now_ms.saturating_sub(ms) < SILENT_MS)
}

/// A complete snapshot of the computer.
#[derive(Debug, Clone, Copy)]
pub(super) struct KnownBackup<'a> {
    pub(super) listed: &'a ListedSnapshot,
    /// The wish that it carries, if a schedule has made it.
    pub(super) wish: Option<Wish>,
    /// When this computer first saw it, and searched it for large losses.
    pub(super) seen_ms: Option<u64>,
    /// A guest has signed it that has been revoked since. Nobody knows from when on a thief had that key.
    pub(super) is_suspect: bool,
}

/// What decides about one computer's backups, besides those.
#[derive(Clone)]
pub(super) struct ThinningTerms<'a> {
    pub(super) computer: &'a ComputerRecord,
    /// All of the member's computers.
    pub(super) household: &'a [ComputerRecord],
    /// This agent's rule.
    pub(super) keep: Keep,
    /// The series that the computer has noted as its agent's, and their ends.
    pub(super) series: BTreeMap<String, Option<u64>>,
    /// When the member heard that its backups will be thinned out.
    pub(super) announced_ms: Option<u64>,
    /// The large losses whose snapshots were promised to stay.
    pub(super) losses: &'a [LargeLoss],
    /// Room is short, and the member knows that vanished files go early.
    pub(super) needs_room: bool,
    pub(super) now_ms: u64,
    pub(super) zone: TimeZone,
}

/// The files for whose sake a candidate stays, if the next backup of its series lacks them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protected {
    /// The next backup is older than 90 days.
    Nothing,
    /// Those that were deleted or replaced.
    VanishedFiles,
    /// The same, but it goes even so, as room is short.
    GivenUpForRoom,
    /// Those that have changed at all. A thief could ruin a file by many small changes. The first backup with a
    /// version stays too, since a recovery after a theft takes no later one.
    EveryVersion,
    /// All files. The next backup is only a fuller version of this one, as after an erasure was undone.
    OwnFiles,
}

/// A backup that no rule keeps.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate {
    /// Its series in the proposal, and its place in that. It is never the last.
    pub(super) series: usize,
    pub(super) place: usize,
    pub(super) protected: Protected,
    /// A thief may have made the next backup.
    pub(super) is_doubted: bool,
}

/// The result of [`ThinningTerms::propose`].
#[derive(Debug, Default)]
pub(super) struct ThinningProposal<'a> {
    pub(super) series: Vec<Vec<&'a ListedSnapshot>>,
    /// The oldest comes first.
    pub(super) candidates: Vec<Candidate>,
    /// So many of them may go today.
    pub(super) most: usize,
    /// There will be more once the member has had the notice, and its 30 days.
    pub(super) awaits_notice: bool,
}

/// A backup in a series that is thinned.
struct JudgedBackup<'a> {
    listed: &'a ListedSnapshot,
    /// What holds for it.
    wish: Wish,
    /// It is the last to carry a longer wish, which would be forgotten with it.
    is_witness: bool,
    /// It has been in the vault at least since then.
    known_ms: u64,
}

impl ThinningTerms<'_> {
    /// `backups` are sorted by time.
    pub(super) fn propose<'b>(&self, backups: &[KnownBackup<'b>]) -> ThinningProposal<'b> {
        let mut proposal = ThinningProposal::default();
        for series in self.judge(backups) {
            // The versions of one backup have one time, and the calendar keeps them together.
            let time_ms = |backup: &JudgedBackup<'_>| backup.listed.snapshot.time_ms;
            let kept = BTreeSet::from_iter(self.kept_by_calendar(&series).iter().map(|place| time_ms(&series[*place])));
            for (place, (backup, next)) in series.iter().zip(&series[1..]).enumerate() {
                let listed = backup.listed;
                let born_ms = if self.doubts(listed) { backup.known_ms } else { listed.snapshot.time_ms };
                let is_young = self.now_ms.saturating_sub(born_ms) <= YOUNG_MS;
                let is_spared = self.losses.iter().any(|loss| loss.follows(listed) && loss.is_promised(self.now_ms));
                let has_fuller_version = time_ms(next) == time_ms(backup);
                let is_kept = kept.contains(&time_ms(backup)) || is_young;
                if is_spared || (is_kept && (!has_fuller_version || self.doubts(listed))) {
                    continue;
                }
                proposal.awaits_notice |= backup.wish.thinning == Consent::Unsaid;
                if backup.wish.thinning == Consent::Given && !backup.is_witness {
                    let later = series[place..].iter().find(|it| time_ms(it) != time_ms(backup)).unwrap_or(next);
                    let protected = if is_kept { Protected::OwnFiles } else { self.protected(backup, later) };
                    let is_doubted = self.doubts(listed);
                    proposal.candidates.push(Candidate { series: proposal.series.len(), place, protected, is_doubted });
                }
            }
            proposal.series.push(series.iter().map(|it| it.listed).collect());
        }
        proposal.most = proposal.series.iter().map(Vec::len).sum::<usize>() / GENTLY;
        proposal.candidates.sort_by_key(|it| proposal.series[it.series][it.place].snapshot.made_ms(self.now_ms));
        proposal
    }

    /// Whether a thief may have made this backup without having a key that deletes.
    fn doubts(&self, listed: &ListedSnapshot) -> bool {
        !self.computer.is_this && listed.by.is_some()
    }

    /// The series that are thinned, each with its oldest backup first.
    fn judge<'b>(&self, backups: &[KnownBackup<'b>]) -> Vec<Vec<JudgedBackup<'b>>> {
        let own = self.computer.is_this.then_some(Wish { thinning: Consent::Given, keep: self.keep });
        let unsaid = Wish { thinning: Consent::Unsaid, keep: self.keep };
        let rule = own.or(self.computer.rule).unwrap_or(unsaid);
        let is_agreed = rule.thinning == Consent::Given
            || self.announced_ms.is_some_and(|ms| self.now_ms.saturating_sub(ms) >= NOTICE_MS);
        let settled = |wish: Wish| match wish.thinning {
            Consent::Unsaid if is_agreed => Wish { thinning: Consent::Given, ..wish },
            _ => wish,
        };
        // The longest wish of all later backups.
        let mut later = Wish {
            thinning: if rule.thinning == Consent::Refused { Consent::Refused } else { Consent::Given },
            keep: self.keep.longer(rule.keep),
        };
        let mut all = BTreeMap::<String, Vec<JudgedBackup<'b>>>::new();
        for backup in backups.iter().rev().filter(|it| !it.is_suspect && !it.listed.snapshot.is_ahead(self.now_ms)) {
            let listed = backup.listed;
            let id = series_of(listed);
            if !self.is_scheduled(backup, &id, all.contains_key(&id)) {
                continue;
            }
            let made_ms = listed.snapshot.made_ms(self.now_ms);
            later.keep = self.rules_of_agents(made_ms).fold(later.keep, Keep::longer);
            let is_doubted = self.doubts(listed);
            let wish = later.longer(settled(if is_doubted { backup.wish.unwrap_or(unsaid) } else { rule }));
            let is_witness = is_doubted && wish != later;
            later = wish;
            // A guest's backup that nobody has searched for losses neither goes, nor takes another's place.
            let known_ms = if is_doubted { backup.seen_ms.map(|ms| ms.max(made_ms)) } else { Some(made_ms) };
            if let Some(known_ms) = known_ms {
                all.entry(id).or_default().push(JudgedBackup { listed, wish, is_witness, known_ms });
            }
        }
        all.values_mut().for_each(|series| series.reverse());
        all.into_values().collect()
    }

    /// The rules of all agents that thin another computer's backup of this time, or did so until they were given up.
    fn rules_of_agents(&self, made_ms: u64) -> impl Iterator<Item = Keep> {
        let agents = self.household.iter().filter(|it| !self.computer.is_this && !it.is_this);
        let in_charge = agents.filter(move |it| it.thins() || it.backed_up_ms.is_none_or(|last_ms| made_ms <= last_ms));
        in_charge.filter_map(|it| it.rule).filter(|rule| rule.thinning == Consent::Given).map(|rule| rule.keep)
    }

    /// Whether a backup is like those of a schedule. Its series `has_later` ones that are.
    fn is_scheduled(&self, backup: &KnownBackup<'_>, series: &str, has_later: bool) -> bool {
        let ListedSnapshot { by, snapshot, .. } = backup.listed;
        match self.series.get(series) {
            Some(until_ms) => until_ms.is_none_or(|until_ms| snapshot.time_ms <= until_ms),
            None if backup.wish.is_some() => true,
            None if by.is_none() => has_later || snapshot.is_of_present_files(),
            // Before version 0.4.0, only the device showed that a schedule had made a backup.
            None => !self.computer.is_this && *by == self.computer.nightly && snapshot.tags.is_empty(),
        }
    }

    fn protected(&self, backup: &JudgedBackup<'_>, next: &JudgedBackup<'_>) -> Protected {
        if self.now_ms.saturating_sub(backup.known_ms.max(next.known_ms)) >= VANISHED_MS {
            Protected::Nothing
        } else if self.doubts(backup.listed) {
            Protected::EveryVersion
        } else if self.needs_room && self.computer.is_this {
            Protected::GivenUpForRoom
        } else {
            Protected::VanishedFiles
        }
    }

    /// The places of the backups that stay for a day, a week, a month or a year.
    fn kept_by_calendar(&self, series: &[JudgedBackup<'_>]) -> BTreeSet<usize> {
        // Agents in two time zones end a month with different backups, and each would forget the other's choice.
        let zones = [Some(self.zone.clone()), (!self.computer.is_this).then_some(TimeZone::UTC)];
        let mut kept = BTreeSet::new();
        for places in concurrent_hosts(series).into_iter().chain([Vec::from_iter(0..series.len())]) {
            let dated = Vec::from_iter(places.iter().map(|place| {
                let ListedSnapshot { by, snapshot, .. } = series[*place].listed;
                // Trust the dates of the owner's devices. After a fast clock, `made_ms` lumps later snapshots together.
                Dated {
                    time_ms: if by.is_some() { snapshot.made_ms(self.now_ms) } else { snapshot.time_ms },
                    tags: &[],
                }
            }));
            let mut first = 0;
            for alike in places.chunk_by(|one, other| series[*one].wish.keep == series[*other].wish.keep) {
                for zone in zones.iter().flatten() {
                    let reasons = calendar(series[alike[0]].wish.keep).reasons(&dated[first..], zone);
                    kept.extend(alike.iter().zip(reasons).filter(|(_, why)| !why.is_empty()).map(|(place, _)| *place));
                }
                first += alike.len();
            }
        }
        kept
    }
}

fn calendar(keep: Keep) -> Policy {
    Policy {
        keep_last: Some(1),
        keep_daily: Some(keep.days.into()),
        keep_weekly: Some(keep.weeks.into()),
        keep_monthly: Some(keep.months.into()),
        keep_yearly: Some(keep.years.into()),
        ..Policy::default()
    }
}

/// The places of each host name that was in use beside another. Those may be two computers with one key, so each name
/// also gets a calendar of its own. A name that only follows another is a renamed computer.
fn concurrent_hosts(series: &[JudgedBackup<'_>]) -> Vec<Vec<usize>> {
    let mut hosts = BTreeMap::<&str, Vec<usize>>::new();
    for (place, backup) in series.iter().enumerate() {
        hosts.entry(&backup.listed.snapshot.host).or_default().push(place);
    }
    let mut hosts = Vec::from_iter(hosts.into_values());
    hosts.sort();
    let mut reached = 0;
    hosts.retain(|places| {
        let last = places[places.len() - 1];
        let is_concurrent = places[0] < reached || last - places[0] >= places.len();
        reached = reached.max(last);
        is_concurrent
    });
    hosts
}
