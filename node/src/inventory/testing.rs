//! A fixture for the inventory's unit tests, and the entry point for fuzzing it (`parse_inventory`).
//!
//! `TestCluster` is the inventory of node 0 in a cluster of six nodes with one vault. There is no network: the caller
//! passes the nodes' *holdings* (their reports of the shards that they store) straight to the inventory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, LazyLock};

use potluck_proto::cert::{MemberCert, VaultCert};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::key::SecretKey;
use potluck_proto::member::{MemberRecord, MemberTable};
use potluck_proto::wire::Count as InventorySummary;
use tokio::time::Instant;

use super::Inventory;
use super::sources::{Cursor, PollResult};
use crate::membership::View;
use crate::store::VaultTag;

/// The cluster's only vault.
pub(super) const VAULT: VaultId = VaultId([7; 32]);
/// The first eight bytes of its id, by which the inventory identifies it.
pub(super) const TAG: VaultTag = VaultTag([7; 8]);

const NODE_COUNT: u8 = 6;

/// The member table. The keys have fixed seeds, so the node ids are the same in every run.
static TABLE: LazyLock<MemberTable> = LazyLock::new(|| {
    let cluster_key = SecretKey::from_seed(&[0; 32]);
    let mut table = MemberTable::new(cluster_key.public().into());
    table.add_vault(VaultCert::issue(&cluster_key, VAULT, 0, 0));
    for key in (1..=NODE_COUNT).map(|seed| SecretKey::from_seed(&[seed; 32])) {
        let no_zone = "";
        let record = MemberRecord {
            cert: MemberCert::issue(&cluster_key, key.public().into(), no_zone, 0, 0),
            generation: 0,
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
    table
});

/// The inventory of node 0, which sees all six nodes as up.
pub(super) struct TestCluster {
    pub(crate) inventory: Inventory,
    pub(crate) view: View,
    /// The nodes' ids, sorted. A node's number is its index here.
    pub(crate) ids: Vec<NodeId>,
}

impl TestCluster {
    /// Opens the inventory in `folder`, makes it track `VAULT`, and loads its files.
    pub(super) fn open(folder: &Path) -> Self {
        let ids = Vec::from_iter(TABLE.members_including_voted_lost());
        let now = Instant::now();
        let view = View::new(ids[0], &TABLE, Arc::new(TABLE.ring()), ids.iter().map(|node| (*node, now)).collect());
        let run_id = 1;
        let inventory = Inventory::open(folder, run_id);
        inventory.update(&view, &[VAULT], Vec::new());
        inventory.load();
        Self { inventory, view, ids }
    }

    /// Records a successful poll of each node in `answering`, and returns the inventory's summary for the node's
    /// status. The summary treats a node's shards as available only once that node has answered a poll.
    pub(super) fn summary_after_polls(&self, answering: impl IntoIterator<Item = usize>) -> InventorySummary {
        for node in answering.into_iter().map(|node| self.ids[node]) {
            let cursor = Cursor { run_id: 1, next_change: 0 };
            let live_set_numbers = BTreeMap::new();
            let result = PollResult { cursor, live_set_numbers, compared_at: Instant::now() };
            if let Some(poll) = self.inventory.begin_poll(&self.view, &node) {
                self.inventory.end_poll(&node, &poll, Some(result));
            }
        }
        let excluded_nodes = BTreeSet::new();
        let is_leaving = false;
        self.inventory.summary(&self.view, &excluded_nodes, is_leaving)
    }
}

/// For fuzzing: feeds `parts` to a new inventory in the empty `folder`, and computes the cluster's verdict from the
/// inventory's summary. Returns whether all parts were accepted.
///
/// Each part is a kind and some bytes. The kind modulo 8 says how the bytes are decoded:
///
/// - 0 to 5: the holdings of the node with that number. A kind of 8 or more makes them replace all of that node's
///   earlier holdings.
/// - 6: a block of the file in which the inventory saves each stripe's holders.
/// - 7: the status reply of another node, which is a further input of the verdict.
///
/// # Panics
///
/// If holdings do not encode to what they were decoded from, or the holders cannot be saved.
#[cfg(feature = "testing")]
#[must_use]
pub fn parse_inventory(folder: &Path, parts: &[(u8, &[u8])]) -> bool {
    use potluck_proto::verdict::ClusterOverview;
    use potluck_proto::wire::StatusReply;
    use prost::Message;

    use super::holdings::{decode, encode};
    use super::polling::HoldingsReport;
    use super::{ListedStripe, StripeId};

    const KIND_COUNT: u8 = 8;
    const SAVED_HOLDERS: u8 = 6;
    const PEER_STATUS: u8 = 7;

    let cluster = TestCluster::open(folder);
    let mut peer_statuses = Vec::new();
    cluster.inventory.add_to_list(TAG, &[ListedStripe { stripe: StripeId([5; 32]), live_set: 0, bytes: 1000 }]);

    let apply_holdings = |node: NodeId, bytes: &[u8], replaces_all: bool| {
        let Ok(holdings) = decode(&[TAG], bytes) else { return false };
        assert_eq!(decode(&[TAG], &encode(&[TAG], &holdings)).as_ref(), Ok(&holdings));
        // In these ranges of stripe ids, the node holds nothing but what it reports now.
        let exhaustive_ranges = if replaces_all { vec![(0, u64::MAX)] } else { Vec::new() };
        let report = HoldingsReport { node, holdings, vaults: &[TAG], exhaustive_ranges: &exhaustive_ranges };
        cluster.inventory.apply_holdings(report, &cluster.view.me).is_some()
    };
    let mut has_accepted_all = true;
    for &(kind, bytes) in parts {
        has_accepted_all &= match kind % KIND_COUNT {
            SAVED_HOLDERS => {
                // Each node has the same number in the file as in memory.
                let node_numbers = Vec::from_iter((0..u16::from(NODE_COUNT)).map(Some));
                cluster.inventory.decode_rows(bytes, &node_numbers).is_ok()
            }
            PEER_STATUS => StatusReply::decode(bytes).map(|status| peer_statuses.push(status)).is_ok(),
            node_number => {
                let replaces_all = kind >= KIND_COUNT;
                apply_holdings(cluster.ids[usize::from(node_number)], bytes, replaces_all)
            }
        };
    }

    // A status has the summary in its field `count`, and a coarser form for older clients in `margin`.
    let summary = cluster.summary_after_polls(0..usize::from(NODE_COUNT));
    let margin = super::report::margin(&summary);
    let own_status = StatusReply { count: Some(summary), margin: Some(margin), ..Default::default() };
    // The decoded statuses are attributed to the nodes 1, 2 and so on. Any verdict will do, as long as nothing panics.
    let statuses = [&own_status].into_iter().chain(&peer_statuses);
    _ = ClusterOverview::of(&TABLE, cluster.ids.iter().copied().zip(statuses), None);
    assert!(cluster.inventory.save_holders().is_ok());
    has_accepted_all
}
