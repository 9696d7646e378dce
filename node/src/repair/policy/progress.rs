//! Repair's progress, which the repair task publishes for the node's status and its estimate of the remaining time.
//!
//! The figures come from a *pass* over all local stripes. A node *leads* a stripe's repair if it is the first reachable
//! holder in the preference list.

use std::collections::BTreeSet;

use potluck_proto::id::NodeId;
use tokio::time::Instant;

/// The repair work that is left.
pub(crate) struct RepairProgress {
    /// The cost of the repairs that this node leads, in bytes as the background rate limit counts them.
    pub(crate) repair_bytes: u64,
    /// The part of that cost that is due now, because repair no longer waits for absent nodes.
    pub(crate) due_bytes: u64,
    /// The nodes whose shards are being rebuilt elsewhere.
    pub(crate) replaced: BTreeSet<NodeId>,
    /// Whether some stripe needs work, so that the next pass may find other figures.
    pub(crate) is_changing: bool,
    /// Whether this was published in the middle of a pass, so that the figures are incomplete.
    pub(crate) is_interim: bool,
    /// The number of live shards in the store.
    pub(crate) shards: u64,
    /// When these figures were computed.
    pub(crate) at: Instant,
}
