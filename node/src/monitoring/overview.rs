//! The *overview*: the state of the whole cluster, combined from the statuses of all nodes, with its verdict.
//!
//! The nodes are asked only when a client requests the overview, so an idle cluster sends nothing for it. Asking all of
//! them once is a *round*. `gather` runs the rounds, and `json` and `gauges` format the result.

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
use potluck_proto::verdict::{ClusterOverview, RiskEstimate, Verdict, VerdictText};
use potluck_proto::wire;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::membership::View;

/// The latest overview, and the signal that requests a newer one.
#[derive(Default)]
pub(crate) struct OverviewCache {
    /// The result of the last round, or `None` before the first one.
    pub(crate) latest: watch::Sender<Option<Arc<GatheredOverview>>>,
    /// Wakes the task that runs the rounds.
    pub(crate) round_wanted: Notify,
}

/// The overview as one round has gathered it.
#[derive(Clone)]
pub(crate) struct GatheredOverview {
    /// The verdict, and the totals of stripes, vaults and nodes. Clients compute this part in the same way; the other
    /// fields are the details that a node's HTTP server adds.
    pub(crate) summary: ClusterOverview,
    /// The same verdict as in `summary`, but worded for a dashboard and split into its parts. `None` if the verdict has
    /// expired and was replaced by "unknown".
    pub(crate) dashboard_verdict: Option<VerdictText>,
    /// The verdict on each vault by itself.
    pub(crate) vault_verdicts: BTreeMap<VaultId, Verdict>,
    /// How many vaults can save no backup, because too few of their head replicas answer.
    pub(crate) vaults_without_quorum: usize,
    /// The scheme with which new data is stored.
    pub(crate) scheme: Scheme,
    /// How much more data fits with that scheme.
    pub(crate) free_capacity: FreeCapacity,
    /// The annual probability of loss, and the time to rebuild each node.
    pub(crate) risk: RiskEstimate,
    /// The space that each person contributes, uses, and may use.
    pub(crate) shares: Shares,
    /// The time of each vault's last backup as its devices have reported it, in milliseconds since 1970.
    pub(crate) last_backup_ms: BTreeMap<VaultId, u64>,
    /// The counters of each node that has answered.
    pub(crate) node_counters: BTreeMap<NodeId, NodeCounters>,
    /// Since when each absent node has been away, in milliseconds since 1970.
    pub(crate) away_since_ms: BTreeMap<NodeId, u64>,
    /// The last known address on which each node's HTTP server listens.
    pub(crate) http_addresses: BTreeMap<NodeId, SocketAddr>,
    /// The member table and the nodes that were up when the round started.
    pub(crate) view: Arc<View>,
    /// When the round started.
    pub(crate) started_at: Instant,
}

/// How much work a node has done since its start.
#[derive(Clone, Copy)]
pub(crate) struct NodeCounters {
    /// The size of the shards that it has rebuilt.
    pub(crate) repaired_bytes: u64,
    /// Its counters of traffic, audits and scrubbing. `None` if its status did not include them.
    pub(crate) other_counters: Option<wire::Work>,
}
