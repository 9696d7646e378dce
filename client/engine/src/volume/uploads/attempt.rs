//! One attempt to upload and commit a volume's staged changes.
//!
//! The steps are: freeze the changes, upload their data and sync the journal, record the versions that are about to be
//! sent, commit, switch to the new base, and write a checkpoint. After a failure or a crash at any point, the changes
//! are still staged, and the next attempt recognizes the versions that this one has sent.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::{HeldChanges, MAX_RETRY_DELAY, PLENTY, QUIET_PERIOD, UNAVAILABLE_EXIT_CODE};
use crate::human;
use crate::session::{Progress, State};
use crate::volume::commit::{Commit, UploadError};
use crate::volume::rebase::{IfUnreadable, OldBase, RebasePlan};
use crate::volume::staging::{Change, Frozen, Scope, Staging};
use crate::volume::{Event, Volume, off_thread};

/// How long a failed upload waits to learn whether the nodes have revoked this device.
const REVOCATION_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// From this many staged bytes on, an upload uses the chunk index, so that a retry does not send them again.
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
    pub(super) async fn run(&self, scope: Scope) -> UploadOutcome {
        let failed = |error| UploadOutcome { held: BTreeSet::new(), error: Some(error) };
        match self.upload_in_order(scope).await {
            Ok(outcome) => outcome,
            // Only removals can free space.
            Err(error) if error.is_for_room() => match self.upload(Scope::NoData, Staging::freeze).await {
                Ok(outcome) if outcome.held.is_empty() => UploadOutcome::default(),
                Ok(outcome) => UploadOutcome { held: outcome.held, error: Some(error) },
                Err(_) => failed(error),
            },
            Err(UploadError::Session(error)) => {
                if error.exit_code() == UNAVAILABLE_EXIT_CODE
                    && self.volume.session.cluster().members().cut_off().is_none()
                {
                    let _ =
                        tokio::time::timeout(REVOCATION_CHECK_TIMEOUT, self.volume.session.cluster().connect()).await;
                }
                failed(self.volume.cause(error).into())
            }
            Err(error) => failed(error),
        }
    }

    /// Updates the upload status for an attempt that began at `position`, and reports a failure or a recovery.
    pub(super) fn record_outcome(&self, position: u64, keys: BTreeSet<Bytes>, why: Option<&UploadError>) {
        let bytes = {
            let view = self.volume.view();
            keys.iter().filter_map(|key| view.overlay.changes().get(key)).map(Change::bytes).sum()
        };
        let mut uploads = self.volume.uploads.lock();
        let before = uploads.failure.take();
        let now = Instant::now();
        let since = before.as_ref().map_or(now, |(_, since)| *since);
        match (why.map(ToString::to_string), before) {
            (Some(why), before) => {
                // A held file fails again with every upload of other files, so report it only once.
                if keys.is_empty() || before.is_none_or(|(reported, _)| reported != why) {
                    self.volume.notifier.send(Event::UploadFailed(why.clone()));
                }
                uploads.failure = Some((why, since));
            }
            (None, Some(_)) => self.volume.notifier.send(Event::Uploaded),
            (None, None) => {}
        }
        let retry = now + (now - since).clamp(QUIET_PERIOD, MAX_RETRY_DELAY);
        uploads.covered = (why.is_none() || !keys.is_empty()).then_some(position);
        uploads.held = (!keys.is_empty()).then_some(HeldChanges { keys, bytes, retry });
        uploads.lacks_room = why.is_some_and(UploadError::is_for_room);
    }

    /// Commits a small save that preceded a large copy on its own, and then the rest. A later save cannot go first:
    /// each commit shows one point in time, and the save may depend on the copy, as a Git branch does on its pack.
    async fn upload_in_order(&self, scope: Scope) -> Result<UploadOutcome, UploadError> {
        if self.volume.view().overlay.staging.as_ref().is_some_and(|staging| staging.has_small_save_before(PLENTY)) {
            self.upload(scope, Staging::freeze_small_save).await?;
        }
        self.upload(scope, Staging::freeze).await
    }

    /// Freezes the changes for a commit onto `base`, after pinning the file groups that have changed there.
    async fn freeze_for(
        &self,
        base: &State,
        freeze: fn(&mut Staging, u64) -> Frozen,
    ) -> Result<Option<Frozen>, UploadError> {
        let _guard = self.volume.rebasing.lock().await;
        let plan = self
            .volume
            .rebaser()
            .plan_rebase(OldBase::Known(&self.volume.base().state), base, 0, IfUnreadable::Fail)
            .await?;
        let mut view = self.volume.view();
        plan.apply(&mut view, self.volume.session.now_ms())?;
        let Some(staging) = &mut view.overlay.staging else { return Ok(None) };
        let mut frozen = freeze(staging, self.volume.session.now_ms());
        let first_missing = staging.first_move_missing_in(base);
        frozen.moves.retain(|step| step.position >= first_missing);
        Ok(Some(frozen))
    }

    /// Uploads and commits the changes that `freeze` selects.
    fn upload(
        &self,
        scope: Scope,
        freeze: fn(&mut Staging, u64) -> Frozen,
    ) -> BoxFuture<'_, Result<UploadOutcome, UploadError>> {
        Box::pin(async move {
            let is_retry = self.volume.uploads.lock().failure.is_some();
            if is_retry {
                self.volume.session.cluster().try_refresh().await;
            }
            let mut writer = self.volume.session.writer().await?;
            let Some(frozen) = self.freeze_for(writer.base(), freeze).await? else {
                return Ok(UploadOutcome::default());
            };
            if let Some(staging) = &self.volume.view().overlay.staging
                && !frozen.moves.is_empty()
            {
                writer.before_sending(staging.announce_moves(&frozen));
            }
            let is_on_shown_base = writer.base().files_id() == self.volume.base().state.files_id();
            let bytes: u64 = frozen.changes.values().map(Change::bytes).sum();
            if bytes >= MIN_BYTES_FOR_CHUNK_INDEX || is_retry {
                writer.know_chunks(false).await?;
            }

            // The vault must never be ahead of the journal: after a power failure, older changes would undo the commit.
            let search = self.volume.view().upload_search.clone();
            let commit = Commit::prepare(&self.volume.session, &search, &mut writer, &frozen, scope, self.progress);
            let (commit, synced) = tokio::join!(commit, self.volume.sync());
            synced?;
            let mut commit = commit?;

            let guard = self.volume.recording.clone().lock_owned().await;
            let news = std::mem::take(&mut commit.news);
            let announce = self.volume.view().overlay.staging.as_mut().map(|staging| staging.announce(&frozen, news));
            off_thread(move || announce.map_or(Ok(()), |job| job()).map(|()| drop(guard))).await?;
            let own_files = writer.files_id().await?;
            let committed = writer.commit().await?;
            for conflict in commit.conflicts.drain(..).chain(committed.conflicts) {
                self.volume.notifier.report_conflict(conflict);
            }
            for (key, bytes) in commit.zeroed.drain(..) {
                self.volume.notifier.send(Event::Zeroed(human::name(&key), bytes));
            }

            let space = *self.volume.space.lock();
            let space = space.after(&self.volume.session, committed.bytes_stored).await;
            let base = self.volume.base_after(&self.volume.base()).await?;
            let why = commit.why.take();
            // Changes that only wait for an unfinished file do not count as a failure.
            let mut held = std::mem::take(&mut commit.stuck);
            if !held.is_empty() {
                held.extend(commit.held.iter().cloned());
            }
            let landed = commit.landed(&self.volume.session, &frozen, &base).await?;

            let guard = self.volume.rebasing.lock().await;
            let plan = if is_on_shown_base && base.state.files_id() == own_files {
                RebasePlan::default()
            } else {
                let shown = self.volume.base();
                let since = if landed.held.is_empty() { frozen.position } else { 0 };
                self.volume
                    .rebaser()
                    .plan_rebase(OldBase::Known(&shown.state), &base.state, since, IfUnreadable::Fail)
                    .await?
            };
            self.volume.session.offline().keep_own_commit(&base.state);
            self.volume.rebaser().settle(frozen, landed, plan, base)?;
            drop(guard);
            *self.volume.space.lock() = space;
            // The cluster has the changes, so the upload counts even if the local disk fails now.
            if let Err(error) = self.volume.checkpoint().await {
                self.volume.notifier.disk_failed(&error);
            }
            Ok(UploadOutcome { held, error: why })
        })
    }
}
