//! Ends unfinished files when no close reaches them: after a long time, at the end of a mount, or after a crash.

use std::time::Duration;

use super::{Volume, VolumeError};

/// The kernel reports a close only after `close` has returned, so a caller may have to wait a moment for it.
const CLOSE_DELAY: Duration = Duration::from_secs(1);
const CLOSE_POLL: Duration = Duration::from_millis(2);

impl Volume {
    pub(super) fn finish_overdue(&self) {
        let finished = self.view().finish_overdue(self.session.now_ms());
        if let Err(error) = finished {
            self.disk_failed(&error);
        }
    }

    /// Lets the next commit publish a file although it is open, because it had no writer for a moment.
    pub fn finish(&self, ino: u64) {
        let finished = self.view().finish(ino);
        if let Err(error) = finished {
            self.disk_failed(&error);
        }
    }

    /// Waits a moment for the files that are unfinished now, as their programs may have closed them already.
    pub async fn await_closes(&self) {
        let unfinished = || self.view().staging.as_ref().map(|it| it.unfinished().clone()).unwrap_or_default();
        let awaited = unfinished();
        let closed = async {
            while !unfinished().is_disjoint(&awaited) {
                tokio::time::sleep(CLOSE_POLL).await;
            }
        };
        let _ = tokio::time::timeout(CLOSE_DELAY, closed).await;
    }

    /// Finishes all files. Call it when the kernel has ended the mount, which drops the closes that it has not sent.
    pub fn close_all(&self) {
        let finished = self.view().finish_all();
        if let Err(error) = finished {
            self.disk_failed(&error);
        }
    }

    /// Gives up the files that no program will finish. One that would replace a file becomes a conflict copy of it.
    pub async fn end_unfinished(&self) -> Result<(), VolumeError> {
        self.with(|view| view.end_unfinished()).await?;
        self.save_conflicts().await;
        Ok(())
    }
}
