//! Handles unfinished files that get no `close` call, because the mount has ended or the process has crashed.
//!
//! An *unfinished* file is a new or truncated file that is still open for writing. Commits do not *publish* it yet, so
//! other devices do not see its new content. To *finish* a file lifts that restriction.

use std::time::Duration;

use super::{Volume, VolumeError};

/// How long to wait for a pending close. The kernel reports it only after `close` has returned to the program.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Volume {
    /// Lets the next commit publish a file although it is open. Call it when the file's last writer has closed it, even
    /// if a program has reopened it since.
    pub fn finish(&self, ino: u64) {
        let finished = self.view().finish_file(ino);
        if let Err(error) = finished {
            self.notifier.disk_failed(&error);
        }
    }

    /// Waits briefly until the currently unfinished files are closed, as their programs may have closed them already.
    pub async fn await_closes(&self) {
        let unfinished =
            || self.view().overlay.staging.as_ref().map(|staging| staging.unfinished().clone()).unwrap_or_default();
        let awaited = unfinished();
        let closed = async {
            while !unfinished().is_disjoint(&awaited) {
                tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, closed).await;
    }

    /// Finishes all files. Call it after an unmount, because the kernel drops the closes that it has not yet sent.
    pub fn close_all(&self) {
        let finished = self.view().overlay.finish_all();
        if let Err(error) = finished {
            self.notifier.disk_failed(&error);
        }
    }

    /// Resolves the unfinished files that no program will complete. If such a file would replace a previous version, it
    /// becomes a conflict copy instead.
    pub async fn resolve_unfinished_files(&self) -> Result<(), VolumeError> {
        self.with_view(|view| view.resolve_unfinished()).await?;
        self.notifier.save_conflicts().await;
        Ok(())
    }
}
