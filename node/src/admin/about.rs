//! Describes the node in a data folder, whether or not it is running. Setup and status commands start from this.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::member::{MemberStatus, MemberTable};
use potluck_proto::wire;
use potluck_proto::wire::StatusReply;
use potluck_sys::durable;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::client::AdminClient;
use super::error::AdminError;
use crate::config::ConfigSources;
use crate::identity;
use crate::identity::{Identity, IdentityError, TABLE_FILE};
use crate::store::segments::disk::{STORE_FOLDER, data_dirs};

/// How long to wait for a node that has just started to reach another member.
const START_TIMEOUT: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The identity, settings and membership of the local node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The cluster's id.
    pub cluster: String,
    /// The node's id.
    pub node: String,
    /// Whether the cluster key is on the node's disk.
    #[serde(rename = "governs")]
    pub has_cluster_key: bool,
    /// Whether the cluster key was *locked*: removed from the disk, so that it exists only as a recovery phrase.
    #[serde(default)]
    pub(crate) key_locked: bool,
    /// The configured capacity in bytes, if there is one.
    pub capacity: Option<u64>,
    /// The configured UDP address.
    pub listen: SocketAddr,
    /// Whether the node asks the router to forward a port.
    pub maps_port: bool,
    /// The shard directories on additional disks.
    pub disks: Vec<PathBuf>,
    /// The address of the node's HTTP page.
    pub http: Option<SocketAddr>,
    /// The numbers of reachable members and of all members, or `None` if the node does not answer.
    pub members: Option<(u64, u64)>,
    /// The ids of the members that the node cannot reach.
    pub absent: Vec<String>,
    /// Whether the node has left the cluster, or is running and about to leave.
    #[serde(rename = "leaves")]
    pub is_leaving_or_left: bool,
    /// The member table, encoded as the protobuf message `Table`. For a stopped node, this is its saved copy.
    pub table: Vec<u8>,
}

impl NodeInfo {
    /// Returns whether this is the founder's node, with or without the cluster key on its disk.
    #[must_use]
    pub fn is_founding_node(&self) -> bool {
        self.has_cluster_key || self.key_locked
    }

    /// Decodes and verifies the member table.
    #[must_use]
    pub fn member_table(&self) -> Option<MemberTable> {
        let mut table = MemberTable::new(self.cluster.parse().ok()?);
        table.merge(&wire::Table::decode(&self.table[..]).ok()?);
        Some(table)
    }
}

/// Fetches the running node's status and member table. Returns `None` if it does not answer.
async fn query_node(data: &Path) -> Option<(StatusReply, MemberTable)> {
    let operator = AdminClient::connect(data).ok()?;
    let answers = async { Some((operator.status().await.ok()?, operator.members().await.ok()?)) }.await;
    operator.close().await;
    answers
}

/// The reply to `Request::About`.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeFacts {
    /// The node's identity, settings and membership.
    pub about: NodeInfo,
    /// The bytes of its shards, including the trash, or `None` if it does not answer.
    pub held_bytes: Option<u64>,
}

/// Describes the node in `data`, or returns `None` if there is no node.
///
/// With `wait`, this polls for up to 20 s until the node runs, reaches another member and has finished its port
/// mapping.
pub(crate) async fn node_facts(data: &Path, wait: bool) -> Result<Option<NodeFacts>, AdminError> {
    let Some(cert) = identity::read_certificate(data)? else { return Ok(None) };

    let mut held_bytes = None;
    let config = ConfigSources { data: Some(data.into()), ..ConfigSources::default() }.load()?;
    let deadline = Instant::now() + START_TIMEOUT;
    let mut members = None;
    let mut table = MemberTable::new(cert.cluster());
    let mut asks_router = false;
    let mut absent = Vec::new();
    let mut http = config.http;
    let saved = durable::read(&data.join(TABLE_FILE))?.and_then(|bytes| wire::Table::decode(&bytes[..]).ok());
    table.merge(&saved.unwrap_or_default());
    let has_left_or_is_leaving = |table: &MemberTable, is_running: bool| {
        table.record(&cert.node()).is_some_and(|record| record.left || (record.leaving && is_running))
    };

    // A running node holds the folder's lock, so query it only if the lock is taken. With `wait` the lock is not tried,
    // as that could disturb a node that is starting.
    while wait || matches!(Identity::open(data), Err(IdentityError::Locked(_))) {
        if let Some((status, current)) = query_node(data).await {
            let is_up = |node: &NodeId| status.up.iter().any(|up| **up == node.0);
            absent =
                current.members_ignoring_votes().filter(|node| !is_up(node)).map(|node| node.to_string()).collect();
            held_bytes = Some(status.used.saturating_add(status.trash));
            http = status.http.parse().ok();
            asks_router = status.reach.is_some_and(|reach| reach.asks_router);
            (members, table) = (Some((status.members_up, status.members)), current);
        }
        let is_ready = members.is_some_and(|(up, all)| up >= all.min(2) || has_left_or_is_leaving(&table, true));
        // Also wait until the members have voted that a node which this one replaces is lost. Until then, a new vault
        // would wait for it as a head replica.
        let awaits_votes =
            table.admin_records().replaced_nodes().any(|(node, _)| table.status(&node) == Some(MemberStatus::Member));
        if !wait || (is_ready && !asks_router && !awaits_votes) || Instant::now() >= deadline {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    let is_leaving_or_left = has_left_or_is_leaving(&table, members.is_some());
    let table = table.to_wire().encode_to_vec();
    let cluster = cert.cluster().to_string();
    let has_cluster_key = identity::has_cluster_key(data);
    let about = NodeInfo {
        cluster,
        node: cert.node().to_string(),
        has_cluster_key,
        key_locked: identity::is_key_locked(data),
        capacity: config.capacity,
        http,
        listen: config.listen,
        maps_port: config.port_mapping,
        disks: data_dirs::listed(&data.join(STORE_FOLDER))?,
        members,
        absent,
        is_leaving_or_left,
        table,
    };
    Ok(Some(NodeFacts { about, held_bytes }))
}
