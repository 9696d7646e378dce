//! Estimates how fast a vault grows, from the sizes of its recent backups.
//!
//! Space that a prune frees comes back only after the deletion grace period. A prune or a recode must therefore leave
//! enough space for the backups of one such period.

use crate::session::State;
use crate::session::maintenance::Maintenance;

impl Maintenance<'_> {
    /// Returns the bytes that backups have added within the last grace period, or 0 if the snapshots cannot be listed.
    pub(crate) async fn growth_in_grace_period(self, state: &State) -> u64 {
        self.recent_backup_sizes(state).await.into_iter().fold(0, u64::saturating_add)
    }

    /// Like `growth_in_grace_period`, but leaves out the largest backup, which may be the initial one.
    pub(crate) async fn steady_growth(self, state: &State) -> u64 {
        let mut added = self.recent_backup_sizes(state).await;
        added.sort_unstable();
        added.into_iter().rev().skip(1).fold(0, u64::saturating_add)
    }

    /// Returns the bytes added by each backup within the last grace period.
    async fn recent_backup_sizes(self, state: &State) -> Vec<u64> {
        let since_ms =
            self.session.now_ms().saturating_sub(self.session.access().lock_status().grace_period.as_millis() as u64);
        let (snapshots, _) = self.session.snapshot_list().readable(state).await.unwrap_or_default();
        let recent = snapshots.iter().filter(|listed| listed.snapshot.time_ms > since_ms);
        recent.map(|listed| listed.snapshot.new_bytes).collect()
    }
}
