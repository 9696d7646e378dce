//! The background tasks that decide when a mount uploads its changes, and when it syncs its *journal*, the log on the
//! local disk in which they are *staged* until then.
//!
//! An upload is due after a short quiet period, when the oldest change has waited too long, when much data is staged,
//! or when writers are running out of space. A change that an upload could not store is *held*, and has its own time
//! for a retry. A *position* is the end offset of the journal, so it grows with every change.

use std::time::Duration;

use potluck_sys::backoff::Backoff;
use tokio::time::Instant;

use super::{LARGE_BACKLOG_BYTES, MAX_RETRY_DELAY, QUIET_PERIOD};
use crate::volume::Volume;
use crate::volume::staging::Staging;

/// How often the scheduler checks the staging.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// An upload begins at most this long after the first change, because logs and databases change continuously.
const MAX_UPLOAD_DELAY: Duration = Duration::from_secs(30);

/// The journal is synced in the background whenever it has grown by this many bytes.
const WRITE_BEHIND_BYTES: u64 = 32 << 20;

/// How long after a write the journal's growth is checked.
const WRITE_BEHIND_DELAY: Duration = Duration::from_millis(20);

/// Tracks for how long changes have been waiting for an upload.
struct ChangeTimer {
    last_position: Option<u64>,
    first_change_at: Instant,
    last_change_at: Instant,
}

impl ChangeTimer {
    fn new(now: Instant) -> Self {
        Self { last_position: None, first_change_at: now, last_change_at: now }
    }

    /// Records the journal's position, which is `None` if no change is waiting.
    fn observe(&mut self, position: Option<u64>, now: Instant) {
        if position != self.last_position {
            self.last_position = position;
            self.last_change_at = now;
        }
        if position.is_none() {
            self.first_change_at = now;
        }
    }

    /// Whether the changes have paused, or the first has waited too long.
    fn is_due(&self, now: Instant) -> bool {
        now >= self.last_change_at + QUIET_PERIOD || now >= self.first_change_at + MAX_UPLOAD_DELAY
    }
}

/// Runs a volume's background uploads.
pub(in crate::volume) struct UploadScheduler<'a> {
    volume: &'a Volume,
}

impl Volume {
    pub(in crate::volume) fn upload_scheduler(&self) -> UploadScheduler<'_> {
        UploadScheduler { volume: self }
    }
}

impl UploadScheduler<'_> {
    /// Whether enough data is staged to start an upload immediately. Held changes do not count.
    fn has_large_backlog(&self) -> bool {
        let held = self.volume.uploads.lock().partial_failure.as_ref().map_or(0, |held| held.bytes);
        self.volume.view().overlay.staging.as_ref().is_some_and(|staging| staging.bytes() >= held + LARGE_BACKLOG_BYTES)
    }

    /// Commits leave out a new file until it is closed. This lets them include one that has long been open, such as a
    /// log.
    fn make_long_open_files_committable(&self) {
        let finished = self.volume.view().overlay.make_long_open_files_committable(self.volume.session.now_ms());
        if let Err(error) = finished {
            self.volume.notifier.disk_failed(&error);
        }
    }

    /// Syncs the journal during a large copy. Otherwise the commit would have to wait for all of it to be synced.
    pub(in crate::volume) async fn keep_journal_synced(&self) {
        let mut synced_position = self.volume.view().overlay.staging.as_ref().map_or(0, Staging::position);
        loop {
            self.volume.write_admitted.notified().await;
            tokio::time::sleep(WRITE_BEHIND_DELAY).await;
            let Some(position) = self.volume.staged_position() else { continue };
            if position < synced_position + WRITE_BEHIND_BYTES {
                continue;
            }
            synced_position = position;
            if self.has_large_backlog() {
                self.volume.upload_requested.notify_waiters();
            }
            if let Err(error) = self.volume.sync().await {
                self.volume.notifier.disk_failed(&error);
            }
        }
    }

    /// Uploads whenever an upload is due, and retries failures with exponential back-off.
    pub(in crate::volume) async fn keep_uploading(&self) {
        loop {
            self.until_due().await;
            let mut backoff = Backoff::new(QUIET_PERIOD, MAX_RETRY_DELAY);
            // `until_due` schedules the retry after a partial failure.
            while self.upload_fails_entirely().await {
                self.collect_garbage().await;
                tokio::time::sleep(backoff.next_delay().mul_f64(rand::random_range(0.5..1.0))).await;
            }
        }
    }

    /// Runs an upload, and returns whether it has failed without committing anything.
    async fn upload_fails_entirely(&self) -> bool {
        let has_failed = self.volume.flush().await.is_err();
        has_failed && self.volume.uploads.lock().partial_failure.is_none()
    }

    /// Waits until an upload is due. While no change is waiting, it deletes the journal's unused files.
    pub(in crate::volume) async fn until_due(&self) {
        let mut timer = ChangeTimer::new(Instant::now());
        self.make_long_open_files_committable();
        while !self.has_large_backlog() {
            let is_requested =
                tokio::time::timeout(POLL_INTERVAL, self.volume.upload_requested.notified()).await.is_ok();
            self.make_long_open_files_committable();
            // This is `None` if no change is waiting, apart from the held ones.
            let position = self.volume.unattempted_position();
            let now = Instant::now();
            if self.is_retry_of_held_changes_due(now) {
                return;
            }
            timer.observe(position, now);
            if position.is_none() {
                self.collect_garbage().await;
            } else if is_requested || timer.is_due(now) {
                return;
            }
        }
    }

    fn is_retry_of_held_changes_due(&self, now: Instant) -> bool {
        self.volume.uploads.lock().partial_failure.as_ref().is_some_and(|held| now >= held.retry_at)
    }

    /// Deletes the journal's unused files. That needs a checkpoint, so that a recovery does not have to replay them. A
    /// failure only delays the deletion.
    async fn collect_garbage(&self) {
        if self.volume.has_unused_journal_files()
            && let Err(error) = self.volume.checkpoint().await
        {
            self.volume.notifier.disk_failed(&error);
        }
    }
}
