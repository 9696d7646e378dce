//! The last safety check of retention: diffs each backup that `policy` proposes to forget against its neighbours.
//!
//! Such a *candidate* is kept after all if it holds the last version of a file that the policy *protects*, such as one
//! that was deleted within 90 days. It is also kept if it holds the last good version of a *suspect* file: one that
//! changed while it was read, or that is marked as *altered* because its change may be corruption.

use bytes::Bytes;

use super::policy::{ProtectedFiles, RetentionProposal};
use crate::computers::DELETED_FILE_RETENTION_MS;
use crate::computers::comparison::BackupPair;
use crate::computers::coverage::Coverage;
use crate::local::choices::UserChoices;
use crate::session::{ListedSnapshot, Reader, Session, SessionError, State};
use crate::vault::attributes::{Attributes, Provenance};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::gaps::GapKind;

/// Checks the proposed backups of one vault state for last versions of files.
pub(super) struct LastVersionCheck<'a> {
    pub(super) session: &'a Session,
    pub(super) state: &'a State,
}

/// The backups of one computer that retention forgets.
#[derive(Default)]
pub(super) struct RetentionOutcome {
    /// The keys of the snapshots to forget.
    pub(super) to_forget: Vec<Bytes>,
    /// Some candidate is needed only for the deleted or replaced files that it contains.
    pub(super) has_vanished_files: bool,
}

impl LastVersionCheck<'_> {
    /// Selects the candidates that are safe to forget, up to the proposal's daily limit.
    pub(super) async fn select_forgettable(
        &self,
        proposal: &RetentionProposal<'_>,
    ) -> Result<RetentionOutcome, SessionError> {
        let choices = UserChoices::of(self.session.folder());
        let mut outcome = RetentionOutcome::default();
        for candidate in &proposal.candidates {
            let series = &proposal.series[candidate.series];
            let backup = series[candidate.position];
            // The later backups of the same paths. Where an undone `--erase` has left several versions of one backup,
            // take the last.
            let versions =
                series[candidate.position + 1..].chunk_by(|one, other| one.snapshot.time_ms == other.snapshot.time_ms);
            let later = &Vec::from_iter(versions.filter_map(|versions| versions.last().copied()));
            let next = later[0];
            if outcome.to_forget.len() >= proposal.daily_limit
                || self.has_last_good_version(backup, next, later).await?
            {
                continue;
            }
            // Keep a backup with files that were excluded afterwards, if a thief may have excluded them, or if it is
            // removed only for space. The warning about early removal mentions only deleted files.
            let keeps_excluded = candidate.is_untrusted || candidate.protected == ProtectedFiles::SacrificedForSpace;
            if keeps_excluded && self.has_excluded_files(backup, next).await? {
                continue;
            }

            let is_needed = match candidate.protected {
                ProtectedFiles::Nothing => false,
                ProtectedFiles::OwnFiles if self.has_unique_files(backup, next).await? => continue,
                ProtectedFiles::OwnFiles => false,
                ProtectedFiles::VanishedFiles | ProtectedFiles::SacrificedForSpace => {
                    let previous = series[..candidate.position].last();
                    let pair = BackupPair {
                        previous: previous.map(|previous| self.reader(previous)),
                        older: self.reader(backup),
                        newer: self.reader(next),
                        newer_ms: next.snapshot.made_ms(self.session.now_ms()),
                    };
                    self.has_last_version(backup, &pair, &choices).await?
                }
                ProtectedFiles::EveryVersion => match series[..candidate.position].last() {
                    Some(earlier) => {
                        self.has_unique_content(backup, next).await? || self.has_unique_content(backup, earlier).await?
                    }
                    None => true,
                },
            };
            outcome.has_vanished_files |= is_needed;
            if !is_needed || candidate.protected == ProtectedFiles::SacrificedForSpace {
                outcome.to_forget.push(backup.key.clone());
            }
        }
        Ok(outcome)
    }

    /// Returns whether `other` lacks the stored content of some file of `backup`. Equal chunk ids are not enough,
    /// because a thief can point them at garbage.
    async fn has_unique_content(&self, backup: &ListedSnapshot, other: &ListedSnapshot) -> Result<bool, SessionError> {
        let reader = self.reader(backup);
        let mut differences = reader.differences(&self.reader(other));
        while let Some(difference) = differences.next().await? {
            if let Some(old) = difference.left.filter(|old| old.kind != EntryKind::Dir)
                && difference.right.is_none_or(|new| new.kind != old.kind || new.content != old.content)
            {
                return Ok(true);
            }
        }
        Ok(differences.has_moved())
    }

    /// Returns whether `backup` has a file that is missing from, or different in, its `fuller` version.
    async fn has_unique_files(&self, backup: &ListedSnapshot, fuller: &ListedSnapshot) -> Result<bool, SessionError> {
        let reader = self.reader(backup);
        let mut differences = reader.differences(&self.reader(fuller));
        while let Some(difference) = differences.next().await? {
            if difference.left.is_some_and(|own| {
                difference.right.is_none_or(|it| !self.session.snapshot_list().same_content(&own, &it))
            }) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn reader(&self, backup: &ListedSnapshot) -> Reader {
        self.session.reader(&self.state.at(&backup.snapshot))
    }

    /// Returns whether the files whose deletion this snapshot first shows must still be kept.
    fn is_recent(&self, backup: &ListedSnapshot) -> bool {
        let now_ms = self.session.now_ms();
        now_ms.saturating_sub(backup.snapshot.made_ms(now_ms)) < DELETED_FILE_RETENTION_MS
    }

    /// Returns whether the older backup of `pair` has a file that the newer one has deleted, replaced or excluded.
    async fn has_last_version(
        &self,
        backup: &ListedSnapshot,
        pair: &BackupPair,
        choices: &UserChoices,
    ) -> Result<bool, SessionError> {
        let mut differences = pair.older.differences(&pair.newer);
        while let Some(difference) = differences.next().await? {
            let rotates = backup.snapshot.is_of_live_files() && choices.is_in_rotating_folder(&difference.key);
            if !rotates && pair.is_deleted_or_rewritten(self.session, &difference).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the `next` backup has excluded files that `backup` contains.
    async fn has_excluded_files(&self, backup: &ListedSnapshot, next: &ListedSnapshot) -> Result<bool, SessionError> {
        let older = self.reader(backup);
        let mut coverage = Coverage::of(&next.snapshot, self.reader(next));
        let mut differences = older.differences(&self.reader(next));
        while let Some(difference) = differences.next().await? {
            if difference.right.is_none() && !coverage.covers(&difference.key).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether `backup` has the good version of a file that became suspect in `next`, and still is.
    async fn has_last_good_version(
        &self,
        backup: &ListedSnapshot,
        next: &ListedSnapshot,
        later: &[&ListedSnapshot],
    ) -> Result<bool, SessionError> {
        let gaps = self.session.snapshot_list().recorded_gaps(self.state, &next.snapshot).await?.unwrap_or_default();
        // Skip the diff unless the gaps mention a suspect file. One may also have been carried over as the earlier
        // version of a file that could not be read.
        if gaps
            .all()
            .iter()
            .all(|gap| !matches!(gap.kind, GapKind::Changed | GapKind::Altered) && gap.earlier_versions == 0)
        {
            return Ok(false);
        }
        let older = self.reader(backup);
        let newer = self.reader(next);
        let mut differences = older.differences(&newer);
        while let Some(difference) = differences.next().await? {
            let Some(new) = &difference.right else { continue };
            // An altered file that has also moved has its good version under another key.
            let old = difference.left.as_ref();
            let altered_ns = |entry: &Entry| Provenance::of(entry).altered_ns;
            // The old version was read cleanly, and the new one is the first that changed while it was read.
            let changed_while_read = old.map(Attributes::changed_while_read) == Some(None)
                && Attributes::changed_while_read(new) == Some(true);
            let is_altered = altered_ns(new).is_some() && altered_ns(new) != old.and_then(altered_ns);
            if (changed_while_read || is_altered)
                && let Some(last) = self.last_version(&difference.key, later).await?
                && ((changed_while_read && Attributes::changed_while_read(&last).is_some())
                    || (is_altered && altered_ns(&last).is_some()))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns a file's last version in a series, if the file still exists or was deleted recently.
    async fn last_version(&self, key: &[u8], series: &[&ListedSnapshot]) -> Result<Option<Entry>, SessionError> {
        for backup in series.iter().rev() {
            match self.reader(backup).get(key).await? {
                None if self.is_recent(backup) => {}
                last => return Ok(last),
            }
        }
        Ok(None)
    }
}
