//! `View`, the immutable snapshot of the cluster's membership that the rest of the node reads.
//!
//! A node is *up* if this node's failure detector currently considers it reachable. A node is *vetted* once it has been
//! a member for long enough to be trusted with the only copy of a shard.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use potluck_proto::capacity::cluster::CapacityModel;
use potluck_proto::id::{Digest, NodeId, VaultId};
use potluck_proto::member::peer::Peer;
use potluck_proto::member::{AgedNodes, MemberStatus, MemberTable};
use potluck_proto::placement::ring::{PresentNodes, Ring, RingEntry};
use potluck_proto::replica::ReplicaList;
use potluck_proto::stripe::Scheme;
use tokio::time::Instant;

/// A snapshot of the member table, the ring, and the set of nodes that are up.
#[derive(Debug, Clone)]
pub struct View {
    /// This node.
    pub me: NodeId,
    /// The member table.
    pub table: Arc<MemberTable>,
    /// The table's digest.
    pub digest: Digest,
    /// Caches `entry_hashes`. It is shared by all views of the same table.
    entry_hashes: Arc<OnceLock<Vec<u64>>>,
    /// The ring of the members.
    pub ring: Arc<Ring>,
    /// The nodes that are up, including this one, and since when.
    pub up: BTreeMap<NodeId, Instant>,
    /// Caches `split_by_ring`.
    up_by_ring: OnceLock<UpNodes>,
    /// The nodes that have been members for long enough to count as vetted.
    pub(crate) vetted: Arc<AgedNodes>,
    /// Caches the capacity model. It is shared by all views with the same table and the same vetted nodes.
    capacity_model: Arc<OnceLock<CapacityModel>>,
}

/// The nodes that are up, split by whether they are on the ring.
#[derive(Debug, Clone)]
struct UpNodes {
    on_ring: PresentNodes,
    off_ring: Vec<NodeId>,
}

impl View {
    /// Creates the view of the node `me`.
    pub(crate) fn new(me: NodeId, table: &MemberTable, ring: Arc<Ring>, up: BTreeMap<NodeId, Instant>) -> Self {
        let digest = table.digest();
        let table = Arc::new(table.clone());
        Self {
            me,
            table,
            digest,
            entry_hashes: Arc::default(),
            ring,
            up,
            up_by_ring: OnceLock::new(),
            vetted: Arc::default(),
            capacity_model: Arc::default(),
        }
    }

    /// Returns a copy of this view in which `node` is up or down.
    pub(super) fn with_liveness(&self, node: NodeId, is_up: bool) -> Self {
        let mut view = Self { up_by_ring: OnceLock::new(), ..self.clone() };
        if is_up {
            view.up.insert(node, Instant::now());
        } else {
            view.up.remove(&node);
        }
        view
    }

    /// Returns a copy of this view with another set of vetted nodes.
    pub(super) fn with_vetted_nodes(&self, vetted: Arc<AgedNodes>) -> Self {
        Self { vetted, capacity_model: Arc::default(), ..self.clone() }
    }

    /// Returns the cluster's capacity model, which includes the erasure scheme that is in force.
    pub(crate) fn capacity_model(&self) -> &CapacityModel {
        self.capacity_model.get_or_init(|| CapacityModel::of(&self.table, &self.vetted))
    }

    /// Returns whether a stripe with this many distinct holders lacks only an optional third copy.
    ///
    /// A cluster of two nodes writes 1+2 stripes, in anticipation of a third node. Repair adds the third copy if a node
    /// has space for it, but does not report it as missing.
    pub(crate) fn lacks_only_optional_copy(&self, scheme: Scheme, holders: usize) -> bool {
        let has_two_of_three_copies = scheme.k() == 1 && scheme.n() == 3 && holders == 2;
        has_two_of_three_copies && self.is_third_copy_optional()
    }

    /// Returns whether the cluster has settled on two copies, so that stripes that name three need only two.
    pub(crate) fn is_third_copy_optional(&self) -> bool {
        // `is_decided_by_votes` means that the nodes' votes, and not the planner, decide the scheme.
        self.capacity_model().is_decided_by_votes() && self.capacity_model().scheme().n() == 2
    }

    /// Returns whether a node has been a member for long enough to be trusted with the only copy of a shard.
    pub(crate) fn is_vetted(&self, node: &NodeId) -> bool {
        self.vetted.is_vetted(&self.table, node)
    }

    /// Returns whether some nodes are new, and there are enough vetted nodes to do without them.
    pub(crate) fn can_avoid_new_nodes(&self) -> bool {
        self.vetted.vetted_count_if_sufficient(&self.table).is_some()
    }

    /// Returns the key and addresses of a node, or `None` if it is unknown.
    #[must_use]
    pub fn peer(&self, node: &NodeId) -> Option<Peer> {
        self.table.routes().peer(node)
    }

    /// Returns the short hashes of the table's entries, with which a peer finds the entries that this node lacks.
    pub(crate) fn entry_hashes(&self) -> &[u64] {
        self.entry_hashes.get_or_init(|| self.table.exchange().entry_hashes(&self.digest))
    }

    /// Returns the nodes of the ring that are up.
    pub fn up_on_ring(&self) -> &PresentNodes {
        &self.split_by_ring().on_ring
    }

    /// Returns the peers that are up but not on the ring, such as those that are leaving.
    pub(crate) fn up_off_ring(&self) -> &[NodeId] {
        &self.split_by_ring().off_ring
    }

    fn split_by_ring(&self) -> &UpNodes {
        self.up_by_ring.get_or_init(|| UpNodes {
            on_ring: self.ring.present(|node| self.is_up(node)),
            off_ring: self.others_up().filter(|node| !self.ring.contains(node)).collect(),
        })
    }

    /// Returns whether a node is up.
    #[must_use]
    pub fn is_up(&self, node: &NodeId) -> bool {
        self.up.contains_key(node)
    }

    /// Returns the ids of the nodes that are up, in wire format. They share one allocation.
    #[must_use]
    pub(crate) fn up_on_wire(&self) -> Vec<Bytes> {
        let mut ids = Bytes::from_iter(self.up.keys().flat_map(|node| node.0));
        self.up.keys().map(|node| ids.split_to(node.0.len())).collect()
    }

    /// Returns the peers that are up, including leaving ones. It omits nodes without a record, whose ids a peer may
    /// have invented.
    pub(crate) fn others_up(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.up.keys().copied().filter(|node| *node != self.me && self.table.record(node).is_some())
    }

    /// Returns the members that a joining node should contact first: this node, and the peers that are up.
    pub(crate) fn contacts(&self) -> impl Iterator<Item = NodeId> + '_ {
        [self.me].into_iter().chain(self.others_up())
    }

    /// Returns the nodes that were evicted and whose addresses are known.
    pub(crate) fn evicted(&self) -> impl Iterator<Item = NodeId> + '_ {
        let records = self.table.records().map(|record| record.node());
        records.filter(|node| self.table.status(node) == Some(MemberStatus::Evicted))
    }

    /// Returns whether more than half of the ring is up, counting this node.
    #[must_use]
    pub fn has_majority(&self) -> bool {
        let up = self.ring.nodes().iter().filter(|node| self.is_up(node)).count();
        2 * up > self.ring.len()
    }

    /// Returns the nodes that replicate a vault's heads.
    #[must_use]
    pub(crate) fn head_replicas(&self, vault: &VaultId) -> ReplicaList {
        ReplicaList::new(self.ring.head_replicas(vault))
    }

    /// Returns the head replicas that a vault had before this node joined the ring.
    #[must_use]
    pub(crate) fn head_replicas_before_joining(&self, vault: &VaultId) -> ReplicaList {
        let others = self.table.members().filter(|record| !record.leaving && record.node() != self.me);
        let ring = Ring::new(others.map(|record| RingEntry {
            node: record.node(),
            zone: record.cert.zone().to_string(),
            capacity: record.weight(),
        }));
        ReplicaList::new(ring.head_replicas(vault))
    }

    /// Returns whether the table says that a node has left, is lost or was evicted.
    ///
    /// An unknown node is not gone: its record may not have arrived yet, or a peer may have invented its id.
    #[must_use]
    pub fn is_gone(&self, node: &NodeId) -> bool {
        matches!(self.table.status(node), Some(MemberStatus::Left | MemberStatus::Lost | MemberStatus::Evicted))
    }
}
