//! The retention policy of automatic maintenance: a pure function that proposes which backups of one computer to
//! forget.
//!
//! A *series* is the sequence of one computer's backups of the same paths. A *preference* says whether retention may
//! be applied, and how many daily, weekly, monthly and yearly backups to keep. Each scheduled backup carries one.
//! One backup can have several *versions* with the same time, as after an `--erase` was undone.
//!
//! Another computer's guest key may have been stolen, so nothing that it writes may endanger its earlier backups:
//!
//! - Its preference can only lengthen retention, for that backup and all earlier ones. Its consent (`--thin on`) does
//!   not apply to earlier backups.
//! - Its backups age from the time at which this computer first saw them, regardless of their dates.
//! - An exclusion raises no alarm, so the last backup before one is kept forever, as after a change of the folders.
//! - None of its backups is removed early to free space, or at all after the guest was revoked.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use jiff::tz::TimeZone;
use potluck_proto::time_units::DAY_MS;

use super::state::NOTIFICATION_PERIOD_MS;
use crate::computers::facts::series_of;
use crate::computers::{
    ComputerRecord, DELETED_FILE_RETENTION_MS, LargeLoss, RetentionConsent, RetentionPeriods, RetentionPreference,
};
use crate::session::ListedSnapshot;
use crate::tasks::retention::{DatedSnapshot, RetentionPolicy};

/// Snapshots are kept for at least this long.
const MIN_AGE_MS: u64 = 2 * DAY_MS;

/// At most one in this many snapshots is forgotten per day. A wrong rule is then noticed before it has removed much,
/// and retention never triggers the alarm for large deletions.
const DAILY_REMOVAL_DIVISOR: usize = 5;

/// A computer that applies its own retention is left alone until it has made no backup for this long.
const INACTIVE_AFTER_MS: u64 = 30 * DAY_MS;

/// Returns whether another computer is active and applies retention to its own backups.
pub(super) fn applies_own_retention(computer: &ComputerRecord, now_ms: u64) -> bool {
    computer.applies_retention()
        && computer.backed_up_ms.is_some_and(|ms| now_ms.saturating_sub(ms) < INACTIVE_AFTER_MS)
}

/// A complete snapshot of the computer.
#[derive(Debug, Clone, Copy)]
pub(super) struct KnownBackup<'a> {
    pub(super) listed: &'a ListedSnapshot,
    /// The retention preference stored in the backup, if a schedule made it.
    pub(super) preference: Option<RetentionPreference>,
    /// When this computer first saw it, and searched it for mass deletions or rewrites.
    pub(super) seen_ms: Option<u64>,
    /// The backup was signed by a guest that has since been revoked. It is unknown since when a thief had that key.
    pub(super) is_suspect: bool,
}

/// All inputs of the policy for one computer, except for the backups themselves.
#[derive(Clone)]
pub(super) struct RetentionContext<'a> {
    pub(super) computer: &'a ComputerRecord,
    /// All of the member's computers.
    pub(super) all_computers: &'a [ComputerRecord],
    /// This agent's retention periods.
    pub(super) periods: RetentionPeriods,
    /// The series that the computer has recorded as scheduled, each with its end time if it has ended.
    pub(super) series: BTreeMap<String, Option<u64>>,
    /// When the member was notified that retention will be applied to the computer's backups.
    pub(super) announced_ms: Option<u64>,
    /// The recent mass deletions and rewrites. The snapshot before each of them is kept for 90 days.
    pub(super) losses: &'a [LargeLoss],
    /// Space is short, and the member was warned that backups of deleted files are removed early.
    pub(super) needs_space: bool,
    pub(super) now_ms: u64,
    pub(super) zone: TimeZone,
}

/// Which files keep a candidate from being forgotten, if the next backup of its series lacks them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProtectedFiles {
    /// None, because the next backup is older than 90 days.
    Nothing,
    /// Files that were deleted or replaced.
    VanishedFiles,
    /// Deleted or replaced files are reported, but the candidate is forgotten anyway because space is short.
    SacrificedForSpace,
    /// Files that have changed at all, since a thief could ruin a file by many small changes. The first backup with
    /// each version is kept too, because a recovery after a theft uses no later one.
    EveryVersion,
    /// All files. The next backup is a more complete version of this one, as after an `--erase` was undone.
    OwnFiles,
}

/// A backup that no rule keeps.
#[derive(Debug, Clone, Copy)]
pub(super) struct ForgetCandidate {
    /// The index of its series in the proposal, and its position in that series. It is never the last backup.
    pub(super) series: usize,
    pub(super) position: usize,
    pub(super) protected: ProtectedFiles,
    /// The next backup may have been made with a stolen guest key.
    pub(super) is_untrusted: bool,
}

/// The backups that the policy would forget. Their contents are still to be checked for protected files.
#[derive(Debug, Default)]
pub(super) struct RetentionProposal<'a> {
    pub(super) series: Vec<Vec<&'a ListedSnapshot>>,
    /// Sorted oldest first.
    pub(super) candidates: Vec<ForgetCandidate>,
    /// The maximum number of candidates that may be forgotten today.
    pub(super) daily_limit: usize,
    /// More backups would be candidates, but nobody has consented to that. They will be, 30 days after the member has
    /// been notified.
    pub(super) awaits_notification: bool,
}

/// A backup in a series to which retention applies.
struct EligibleBackup<'a> {
    listed: &'a ListedSnapshot,
    /// The preference that is in effect for this backup.
    preference: RetentionPreference,
    /// This is the last backup to carry a longer preference, which would be lost if the backup were forgotten.
    carries_longer_preference: bool,
    /// The time since which the backup is known to have been in the vault.
    known_ms: u64,
}

impl RetentionContext<'_> {
    /// Proposes which of the `backups`, sorted oldest first, to forget.
    pub(super) fn propose<'b>(&self, backups: &[KnownBackup<'b>]) -> RetentionProposal<'b> {
        let mut proposal = RetentionProposal::default();
        for series in self.eligible_series(backups) {
            // All versions of one backup have the same time, and are kept together.
            let time_ms = |backup: &EligibleBackup<'_>| backup.listed.snapshot.time_ms;
            // The calendar keeps some backups as daily, weekly, monthly or yearly ones.
            let kept =
                BTreeSet::from_iter(self.kept_by_calendar(&series).iter().map(|position| time_ms(&series[*position])));
            for (position, (backup, next)) in series.iter().zip(&series[1..]).enumerate() {
                let listed = backup.listed;
                let age_from_ms = if self.is_untrusted(listed) { backup.known_ms } else { listed.snapshot.time_ms };
                let is_young = self.now_ms.saturating_sub(age_from_ms) <= MIN_AGE_MS;
                let is_spared = self.losses.iter().any(|loss| loss.follows(listed) && loss.is_protected(self.now_ms));
                let has_fuller_version = time_ms(next) == time_ms(backup);
                let is_kept = kept.contains(&time_ms(backup)) || is_young;
                // A kept backup is still a candidate if a more complete, trusted version of it follows.
                if is_spared || (is_kept && (!has_fuller_version || self.is_untrusted(listed))) {
                    continue;
                }

                proposal.awaits_notification |= backup.preference.consent == RetentionConsent::Undecided;
                if backup.preference.consent == RetentionConsent::Given && !backup.carries_longer_preference {
                    let later = series[position..].iter().find(|it| time_ms(it) != time_ms(backup)).unwrap_or(next);
                    let protected = if is_kept { ProtectedFiles::OwnFiles } else { self.protected(backup, later) };
                    let is_untrusted = self.is_untrusted(listed);
                    proposal.candidates.push(ForgetCandidate {
                        series: proposal.series.len(),
                        position,
                        protected,
                        is_untrusted,
                    });
                }
            }
            proposal.series.push(series.iter().map(|it| it.listed).collect());
        }
        proposal.daily_limit = proposal.series.iter().map(Vec::len).sum::<usize>() / DAILY_REMOVAL_DIVISOR;
        proposal.candidates.sort_by_key(|it| proposal.series[it.series][it.position].snapshot.made_ms(self.now_ms));
        proposal
    }

    /// Returns whether the backup was signed by another computer's guest key, which may have been stolen.
    fn is_untrusted(&self, listed: &ListedSnapshot) -> bool {
        !self.computer.is_this && listed.by.is_some()
    }

    /// Groups the scheduled backups into series, oldest first, and determines the preference in effect for each backup.
    fn eligible_series<'b>(&self, backups: &[KnownBackup<'b>]) -> Vec<Vec<EligibleBackup<'b>>> {
        // `rule` is the preference that can be trusted: this agent's own, or one that the other computer has signed.
        let own = self
            .computer
            .is_this
            .then_some(RetentionPreference { consent: RetentionConsent::Given, keep: self.periods });
        let undecided = RetentionPreference { consent: RetentionConsent::Undecided, keep: self.periods };
        let rule = own.or(self.computer.signed_retention).unwrap_or(undecided);
        let is_agreed = rule.consent == RetentionConsent::Given
            || self.announced_ms.is_some_and(|ms| self.now_ms.saturating_sub(ms) >= NOTIFICATION_PERIOD_MS);
        // Notifying the member, and 30 days without an objection, count as consent.
        let with_implied_consent = |preference: RetentionPreference| match preference.consent {
            RetentionConsent::Undecided if is_agreed => {
                RetentionPreference { consent: RetentionConsent::Given, ..preference }
            }
            _ => preference,
        };

        // The backups are visited newest first. This is the longest preference of those visited so far.
        let mut later = RetentionPreference {
            consent: if rule.consent == RetentionConsent::Refused {
                RetentionConsent::Refused
            } else {
                RetentionConsent::Given
            },
            keep: self.periods.longer(rule.keep),
        };
        let mut all = BTreeMap::<String, Vec<EligibleBackup<'b>>>::new();
        for backup in backups.iter().rev().filter(|it| !it.is_suspect && !it.listed.snapshot.is_ahead(self.now_ms)) {
            let listed = backup.listed;
            let id = series_of(listed);
            if !self.is_scheduled(backup, &id, all.contains_key(&id)) {
                continue;
            }
            let made_ms = listed.snapshot.made_ms(self.now_ms);
            later.keep = self.rules_of_agents(made_ms).fold(later.keep, RetentionPeriods::longer);
            let is_doubted = self.is_untrusted(listed);
            let preference = later.longer(with_implied_consent(if is_doubted {
                backup.preference.unwrap_or(undecided)
            } else {
                rule
            }));
            let carries_longer_preference = is_doubted && preference != later;
            later = preference;
            // A guest's backup that has not been searched for losses is left out of the series. So it is not forgotten,
            // and cannot take another backup's place in the calendar.
            let known_ms = if is_doubted { backup.seen_ms.map(|ms| ms.max(made_ms)) } else { Some(made_ms) };
            if let Some(known_ms) = known_ms {
                all.entry(id).or_default().push(EligibleBackup {
                    listed,
                    preference,
                    carries_longer_preference,
                    known_ms,
                });
            }
        }
        for series in all.values_mut() {
            series.reverse();
        }
        all.into_values().collect()
    }

    /// Returns the retention periods of the other agents that are responsible for another computer's backup made at
    /// `made_ms`. An agent that no longer applies retention still counts for the time before its last backup.
    fn rules_of_agents(&self, made_ms: u64) -> impl Iterator<Item = RetentionPeriods> {
        let agents = self.all_computers.iter().filter(|it| !self.computer.is_this && !it.is_this);
        let responsible =
            agents.filter(move |it| it.applies_retention() || it.backed_up_ms.is_none_or(|last_ms| made_ms <= last_ms));
        responsible
            .filter_map(|it| it.signed_retention)
            .filter(|rule| rule.consent == RetentionConsent::Given)
            .map(|rule| rule.keep)
    }

    /// Returns whether a backup appears to be scheduled. `has_later` means that its series has later scheduled backups.
    fn is_scheduled(&self, backup: &KnownBackup<'_>, series: &str, has_later: bool) -> bool {
        let ListedSnapshot { by, snapshot, .. } = backup.listed;
        match self.series.get(series) {
            // The computer has recorded this series as scheduled.
            Some(until_ms) => until_ms.is_none_or(|until_ms| snapshot.time_ms <= until_ms),
            None if backup.preference.is_some() => true,
            // The owner's key made it, and it stores no preference.
            None if by.is_none() => has_later || snapshot.is_of_live_files(),
            // Before version 0.4.0, only the device showed that a schedule had made a backup.
            None => !self.computer.is_this && *by == self.computer.nightly && snapshot.tags.is_empty(),
        }
    }

    /// Decides which of a candidate's files must survive in the `next` backup.
    fn protected(&self, backup: &EligibleBackup<'_>, next: &EligibleBackup<'_>) -> ProtectedFiles {
        if self.now_ms.saturating_sub(backup.known_ms.max(next.known_ms)) >= DELETED_FILE_RETENTION_MS {
            ProtectedFiles::Nothing
        } else if self.is_untrusted(backup.listed) {
            ProtectedFiles::EveryVersion
        } else if self.needs_space && self.computer.is_this {
            ProtectedFiles::SacrificedForSpace
        } else {
            ProtectedFiles::VanishedFiles
        }
    }

    /// Returns the positions of the backups that are kept as daily, weekly, monthly or yearly backups.
    fn kept_by_calendar(&self, series: &[EligibleBackup<'_>]) -> BTreeSet<usize> {
        // Agents in two time zones end a month with different backups, and each would forget the other's choice. So for
        // another computer, the choice in UTC is kept as well.
        let zones = [Some(self.zone.clone()), (!self.computer.is_this).then_some(TimeZone::UTC)];
        let mut kept = BTreeSet::new();
        for positions in concurrent_hosts(series).into_iter().chain([Vec::from_iter(0..series.len())]) {
            let dated = Vec::from_iter(positions.iter().map(|place| {
                let ListedSnapshot { by, snapshot, .. } = series[*place].listed;
                // Trust the dates of the owner's devices. Their `made_ms` would be the same for all snapshots that
                // follow one from a fast clock.
                DatedSnapshot {
                    time_ms: if by.is_some() { snapshot.made_ms(self.now_ms) } else { snapshot.time_ms },
                    tags: &[],
                }
            }));
            // Apply each run of equal periods to its own backups, counting the later backups too.
            let mut first = 0;
            for same_periods in
                positions.chunk_by(|one, other| series[*one].preference.keep == series[*other].preference.keep)
            {
                for zone in zones.iter().flatten() {
                    let reasons =
                        calendar_policy(series[same_periods[0]].preference.keep).reasons(&dated[first..], zone);
                    kept.extend(
                        same_periods.iter().zip(reasons).filter(|(_, why)| !why.is_empty()).map(|(place, _)| *place),
                    );
                }
                first += same_periods.len();
            }
        }
        kept
    }
}

fn calendar_policy(keep: RetentionPeriods) -> RetentionPolicy {
    RetentionPolicy {
        keep_last: Some(1),
        keep_daily: Some(keep.days.into()),
        keep_weekly: Some(keep.weeks.into()),
        keep_monthly: Some(keep.months.into()),
        keep_yearly: Some(keep.years.into()),
        ..RetentionPolicy::default()
    }
}

/// Returns the positions of the backups of each host name that was in use at the same time as another. Those may be two
/// computers with one key, so each name also gets its own calendar. Names that follow each other are a renamed
/// computer.
fn concurrent_hosts(series: &[EligibleBackup<'_>]) -> Vec<Vec<usize>> {
    let mut hosts = BTreeMap::<&str, Vec<usize>>::new();
    for (place, backup) in series.iter().enumerate() {
        hosts.entry(&backup.listed.snapshot.host).or_default().push(place);
    }
    let mut hosts = Vec::from_iter(hosts.into_values());
    hosts.sort();
    let mut reached = 0;
    hosts.retain(|positions| {
        let last = positions[positions.len() - 1];
        // A name is concurrent if it begins before an earlier name has ended, or if its backups are not consecutive.
        let is_concurrent = positions[0] < reached || last - positions[0] >= positions.len();
        reached = reached.max(last);
        is_concurrent
    });
    hosts
}
