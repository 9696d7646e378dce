//! Tells the user how to free space when a write is refused because the quota or the cluster is full.

use std::time::Duration;

use tokio::time::Instant;

use super::Volume;
use crate::tasks::prune::reclaimable::{ReclaimableSpace, removal_advice};

/// How long an estimate is reused. A program may have thousands of writes refused in a row.
const ESTIMATE_TTL: Duration = Duration::from_secs(60);

/// An estimate of the space that deleted data still occupies.
struct Estimate {
    created: Instant,
    space: Option<ReclaimableSpace>,
}

/// Writes the advice, and caches the estimate that it is based on.
#[derive(Default)]
pub(super) struct ShortageAdvisor {
    last_estimate: tokio::sync::Mutex<Option<Estimate>>,
}

impl ShortageAdvisor {
    /// Returns the message for a write that is refused because of `cause`.
    pub(super) async fn explain(&self, volume: &Volume, cause: &str) -> String {
        let advice = match self.reclaimable_space(volume).await {
            Some(space) => space.text(),
            None => format!("ask for more space, or {}", removal_advice(&volume.session)),
        };
        format!("{cause}; {advice}")
    }

    async fn reclaimable_space(&self, volume: &Volume) -> Option<ReclaimableSpace> {
        let mut last = self.last_estimate.lock().await;
        let is_outdated = last.as_ref().is_none_or(|last| last.created.elapsed() >= ESTIMATE_TTL);
        if is_outdated && volume.offline_reason().is_none() {
            // The bytes that the running upload has sent so far.
            let uploading = volume.pending_changes().uploaded;
            let space = ReclaimableSpace::estimate(&volume.session, &volume.base().state, uploading).await;
            *last = Some(Estimate { created: Instant::now(), space });
        }
        last.as_ref()?.space
    }
}
