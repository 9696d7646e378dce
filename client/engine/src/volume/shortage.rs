//! Tells the user how to free space when a write is refused because the quota or the cluster is full.

use std::time::Duration;

use tokio::time::Instant;

use super::Volume;
use crate::tasks::prune::reclaimable::{ReclaimableSpace, removal_advice};

/// For how long an estimate is reused. A program may have thousands of writes refused in a row.
const REUSED: Duration = Duration::from_secs(60);

/// The last estimate of the space that deleted data holds.
pub(super) struct Estimate {
    made: Instant,
    space: Option<ReclaimableSpace>,
}

impl Volume {
    /// The message for a write that is refused for this `cause`.
    pub(super) async fn explain_shortage(&self, cause: &str) -> String {
        let advice = match self.reclaimable_space().await {
            Some(space) => space.text(),
            None => format!("ask for more space, or {}", removal_advice(&self.session)),
        };
        format!("{cause}; {advice}")
    }

    async fn reclaimable_space(&self) -> Option<ReclaimableSpace> {
        let mut last = self.reclaimable.lock().await;
        let is_outdated = last.as_ref().is_none_or(|last| last.made.elapsed() >= REUSED);
        if is_outdated && self.offline().is_none() {
            let uploading = self.waiting().uploaded;
            let space = ReclaimableSpace::estimate(&self.session, &self.base().state, uploading).await;
            *last = Some(Estimate { made: Instant::now(), space });
        }
        last.as_ref()?.space
    }
}
