//! What a node keeps for the verdict: its own latest count, and the latest overview of the whole cluster.
//!
//! Members are asked only when somebody looks, so an idle cluster sends nothing for this. `gather` asks them, and
//! `json` and `gauges` show the result.

pub(crate) mod arrivals;
pub mod gather;
mod gauges;
mod json;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use potluck_proto::id::NodeId;
use potluck_proto::planner::Room;
use potluck_proto::shares::Shares;
use potluck_proto::stripe::Scheme;
use potluck_proto::sync::Mutex;
use potluck_proto::verdict::Overview;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::arrivals::Arrivals;
use crate::membership::View;
use crate::repair::decide::ledger::{Margin, restarted};
use crate::repair::decide::speed::Speed;

/// The latest results, and the wishes for newer ones.
#[derive(Default)]
pub(crate) struct Latest {
    pub counted: watch::Sender<Option<Arc<Counted>>>,
    pub count_wanted: Notify,
    pub arrivals: Arrivals,
    pub repair_speed: Mutex<Speed>,
    /// Counts the times that a transfer has waited for the end of a user's pause.
    pub pauses: AtomicU64,
    /// Deleted segments that are only open files, since the disk has no room for copies.
    pub deleted: AtomicU64,
    gathered: watch::Sender<Option<Arc<Gathered>>>,
    gather_wanted: Notify,
}

/// A count of this node's stripes.
pub(crate) struct Counted {
    pub margin: Margin,
    pub repair_bytes: u64,
    /// A holder has reported a lost shard since.
    pub has_lost_since: AtomicBool,
    /// It was made in the middle of a pass, so the next one knows more.
    pub is_interim: bool,
    /// The live shards, the view and the time at its beginning.
    pub shards: u64,
    pub view: Arc<View>,
    pub at: Instant,
}

impl Counted {
    /// Whether a node has come, gone, restarted or been declared lost since.
    pub(crate) fn predates(&self, view: &View) -> bool {
        self.view.up != view.up
            || self.view.ring.len() != view.ring.len()
            || restarted(&self.view, view).next().is_some()
    }
}

/// The result of asking the members once.
#[derive(Clone)]
struct Gathered {
    overview: Overview,
    /// The planner's scheme, and the room that is left with it.
    planned: (Scheme, Room),
    shares: Shares,
    /// Where each member last said that its page listens.
    pages: BTreeMap<NodeId, SocketAddr>,
    /// The view and the time before the first question.
    view: Arc<View>,
    at: Instant,
}
