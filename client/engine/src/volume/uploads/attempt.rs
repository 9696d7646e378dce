//! One attempt to upload and commit a mount's *staged* changes, which wait in a *journal* on the local disk.
//!
//! The steps are: *freeze* (copy) the changes, upload their data and sync the journal, record the content versions that
//! are about to be sent, commit, make the new commit the *base* that the mount shows below its changes, and write a
//! checkpoint that shortens the journal. After a failure or a crash at any point, the changes are still staged, and the
//! next attempt recognizes the versions that this one has sent.
//!
//! A change is *held* if the commit leaves it out and it stays staged.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::{HeldChanges, LARGE_BACKLOG_BYTES, MAX_RETRY_DELAY, QUIET_PERIOD, UNAVAILABLE_EXIT_CODE, UploadFailure};
use crate::human;
use crate::session::{Progress, State};
use crate::volume::commit::{PreparedCommit, UploadError};
use crate::volume::rebase::{IfUnreadable, OldBase, RebasePlan};
use crate::volume::staging::{ContentVersion, FrozenChanges, StagedChange, Staging, UploadScope};
use crate::volume::{Volume, VolumeEvent, run_blocking};

/// How long a failed upload waits to learn whether the nodes have revoked this device.
const REVOCATION_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// From this many staged bytes on, an upload loads the index of stored chunks, so that it does not send them again.
const MIN_BYTES_FOR_CHUNK_INDEX: u64 = 1 << 20;

/// The outcome of an upload.
#[derive(Default)]
pub(super) struct UploadOutcome {
    /// The keys of the changes that were left out while the others were committed.
    pub(super) held: BTreeSet<Bytes>,
    /// Why the upload, or the first held change, has failed.
    pub(super) error: Option<UploadError>,
}

/// A running upload. Its creator holds the volume's `committed` lock.
pub(super) struct UploadAttempt<'a> {
    pub(super) volume: &'a Volume,
    pub(super) progress: &'a Progress,
}

impl UploadAttempt<'_> {
    /// Uploads the changes in `scope`. If they do not fit, commits at least those without data.
    pub(super) async fn run(&self, scope: UploadScope) -> UploadOutcome {
        let failed = |error| UploadOutcome { held: BTreeSet::new(), error: Some(error) };
        match self.upload_in_order(scope).await {
            Ok(outcome) => outcome,
            // Commit the changes without data anyway, because they include the removals that can free space.
            Err(error) if error.is_out_of_space() => match self.upload(UploadScope::NoData, Staging::freeze).await {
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

    /// Updates the upload status for an attempt that began at `position`, and reports a failure or a recovery.
    pub(super) fn record_outcome(&self, position: u64, held: BTreeSet<Bytes>, error: Option<&UploadError>) {
        let held_bytes = {
            let view = self.volume.view();
            held.iter().filter_map(|key| view.overlay.changes().get(key)).map(StagedChange::bytes).sum()
        };

        let mut uploads = self.volume.uploads.lock();
        let previous = uploads.failure.take();
        let now = Instant::now();
        let since = previous.as_ref().map_or(now, |failure| failure.since);
        if let Some(error) = error {
            let reason = error.to_string();
            // A held file fails again with every upload of other files, so report it only once.
            if held.is_empty() || previous.is_none_or(|previous| previous.reason != reason) {
                self.volume.notifier.send(VolumeEvent::UploadFailed(reason.clone()));
            }
            uploads.failure = Some(UploadFailure { reason, since });
        } else if previous.is_some() {
            self.volume.notifier.send(VolumeEvent::Uploaded);
        }

        let has_committed = error.is_none() || !held.is_empty();
        let retry = now + (now - since).clamp(QUIET_PERIOD, MAX_RETRY_DELAY);
        uploads.covered = has_committed.then_some(position);
        uploads.held = if held.is_empty() { None } else { Some(HeldChanges { keys: held, bytes: held_bytes, retry }) };
        uploads.is_out_of_space = error.is_some_and(UploadError::is_out_of_space);
    }

    /// If a few small changes preceded a large copy, commits them on their own first, and then the rest. Later changes
    /// cannot go first: each commit shows one point in time, and they may depend on the copy, as a Git branch on its
    /// pack.
    async fn upload_in_order(&self, scope: UploadScope) -> Result<UploadOutcome, UploadError> {
        if self
            .volume
            .view()
            .overlay
            .staging
            .as_ref()
            .is_some_and(|staging| staging.has_small_save_before(LARGE_BACKLOG_BYTES))
        {
            self.upload(scope, Staging::freeze_small_save).await?;
        }
        self.upload(scope, Staging::freeze).await
    }

    /// Freezes the changes for a commit onto `base`, by calling `freeze`. If another device has changed a file group
    /// there (such as a database with its journals), this mount's version of the whole group is staged first. Returns
    /// `None` for a read-only mount.
    async fn freeze_for(
        &self,
        base: &State,
        freeze: fn(&mut Staging, u64) -> FrozenChanges,
    ) -> Result<Option<FrozenChanges>, UploadError> {
        let _guard = self.volume.rebase_lock.lock().await;
        let shown = self.volume.base();
        let rebaser = self.volume.rebaser();
        let plan = rebaser.plan_rebase(OldBase::Known(&shown.state), base, 0, IfUnreadable::Fail).await?;
        let mut view = self.volume.view();
        plan.apply(&mut view, self.volume.session.now_ms())?;
        let Some(staging) = &mut view.overlay.staging else { return Ok(None) };
        let mut frozen = freeze(staging, self.volume.session.now_ms());
        // Leave out the folder renames that an earlier attempt has already committed.
        let first_missing = staging.first_move_missing_in(base);
        frozen.moves.retain(|step| step.position >= first_missing);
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

    /// Uploads and commits the changes that `freeze` selects.
    fn upload(
        &self,
        scope: UploadScope,
        freeze: fn(&mut Staging, u64) -> FrozenChanges,
    ) -> BoxFuture<'_, Result<UploadOutcome, UploadError>> {
        Box::pin(async move {
            let volume = self.volume;
            let session = &volume.session;
            let is_retry = volume.uploads.lock().failure.is_some();
            if is_retry {
                session.cluster().try_refresh().await;
            }

            let mut writer = session.writer().await?;
            let Some(frozen) = self.freeze_for(writer.base(), freeze).await? else {
                return Ok(UploadOutcome::default());
            };
            if let Some(staging) = &volume.view().overlay.staging
                && !frozen.moves.is_empty()
            {
                writer.before_sending(staging.record_move_attempt(&frozen));
            }
            let is_on_shown_base = writer.base().files_id() == volume.base().state.files_id();
            let bytes: u64 = frozen.changes.values().map(StagedChange::bytes).sum();
            if bytes >= MIN_BYTES_FOR_CHUNK_INDEX || is_retry {
                writer.load_chunk_index(false).await?;
            }

            // Upload the data, and sync the journal meanwhile. The vault must never be ahead of the journal: after a
            // power failure, older changes would undo the commit.
            let search = volume.view().upload_search.clone();
            let commit = PreparedCommit::prepare(session, &search, &mut writer, &frozen, scope, self.progress);
            let (commit, synced) = tokio::join!(commit, volume.sync());
            synced?;
            let mut commit = commit?;

            self.record_versions(&frozen, std::mem::take(&mut commit.new_versions)).await?;
            let own_files = writer.files_id().await?;
            let committed = writer.commit().await?;
            for conflict in commit.conflicts.drain(..).chain(committed.conflicts) {
                volume.notifier.report_conflict(conflict);
            }
            for (key, bytes) in commit.zeroed.drain(..) {
                volume.notifier.send(VolumeEvent::Zeroed(human::name(&key), bytes));
            }

            let space = *volume.space.lock();
            let space = space.after_upload(session, committed.bytes_stored).await;
            let base = volume.fetch_next_base(&volume.base()).await?;
            let error = commit.first_error.take();
            // Changes that only wait for a file to be closed do not count as a failure.
            let mut held = std::mem::take(&mut commit.failed);
            if !held.is_empty() {
                held.extend(commit.held.iter().cloned());
            }
            let landed = commit.into_outcome(session, &frozen, &base).await?;

            // Switch to the new base. It only has to be compared with the shown one if it also has another device's
            // commit.
            let rebaser = volume.rebaser();
            let guard = volume.rebase_lock.lock().await;
            let plan = if is_on_shown_base && base.state.files_id() == own_files {
                RebasePlan::default()
            } else {
                let shown = volume.base();
                let since = if landed.held.is_empty() { frozen.position } else { 0 };
                rebaser.plan_rebase(OldBase::Known(&shown.state), &base.state, since, IfUnreadable::Fail).await?
            };
            session.offline().save_own_commit(&base.state);
            rebaser.settle(frozen, landed, plan, base)?;
            drop(guard);
            *volume.space.lock() = space;

            // The cluster has the changes, so the upload counts even if the local disk fails now.
            if let Err(error) = volume.checkpoint().await {
                volume.notifier.disk_failed(&error);
            }
            Ok(UploadOutcome { held, error })
        })
    }
}
