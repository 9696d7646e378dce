//! The *overview*: the state of the whole cluster, combined from the statuses of all members, with its verdict.
//!
//! Members are asked only when a client requests the overview, so an idle cluster sends nothing for it. `gather` asks
//! them, and `json` and `gauges` format the result.

pub mod gather;
mod gauges;
mod json;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use potluck_proto::capacity::planner::FreeCapacity;
use potluck_proto::capacity::shares::Shares;
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::{ClusterOverview, Verdict, VerdictText};
use potluck_proto::wire;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::membership::View;

/// The latest overview, and the signal that requests a newer one.
#[derive(Default)]
pub(crate) struct OverviewCache {
    pub(crate) gathered: watch::Sender<Option<Arc<ClusterSnapshot>>>,
    pub(crate) gather_wanted: Notify,
}

/// The result of asking the members once.
#[derive(Clone)]
pub(crate) struct ClusterSnapshot {
    pub(crate) overview: ClusterOverview,
    /// The parts of the verdict's text. `None` if the verdict has expired and was replaced by "unknown".
    pub(crate) wording: Option<VerdictText>,
    /// The verdict on each vault by itself.
    pub(crate) by_vault: BTreeMap<VaultId, Verdict>,
    /// How many vaults can save no backup, because too few of their head replicas answer.
    pub(crate) vaults_without_quorum: usize,
    /// The scheme in force, and the free space that is left with it.
    pub(crate) planned: (Scheme, FreeCapacity),
    /// The space that each member contributes, uses, and may use.
    pub(crate) shares: Shares,
    /// The time of each vault's last backup, as its devices have reported it.
    pub(crate) backed_up_ms: BTreeMap<VaultId, u64>,
    /// What each member that has answered has done since it started.
    pub(crate) work: BTreeMap<NodeId, MemberWork>,
    /// Since when each member that is away has been so, in milliseconds since 1970.
    pub(crate) away_since_ms: BTreeMap<NodeId, u64>,
    /// The last known address of each member's HTTP server.
    pub(crate) pages: BTreeMap<NodeId, SocketAddr>,
    /// The membership state and the time when the asking began.
    pub(crate) view: Arc<View>,
    pub(crate) at: Instant,
}

/// A member's counters since its start.
#[derive(Clone, Copy)]
pub(crate) struct MemberWork {
    pub(crate) repaired_bytes: u64,
    /// The member's other counters, if it has sent them.
    pub(crate) rest: Option<wire::Work>,
}
