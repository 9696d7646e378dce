//! How far repair has come, for the node's status.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use potluck_proto::id::NodeId;
use potluck_proto::sync::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::speed::Speed;

/// What the survey shares with the rest of the node.
#[derive(Default)]
pub(crate) struct Repair {
    pub progress: watch::Sender<Option<Arc<Progress>>>,
    /// Notified when somebody wants newer figures, or shards have turned out to be gone.
    pub pass_wanted: Notify,
    pub speed: Mutex<Speed>,
    /// Counts the times that a transfer has waited for the end of a user's pause.
    pub pauses: AtomicU64,
}

/// The work that is left.
pub(crate) struct Progress {
    /// The cost of the repairs that this node is first for, in bytes of the background budget.
    pub repair_bytes: u64,
    /// The part of it that waits for nothing.
    pub repairing_bytes: u64,
    /// The nodes whose shards are missing, and are not waited for.
    pub replaced: BTreeSet<NodeId>,
    /// Some stripe needs work, so the next pass may find other figures.
    pub is_changing: bool,
    /// It was published in the middle of a pass, so the next one knows more.
    pub is_interim: bool,
    /// The store's live shards, and the time.
    pub shards: u64,
    pub at: Instant,
}
