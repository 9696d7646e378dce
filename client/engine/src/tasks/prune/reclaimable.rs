//! Estimates how much space deleted data still occupies, and words the advice on how to free it.

use std::time::Duration;

use serde::Serialize;

use crate::human;
use crate::session::{Session, State};
use crate::tasks::prune::DEFAULT_MAX_UNUSED_PERCENT;

/// How long the estimate may take. The catalog keeps its progress, so a later attempt gets further.
const ESTIMATE_TIMEOUT: Duration = Duration::from_secs(3);

/// Deleted data is reported only if it exceeds one in this many stored bytes.
const SIGNIFICANCE_DIVISOR: u64 = 100;

/// The space that deleted data occupies, and that `prune --now` would free. It includes data that is already waiting
/// for its grace period to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct ReclaimableSpace {
    /// Bytes of files, without parity.
    pub(crate) bytes: u64,
    /// The vault has a deletion grace period, so an ordinary prune frees nothing at once.
    pub(crate) has_grace_period: bool,
}

impl ReclaimableSpace {
    /// Returns `None` if the amount is insignificant, or cannot be computed in time. `uncommitted_bytes` is the number
    /// of file bytes that may be on the nodes for a future commit, and must not count as deleted.
    pub(crate) async fn estimate(session: &Session, state: &State, uncommitted_bytes: u64) -> Option<Self> {
        let max_unused_fraction = f64::from(DEFAULT_MAX_UNUSED_PERCENT) / 100.0;
        let plan = Box::pin(session.maintenance().plan_prune(state, max_unused_fraction));
        let queries = async { tokio::join!(plan, session.capacity().used_on_nodes()) };
        let (plan, used_shard_bytes) = tokio::time::timeout(ESTIMATE_TIMEOUT, queries).await.ok()?;
        let plan = plan.ok()?;
        // The data that an unreadable part refers to is unknown, and would count as deleted.
        let has_unreadable_parts = !plan.losses.all.is_empty();
        if has_unreadable_parts {
            return None;
        }

        // A prune deletes the stripes that nothing refers to, and frees more by repacking partly used ones.
        let scheme = session.scheme();
        let without_parity = |shard_bytes: u64| shard_bytes / scheme.n() as u64 * scheme.k() as u64;
        let stored_bytes = without_parity(used_shard_bytes?);
        let referenced_bytes = without_parity(plan.bytes_on_nodes);
        let unreferenced_bytes = stored_bytes.saturating_sub(referenced_bytes).saturating_sub(uncommitted_bytes);
        let freed_by_repacking = plan.freed_bytes;
        let bytes = unreferenced_bytes.saturating_add(freed_by_repacking);
        if bytes <= stored_bytes / SIGNIFICANCE_DIVISOR {
            return None;
        }
        Some(Self { bytes, has_grace_period: !session.access().lock_status().grace_period.is_zero() })
    }

    /// Returns the amount and the command that frees it, as a sentence fragment.
    #[must_use]
    pub fn text(&self) -> String {
        let size = human::size(self.bytes);
        if self.has_grace_period {
            format!("deleted data holds about {size} until its grace period ends: {FREE_NOW_ADVICE}")
        } else {
            format!("deleted data holds about {size}: 'potluck prune' frees it")
        }
    }
}

const FREE_NOW_ADVICE: &str = "'potluck prune --now' frees it at once, with your 24 words";

/// Returns advice on freeing space by removing files, as a sentence fragment.
pub(crate) fn removal_advice(session: &Session) -> String {
    if session.access().lock_status().grace_period.is_zero() {
        "remove files and run 'potluck prune'".into()
    } else {
        format!("remove files. Deleted data holds its space until its grace period ends, but {FREE_NOW_ADVICE}")
    }
}
