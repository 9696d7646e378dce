//! What the members said when they were last asked for their status.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::planner::Room;
use potluck_proto::shares::Shares;
use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::{Overview, Verdict};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::membership::View;

/// The latest results, and the wishes for newer ones.
#[derive(Default)]
pub(crate) struct Latest {
    /// Deleted segments that are only open files, since the disk has no room for copies.
    pub deleted: AtomicU64,
    pub gathered: watch::Sender<Option<Arc<Gathered>>>,
    pub gather_wanted: Notify,
}

/// The result of asking the members once.
#[derive(Clone)]
pub(crate) struct Gathered {
    pub overview: Overview,
    /// The verdict on each vault by itself.
    pub by_vault: BTreeMap<VaultId, Verdict>,
    /// How many vaults can save no backup, because too few of their head replicas answer.
    pub vaults_without_quorum: usize,
    /// The planner's scheme, and the room that is left with it.
    pub planned: (Scheme, Room),
    pub shares: Shares,
    /// The time of each vault's last backup, as its devices have told this node.
    pub backed_up_ms: BTreeMap<VaultId, u64>,
    /// Where each member last said that its page listens.
    pub pages: BTreeMap<NodeId, SocketAddr>,
    /// The view and the time before the first question.
    pub view: Arc<View>,
    pub at: Instant,
}
