//! The latest overview of the whole cluster.
//!
//! Members are asked only when somebody looks, so an idle cluster sends nothing for this. `gather` asks them, and
//! `json` and `gauges` show the result.

pub mod gather;
mod gauges;
mod json;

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
    gathered: watch::Sender<Option<Arc<Gathered>>>,
    gather_wanted: Notify,
}

/// The result of asking the members once.
#[derive(Clone)]
struct Gathered {
    overview: Overview,
    /// The verdict on each vault by itself.
    by_vault: BTreeMap<VaultId, Verdict>,
    /// The planner's scheme, and the room that is left with it.
    planned: (Scheme, Room),
    shares: Shares,
    /// Where each member last said that its page listens.
    pages: BTreeMap<NodeId, SocketAddr>,
    /// The view and the time before the first question.
    view: Arc<View>,
    at: Instant,
}
