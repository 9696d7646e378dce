//! The background tasks that decide when a mount uploads its changes, and when it syncs its *journal*, the log on the
//! local disk in which they are *staged* until then.
//!
//! An upload is due after a short quiet period, when the oldest change has waited too long, when much data is staged,
//! or when writers are running out of space.
//! A change that an upload could not store is *held*, and has its own time for a retry.

use std::time::Duration;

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
        let held = self.volume.uploads.lock().held.as_ref().map_or(0, |held| held.bytes);
        self.volume.view().overlay.staging.as_ref().is_some_and(|staging| staging.bytes() >= held + LARGE_BACKLOG_BYTES)
    }

    /// Lets commits include the new files that have been open for a long time, such as logs.
    fn finish_overdue(&self) {
        let finished = self.volume.view().overlay.finish_overdue(self.volume.session.now_ms());
        if let Err(error) = finished {
            self.volume.notifier.disk_failed(&error);
        }
    }

    /// Syncs the journal during a large copy. Otherwise the commit would have to wait for all of it to be synced.
    pub(in crate::volume) async fn keep_journal_synced(&self) {
        let mut synced = self.volume.view().overlay.staging.as_ref().map_or(0, Staging::position);
        loop {
            self.volume.write_admitted.notified().await;
            tokio::time::sleep(WRITE_BEHIND_DELAY).await;
            let Some(position) = self.volume.staged_position() else { continue };
            if position < synced + WRITE_BEHIND_BYTES {
                continue;
            }
            synced = position;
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
        let mut retry_delay = QUIET_PERIOD;
        loop {
            self.until_due().await;
            // Retry only if the whole upload has failed. `until_due` schedules the retry of held changes.
            while self.volume.flush().await.is_err() && self.volume.uploads.lock().held.is_none() {
                self.collect_garbage().await;
                tokio::time::sleep(retry_delay.mul_f64(rand::random_range(0.5..1.0))).await;
                retry_delay = MAX_RETRY_DELAY.min(retry_delay * 2);
            }
            retry_delay = QUIET_PERIOD;
        }
    }

    /// Waits until an upload is due. Meanwhile it frees unused segments of the journal.
    pub(in crate::volume) async fn until_due(&self) {
        let mut last_position = None;
        let mut first_change = Instant::now();
        let mut last_change = Instant::now();
        self.finish_overdue();
        while !self.has_large_backlog() {
            let is_requested =
                tokio::time::timeout(POLL_INTERVAL, self.volume.upload_requested.notified()).await.is_ok();
            self.finish_overdue();
            // This is `None` if no change is waiting, apart from the held ones.
            let position = self.volume.unhandled_position();
            let now = Instant::now();
            if self.volume.uploads.lock().held.as_ref().is_some_and(|held| now >= held.retry_at) {
                return;
            }
            if position != last_position {
                last_position = position;
                last_change = now;
            }
            if position.is_none() {
                first_change = now;
                self.collect_garbage().await;
            } else if is_requested || now >= (last_change + QUIET_PERIOD).min(first_change + MAX_UPLOAD_DELAY) {
                return;
            }
        }
    }

    /// Frees unused segments of the journal. A failure only delays that.
    async fn collect_garbage(&self) {
        if self.volume.has_unused_segments()
            && let Err(error) = self.volume.checkpoint().await
        {
            self.volume.notifier.disk_failed(&error);
        }
    }
}
