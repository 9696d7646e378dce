//! Remembers the nodes that refused a shard. They are sent no similar shard until their state improves or a pause ends,
//! and nothing is rebuilt that only they could take.
//!
//! Most full nodes say so in their member record. This covers stale records, nodes with space for small shards only,
//! and vaults that have used up their quota.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use potluck_proto::cert::VaultCert;
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::member::{MemberRecord, MemberTable};
use potluck_proto::sync::Mutex;
use potluck_sys::backoff::Backoff;
use tokio::time::Instant;

use crate::store::VaultTag;

/// The pause after a node's first refusal. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_secs(60);

/// The longest pause, which allows four futile attempts per node and day.
pub(crate) const MAX_REFUSAL_BACKOFF: Duration = Duration::from_secs(6 * 3600);

/// After this many nodes refuse a vault for its quota, assume that all do.
const QUOTA_REFUSALS_FOR_ALL: usize = 3;

/// This many consecutive refusals are not a transient error.
const PERSISTENT_REFUSALS: u32 = 3;

/// The most refusals that are remembered. Further ones cause no pause.
const MAX_REFUSALS: usize = 16_384;

/// Why a node refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RefusalReason {
    /// It has no space for a shard of this size.
    NoSpace {
        /// Bytes of the shard.
        len: u32,
    },
    /// This vault has used up its quota there.
    Quota {
        /// The vault.
        vault: VaultId,
    },
}

/// The node's record or the vault's quota at the time of the refusal, for detecting an improvement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StateAtRefusal {
    /// The fields are copied from the node's member record.
    Node { start_count: u64, capacity: u64, fill: u8, full: bool },
    /// `bytes` is the quota, or 0 if there is none.
    Quota { vault: VaultId, bytes: u64 },
}

impl StateAtRefusal {
    fn of_node(record: Option<&MemberRecord>) -> Self {
        let (start_count, capacity) = record.map_or((0, 0), |record| (record.start_count, record.capacity));
        let (fill, full) = record.map_or((0, false), |record| (record.used_sixteenths, record.full));
        Self::Node { start_count, capacity, fill, full }
    }

    fn of_vault(vault: VaultId, table: &MemberTable) -> Self {
        Self::Quota { vault, bytes: table.vault(&vault).map_or(0, VaultCert::quota) }
    }

    /// Returns whether anything has changed since the refusal that may help.
    fn has_improved(self, node: &NodeId, table: &MemberTable) -> bool {
        match self {
            Self::Node { start_count, capacity, fill, full } => table.record(node).is_none_or(|record| {
                record.start_count != start_count
                    || record.capacity > capacity
                    || record.used_sixteenths < fill
                    || (full && !record.full)
            }),
            Self::Quota { vault, bytes } => {
                let now = table.vault(&vault).map_or(0, VaultCert::quota);
                now != bytes && (now == 0 || now > bytes)
            }
        }
    }
}

/// One node's latest refusal.
#[derive(Debug, Clone, Copy)]
struct Refusal {
    /// The length of the refused shard. The node may still accept shorter ones.
    len: u32,
    /// The number of consecutive refusals.
    times: u32,
    /// The end of the pause.
    until: Instant,
    state: StateAtRefusal,
    /// Whether the node refused because the vault has ended, and it has already deleted the vault's data.
    is_deleted: bool,
}

/// Recent refusals, by node. The key's first part is the vault for a quota refusal, and `None` for a lack of space.
#[derive(Debug, Default)]
pub(crate) struct Refusals(Mutex<BTreeMap<(Option<VaultTag>, NodeId), Refusal>>);

/// The nodes that refuse shards of one stripe.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RefusingNodes {
    nodes: BTreeSet<NodeId>,
    /// Whether some refuse because the vault has used up its quota.
    pub(crate) over_quota: bool,
    /// Whether so many do that all nodes are assumed to.
    all: bool,
}

impl RefusingNodes {
    /// Returns whether `node` refuses.
    #[must_use]
    pub(crate) fn contains(&self, node: &NodeId) -> bool {
        self.all || self.nodes.contains(node)
    }
}

/// Returns the exponential backoff after `times` failed attempts.
#[must_use]
pub(crate) fn backoff(first: Duration, times: u32) -> Duration {
    Backoff::new(first, MAX_REFUSAL_BACKOFF.max(first)).delay_after(times)
}

impl Refusals {
    /// Records that a node refused a shard.
    pub(crate) fn add(&self, node: NodeId, refused: RefusalReason, table: &MemberTable, now: Instant) {
        let (key, len, state) = match refused {
            RefusalReason::NoSpace { len } => {
                ((None, node), len, StateAtRefusal::of_node(table.record(&node).map(|record| &**record)))
            }
            RefusalReason::Quota { vault } => {
                ((Some(VaultTag::from(&vault)), node), 0, StateAtRefusal::of_vault(vault, table))
            }
        };
        let mut refusals = self.0.lock();
        if refusals.len() >= MAX_REFUSALS && !refusals.contains_key(&key) {
            return;
        }
        let times = refusals.get(&key).map_or(0, |before| before.times) + 1;
        refusals
            .insert(key, Refusal { len, times, until: now + backoff(FIRST_PAUSE, times), state, is_deleted: false });
    }

    /// Records that a node refused a shard because it has deleted the ended `vault`.
    pub(crate) fn add_deleted(&self, node: NodeId, vault: VaultId, table: &MemberTable, now: Instant) {
        self.add(node, RefusalReason::Quota { vault }, table, now);
        self.0.lock().entry((Some(VaultTag::from(&vault)), node)).and_modify(|refusal| refusal.is_deleted = true);
    }

    /// Returns whether a node of the `ring` has reported that it deleted this vault.
    pub(crate) fn is_deleted_elsewhere(&self, vault: VaultTag, ring: &[NodeId]) -> bool {
        let refusals = self.0.lock();
        ring.iter().any(|node| refusals.get(&(Some(vault), *node)).is_some_and(|refusal| refusal.is_deleted))
    }

    /// Returns whether a node has had no space for a shard of `len` bytes several times in a row.
    pub(crate) fn keeps_refusing(&self, node: NodeId, len: u32) -> bool {
        self.0
            .lock()
            .get(&(None, node))
            .is_some_and(|refusal| refusal.times >= PERSISTENT_REFUSALS && refusal.len <= len)
    }

    /// Records that a node accepted a shard of this vault.
    pub(crate) fn record_accepted(&self, node: NodeId, vault: &VaultId) {
        let mut refusals = self.0.lock();
        if !refusals.is_empty() {
            refusals.remove(&(None, node));
            refusals.remove(&(Some(VaultTag::from(vault)), node));
        }
    }

    /// Returns the nodes that refuse a vault's shard of `len` bytes.
    #[must_use]
    pub(crate) fn refusing_nodes(&self, vault: VaultTag, len: u32, now: Instant) -> RefusingNodes {
        let refusals = self.0.lock();
        let mut refusing = RefusingNodes::default();
        if refusals.is_empty() {
            return refusing;
        }
        let of = |tag: Option<VaultTag>| {
            let all = (tag, NodeId([0; 32]))..=(tag, NodeId([255; 32]));
            refusals
                .range(all)
                .filter(|(_, refusal)| refusal.until > now && refusal.len <= len)
                .map(|((_, node), _)| *node)
        };
        refusing.nodes.extend(of(Some(vault)));
        refusing.over_quota = !refusing.nodes.is_empty();
        refusing.all = refusing.nodes.len() >= QUOTA_REFUSALS_FOR_ALL;
        refusing.nodes.extend(of(None));
        refusing
    }

    /// Forgets the refusals whose node has gained space or whose vault has gained quota. Returns whether there were
    /// any.
    pub(crate) fn forget_improved(&self, table: &MemberTable, now: Instant) -> bool {
        let mut refusals = self.0.lock();
        // Keep an entry beyond its pause, so that the next refusal backs off further.
        refusals.retain(|_, refusal| refusal.until + MAX_REFUSAL_BACKOFF > now);
        let before = refusals.len();
        refusals.retain(|(_, node), refusal| !refusal.state.has_improved(node, table));
        refusals.len() < before
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::cert::MemberCert;
    use potluck_proto::id::ClusterId;
    use potluck_proto::key::SecretKey;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    const VAULT: VaultId = VaultId([7; 32]);

    fn tag(vault: u8) -> VaultTag {
        VaultTag::from(&VaultId([vault; 32]))
    }

    fn node(number: u8) -> NodeId {
        NodeId([number; 32])
    }

    #[test]
    fn the_pause_doubles_with_each_refusal() {
        let refusals = Refusals::default();
        let began = Instant::now();
        let table = MemberTable::new(ClusterId([1; 32]));
        let mut now = began;
        let mut times = 0;
        while now < began + Duration::from_secs(86_400) {
            if !refusals.refusing_nodes(tag(7), 100, now).contains(&node(1)) {
                refusals.add(node(1), RefusalReason::NoSpace { len: 100 }, &table, now);
                times += 1;
            }
            now += Duration::from_secs(30);
        }
        assert_eq!(times, 12, "1 min, 2 min, ... 6 h, 6 h");
        assert!(!refusals.refusing_nodes(tag(7), 99, now).contains(&node(1)), "a shorter one may find room");
        refusals.record_accepted(node(1), &VAULT);
        assert_eq!(refusals.refusing_nodes(tag(7), 100, began), RefusingNodes::default());
    }

    #[test]
    fn a_few_quota_refusals_count_for_all_nodes() {
        let refusals = Refusals::default();
        let now = Instant::now();
        let table = MemberTable::new(ClusterId([1; 32]));
        for number in 1..=3 {
            assert!(!refusals.refusing_nodes(tag(7), 1, now).contains(&node(9)));
            refusals.add(node(number), RefusalReason::Quota { vault: VAULT }, &table, now);
            let refusing = refusals.refusing_nodes(tag(7), 1, now);
            assert!(refusing.over_quota && refusing.contains(&node(number)));
        }
        assert!(refusals.refusing_nodes(tag(7), 1, now).contains(&node(9)));
        assert_eq!(refusals.refusing_nodes(tag(8), 1, now), RefusingNodes::default(), "another vault");
    }

    #[test]
    fn a_refusal_ends_when_the_node_gains_space_or_restarts() {
        let mut rng = StdRng::seed_from_u64(3);
        let cluster = SecretKey::generate(&mut rng);
        let key = SecretKey::generate(&mut rng);
        let id = NodeId::from(key.public());
        let mut table = MemberTable::new(cluster.public().into());
        let mut generation = 0;
        let mut publish = |table: &mut MemberTable, start_count, capacity, used_sixteenths, full| {
            generation += 1;
            let cert = MemberCert::issue(&cluster, id, "a", 0, 0);
            let addresses = Vec::new();
            let software = String::new();
            let left = false;
            let leaving = false;
            let record = MemberRecord {
                cert,
                generation,
                start_count,
                addresses,
                capacity,
                left,
                leaving,
                full,
                used_sixteenths,
                software,
            };
            assert!(table.add_record(record.sign(&key)));
        };
        let refusals = Refusals::default();
        let now = Instant::now();
        for (after, helps) in [
            ((1, 100, 9, false), false),
            ((1, 100, 10, true), false),
            ((1, 50, 9, false), false),
            ((1, 200, 9, false), true),
            ((1, 100, 8, false), true),
            ((2, 100, 9, false), true),
        ] {
            publish(&mut table, 1, 100, 9, false);
            refusals.add(id, RefusalReason::NoSpace { len: 5 }, &table, now);
            publish(&mut table, after.0, after.1, after.2, after.3);
            assert_eq!(
                (refusals.forget_improved(&table, now), refusals.refusing_nodes(tag(7), 5, now).contains(&id)),
                (helps, !helps),
                "{after:?}"
            );
            refusals.record_accepted(id, &VAULT);
        }
    }
}
