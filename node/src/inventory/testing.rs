//! An inventory in a small cluster, for unit tests and for fuzzing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, LazyLock};

use potluck_proto::cert::{MemberCert, VaultCert};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::key::SecretKey;
use potluck_proto::member::{MemberRecord, MemberTable};
use potluck_proto::wire::Count;
use tokio::time::Instant;

use super::Inventory;
use super::sources::{Cursor, PollResult};
use crate::membership::View;
use crate::store::VaultTag;

pub(super) const VAULT: VaultId = VaultId([7; 32]);
pub(super) const TAG: VaultTag = VaultTag([7; 8]);

static TABLE: LazyLock<MemberTable> = LazyLock::new(|| {
    let cluster = SecretKey::from_seed(&[0; 32]);
    let mut table = MemberTable::new(cluster.public().into());
    table.add_vault(VaultCert::issue(&cluster, VAULT, 0, 0));
    for key in (1..=6).map(|seed| SecretKey::from_seed(&[seed; 32])) {
        let cert = MemberCert::issue(&cluster, key.public().into(), "", 0, 0);
        let capacity = 1 << 30;
        let (generation, life, addresses, software, left, leaving, full, fill) = Default::default();
        let record = MemberRecord {
            cert,
            generation,
            start_count: life,
            addresses,
            capacity,
            left,
            leaving,
            full,
            used_sixteenths: fill,
            software,
        };
        table.add_record(record.sign(&key));
    }
    table
});

/// An inventory in a cluster of six nodes, which are numbered in the order of their ids.
pub(super) struct Club {
    pub(crate) inventory: Inventory,
    pub(crate) view: View,
    pub(crate) ids: Vec<NodeId>,
}

impl Club {
    pub(super) fn open(folder: &Path) -> Self {
        let ids = Vec::from_iter(TABLE.members_including_voted_lost());
        let now = Instant::now();
        let view = View::new(ids[0], &TABLE, Arc::new(TABLE.ring()), ids.iter().map(|node| (*node, now)).collect());
        let inventory = Inventory::open(folder, 1);
        inventory.update(&view, &[VAULT], Vec::new());
        inventory.load();
        Self { inventory, view, ids }
    }

    /// The count, after these nodes have answered.
    pub(super) fn count(&self, answering: impl IntoIterator<Item = usize>) -> Count {
        for node in answering.into_iter().map(|node| self.ids[node]) {
            let cursor = Cursor { run_id: 1, next_change: 0 };
            let live_set_numbers = BTreeMap::new();
            let answered = PollResult { cursor, live_set_numbers, compared_at: Instant::now() };
            let question = self.inventory.begin_poll(&self.view, &node);
            question.inspect(|question| _ = self.inventory.end_poll(&node, question, Some(answered)));
        }
        self.inventory.summary(&self.view, &BTreeSet::new(), false)
    }
}

/// For fuzzing: feeds an inventory in an empty `folder`, and judges the cluster by its count. Returns whether all parts
/// were accepted.
///
/// A part of kind 0 to 5 is that node's holdings, 6 is a block of saved holders, and 7 is another node's report.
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
    use super::{ListedStripe, StripeId};

    let club = Club::open(folder);
    let mut reports = Vec::new();
    club.inventory.add_to_list(TAG, &[ListedStripe { stripe: StripeId([5; 32]), live_set: 0, bytes: 1000 }]);
    let mut take = |kind: u8, bytes: &[u8]| match usize::from(kind % 8) {
        6 => club.inventory.decode_rows(bytes, &Vec::from_iter((0..6).map(Some))).is_ok(),
        7 => StatusReply::decode(bytes).map(|report| reports.push(report)).is_ok(),
        node => decode(&[TAG], bytes).is_ok_and(|all| {
            assert_eq!(decode(&[TAG], &encode(&[TAG], &all)).as_ref(), Ok(&all));
            let replaced = Vec::from_iter((kind >= 8).then_some((0, u64::MAX)));
            let report = super::polling::HoldingsReport {
                node: club.ids[node],
                holdings: all,
                vaults: &[TAG],
                exhaustive_ranges: &replaced,
            };
            club.inventory.apply_holdings(report, &club.ids[0]).is_some()
        }),
    };
    let accepted = parts.iter().filter(|(kind, bytes)| take(*kind, bytes)).count();
    let count = club.count(0..6);
    let margin = super::report::margin(&count);
    let own = StatusReply { count: Some(count), margin: Some(margin), ..Default::default() };
    _ = ClusterOverview::of(&TABLE, club.ids.iter().copied().zip([&own].into_iter().chain(&reports)), None);
    assert!(club.inventory.save_holders().is_ok());
    accepted == parts.len()
}
