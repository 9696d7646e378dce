//! Retries the files of a restore that need offline nodes, and reports those that stay missing.
//!
//! Such files are *waiting*, and are *remembered* in a list in the driver's `deferred` work. That list is limited. If
//! it overflows, or a part of the tree could not be read, some waiting files are known only by their number. A retry
//! then scans and restores the whole selection again. `named` are the files and folders that the caller asked for, and
//! `wanted` selects entries within them.

use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::NodeId;
use tokio::time::Instant;

use super::{RestoreDriver, Selector};
use crate::archive::error::FileError;
use crate::archive::report::{Event, Phase};
use crate::os::simulated;
use crate::vault::entry::Entry;

/// Roughly how often to check for returning nodes.
const POLL_INTERVAL: Duration = Duration::from_secs(4);

/// How often to retry even if no node has returned.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

impl RestoreDriver<'_> {
    /// Retries the files that need offline nodes, until all are restored or none has succeeded for `options.wait`.
    /// Returns the nodes that were offline at the last check.
    pub(super) async fn retry_waiting(
        &mut self,
        named: &[(Bytes, Entry)],
        wanted: Selector<'_>,
    ) -> Result<Vec<NodeId>, FileError> {
        let mut offline_nodes = Vec::new();
        let mut fewest_waiting = u64::MAX;
        let mut last_progress_at = Instant::now();
        while let waiting_count @ 1.. = self.deferred.waiting_count() {
            offline_nodes = self.session.connection().unreachable_nodes().await;
            let has_progressed = waiting_count < fewest_waiting;
            if has_progressed {
                fewest_waiting = waiting_count;
                last_progress_at = Instant::now();
            }
            let time_left = self.options.wait.saturating_sub(last_progress_at.elapsed());
            // If all nodes are online now, one may have come back during the last attempt. So retry after the first
            // attempt, and after any attempt that has restored a file. Otherwise a retry would fail in the same way.
            let is_retry_pointless = offline_nodes.is_empty() && !has_progressed;
            if time_left.is_zero() || self.options.dry_run || is_retry_pointless {
                break;
            }

            if has_progressed && !offline_nodes.is_empty() {
                self.report_waiting(waiting_count, &offline_nodes);
            }
            self.wait_for_any_node(&offline_nodes, time_left.min(RETRY_INTERVAL)).await;
            // A retry takes many seconds while nodes are offline. So once the time is up, make a final retry only if
            // one of them has come back.
            let is_last_retry = last_progress_at.elapsed() >= self.options.wait;
            if is_last_retry && self.are_all_still_offline(&offline_nodes) {
                break;
            }

            // Only a new scan can find the files that are not in the list.
            if self.deferred.unremembered_count() > 0 {
                self.scan_once(named, wanted).await?;
            } else {
                self.retry_remembered_files().await?;
            }
        }
        Ok(offline_nodes)
    }

    /// Notifies the user that this many files are waiting for these nodes.
    fn report_waiting(&self, file_count: u64, offline_nodes: &[NodeId]) {
        let first = self.deferred.waiting.first().map(|(item, _)| &item.key[..]);
        let timeout = self.options.wait;
        self.reporter.report(Event::WaitingForNodes { files: file_count, first, away: offline_nodes, timeout });
    }

    /// Returns whether there were offline nodes, and none of them is back.
    fn are_all_still_offline(&self, offline_nodes: &[NodeId]) -> bool {
        !offline_nodes.is_empty() && offline_nodes.iter().all(|node| self.session.cluster().members().is_down(node))
    }

    /// Tries again to restore the waiting files, without scanning the tree.
    async fn retry_remembered_files(&mut self) -> Result<(), FileError> {
        for (item, _) in std::mem::take(&mut self.deferred.waiting) {
            match self.target.check_ancestors(&item.local_path) {
                Ok(()) => self.create_or_queue(item).await?,
                Err(error) => self.leave_out(&item.key, error)?,
            }
        }
        self.flush_queue().await
    }

    /// Returns when one of these nodes is back, or after about `timeout`.
    async fn wait_for_any_node(&mut self, offline_nodes: &[NodeId], timeout: Duration) {
        let started_at = Instant::now();
        self.reporter.report(Event::Phase(Phase::Waiting));
        loop {
            let pause = POLL_INTERVAL.mul_f64(simulated::jitter(0.8..1.2));
            tokio::time::sleep(pause.min(timeout.saturating_sub(started_at.elapsed()))).await;
            let still_offline = self.session.connection().unreachable_nodes().await;
            if still_offline.is_empty()
                || offline_nodes.iter().any(|node| !still_offline.contains(node))
                || started_at.elapsed() >= timeout
            {
                return self.reporter.report(Event::Phase(Phase::Transferring));
            }
        }
    }

    /// Counts and reports the files that are still waiting as left out of the restore.
    pub(super) fn report_missing(&mut self, offline_nodes: &[NodeId]) -> Result<(), FileError> {
        let waiting_count = self.deferred.waiting_count();
        let deferred = std::mem::take(&mut self.deferred);
        for (item, error) in deferred.waiting {
            self.leave_out(&item.key, error.into())?;
        }
        if deferred.unreadable_parts.last_error.is_some() {
            self.reporter.report(Event::Unlisted(&deferred.unreadable_parts));
        }
        // The files beyond the list's limit and those in unreadable parts of the tree are known only by their number.
        self.file_restorer.stats.left_out += deferred.overflow_count + deferred.unreadable_parts.files;
        if waiting_count > 0 {
            // If no node is offline, a later restore would not find these files either, so they do not count as
            // waiting.
            if !offline_nodes.is_empty() {
                self.file_restorer.stats.needing_offline_nodes += waiting_count;
            }
            self.reporter.report(Event::Unavailable { files: waiting_count, away: offline_nodes });
        }
        Ok(())
    }
}
