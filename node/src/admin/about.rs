//! What a data folder holds, and how its node stands.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::member::{MemberTable, Standing};
use potluck_proto::wire::{self, StatusReply};
use potluck_sys::durable;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::operator::Operator;
use crate::config::ConfigArgs;
use crate::identity::{self, Identity, IdentityError, TABLE};
use crate::store::segments::disk::{STORE_FOLDER, shelves};

/// How long a node that has started may take to find another member.
const START: Duration = Duration::from_secs(20);

const PAUSE: Duration = Duration::from_millis(100);

/// The node in a data folder.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct About {
    /// Its cluster's id.
    pub cluster: String,
    /// Its own id.
    pub node: String,
    /// It has the cluster's key.
    pub governs: bool,
    /// It had that key, which is on paper alone now.
    #[serde(default)]
    pub key_locked: bool,
    /// The bytes that its settings offer.
    pub capacity: Option<u64>,
    /// The address that it is set to listen on.
    pub listen: SocketAddr,
    /// It asks the router for a port.
    pub maps_port: bool,
    /// The folders on further disks that hold its shards.
    pub disks: Vec<PathBuf>,
    /// The address of its page.
    pub http: Option<SocketAddr>,
    /// The members that it reaches, and all members; `None` if it does not answer.
    pub members: Option<(u64, u64)>,
    /// The ids of the members that it does not reach.
    pub absent: Vec<String>,
    /// It has left, or it runs and is leaving.
    pub leaves: bool,
    /// Its member table, as the protobuf message `Table`. A stopped node's is the copy in its folder.
    pub table: Vec<u8>,
}

impl About {
    /// Whether it is the founder's node, with or without the cluster's key.
    #[must_use]
    pub fn is_founders(&self) -> bool {
        self.governs || self.key_locked
    }

    /// Its member table, verified.
    #[must_use]
    pub fn known_members(&self) -> Option<MemberTable> {
        let mut table = MemberTable::new(self.cluster.parse().ok()?);
        table.merge(&wire::Table::decode(&self.table[..]).ok()?);
        Some(table)
    }
}

async fn ask(data: &Path) -> Option<(StatusReply, MemberTable)> {
    let operator = Operator::connect(data).ok()?;
    let answers = async { Some((operator.status().await.ok()?, operator.members().await.ok()?)) }.await;
    operator.close().await;
    answers
}

/// The node in a data folder, with the bytes that it holds.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeFacts {
    /// All else.
    pub about: About,
    /// Its shards and its trash. `None` if it does not answer.
    pub held_bytes: Option<u64>,
}

/// `None` if the folder holds no node. It can `wait` until the node runs, reaches another member, and has heard from
/// the router.
pub async fn facts(data: &Path, wait: bool) -> anyhow::Result<Option<NodeFacts>> {
    let Some(cert) = identity::exists(data)? else { return Ok(None) };
    let mut held_bytes = None;
    let config = ConfigArgs { data: Some(data.into()), ..ConfigArgs::default() }.load()?;
    let over = Instant::now() + START;
    let mut members = None;
    let mut table = MemberTable::new(cert.cluster());
    let mut asks_router = false;
    let mut absent = Vec::new();
    let mut http = config.http;
    let saved = durable::read(&data.join(TABLE))?.and_then(|bytes| wire::Table::decode(&bytes[..]).ok());
    table.merge(&saved.unwrap_or_default());
    let leaves = |table: &MemberTable, runs: bool| {
        table.record(&cert.node()).is_some_and(|record| record.left || (record.leaving && runs))
    };
    // With `wait` the lock is not tried, as that could disturb a node that is starting.
    while wait || matches!(Identity::open(data), Err(IdentityError::Locked(_))) {
        if let Some((status, present)) = ask(data).await {
            let is_up = |node: &NodeId| status.up.iter().any(|up| **up == node.0);
            absent = present.electors().filter(|node| !is_up(node)).map(|node| node.to_string()).collect();
            held_bytes = Some(status.used.saturating_add(status.trash));
            http = status.http.parse().ok();
            asks_router = status.reach.is_some_and(|reach| reach.asks_router);
            (members, table) = (Some((status.members_up, status.members)), present);
        }
        let is_ready = members.is_some_and(|(up, all)| up >= all.min(2) || leaves(&table, true));
        // A vault that is made now would wait for the replaced machine's heads.
        let awaits_votes = table.replaced().any(|(node, _)| table.standing(&node) == Some(Standing::Member));
        if !wait || (is_ready && !asks_router && !awaits_votes) || Instant::now() >= over {
            break;
        }
        sleep(PAUSE).await;
    }
    let leaves = leaves(&table, members.is_some());
    let table = table.to_wire().encode_to_vec();
    let cluster = cert.cluster().to_string();
    let governs = identity::governs(data);
    let about = About {
        cluster,
        node: cert.node().to_string(),
        governs,
        key_locked: identity::is_key_locked(data),
        capacity: config.capacity,
        http,
        listen: config.listen,
        maps_port: config.port_mapping,
        disks: shelves::listed(&data.join(STORE_FOLDER))?,
        members,
        absent,
        leaves,
        table,
    };
    Ok(Some(NodeFacts { about, held_bytes }))
}
