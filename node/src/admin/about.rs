//! Describes the node in a data folder, whether or not it is running. Setup and status commands start from this.
//!
//! The certificate, the settings and a saved copy of the member table are read from the folder. If the node runs, its
//! answers add the current state. The *cluster key* is the signing key that governs membership.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_proto::id::{ClusterId, NodeId};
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

/// The identity, settings and membership of the local node: all that its description has, except its disk usage.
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
    /// Whether the setting `port_mapping` is on, so that the node asks the router to forward a port.
    pub maps_port: bool,
    /// The shard directories on additional disks.
    pub disks: Vec<PathBuf>,
    /// Whether the disk of the data folder takes new shards.
    #[serde(default)]
    pub uses_data_disk: bool,
    /// The address of the node's HTTP server.
    pub http: Option<SocketAddr>,
    /// The pair `(reachable members, all members)`, or `None` if the node does not answer.
    #[serde(rename = "members")]
    pub member_counts: Option<(u64, u64)>,
    /// The ids of the members that the node cannot reach.
    #[serde(rename = "absent")]
    pub absent_nodes: Vec<String>,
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

/// The complete description of the local node, which is the reply to `Request::Describe`.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeDescription {
    /// The node's identity, settings and membership.
    #[serde(rename = "about")]
    pub info: NodeInfo,
    /// The bytes of its shards, including the trash, or `None` if it does not answer.
    pub held_bytes: Option<u64>,
}

/// When to describe the node.
#[derive(Clone, Copy)]
pub(super) enum DescribeWhen {
    /// At once, whether or not the node runs.
    Now,
    /// When the node has finished starting, or after `START_TIMEOUT` at the latest.
    Ready,
}

/// Describes the node whose data folder is `data`, or returns `None` if that folder has no node.
pub(super) async fn describe_node(data: &Path, when: DescribeWhen) -> Result<Option<NodeDescription>, AdminError> {
    let Some(cert) = identity::read_certificate(data)? else { return Ok(None) };
    let config = ConfigSources { data: Some(data.into()), ..ConfigSources::default() }.load()?;
    let saved_table = read_saved_table(data, cert.cluster())?;
    let running = match when {
        DescribeWhen::Now if is_folder_in_use(data) => RunningNode::query(data).await,
        DescribeWhen::Now => None,
        // The folder's lock is not tried here, because that could disturb a node that is starting.
        DescribeWhen::Ready => wait_until_ready(data, cert.node()).await,
    };

    let running = running.as_ref();
    let table = running.map_or(&saved_table, |running| &running.table);
    let is_leaving_or_left = match running {
        Some(running) => running.is_leaving_or_left(cert.node()),
        None => saved_table.record(&cert.node()).is_some_and(|record| record.left),
    };
    let info = NodeInfo {
        cluster: cert.cluster().to_string(),
        node: cert.node().to_string(),
        has_cluster_key: identity::has_cluster_key(data),
        key_locked: identity::is_key_locked(data),
        capacity: config.capacity,
        http: running.map_or(config.http, |running| running.status.http.parse().ok()),
        listen: config.listen,
        maps_port: config.port_mapping,
        disks: data_dirs::listed(&data.join(STORE_FOLDER))?,
        uses_data_disk: data_dirs::is_own_folder_in_use(&data.join(STORE_FOLDER))?,
        member_counts: running.map(|running| (running.status.members_up, running.status.members)),
        absent_nodes: running.map(RunningNode::absent_node_ids).unwrap_or_default(),
        is_leaving_or_left,
        table: table.to_wire().encode_to_vec(),
    };
    let held_bytes = running.map(|running| running.status.used.saturating_add(running.status.trash));
    Ok(Some(NodeDescription { info, held_bytes }))
}

/// Reads the copy of the member table in the data folder. A missing or undecodable copy gives an empty table.
pub fn read_saved_table(data: &Path, cluster: ClusterId) -> Result<MemberTable, AdminError> {
    let saved = durable::read(&data.join(TABLE_FILE))?.and_then(|bytes| wire::Table::decode(&bytes[..]).ok());
    let mut table = MemberTable::new(cluster);
    table.merge(&saved.unwrap_or_default());
    Ok(table)
}

/// Returns whether another process holds the data folder's lock, as a running node does.
fn is_folder_in_use(data: &Path) -> bool {
    matches!(Identity::open(data), Err(IdentityError::FolderInUse(_)))
}

/// Polls the node until it is ready or `START_TIMEOUT` has passed. Returns its last answer, if it gave any.
async fn wait_until_ready(data: &Path, node_id: NodeId) -> Option<RunningNode> {
    let deadline = Instant::now() + START_TIMEOUT;
    let mut last_answer = None;
    loop {
        if let Some(answer) = RunningNode::query(data).await {
            last_answer = Some(answer);
        }
        let is_ready = last_answer.as_ref().is_some_and(|running| running.is_ready(node_id));
        if is_ready || Instant::now() >= deadline {
            return last_answer;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// What a running node has answered about itself.
struct RunningNode {
    status: StatusReply,
    table: MemberTable,
}

impl RunningNode {
    /// Fetches the node's status and member table. Returns `None` if the node does not answer.
    async fn query(data: &Path) -> Option<Self> {
        let client = AdminClient::connect(data).ok()?;
        let answer =
            async { Some(Self { status: client.status().await.ok()?, table: client.members().await.ok()? }) }.await;
        client.close().await;
        answer
    }

    /// Returns whether this node, whose id is `node_id`, has finished starting.
    fn is_ready(&self, node_id: NodeId) -> bool {
        // Both counts include the node itself.
        let is_sole_member_or_reaches_another = self.status.members_up >= self.status.members.min(2);
        let is_port_mapping_pending = self.status.reach.as_ref().is_some_and(|reach| reach.asks_router);
        (is_sole_member_or_reaches_another || self.is_leaving_or_left(node_id))
            && !is_port_mapping_pending
            && !self.is_replaced_node_still_member()
    }

    /// A new node can replace a dead one, which stays a member until the others have voted it lost. Returns whether
    /// such a vote is still pending. Until it is done, a new vault would wait for the dead node as a head replica.
    fn is_replaced_node_still_member(&self) -> bool {
        let is_member = |node: &NodeId| self.table.status(node) == Some(MemberStatus::Member);
        self.table.admin_records().replaced_nodes().any(|(node, _)| is_member(&node))
    }

    fn is_leaving_or_left(&self, node_id: NodeId) -> bool {
        self.table.record(&node_id).is_some_and(|record| record.left || record.leaving)
    }

    /// Returns the ids of the nodes that are not up. That includes nodes that were voted lost, since they may come
    /// back.
    fn absent_node_ids(&self) -> Vec<String> {
        let absent_nodes = self.table.members_including_voted_lost().filter(|node| !self.status.is_up(node));
        absent_nodes.map(|node| node.to_string()).collect()
    }
}
