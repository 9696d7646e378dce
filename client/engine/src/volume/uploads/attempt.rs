//! One attempt to upload and commit a mount's *staged* changes, which wait in a *journal* on the local disk.
//! `UploadAttempt::upload` has these steps:
//!
//! 1. Freeze the changes: take a copy, so that programs can keep writing.
//! 2. Upload their data, and sync the journal.
//! 3. Record the versions (content hashes) that are about to be sent, and commit.
//! 4. Make the new commit the *base*, the state of the vault that the mount shows below its changes.
//! 5. Write a checkpoint, which shortens the journal.
//!
//! After a failure or a crash at any point, the changes are still staged, and the next attempt recognizes the versions
//! that this one has sent.
//!
//! A change is *held* if the commit leaves it out and it stays staged: because it has failed, depends on one that has,
//! or waits for a file to be closed.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::{HeldChanges, LARGE_BACKLOG_BYTES, MAX_RETRY_DELAY, QUIET_PERIOD, UNAVAILABLE_EXIT_CODE, UploadFailure};
use crate::human;
use crate::session::{Progress, State, Writer};
use crate::vault::merge::Conflict;
use crate::volume::commit::{PreparedCommit, UploadError};
use crate::volume::rebase::{ALL_CHANGES, IfUnreadable, OldBase, RebasePlan};
use crate::volume::staging::{CommitOutcome, ContentVersion, FrozenChanges, StagedChange, Staging, UploadScope};
use crate::volume::view::BaseState;
use crate::volume::{Volume, VolumeEvent, run_blocking};

/// How long a failed upload waits to learn whether the nodes have revoked this device.
const REVOCATION_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// From this many staged bytes on, an upload loads the index of stored chunks, so that it does not send them again.
const MIN_BYTES_FOR_CHUNK_INDEX: u64 = 1 << 20;

/// The outcome of an upload.
#[derive(Default)]
pub(super) struct UploadOutcome {
    /// If some changes have failed while the others were committed, the keys (paths) of all held changes. It is empty
    /// both after a success and after a complete failure.
    pub(super) held: BTreeSet<Bytes>,
    /// Why the upload, or the first held change, has failed.
    pub(super) error: Option<UploadError>,
}

/// Which changes one commit takes.
#[derive(Clone, Copy)]
enum Batch {
    All,
    /// Only the few small changes that were staged before a large file began to grow.
    BeforeLargeFile,
}

/// A running upload. Its creator holds the volume's upload lock.
pub(super) struct UploadAttempt<'a> {
    pub(super) volume: &'a Volume,
    pub(super) progress: &'a Progress,
}

impl UploadAttempt<'_> {
    /// Uploads the changes. If they do not fit, commits at least those without data. `scope` can exclude file data, or
    /// allow zeros in the place of lost bytes.
    pub(super) async fn run(&self, scope: UploadScope) -> UploadOutcome {
        let failed = |error| UploadOutcome { held: BTreeSet::new(), error: Some(error) };
        match self.upload_in_order(scope).await {
            Ok(outcome) => outcome,
            // Commit the changes without data anyway, because they include the removals that can free space.
            Err(error) if error.is_out_of_space() => match self.upload(UploadScope::NoData, Batch::All).await {
                // Nothing was left out, so no change needs the space any more.
                Ok(outcome) if outcome.held.is_empty() => UploadOutcome::default(),
                Ok(outcome) => UploadOutcome { held: outcome.held, error: Some(error) },
                Err(_) => failed(error),
            },
            Err(UploadError::Session(error)) => {
                let cluster = self.volume.session.cluster();
                // A revoked device looks like an outage at first. Connecting again reveals the difference.
                if error.exit_code() == UNAVAILABLE_EXIT_CODE && cluster.members().disconnection().is_none() {
                    let _ = tokio::time::timeout(REVOCATION_CHECK_TIMEOUT, cluster.connect()).await;
                }
                failed(self.volume.explain_revocation(error).into())
            }
            Err(error) => failed(error),
        }
    }

    /// Updates the upload status for an attempt that began at the journal offset `position`, and reports a failure or a
    /// recovery.
    pub(super) fn record_outcome(&self, position: u64, held: BTreeSet<Bytes>, error: Option<&UploadError>) {
        let held_bytes = {
            let view = self.volume.view();
            held.iter().filter_map(|key| view.overlay.changes().get(key)).map(StagedChange::bytes).sum()
        };

        let mut uploads = self.volume.uploads.lock();
        let previous_failure = uploads.failure.take();
        let now = Instant::now();
        let failing_since = previous_failure.as_ref().map_or(now, |failure| failure.since);
        if let Some(error) = error {
            let reason = error.to_string();
            // A held file fails again with every upload of other files, so report it only once.
            if held.is_empty() || previous_failure.is_none_or(|previous_failure| previous_failure.reason != reason) {
                self.volume.notifier.send(VolumeEvent::UploadFailed(reason.clone()));
            }
            uploads.failure = Some(UploadFailure { reason, since: failing_since });
        } else if previous_failure.is_some() {
            self.volume.notifier.send(VolumeEvent::Uploaded);
        }

        let is_partial_failure = !held.is_empty();
        let has_committed = error.is_none() || is_partial_failure;
        // The delay is as long as the failures have lasted, so it doubles with each attempt.
        let retry_at = now + (now - failing_since).clamp(QUIET_PERIOD, MAX_RETRY_DELAY);
        uploads.attempted_position = has_committed.then_some(position);
        uploads.partial_failure =
            if held.is_empty() { None } else { Some(HeldChanges { keys: held, bytes: held_bytes, retry_at }) };
        uploads.is_out_of_space = error.is_some_and(UploadError::is_out_of_space);
    }

    /// If a few small changes preceded a large file, commits them on their own first, and then the rest. Later changes
    /// cannot go first: each commit shows one point in time, and they may depend on the large file, as a Git branch on
    /// its pack.
    async fn upload_in_order(&self, scope: UploadScope) -> Result<UploadOutcome, UploadError> {
        let precedes_large_file = |staging: &Staging| staging.has_changes_before_file_of_size(LARGE_BACKLOG_BYTES);
        let has_changes_before_large_file =
            self.volume.view().overlay.staging.as_ref().is_some_and(precedes_large_file);
        if has_changes_before_large_file {
            self.upload(scope, Batch::BeforeLargeFile).await?;
        }
        self.upload(scope, Batch::All).await
    }

    /// Freezes a batch of changes for a commit onto `commit_parent`. If another device has changed a file group there
    /// (such as a database with its journals), this mount's version of the whole group is staged first, so that the
    /// commit does not mix the two. Returns `None` for a read-only mount.
    async fn freeze_for(&self, commit_parent: &State, batch: Batch) -> Result<Option<FrozenChanges>, UploadError> {
        let _guard = self.volume.rebase_lock.lock().await;
        let shown_base = self.volume.base();
        let rebaser = self.volume.rebaser();
        let plan = rebaser
            .plan_rebase(OldBase::Known(&shown_base.state), commit_parent, ALL_CHANGES, IfUnreadable::Fail)
            .await?;
        let mut view = self.volume.view();
        plan.apply(&mut view, self.volume.session.now_ms())?;
        let Some(staging) = &mut view.overlay.staging else { return Ok(None) };
        let mut frozen = match batch {
            Batch::All => staging.freeze(self.volume.session.now_ms()),
            Batch::BeforeLargeFile => staging.freeze_changes_before_large_file(self.volume.session.now_ms()),
        };
        // Leave out the folder renames that an earlier attempt has already committed.
        let first_missing = staging.first_move_missing_in(commit_parent);
        frozen.moves.retain(|folder_move| folder_move.position >= first_missing);
        Ok(Some(frozen))
    }

    /// Writes down the versions that a commit is about to send, so that a retry recognizes them as its own.
    async fn record_versions(&self, frozen: &FrozenChanges, versions: Vec<(Bytes, ContentVersion)>) -> io::Result<()> {
        // The job owns the guard, because it keeps running if this future is dropped.
        let guard = self.volume.state_file_lock.clone().lock_owned().await;
        let job = self.volume.view().overlay.staging.as_mut().map(|staging| staging.record_sent(frozen, versions));
        run_blocking(move || {
            let _guard = guard;
            job.map_or(Ok(()), |job| job())
        })
        .await
    }

    /// Uploads and commits one batch of changes.
    fn upload(&self, scope: UploadScope, batch: Batch) -> BoxFuture<'_, Result<UploadOutcome, UploadError>> {
        Box::pin(async move {
            let session = &self.volume.session;
            let is_retry = self.volume.uploads.lock().failure.is_some();
            if is_retry {
                session.cluster().try_refresh().await;
            }

            let mut writer = session.writer().await?;
            let Some(frozen) = self.freeze_for(writer.base(), batch).await? else {
                return Ok(UploadOutcome::default());
            };
            self.record_renames_before_sending(&mut writer, &frozen);
            // `files_id` identifies the tree of live files, so equal ids mean that no other device has changed a file.
            let is_on_shown_base = writer.base().files_id() == self.volume.base().state.files_id();
            let frozen_bytes: u64 = frozen.changes.values().map(StagedChange::bytes).sum();
            if frozen_bytes >= MIN_BYTES_FOR_CHUNK_INDEX || is_retry {
                let indexes_whole_vault = false;
                writer.load_chunk_index(indexes_whole_vault).await?;
            }
            let mut prepared = self.upload_data(&mut writer, &frozen, scope).await?;

            self.record_versions(&frozen, std::mem::take(&mut prepared.versions_to_record_as_sent)).await?;
            let committed_files_id = writer.files_id().await?;
            let committed = writer.commit().await?;
            self.report_conflicts_and_losses(&mut prepared, committed.conflicts);

            let has_other_devices_commit =
                |new_state: &State| !is_on_shown_base || new_state.files_id() != committed_files_id;
            self.adopt_commit(frozen, prepared, committed.bytes_stored, has_other_devices_commit).await
        })
    }

    /// Has the writer record a commit with folder renames just before it is sent, so that a retry does not repeat them.
    fn record_renames_before_sending(&self, writer: &mut Writer, frozen: &FrozenChanges) {
        if let Some(staging) = &self.volume.view().overlay.staging
            && !frozen.moves.is_empty()
        {
            writer.before_sending(staging.move_attempt_recorder(frozen));
        }
    }

    /// Brings the mount up to date after a commit that has stored `shard_bytes`: its base, its staged changes, and its
    /// estimate of the free space.
    async fn adopt_commit(
        &self,
        frozen: FrozenChanges,
        mut prepared: PreparedCommit,
        shard_bytes: u64,
        has_other_devices_commit: impl FnOnce(&State) -> bool,
    ) -> Result<UploadOutcome, UploadError> {
        let volume = self.volume;
        let space_before = *volume.space.lock();
        let space_after = space_before.after_upload(&volume.session, shard_bytes).await;
        let new_base = volume.fetch_next_base(&volume.base()).await?;
        let upload_outcome = take_failures(&mut prepared);
        let commit_outcome = prepared.into_outcome(&volume.session, &frozen, &new_base).await?;
        let needs_comparison = has_other_devices_commit(&new_base.state);
        self.switch_base(frozen, commit_outcome, new_base, needs_comparison).await?;
        *volume.space.lock() = space_after;

        // The cluster has the changes, so the upload counts even if the local disk fails now.
        if let Err(error) = volume.checkpoint().await {
            volume.notifier.disk_failed(&error);
        }
        Ok(upload_outcome)
    }

    /// Uploads the data and applies the changes to `writer`, and syncs the journal meanwhile. The vault must never be
    /// ahead of the journal: after a power failure, older changes would undo the commit.
    async fn upload_data(
        &self,
        writer: &mut Writer,
        frozen: &FrozenChanges,
        scope: UploadScope,
    ) -> Result<PreparedCommit, UploadError> {
        let chunk_search = self.volume.view().upload_search.clone();
        let prepare =
            PreparedCommit::prepare(&self.volume.session, &chunk_search, writer, frozen, scope, self.progress);
        let (prepared, sync_result) = tokio::join!(prepare, self.volume.sync());
        sync_result?;
        prepared
    }

    /// Notifies the user of a commit's conflicts, and of the files in which zeros have replaced lost bytes.
    /// `merge_conflicts` come from merging it with a concurrent commit.
    fn report_conflicts_and_losses(&self, prepared: &mut PreparedCommit, merge_conflicts: Vec<Conflict>) {
        for conflict in prepared.conflicts.drain(..).chain(merge_conflicts) {
            self.volume.notifier.report_conflict(conflict);
        }
        for (key, lost_bytes) in prepared.zeroed_files.drain(..) {
            self.volume.notifier.send(VolumeEvent::Zeroed(human::name(&key), lost_bytes));
        }
    }

    /// Shows the `base` that follows the commit, and drops the committed changes. If it also has another device's
    /// commit, it is first compared with the shown base. A database that is in use here must keep its old files, or it
    /// would be mixed with that device's.
    async fn switch_base(
        &self,
        frozen: FrozenChanges,
        outcome: CommitOutcome,
        base: BaseState,
        has_other_devices_commit: bool,
    ) -> Result<(), UploadError> {
        let rebaser = self.volume.rebaser();
        let _guard = self.volume.rebase_lock.lock().await;
        let plan = if has_other_devices_commit {
            let shown_base = self.volume.base();
            // Only the changes that stay staged matter. Those are the ones after the freeze, unless some were held.
            let since = if outcome.held_keys.is_empty() { frozen.position } else { ALL_CHANGES };
            rebaser.plan_rebase(OldBase::Known(&shown_base.state), &base.state, since, IfUnreadable::Fail).await?
        } else {
            RebasePlan::default()
        };
        // Remember the commit on this computer, so that the mount still shows it when offline.
        self.volume.session.offline().save_own_commit(&base.state);
        Ok(rebaser.rebase_after_commit(frozen, outcome, plan, base)?)
    }
}

/// Moves the failures out of a prepared commit. Changes that only wait for a file to be closed are no failure.
fn take_failures(prepared: &mut PreparedCommit) -> UploadOutcome {
    let mut held = std::mem::take(&mut prepared.failed_keys);
    if !held.is_empty() {
        held.extend(prepared.held_keys.iter().cloned());
    }
    UploadOutcome { held, error: prepared.first_error.take() }
}
