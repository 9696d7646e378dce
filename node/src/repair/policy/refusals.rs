//! Remembers the nodes that have refused a shard, so that repair does not rebuild and send further shards in vain.
//!
//! A full node normally says so in its member record, and is not offered shards at all. Refusals cover the other cases:
//! a stale record, a node with space for small shards only, and a vault that has used up its quota.
//!
//! After a refusal, the node is offered no similar shard for a pause, which doubles with each further refusal. Similar
//! means at least as large after a lack of space, and of the same vault after a refusal for quota. The pause ends early
//! if the node restarts or gains space, or if the vault's quota is raised (`forget_improved`).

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
    Node { start_count: u64, capacity: u64, used_sixteenths: u8, full: bool },
    /// The vault's quota in bytes, or `UNLIMITED`.
    Quota { vault: VaultId, quota: u64 },
}

/// The quota of a vault that has no limit.
const UNLIMITED: u64 = 0;

fn quota_of(vault: &VaultId, table: &MemberTable) -> u64 {
    table.vault(vault).map_or(UNLIMITED, VaultCert::quota)
}

impl StateAtRefusal {
    fn of_node(record: Option<&MemberRecord>) -> Self {
        match record {
            Some(&MemberRecord { start_count, capacity, used_sixteenths, full, .. }) => {
                Self::Node { start_count, capacity, used_sixteenths, full }
            }
            None => Self::Node { start_count: 0, capacity: 0, used_sixteenths: 0, full: false },
        }
    }

    fn of_vault(vault: VaultId, table: &MemberTable) -> Self {
        Self::Quota { vault, quota: quota_of(&vault, table) }
    }

    /// Returns whether the current `table` shows a change since the refusal, after which `node` may accept the shard.
    fn has_improved(self, node: &NodeId, table: &MemberTable) -> bool {
        match self {
            Self::Node { start_count, capacity, used_sixteenths, full: was_full } => {
                // The refusal of a node that is no longer a member can be forgotten too.
                let Some(current) = table.record(node) else { return true };
                let has_restarted = current.start_count != start_count;
                let has_more_space = current.capacity > capacity || current.used_sixteenths < used_sixteenths;
                has_restarted || has_more_space || (was_full && !current.full)
            }
            Self::Quota { vault, quota: old_quota } => {
                let new_quota = quota_of(&vault, table);
                let is_limit_lifted = new_quota == UNLIMITED && old_quota != UNLIMITED;
                is_limit_lifted || new_quota > old_quota
            }
        }
    }
}

/// One node's latest refusal.
#[derive(Debug, Clone, Copy)]
struct Refusal {
    /// The refusal applies to shards of at least this length. For a quota it is 0, so that it applies to all.
    min_len: u32,
    /// The number of consecutive refusals.
    count: u32,
    paused_until: Instant,
    state: StateAtRefusal,
    /// Whether the node refused because it has already deleted the whole vault.
    is_vault_deleted: bool,
}

/// Whose shards a refusal applies to. A node can have one refusal for each scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    /// The node lacks space.
    AllVaults,
    /// This vault has used up its quota, or was deleted. The tag is the first eight bytes of its id.
    Vault(VaultTag),
}

impl Scope {
    fn of_vault(vault: &VaultId) -> Self {
        Self::Vault(VaultTag::from(vault))
    }
}

/// The recent refusals of all nodes.
#[derive(Debug, Default)]
pub(crate) struct Refusals(Mutex<BTreeMap<(Scope, NodeId), Refusal>>);

/// The nodes that refuse shards of one stripe.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RefusingNodes {
    nodes: BTreeSet<NodeId>,
    /// Whether some refuse because the vault has used up its quota.
    pub(crate) over_quota: bool,
    /// Whether `QUOTA_REFUSALS_FOR_ALL` nodes refuse for that reason, so that every node is assumed to refuse.
    includes_all_nodes: bool,
}

impl RefusingNodes {
    /// Returns whether `node` refuses.
    #[must_use]
    pub(crate) fn contains(&self, node: &NodeId) -> bool {
        self.includes_all_nodes || self.nodes.contains(node)
    }
}

/// Returns the pause after `failure_count` failed attempts. It doubles from `first` up to `MAX_REFUSAL_BACKOFF`.
#[must_use]
pub(crate) fn backoff(first: Duration, failure_count: u32) -> Duration {
    Backoff::new(first, MAX_REFUSAL_BACKOFF.max(first)).delay_after(failure_count)
}

impl Refusals {
    /// Records that a node refused a shard.
    pub(crate) fn add(&self, node: NodeId, reason: RefusalReason, table: &MemberTable, now: Instant) {
        let (scope, min_len, state) = match reason {
            RefusalReason::NoSpace { len } => {
                let record = table.record(&node).map(|signed_record| &**signed_record);
                (Scope::AllVaults, len, StateAtRefusal::of_node(record))
            }
            RefusalReason::Quota { vault } => (Scope::of_vault(&vault), 0, StateAtRefusal::of_vault(vault, table)),
        };
        let key = (scope, node);
        let mut refusals = self.0.lock();
        if refusals.len() >= MAX_REFUSALS && !refusals.contains_key(&key) {
            return;
        }
        let count = refusals.get(&key).map_or(0, |previous| previous.count) + 1;
        let paused_until = now + backoff(FIRST_PAUSE, count);
        refusals.insert(key, Refusal { min_len, count, paused_until, state, is_vault_deleted: false });
    }

    /// Records that a node refused a shard because it has deleted the whole `vault`. Like a refusal for quota, this
    /// applies to all shards of the vault.
    pub(crate) fn add_deleted(&self, node: NodeId, vault: VaultId, table: &MemberTable, now: Instant) {
        self.add(node, RefusalReason::Quota { vault }, table, now);
        self.0.lock().entry((Scope::of_vault(&vault), node)).and_modify(|refusal| refusal.is_vault_deleted = true);
    }

    /// Returns whether a node of the `ring` has reported that it deleted this vault.
    pub(crate) fn is_deleted_elsewhere(&self, vault: VaultTag, ring: &[NodeId]) -> bool {
        let refusals = self.0.lock();
        let refusal_by = |node: &NodeId| refusals.get(&(Scope::Vault(vault), *node)).copied();
        ring.iter().filter_map(refusal_by).any(|refusal| refusal.is_vault_deleted)
    }

    /// Returns whether a node has had no space for a shard of `len` bytes several times in a row.
    pub(crate) fn keeps_refusing(&self, node: NodeId, len: u32) -> bool {
        self.0
            .lock()
            .get(&(Scope::AllVaults, node))
            .is_some_and(|refusal| refusal.count >= PERSISTENT_REFUSALS && len >= refusal.min_len)
    }

    /// Records that a node accepted a shard of this vault, which cancels its refusals for space and for that vault.
    pub(crate) fn record_accepted(&self, node: NodeId, vault: &VaultId) {
        let mut refusals = self.0.lock();
        if !refusals.is_empty() {
            refusals.remove(&(Scope::AllVaults, node));
            refusals.remove(&(Scope::of_vault(vault), node));
        }
    }

    /// Returns the nodes that refuse a vault's shard of `len` bytes.
    #[must_use]
    pub(crate) fn refusing_nodes(&self, vault: VaultTag, len: u32, now: Instant) -> RefusingNodes {
        let refusals = self.0.lock();
        if refusals.is_empty() {
            return RefusingNodes::default();
        }
        let paused_nodes = |scope: Scope| {
            let keys_of_scope = (scope, NodeId([0; 32]))..=(scope, NodeId([255; 32]));
            refusals
                .range(keys_of_scope)
                .filter(|(_, refusal)| now < refusal.paused_until && len >= refusal.min_len)
                .map(|((_, node), _)| *node)
        };
        let mut nodes = BTreeSet::new();
        nodes.extend(paused_nodes(Scope::Vault(vault)));
        let quota_refusal_count = nodes.len();
        nodes.extend(paused_nodes(Scope::AllVaults));
        RefusingNodes {
            nodes,
            over_quota: quota_refusal_count > 0,
            includes_all_nodes: quota_refusal_count >= QUOTA_REFUSALS_FOR_ALL,
        }
    }

    /// Forgets the refusals whose node has restarted or gained space, or whose vault has gained quota. Returns whether
    /// there were any. It also drops long expired refusals, which do not affect the result.
    pub(crate) fn forget_improved(&self, table: &MemberTable, now: Instant) -> bool {
        let mut refusals = self.0.lock();
        // Keep an entry beyond its pause, so that the next refusal backs off further.
        refusals.retain(|_, refusal| refusal.paused_until + MAX_REFUSAL_BACKOFF > now);
        let count_before = refusals.len();
        refusals.retain(|(_, node), refusal| !refusal.state.has_improved(node, table));
        refusals.len() < count_before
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
