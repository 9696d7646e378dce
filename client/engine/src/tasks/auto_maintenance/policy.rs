//! The retention policy of automatic maintenance: a pure function that proposes which backups of one computer to
//! forget. It groups the backups into series, applies the calendar to each, and decides on each backup. `versions.rs`
//! then checks the contents of the proposed ones.
//!
//! A *series* is one computer's backups of the same paths. The *calendar* keeps some daily, weekly, monthly and yearly
//! backups of each series, and the others become candidates. A computer's *preference* says whether its user consents
//! to that, and how many to keep. Where preferences differ, the one that keeps more (the *longer* one) applies.
//!
//! A backup is *untrusted* if another computer's guest key has signed it. That key may have been stolen, so nothing
//! that it writes may endanger its earlier backups:
//!
//! - Its preference can only lengthen retention, for that backup and all earlier ones. For example, if Monday's backup
//!   asks for 7 daily backups and Tuesday's for 30, both get 30. If Tuesday's asks for 1, Monday's still gets 7.
//! - Its backups age from the time at which this computer first saw them, regardless of their dates.
//! - A thief could exclude folders from the backup, which is not reported as a loss. So the last backup from before
//!   such an exclusion is kept forever; `versions.rs` checks that.
//! - None of its backups is removed early to free space, or at all after the guest was revoked.
//!
//! A snapshot's `time_ms` is the date that it states, and `made_ms` is that date corrected for a clock that was set
//! back.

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
    pub(super) is_by_revoked_guest: bool,
}

/// All inputs of the policy for one computer, except for the backups themselves.
#[derive(Clone)]
pub(super) struct RetentionContext<'a> {
    /// The computer whose backups are judged. It need not be *this computer*, on which the agent runs.
    pub(super) computer: &'a ComputerRecord,
    /// All of the member's computers.
    pub(super) all_computers: &'a [ComputerRecord],
    /// This agent's retention periods.
    pub(super) periods: RetentionPeriods,
    /// The series that the computer has recorded as scheduled, each with its end time if it has ended.
    pub(super) scheduled_series: BTreeMap<String, Option<u64>>,
    /// When the member was notified that retention will be applied to the computer's backups.
    pub(super) notified_ms: Option<u64>,
    /// The recent mass deletions and rewrites. The snapshot before each of them is kept for 90 days.
    pub(super) large_losses: &'a [LargeLoss],
    /// Space is short, and the member was warned that backups of deleted files are removed early.
    pub(super) needs_space: bool,
    pub(super) now_ms: u64,
    pub(super) zone: TimeZone,
}

/// The files of a candidate that must not be lost. If the next backup of its series lacks one, the candidate is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProtectedFiles {
    /// None. Deleted files stay recoverable for 90 days, and the next backup, which first lacks them, is older than
    /// that.
    Nothing,
    /// Files that were deleted or replaced.
    DeletedOrRewritten,
    /// None, because space is short. Deleted or replaced files are only reported.
    NothingForLackOfSpace,
    /// Files that have changed at all, since a thief could ruin a file by many small changes. The first backup with
    /// each version is kept too, because a recovery after a theft uses no later one.
    EveryVersion,
    /// All files. After an `--erase` was undone, the next backup is the same one with more files, and must lack none.
    AllFiles,
}

/// A backup that no rule keeps.
#[derive(Debug, Clone, Copy)]
pub(super) struct ForgetCandidate {
    /// The index of its series in the proposal, and its position in that series. It is never the last backup.
    pub(super) series_index: usize,
    pub(super) position: usize,
    pub(super) protected: ProtectedFiles,
    /// The backup is untrusted, so the next one may have been made by a thief.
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

/// What the policy decides for one backup.
enum BackupDecision {
    Keep,
    /// The backup would be a candidate, but nobody has consented to retention yet.
    AwaitConsent,
    Candidate(ProtectedFiles),
}

/// A backup in a series to which retention applies.
struct EligibleBackup<'a> {
    listed: &'a ListedSnapshot,
    /// The preference that is in effect for this backup.
    preference: RetentionPreference,
    /// This is the last backup to carry a longer preference, which would be lost if the backup were forgotten.
    carries_longer_preference: bool,
    /// The time since which the backup has certainly been in the vault. For an untrusted one, this computer must have
    /// seen it by then.
    in_vault_since_ms: u64,
}

impl EligibleBackup<'_> {
    /// Returns the date that the snapshot states.
    fn time_ms(&self) -> u64 {
        self.listed.snapshot.time_ms
    }
}

impl RetentionContext<'_> {
    /// Proposes which of the `backups`, sorted oldest first, to forget.
    pub(super) fn propose<'b>(&self, backups: &[KnownBackup<'b>]) -> RetentionProposal<'b> {
        let mut proposal = RetentionProposal::default();
        for series in self.eligible_series(backups) {
            self.add_series(&series, &mut proposal);
        }
        proposal.daily_limit = proposal.series.iter().map(Vec::len).sum::<usize>() / DAILY_REMOVAL_DIVISOR;
        proposal.candidates.sort_by_key(|candidate| {
            proposal.series[candidate.series_index][candidate.position].snapshot.made_ms(self.now_ms)
        });
        proposal
    }

    /// Adds a series and its candidates to the proposal. The last backup of a series is never a candidate.
    fn add_series<'b>(&self, series: &[EligibleBackup<'b>], proposal: &mut RetentionProposal<'b>) {
        // `--erase` rewrites a backup without a path, and undoing that brings the original back. The backup then exists
        // as two snapshots with one date. So backups are identified by their dates here, and the calendar keeps both.
        let calendar_times =
            BTreeSet::from_iter(self.kept_by_calendar(series).iter().map(|position| series[*position].time_ms()));
        for (position, backup) in series.iter().enumerate() {
            match self.decide(backup, &series[position + 1..], &calendar_times) {
                BackupDecision::Keep => {}
                BackupDecision::AwaitConsent => proposal.awaits_notification = true,
                BackupDecision::Candidate(protected) => proposal.candidates.push(ForgetCandidate {
                    series_index: proposal.series.len(),
                    position,
                    protected,
                    is_untrusted: self.is_untrusted(backup.listed),
                }),
            }
        }
        proposal.series.push(series.iter().map(|backup| backup.listed).collect());
    }

    /// Decides on one backup, given the later ones of its series and the dates of those that the calendar keeps.
    fn decide(
        &self,
        backup: &EligibleBackup<'_>,
        later_backups: &[EligibleBackup<'_>],
        calendar_times: &BTreeSet<u64>,
    ) -> BackupDecision {
        let Some(next) = later_backups.first() else { return BackupDecision::Keep };
        if self.precedes_large_loss(backup.listed) {
            return BackupDecision::Keep;
        }
        let is_wanted = calendar_times.contains(&backup.time_ms()) || self.is_young(backup);
        // After an undone `--erase`, the next snapshot is the same backup with more files, and has the same date. It
        // can replace even a wanted backup, unless a thief may have made it.
        let is_superseded = next.time_ms() == backup.time_ms() && !self.is_untrusted(backup.listed);
        if is_wanted && !is_superseded {
            return BackupDecision::Keep;
        }

        match backup.preference.consent {
            RetentionConsent::Undecided => return BackupDecision::AwaitConsent,
            RetentionConsent::Refused => return BackupDecision::Keep,
            RetentionConsent::Given => {}
        }
        if backup.carries_longer_preference {
            return BackupDecision::Keep;
        }

        // A wanted backup gets here only if it is superseded. It may go if the next one has all of its files.
        if is_wanted {
            return BackupDecision::Candidate(ProtectedFiles::AllFiles);
        }
        let next_distinct_backup =
            later_backups.iter().find(|later| later.time_ms() != backup.time_ms()).unwrap_or(next);
        BackupDecision::Candidate(self.protected_files(backup, next_distinct_backup))
    }

    /// Returns whether a backup is at most `MIN_AGE_MS` old.
    fn is_young(&self, backup: &EligibleBackup<'_>) -> bool {
        let age_from_ms = if self.is_untrusted(backup.listed) { backup.in_vault_since_ms } else { backup.time_ms() };
        self.now_ms.saturating_sub(age_from_ms) <= MIN_AGE_MS
    }

    /// Returns whether this backup still has the files of a recent mass deletion or rewrite.
    fn precedes_large_loss(&self, listed: &ListedSnapshot) -> bool {
        self.large_losses.iter().any(|loss| loss.has_baseline(listed) && loss.is_within_protection_period(self.now_ms))
    }

    /// Returns whether the backup was signed by another computer's guest key, which may have been stolen.
    fn is_untrusted(&self, listed: &ListedSnapshot) -> bool {
        let is_by_guest = listed.guest.is_some();
        is_by_guest && !self.computer.is_this_computer
    }

    /// Groups the scheduled backups into series, oldest first, and determines the preference in effect for each backup.
    fn eligible_series<'b>(&self, backups: &[KnownBackup<'b>]) -> Vec<Vec<EligibleBackup<'b>>> {
        // The backups are visited newest first. Each gets at least the longest preference of the later ones.
        let mut longest_later = self.shortest_allowed_preference();
        let mut series_by_id = BTreeMap::<String, Vec<EligibleBackup<'b>>>::new();
        for backup in backups.iter().rev() {
            let listed = backup.listed;
            let is_dated_in_future = listed.snapshot.is_dated_in_future(self.now_ms);
            if backup.is_by_revoked_guest || is_dated_in_future {
                continue;
            }
            let series_id = series_of(listed);
            let has_later_scheduled_backup = series_by_id.contains_key(&series_id);
            if !self.is_scheduled(backup, &series_id, has_later_scheduled_backup) {
                continue;
            }
            let made_ms = listed.snapshot.made_ms(self.now_ms);
            longest_later.keep = self.extend_to_other_agents(longest_later.keep, made_ms);
            let preference = longest_later.longer(self.requested_preference(backup));
            let carries_longer_preference = self.is_untrusted(listed) && preference != longest_later;
            longest_later = preference;
            if let Some(in_vault_since_ms) = self.in_vault_since_ms(backup) {
                series_by_id.entry(series_id).or_default().push(EligibleBackup {
                    listed,
                    preference,
                    carries_longer_preference,
                    in_vault_since_ms,
                });
            }
        }
        for series in series_by_id.values_mut() {
            series.reverse();
        }
        series_by_id.into_values().collect()
    }

    /// Returns the preference that every backup gets at least. An undecided consent counts as given here, because
    /// `requested_preference` settles that for each backup.
    fn shortest_allowed_preference(&self) -> RetentionPreference {
        let trusted_preference = self.trusted_preference();
        let is_refused = trusted_preference.consent == RetentionConsent::Refused;
        RetentionPreference {
            consent: if is_refused { RetentionConsent::Refused } else { RetentionConsent::Given },
            keep: self.periods.longer(trusted_preference.keep),
        }
    }

    /// Returns the computer's preference from a source that no guest can forge: this agent's own settings, or those
    /// that the other computer has signed.
    fn trusted_preference(&self) -> RetentionPreference {
        if self.computer.is_this_computer {
            return RetentionPreference { consent: RetentionConsent::Given, keep: self.periods };
        }
        self.computer.trusted_retention.unwrap_or(self.undecided_preference())
    }

    fn undecided_preference(&self) -> RetentionPreference {
        RetentionPreference { consent: RetentionConsent::Undecided, keep: self.periods }
    }

    /// Returns the preference for one backup, before later backups have lengthened it.
    fn requested_preference(&self, backup: &KnownBackup<'_>) -> RetentionPreference {
        let trusted_preference = self.trusted_preference();
        let mut preference = if self.is_untrusted(backup.listed) {
            backup.preference.unwrap_or(self.undecided_preference())
        } else {
            trusted_preference
        };
        // Notifying the member, and 30 days without an objection, count as consent.
        let has_implied_consent = self
            .notified_ms
            .is_some_and(|announced_ms| self.now_ms.saturating_sub(announced_ms) >= NOTIFICATION_PERIOD_MS);
        let has_consent = trusted_preference.consent == RetentionConsent::Given || has_implied_consent;
        if preference.consent == RetentionConsent::Undecided && has_consent {
            preference.consent = RetentionConsent::Given;
        }
        preference
    }

    /// Returns since when a backup has certainly been in the vault.
    ///
    /// It returns `None` for an untrusted backup that has not been searched for losses yet. Such a backup is left out
    /// of its series, so it is not forgotten, and cannot take another backup's place in the calendar.
    fn in_vault_since_ms(&self, backup: &KnownBackup<'_>) -> Option<u64> {
        let made_ms = backup.listed.snapshot.made_ms(self.now_ms);
        if self.is_untrusted(backup.listed) {
            backup.seen_ms.map(|seen_ms| seen_ms.max(made_ms))
        } else {
            Some(made_ms)
        }
    }

    /// Lengthens `periods` to those of the other agents that also apply retention to a backup made at `made_ms`. This
    /// agent must not forget what they keep.
    fn extend_to_other_agents(&self, mut periods: RetentionPeriods, made_ms: u64) -> RetentionPeriods {
        // This computer's own backups go by its own settings alone.
        if self.computer.is_this_computer {
            return periods;
        }
        for agent in self.all_computers.iter().filter(|agent| !agent.is_this_computer) {
            // An agent that no longer applies retention still counts for the time before its last backup.
            let is_responsible =
                agent.applies_retention() || agent.backed_up_ms.is_none_or(|last_ms| made_ms <= last_ms);
            if is_responsible
                && let Some(preference) = agent.trusted_retention
                && preference.consent == RetentionConsent::Given
            {
                periods = periods.longer(preference.keep);
            }
        }
        periods
    }

    /// Returns whether a backup appears to have been made on a schedule. Retention leaves all other backups alone.
    fn is_scheduled(&self, backup: &KnownBackup<'_>, series: &str, has_later_scheduled_backup: bool) -> bool {
        let ListedSnapshot { guest: guest_signer, snapshot, .. } = backup.listed;
        match self.scheduled_series.get(series) {
            // The computer has recorded this series as scheduled.
            Some(until_ms) => until_ms.is_none_or(|until_ms| snapshot.time_ms <= until_ms),
            None if backup.preference.is_some() => true,
            // The owner's key made it, and it stores no preference. It counts if a scheduled backup follows in its
            // series, or if it is a snapshot of the live files, which never stores a preference.
            None if guest_signer.is_none() => has_later_scheduled_backup || snapshot.is_of_live_files(),
            // Before version 0.4.0, only the device showed that a schedule had made a backup.
            None => {
                !self.computer.is_this_computer
                    && *guest_signer == self.computer.nightly_device
                    && snapshot.tags.is_empty()
            }
        }
    }

    /// Decides which of a candidate's files must survive in the `next` backup.
    fn protected_files(&self, backup: &EligibleBackup<'_>, next: &EligibleBackup<'_>) -> ProtectedFiles {
        // A file that only `backup` has counts as deleted since both backups have been in the vault.
        let deleted_ms = backup.in_vault_since_ms.max(next.in_vault_since_ms);
        if self.now_ms.saturating_sub(deleted_ms) >= DELETED_FILE_RETENTION_MS {
            ProtectedFiles::Nothing
        } else if self.is_untrusted(backup.listed) {
            ProtectedFiles::EveryVersion
        } else if self.needs_space && self.computer.is_this_computer {
            ProtectedFiles::NothingForLackOfSpace
        } else {
            ProtectedFiles::DeletedOrRewritten
        }
    }

    /// Returns the positions of the backups that are kept as daily, weekly, monthly or yearly backups.
    fn kept_by_calendar(&self, series: &[EligibleBackup<'_>]) -> BTreeSet<usize> {
        let mut kept_positions = self.apply_calendar(series, &Vec::from_iter(0..series.len()));
        for host_positions in concurrent_hosts(series) {
            kept_positions.extend(self.apply_calendar(series, &host_positions));
        }
        kept_positions
    }

    /// Returns those of these `positions` in a series that the calendar keeps if it sees no other backups.
    ///
    /// The backups' periods may differ. For example, the first ten may keep 30 daily backups and the rest 7. Each such
    /// group is judged by its own periods, and the later backups count towards them too.
    fn apply_calendar(&self, series: &[EligibleBackup<'_>], positions: &[usize]) -> BTreeSet<usize> {
        // Agents in two time zones end a month with different backups, and each would forget the other's choice. So for
        // another computer, the choice in UTC is kept as well.
        let zones = [Some(self.zone.clone()), (!self.computer.is_this_computer).then_some(TimeZone::UTC)];
        let dated_snapshots = Vec::from_iter(
            positions
                .iter()
                .map(|position| DatedSnapshot { time_ms: self.calendar_time_ms(series[*position].listed), tags: &[] }),
        );
        let periods_at = |position: &usize| series[*position].preference.keep;

        let mut kept_positions = BTreeSet::new();
        let mut group_start = 0;
        for group in positions.chunk_by(|left, right| periods_at(left) == periods_at(right)) {
            let policy = calendar_policy(periods_at(&group[0]));
            for zone in zones.iter().flatten() {
                // The policy sees this group and all later backups, but only its results for this group are used.
                let reasons = policy.reasons(&dated_snapshots[group_start..], zone);
                for (position, reasons_to_keep) in group.iter().zip(reasons) {
                    if !reasons_to_keep.is_empty() {
                        kept_positions.insert(*position);
                    }
                }
            }
            group_start += group.len();
        }
        kept_positions
    }

    /// Returns the date under which the calendar files a backup.
    ///
    /// The owner's devices are trusted to state it. A guest gets `made_ms`, the corrected date, which is less exact:
    /// after one snapshot from a fast clock, it can be the same for all later ones.
    fn calendar_time_ms(&self, listed: &ListedSnapshot) -> u64 {
        let is_by_guest = listed.guest.is_some();
        if is_by_guest { listed.snapshot.made_ms(self.now_ms) } else { listed.snapshot.time_ms }
    }
}

fn calendar_policy(periods: RetentionPeriods) -> RetentionPolicy {
    RetentionPolicy {
        keep_last: Some(1),
        keep_daily: Some(periods.days.into()),
        keep_weekly: Some(periods.weeks.into()),
        keep_monthly: Some(periods.months.into()),
        keep_yearly: Some(periods.years.into()),
        ..RetentionPolicy::default()
    }
}

/// Returns the positions of the backups of each host name that was in use at the same time as another.
///
/// Names that alternate, as in A, B, A, B, may be two computers with one key. So each also gets its own calendar. Names
/// that follow each other, as in A, A, B, B, are a renamed computer, and are not returned.
fn concurrent_hosts(series: &[EligibleBackup<'_>]) -> Vec<Vec<usize>> {
    let mut hosts = BTreeMap::<&str, Vec<usize>>::new();
    for (position, backup) in series.iter().enumerate() {
        hosts.entry(&backup.listed.snapshot.host).or_default().push(position);
    }
    let mut hosts = Vec::from_iter(hosts.into_values());
    // Order the names by their first backups.
    hosts.sort();
    let mut last_earlier_position = 0;
    hosts.retain(|positions| {
        let last = positions[positions.len() - 1];
        let begins_before_earlier_name_ends = positions[0] < last_earlier_position;
        let is_interrupted_by_other_name = last - positions[0] >= positions.len();
        last_earlier_position = last_earlier_position.max(last);
        begins_before_earlier_name_ends || is_interrupted_by_other_name
    });
    hosts
}
