//! Tracks the cluster's members and which of them are up. An *exchange* of member tables with a node keeps that
//! current.
//!
//! The member table is signed, so its source need not be trusted. Liveness is less certain, and combines the nodes'
//! reports with this client's own calls:
//!
//! | the nodes report | this client's last call | `is_up` | `is_down` |
//! |---|---|---|---|
//! | up, or nothing yet | succeeded, or failed long ago | yes | no |
//! | up, or nothing yet | failed within `AVOID_PERIOD` | no | no |
//! | unreachable | has not succeeded since | no | yes |
//!
//! If no node answers an exchange, this client is *offline*, and `is_down` is true for all nodes. The module `capacity`
//! derives the scheme for new data from the table, and `vetting` decides which members are trusted.

mod capacity;
mod exchange;
mod vetting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_net::Endpoint;
use potluck_proto::human::Address;
use potluck_proto::id::{ClusterId, Digest, NodeId, VaultId};
use potluck_proto::member::peer::Peer;
use potluck_proto::member::{AgedNodes, MemberTable};
use potluck_proto::placement::ring::Ring;
use potluck_proto::replica::ReplicaList;
use potluck_proto::sync::Mutex;
use potluck_proto::wire;
use prost::Message;
use tokio::time::Instant;

use super::address::NodeAddress;
use super::clocks::NodeClocks;

/// How long a node is avoided after a failed call. Dead nodes are found one after another, each by a timeout. With a
/// shorter period, the first would count as up again before the next was found.
const AVOID_PERIOD: Duration = Duration::from_secs(10);

/// Shortest interval between refreshes.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(3);

/// No member is reachable, or none admits this device.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.text())]
pub struct Disconnected {
    /// Nodes known.
    pub(crate) known_count: usize,
    /// Nodes tried.
    pub(crate) tried_count: usize,
    /// The last error.
    pub(crate) last_error: String,
    /// A node said that this device's certificate was revoked or has expired.
    pub is_revoked: bool,
}

impl Disconnected {
    fn text(&self) -> String {
        let Self { known_count, tried_count, last_error, is_revoked } = self;
        if *is_revoked {
            return format!(
                "this device may not use the vault any more ({last_error}): ask its owner for a new device token, and give \
                 it to 'potluck vault join'. With the vault's words, 'potluck join --new-key' lets it in again"
            );
        }
        let all = format!("the cluster's {known_count} known nodes");
        let whom = if tried_count < known_count { format!("{tried_count} of {all}") } else { all };
        format!(
            "none of {whom} can be reached: check the network, which must let UDP through, or say where a node is \
             now with --node ADDRESS (last: {last_error})"
        )
    }
}

/// The member table, the ring and the members' liveness at one moment.
#[derive(Debug, Clone)]
pub struct ClusterView {
    /// All signed records.
    pub table: Arc<MemberTable>,
    /// The table's digest.
    pub digest: Digest,
    /// The ring of the members.
    pub ring: Arc<Ring>,
    /// Members that some node or this client can reach; all members until a node has reported.
    pub up: BTreeSet<NodeId>,
}

impl ClusterView {
    /// Returns the nodes that replicate a vault's heads.
    #[must_use]
    pub(crate) fn replica_list(&self, vault: &VaultId) -> ReplicaList {
        ReplicaList::new(self.ring.head_replicas(vault))
    }

    /// Returns the nodes that may hold shards: all members, including those that are leaving.
    #[must_use]
    pub fn all_members(&self) -> Vec<NodeId> {
        self.table.members().map(|record| record.node()).collect()
    }
}

#[derive(Debug)]
struct MembershipState {
    table: Arc<MemberTable>,
    digest: Digest,
    ring: Arc<Ring>,
    /// Computed from the table on first use.
    capacity_models: Option<capacity::CapacityModels>,
    /// The nodes that have been members long enough to be vetted (trusted).
    aged_nodes: AgedNodes,
    /// The nodes that other nodes have reported up. Empty until the first report, and all members count as up
    /// meanwhile.
    reported_up: BTreeSet<NodeId>,
    /// The nodes whose last call has failed, each with the time until which it is avoided.
    avoided_until: BTreeMap<NodeId, Instant>,
    /// The time of the last successful exchange.
    last_exchange: Option<Instant>,
    /// No node answered the last exchange.
    is_offline: bool,
    /// Set if the last exchange failed, or if a node has since said that this device is revoked.
    disconnection: Option<Disconnected>,
    /// Addresses of nodes that do not come from the table, such as those that the user has named. The best come first.
    extra_addresses: Vec<NodeAddress>,
}

/// The member table and the members' liveness, shared by all calls of a client.
#[derive(Debug)]
pub struct Members {
    state: Arc<Mutex<MembershipState>>,
    pub(super) clocks: NodeClocks,
    /// Held while the pages of a long member table are fetched, so that concurrent exchanges do not fetch the same
    /// pages.
    paging: tokio::sync::Mutex<()>,
}

impl Members {
    /// Starts from the validly signed records in `table`.
    #[must_use]
    pub(super) fn new(cluster: ClusterId, table: &wire::Table) -> Self {
        let mut member_table = MemberTable::new(cluster);
        let merged = member_table.merge(table);
        if merged.refused > 0 {
            tracing::warn!(refused = merged.refused, "the known members have records that are not genuine");
        }
        Self {
            state: Arc::new(Mutex::new(MembershipState {
                digest: member_table.digest(),
                ring: Arc::new(member_table.ring()),
                table: Arc::new(member_table),
                capacity_models: None,
                aged_nodes: AgedNodes::default(),
                reported_up: BTreeSet::new(),
                avoided_until: BTreeMap::new(),
                last_exchange: None,
                is_offline: false,
                disconnection: None,
                extra_addresses: Vec::new(),
            })),
            clocks: NodeClocks::default(),
            paging: tokio::sync::Mutex::default(),
        }
    }

    /// Gives the endpoint a callback that returns a member's route hints: its host names, and how to reach it behind
    /// NAT.
    pub(super) fn install_routes(&self, endpoint: &Endpoint) {
        let state = self.state.clone();
        endpoint.set_route_hints_source(move |key| {
            let state = state.lock();
            let now = Instant::now();
            let mut hints = state.table.routes().route_hints(&key.into(), |node| state.is_up(node, now));
            for address in state.extra_addresses_of(key.into()) {
                if let Address::Named(host, port) = address {
                    hints.names.push((host.clone(), *port));
                }
            }
            // Look the rendezvous nodes up again, to include their extra addresses.
            hints.rendezvous_nodes =
                hints.rendezvous_nodes.iter().filter_map(|peer| state.peer(&peer.key.into())).collect();
            hints
        });
    }

    /// Adds addresses that the table may lack. They are tried first.
    pub(crate) fn add_extra_addresses(&self, addresses: impl IntoIterator<Item = NodeAddress>) {
        self.state.lock().extra_addresses.splice(..0, addresses);
    }

    /// Returns a handle that lists the ring's nodes that are not up. It stays usable after the session has ended.
    #[must_use]
    pub fn absent_members(&self) -> AbsentMembers {
        AbsentMembers(self.state.clone())
    }

    /// Returns the current view.
    #[must_use]
    pub fn view(&self) -> ClusterView {
        let now = Instant::now();
        let state = self.state.lock();
        let up = state.table.members().map(|record| record.node()).filter(|node| state.is_up(node, now)).collect();
        ClusterView { table: state.table.clone(), digest: state.digest, ring: state.ring.clone(), up }
    }

    /// Returns only the table, which is cheaper than a view.
    pub(crate) fn table(&self) -> Arc<MemberTable> {
        self.state.lock().table.clone()
    }

    /// Returns the ring of the members.
    #[must_use]
    pub(crate) fn ring(&self) -> Arc<Ring> {
        self.state.lock().ring.clone()
    }

    /// Returns a node's addresses, or `None` if the node is unknown.
    #[must_use]
    pub(crate) fn peer(&self, node: &NodeId) -> Option<Peer> {
        self.state.lock().peer(node)
    }

    /// Whether a node is up, as far as is known.
    #[must_use]
    pub(crate) fn is_up(&self, node: &NodeId) -> bool {
        self.state.lock().is_up(node, Instant::now())
    }

    /// Whether a node is known to be down: this client is offline, or the nodes' reports omit it and it has not
    /// answered this client since. A failed call alone does not count.
    #[must_use]
    pub(crate) fn is_down(&self, node: &NodeId) -> bool {
        let state = self.state.lock();
        state.is_offline || state.is_reported_down(node)
    }

    /// Returns why this device is disconnected, unless an exchange of members has succeeded since.
    #[must_use]
    pub(crate) fn disconnection(&self) -> Option<Disconnected> {
        self.state.lock().disconnection.clone()
    }

    /// Whether the last call to a node failed, however long ago.
    pub(super) fn last_call_failed(&self, node: &NodeId) -> bool {
        self.state.lock().avoided_until.contains_key(node)
    }

    /// Encodes the table for storing on disk. `Members::decode_table` reads it back.
    #[must_use]
    pub(crate) fn table_bytes(&self) -> Vec<u8> {
        self.state.lock().table.to_wire().encode_to_vec()
    }

    /// Decodes `Members::table_bytes`; `None` if the bytes are damaged. The records are verified later.
    #[must_use]
    pub fn decode_table(bytes: &[u8]) -> Option<wire::Table> {
        wire::Table::decode(bytes).ok()
    }

    /// Merges a member table's validly signed records.
    pub fn merge(&self, table: &wire::Table) {
        let mut state = self.state.lock();
        let mut member_table = (*state.table).clone();
        let merged = member_table.merge(table);
        if merged.refused > 0 {
            tracing::warn!(refused = merged.refused, "a node sent records that are not genuine");
        }
        if merged.added > 0 {
            state.digest = member_table.digest();
            state.ring = member_table.ring_reusing(&state.ring);
            state.table = Arc::new(member_table);
            state.capacity_models = None;
        }
    }

    /// Records the nodes that `reporter` reports up.
    fn record_report(&self, up: &[Bytes], reporter: NodeId, earlier_reports: EarlierReports) {
        let mut state = self.state.lock();
        if earlier_reports == EarlierReports::Discard {
            state.reported_up.clear();
        }
        let known_nodes: Vec<NodeId> =
            up.iter().filter_map(|id| NodeId::from_slice(id)).filter(|id| state.table.record(id).is_some()).collect();
        state.reported_up.extend(known_nodes);
        state.reported_up.insert(reporter);
        state.last_exchange = Some(Instant::now());
        state.is_offline = false;
        state.disconnection = None;
    }

    /// Records that a node has answered a call.
    pub(super) fn record_success(&self, node: NodeId) {
        let mut state = self.state.lock();
        state.avoided_until.remove(&node);
        state.is_offline = false;
        // Before the first report the set must stay empty, or all other nodes would count as down.
        if !state.reported_up.is_empty() && state.table.record(&node).is_some() {
            state.reported_up.insert(node);
        }
    }

    /// Records that a node could not be reached, or did not answer.
    pub(super) fn record_failure(&self, node: NodeId) {
        let mut state = self.state.lock();
        if state.table.record(&node).is_some() {
            state.avoided_until.insert(node, Instant::now() + AVOID_PERIOD);
        }
    }

    /// Whether an exchange succeeded moments ago.
    pub(super) fn is_fresh(&self) -> bool {
        self.exchanged_within(MIN_REFRESH_INTERVAL)
    }

    /// Whether an exchange succeeded within `age`.
    pub(super) fn exchanged_within(&self, age: Duration) -> bool {
        self.state.lock().last_exchange.is_some_and(|exchanged_at| exchanged_at.elapsed() < age)
    }
}

/// What a new liveness report does to the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EarlierReports {
    Keep,
    Discard,
}

/// Lists the ring's nodes that a session has found not to be up.
#[derive(Debug, Clone)]
pub struct AbsentMembers(Arc<Mutex<MembershipState>>);

impl AbsentMembers {
    /// Returns their ids and labels. The list is empty while no node answers, since this device may then be at fault.
    #[must_use]
    pub fn list(&self) -> Vec<(NodeId, String)> {
        let state = self.0.lock();
        let now = Instant::now();
        let is_absent = |node: &NodeId| !state.is_offline && state.ring.contains(node) && !state.is_up(node, now);
        state.table.names().labels().into_iter().filter(|(node, _)| is_absent(node)).collect()
    }
}

impl MembershipState {
    fn extra_addresses_of(&self, node: NodeId) -> impl Iterator<Item = &Address> {
        self.extra_addresses.iter().filter(move |address| address.key == Some(node)).flat_map(NodeAddress::hosts)
    }

    fn peer(&self, node: &NodeId) -> Option<Peer> {
        let mut peer = self.table.routes().peer(node)?;
        let extra_sockets = self
            .extra_addresses_of(*node)
            .filter_map(|address| if let Address::Numeric(socket) = address { Some(*socket) } else { None });
        peer.addresses.splice(..0, extra_sockets);
        Some(peer)
    }

    fn is_reported_down(&self, node: &NodeId) -> bool {
        let has_any_report = !self.reported_up.is_empty();
        has_any_report && !self.reported_up.contains(node)
    }

    fn is_up(&self, node: &NodeId, now: Instant) -> bool {
        let has_failed_recently = self.avoided_until.get(node).is_some_and(|&until| now < until);
        !self.is_reported_down(node) && !has_failed_recently
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::cert::MemberCert;
    use potluck_proto::key::SecretKey;
    use potluck_proto::member::MemberRecord;

    use super::*;

    fn members(count: u8) -> (Members, Vec<NodeId>) {
        let cluster = SecretKey::from_seed(&[1; 32]);
        let mut table = MemberTable::new(cluster.public().into());
        let mut nodes = Vec::new();
        for seed in 0..count {
            let key = SecretKey::from_seed(&[100 + seed; 32]);
            let cert = MemberCert::issue(&cluster, key.public().into(), "", 0, 0);
            nodes.push(cert.node());
            let record = MemberRecord {
                cert,
                generation: 1,
                start_count: 0,
                addresses: Vec::new(),
                capacity: 1 << 30,
                left: false,
                leaving: false,
                full: false,
                used_sixteenths: 0,
                software: String::new(),
            };
            table.add_record(record.sign(&key));
        }
        (Members::new(cluster.public().into(), &table.to_wire()), nodes)
    }

    #[tokio::test]
    async fn own_calls_override_liveness_reports() {
        let (members, nodes) = members(3);
        let id = |node: NodeId| Bytes::copy_from_slice(node.as_bytes());
        assert_eq!(members.view().up.len(), 3, "nobody was heard: all may be up");
        members.record_report(&[id(nodes[0]), id(NodeId([9; 32]))], nodes[1], EarlierReports::Discard);
        assert_eq!(members.view().up, BTreeSet::from([nodes[0], nodes[1]]));
        members.record_failure(nodes[0]);
        assert!(!members.is_up(&nodes[0]));
        members.record_success(nodes[2]);
        assert!(members.is_up(&nodes[2]));
        let later = Instant::now() + AVOID_PERIOD;
        assert!(members.state.lock().is_up(&nodes[0], later), "said to be up, and the failure is long ago");
        assert!(nodes.iter().all(|node| !members.is_down(node)), "a failure alone is no word of others");
        members.record_report(&[id(nodes[0])], nodes[1], EarlierReports::Discard);
        assert!(members.is_down(&nodes[2]));
        members.record_success(nodes[2]);
        assert!(!members.is_down(&nodes[2]));
    }

    #[tokio::test]
    async fn the_table_survives_the_disk_and_damage_is_noticed() {
        let (members, nodes) = members(2);
        let again = Members::new(
            members.view().table.cluster(),
            &Members::decode_table(&members.table_bytes()).unwrap_or_default(),
        );
        assert_eq!(again.view().digest, members.view().digest);
        assert_eq!(again.ring().len(), nodes.len());
        assert!(Members::decode_table(&[255, 255, 255]).is_none());
    }
}
