//! The last safety check of retention: diffs each backup that `policy` proposes to forget against its neighbours.
//!
//! Such a *candidate* is compared with the backups before and after it in its series (the backups with the same signer,
//! paths and tags). A candidate is *untrusted* if another computer has signed it with a guest key, such as the key for
//! its nightly backups. A thief may have that key. `decide` applies three rules, in this order:
//!
//! 1. Keep a candidate that has the last good version of a file that may be corrupt in later backups. Such a file
//!    changed while it was read, or is marked as *altered* because its change looks like damage.
//! 2. If the candidate is untrusted or space is short, keep it if the next backup has excluded one of its files.
//! 3. Keep a candidate that has files which the policy protects (see the table), and forget any other.
//!
//! | `ProtectedFiles` | used when | rule 3 keeps the candidate |
//! |---|---|---|
//! | `Nothing` | the next backup is older than 90 days | never |
//! | `AllFiles` | an `--erase` was undone | if the next backup lacks one of its files |
//! | `DeletedOrRewritten` | normally | if the next backup has deleted or rewritten a file |
//! | `NothingForLackOfSpace` | space is short | never, but deleted or rewritten files are reported |
//! | `EveryVersion` | the candidate is untrusted | if it differs from either neighbour, or is the first backup |
//!
//! An example of `AllFiles`: erasing `tax/` replaces Monday's backup with a copy that lacks this folder, and an undo
//! brings the original back. The series then has two backups with Monday's date. The copy comes first and is the
//! candidate, and the original is its next backup.

use bytes::Bytes;

use super::policy::{ForgetCandidate, ProtectedFiles, RetentionProposal};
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
    /// Whether old versions of files take up space in at least one candidate. The warning about low space uses this.
    ///
    /// It is set if rule 3 finds deleted or rewritten files, whether the candidate is then kept or forgotten for lack
    /// of space. It is also set if `EveryVersion` keeps a candidate.
    pub(super) has_deleted_or_rewritten_files: bool,
}

/// What the check decides for one candidate.
#[derive(Clone, Copy)]
enum Decision {
    /// Keep it by rule 1 or 2, or under `AllFiles`.
    Keep,
    /// Keep it only for versions of files that a neighbour lacks, under `DeletedOrRewritten` or `EveryVersion`.
    KeepForOldVersions,
    /// Forget it although it has such files, because space is short.
    ForgetForSpace,
    Forget,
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
            if outcome.to_forget.len() >= proposal.daily_limit {
                break;
            }
            let series = &proposal.series[candidate.series_index];
            let decision = self.decide(candidate, series, &choices).await?;
            if matches!(decision, Decision::KeepForOldVersions | Decision::ForgetForSpace) {
                outcome.has_deleted_or_rewritten_files = true;
            }
            if matches!(decision, Decision::Forget | Decision::ForgetForSpace) {
                outcome.to_forget.push(series[candidate.position].key.clone());
            }
        }
        Ok(outcome)
    }

    /// Compares a candidate with its neighbours in its `series`, and decides whether it may be forgotten.
    async fn decide(
        &self,
        candidate: &ForgetCandidate,
        series: &[&ListedSnapshot],
        choices: &UserChoices,
    ) -> Result<Decision, SessionError> {
        let backup = series[candidate.position];
        let previous = series[..candidate.position].last().copied();
        // Of a backup that exists twice after an undone `--erase`, take only the more complete one.
        let same_date_groups =
            series[candidate.position + 1..].chunk_by(|left, right| left.snapshot.time_ms == right.snapshot.time_ms);
        let later = &Vec::from_iter(same_date_groups.filter_map(|group| group.last().copied()));
        // A candidate is never the last of its series.
        let next = later[0];

        // Rule 1.
        if self.has_last_good_version(backup, next, later).await? {
            return Ok(Decision::Keep);
        }

        // Rule 2. After an untrusted backup, a thief may have excluded the files. If space is short, the user has been
        // warned that deleted files go early, but not that excluded ones do.
        let is_removed_for_space = candidate.protected == ProtectedFiles::NothingForLackOfSpace;
        if (candidate.is_untrusted || is_removed_for_space) && self.has_excluded_files(backup, next).await? {
            return Ok(Decision::Keep);
        }

        // Rule 3.
        let has_protected_files = match candidate.protected {
            ProtectedFiles::Nothing => false,
            // `next` is the same backup with more files, and must lack none.
            ProtectedFiles::AllFiles => {
                let is_needed = self.has_file_with_other_bytes_in(backup, next).await?;
                return Ok(if is_needed { Decision::Keep } else { Decision::Forget });
            }
            ProtectedFiles::DeletedOrRewritten | ProtectedFiles::NothingForLackOfSpace => {
                let pair = BackupPair {
                    before_older: previous.map(|previous| self.reader(previous)),
                    older: self.reader(backup),
                    newer: self.reader(next),
                    newer_ms: next.snapshot.made_ms(self.session.now_ms()),
                };
                self.has_deleted_or_rewritten_file(backup, &pair, choices).await?
            }
            // Keep both the first and the last backup with each version of a file.
            ProtectedFiles::EveryVersion => match previous {
                Some(previous) => {
                    self.has_file_stored_differently_in(backup, next).await?
                        || self.has_file_stored_differently_in(backup, previous).await?
                }
                None => true,
            },
        };
        Ok(if !has_protected_files {
            Decision::Forget
        } else if is_removed_for_space {
            Decision::ForgetForSpace
        } else {
            Decision::KeepForOldVersions
        })
    }

    /// Returns whether `other` lacks the stored content of some file of `backup`. Equal chunk ids are not enough,
    /// because a thief can point them at garbage.
    async fn has_file_stored_differently_in(
        &self,
        backup: &ListedSnapshot,
        other: &ListedSnapshot,
    ) -> Result<bool, SessionError> {
        let reader = self.reader(backup);
        let mut differences = reader.differences(&self.reader(other));
        while let Some(difference) = differences.next().await? {
            let Some(old) = difference.left.filter(|old| old.kind != EntryKind::Dir) else { continue };
            let is_stored_alike =
                difference.right.is_some_and(|new| new.kind == old.kind && new.content == old.content);
            if !is_stored_alike {
                return Ok(true);
            }
        }
        // The diff omits files whose chunks are the same but are stored elsewhere, and only records that there were
        // some.
        Ok(differences.has_relocated_data())
    }

    /// Returns whether `backup` has a file that the `more_complete` backup lacks, or has with other bytes. Where the
    /// bytes are stored does not matter here.
    async fn has_file_with_other_bytes_in(
        &self,
        backup: &ListedSnapshot,
        more_complete: &ListedSnapshot,
    ) -> Result<bool, SessionError> {
        let reader = self.reader(backup);
        let mut differences = reader.differences(&self.reader(more_complete));
        while let Some(difference) = differences.next().await? {
            let Some(entry) = difference.left else { continue };
            let has_same_bytes = difference
                .right
                .is_some_and(|other_entry| self.session.snapshot_list().same_content(&entry, &other_entry));
            if !has_same_bytes {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn reader(&self, backup: &ListedSnapshot) -> Reader {
        self.session.reader(&self.state.at(&backup.snapshot))
    }

    /// Returns whether a backup is younger than the time for which deleted files are kept.
    fn is_recent(&self, backup: &ListedSnapshot) -> bool {
        let now_ms = self.session.now_ms();
        now_ms.saturating_sub(backup.snapshot.made_ms(now_ms)) < DELETED_FILE_RETENTION_MS
    }

    /// Returns whether the older backup of `pair` has a file that the newer one has deleted, replaced or excluded.
    async fn has_deleted_or_rewritten_file(
        &self,
        backup: &ListedSnapshot,
        pair: &BackupPair,
        choices: &UserChoices,
    ) -> Result<bool, SessionError> {
        let mut differences = pair.older.differences(&pair.newer);
        while let Some(difference) = differences.next().await? {
            // In a rotating folder, another program expires its own backups, so its deletions are intended. The user
            // can mark only folders of the vault's live files as rotating.
            let is_rotating = backup.snapshot.is_of_live_files() && choices.is_in_rotating_folder(&difference.key);
            if !is_rotating && pair.is_deleted_or_rewritten(self.session, &difference).await? {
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

    /// Returns whether `backup` has the good version of a file that may be corrupt in `next`, and still may be in the
    /// `later` backups.
    async fn has_last_good_version(
        &self,
        backup: &ListedSnapshot,
        next: &ListedSnapshot,
        later: &[&ListedSnapshot],
    ) -> Result<bool, SessionError> {
        let gaps = self.session.snapshot_list().recorded_gaps(self.state, &next.snapshot).await?.unwrap_or_default();
        // Skip the diff unless the gaps mention such a file. A gap with `earlier_versions` may hide one too: the backup
        // could not store that file, and took over its entry from the previous backup.
        let may_have_corrupt_file = gaps
            .all()
            .iter()
            .any(|gap| matches!(gap.kind, GapKind::ChangedWhileRead | GapKind::Altered) || gap.earlier_versions > 0);
        if !may_have_corrupt_file {
            return Ok(false);
        }
        let older = self.reader(backup);
        let newer = self.reader(next);
        let mut differences = older.differences(&newer);
        while let Some(difference) = differences.next().await? {
            let Some(new) = &difference.right else { continue };
            // `old` may be `None`: an altered file that has also moved has its good version under another key.
            let old = difference.left.as_ref();
            let became_unstable = old.is_some_and(|old| Stability::of(old) == Stability::Stable)
                && Stability::of(new) == Stability::UnstableAfterStableVersion;
            // The mark is a modification time. If the older backup has the same mark, its version is the altered one
            // too.
            let became_altered = altered_ns(new).is_some() && altered_ns(new) != old.and_then(altered_ns);
            if !became_unstable && !became_altered {
                continue;
            }
            // The good version is needed only while the newest version still has the same problem.
            let Some(newest) = self.newest_version_of(&difference.key, later).await? else { continue };
            let is_still_unstable = became_unstable && Stability::of(&newest) != Stability::Stable;
            let is_still_altered = became_altered && altered_ns(&newest).is_some();
            if is_still_unstable || is_still_altered {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns a file's last version in a series, if the file still exists or was deleted recently.
    async fn newest_version_of(&self, key: &[u8], series: &[&ListedSnapshot]) -> Result<Option<Entry>, SessionError> {
        for backup in series.iter().rev() {
            let entry = self.reader(backup).get(key).await?;
            // Look further back only past recent backups. If an old one lacks the file, it was deleted long ago.
            if entry.is_some() || !self.is_recent(backup) {
                return Ok(entry);
            }
        }
        Ok(None)
    }
}

/// Whether a file stayed the same while a backup read it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stability {
    Stable,
    /// The file changed while it was read, but an earlier snapshot has a stable version.
    UnstableAfterStableVersion,
    /// The file changed while it was read, and no earlier stable version is known.
    NeverStable,
}

impl Stability {
    fn of(entry: &Entry) -> Self {
        match Attributes::changed_while_read(entry) {
            None => Self::Stable,
            Some(true) => Self::UnstableAfterStableVersion,
            Some(false) => Self::NeverStable,
        }
    }
}

/// Returns the time with which a file is marked as altered, if it is.
fn altered_ns(entry: &Entry) -> Option<i64> {
    Provenance::of(entry).altered_ns
}
