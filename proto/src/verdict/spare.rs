//! Evaluates one head replica's count of one vault: how many more failures does the weakest data tolerate?
//!
//! A *count* groups the vault's stripes by their *set of holders*, and lists its *sources*: the nodes that the replica
//! has asked what they hold. A set's *spare* shards are its holders that still answer and still have their shards,
//! minus k. If the count is out of date for some nodes, that number is known only within bounds. A *silent* node is one
//! that has not answered the current status request. Nodes and vaults are named by the first eight bytes of their ids.
//!
//! A source's entry says how current the count is for that node:
//!
//! - `is_counted`: the node is up, and has reported since it came up.
//! - `is_behind` or `is_partial`: the node may have gained shards since it last reported.
//! - `age_ms` is `None` if the node has not reported since the replica started.

use std::collections::{BTreeMap, BTreeSet};

use super::findings::{DataAmount, Findings};
use super::id_prefix;
use crate::id::{NodeId, VaultId};
use crate::member::MemberTable;
use crate::stripe::SHARDS_LIMIT;
use crate::wire::{Count, HolderSet, Source, StatusReply, VaultCount};

/// A count should be complete again within this time after a start or a commit.
const COUNT_TIMEOUT_MS: u64 = 3 * 60_000;

/// The nodes that may hold shards, keyed by the prefixes of their ids.
pub(super) type Nodes<'a> = BTreeMap<u64, KnownNode<'a>>;

/// A node that may hold shards.
pub(super) struct KnownNode<'a> {
    pub(super) id: NodeId,
    /// The node's status reply; `None` if it is silent.
    pub(super) status: Option<&'a StatusReply>,
}

/// What one count proves about one vault.
pub(super) struct Evaluation {
    pub(crate) findings: Findings,
    /// Whether the count includes all shards on the nodes that answer. Otherwise it gives only a lower bound.
    pub(crate) is_exact: bool,
}

/// Whether a node that answers still has the shards of `vault` that it last reported to the counting replica.
///
/// A node numbers the changes to what it holds, and takes a new `run` id at each start. The replica has seen the
/// changes before `source.next`, so a loss with a later number is news to it.
fn still_has_shards(source: &Source, status: &StatusReply, vault: u64) -> bool {
    let Some(node_state) = &status.count else { return false };
    let is_same_run = node_state.run == source.run;
    let has_unseen_loss = node_state.losses.iter().any(|loss| loss.vault == vault && loss.change >= source.next);
    // Segment files that were deleted but are still open would be lost at a restart.
    let has_deleted_segments = status.store.as_ref().is_some_and(|store| store.deleted != 0);
    source.is_counted && is_same_run && !has_unseen_loss && !has_deleted_segments
}

/// One count's sources, checked against the nodes' current status.
struct Sources<'a> {
    listed: &'a [Source],
    nodes: &'a Nodes<'a>,
    /// The nodes that still have the shards that the count lists.
    intact: BTreeSet<u64>,
    /// The nodes that answer, and may hold shards that the count does not list.
    uncertain: BTreeSet<u64>,
}

/// The bounds on a holder set's spare shards. They are negative if the set has fewer than k shards.
struct SpareBounds {
    least: i64,
    most: i64,
}

impl<'a> Sources<'a> {
    fn of(count: &'a Count, nodes: &'a Nodes<'a>, vault: u64) -> Self {
        let answering = nodes.iter().filter(|(_, node)| node.status.is_some());
        let mut intact = BTreeSet::new();
        let mut uncertain = BTreeSet::from_iter(answering.map(|(prefix, _)| *prefix));
        for source in &count.sources {
            let Some(status) = nodes.get(&source.node).and_then(|node| node.status) else { continue };
            if !still_has_shards(source, status, vault) {
                continue;
            }
            intact.insert(source.node);
            // A source that is behind or partial may have gained shards since it was asked.
            if !source.is_behind && !source.is_partial {
                uncertain.remove(&source.node);
            }
        }
        Self { listed: &count.sources, nodes, intact, uncertain }
    }

    /// Returns the nodes of a set, which names them by their index among the sources.
    fn holders(&self, set: &HolderSet) -> BTreeSet<u64> {
        set.holders.iter().filter_map(|index| Some(self.listed.get(*index as usize)?.node)).collect()
    }

    fn spare(&self, set: &HolderSet) -> SpareBounds {
        let holders = self.holders(set);
        let needed = i64::from(set.needed.max(1));
        let certain_holders = holders.intersection(&self.intact).count();
        // The last set of a count (`is_rest`) summarizes all further ones, so its upper bound must assume that all of
        // its holders have their shards.
        let listed_holders = if set.is_rest {
            holders.len()
        } else {
            holders.iter().filter(|node| self.intact.contains(node) && !self.uncertain.contains(node)).count()
        };
        let possible_holders = listed_holders + self.uncertain.len();
        SpareBounds { least: certain_holders as i64 - needed, most: possible_holders as i64 - needed }
    }

    /// Returns the silent nodes whose return could make a set readable, if it lacks `missing_shards`. Those are its
    /// holders and, if they are too few, the nodes that were never counted.
    fn nodes_needed_back(&self, set: &HolderSet, missing_shards: i64) -> Vec<NodeId> {
        let id_if_silent =
            |prefix: &u64| self.nodes.get(prefix).filter(|node| node.status.is_none()).map(|node| node.id);
        let mut silent_nodes: Vec<NodeId> = self.holders(set).iter().filter_map(id_if_silent).collect();
        if set.is_rest || (silent_nodes.len() as i64) < missing_shards {
            let possible_holders = self.listed.iter().filter(|source| set.is_rest || source.age_ms.is_none());
            silent_nodes.extend(possible_holders.filter_map(|source| id_if_silent(&source.node)));
        }
        silent_nodes
    }

    /// Whether the uncertain nodes will be counted in a moment, because they have just started or are being asked.
    fn is_count_pending(&self, count: &Count, replica_status: &StatusReply) -> bool {
        let has_just_started =
            |prefix| self.nodes[prefix].status.is_some_and(|status| status.uptime_ms < COUNT_TIMEOUT_MS);
        let is_within_timeout = count.complete_age_ms.unwrap_or(replica_status.uptime_ms) < COUNT_TIMEOUT_MS;
        let is_being_asked = |prefix| self.listed.iter().any(|source| source.node == prefix && source.is_behind);
        self.uncertain.iter().any(|prefix| has_just_started(prefix) || (is_within_timeout && is_being_asked(*prefix)))
    }
}

/// Evaluates `vault_count`, the part of a replica's `count` that is about `vault`.
pub(super) fn evaluate(
    table: &MemberTable,
    nodes: &Nodes<'_>,
    replica_status: &StatusReply,
    count: &Count,
    vault: VaultId,
    vault_count: &VaultCount,
) -> Evaluation {
    let sources = Sources::of(count, nodes, id_prefix(&vault.0));
    let is_count_pending = sources.is_count_pending(count, replica_status);
    // Uncertain nodes may hold stripes that the count lacks, so the real amounts may be larger.
    let mut findings = Findings { is_understated: !sources.uncertain.is_empty(), ..Findings::default() };
    for set in &vault_count.sets {
        let SpareBounds { least, most } = sources.spare(set);
        let amount = DataAmount { bytes: set.bytes, vaults: [vault].into() };
        // A doubtful set may be the remains of an interrupted upload, so it does not prove a loss.
        let is_certainly_unreadable = most < 0 && !set.is_doubtful;
        let may_be_safe_or_at_risk = least <= 0 && most > 0;
        if is_certainly_unreadable {
            let missing_shards = most.unsigned_abs().min(SHARDS_LIMIT as u64) as u32;
            findings.add_unreadable(&amount, missing_shards, sources.nodes_needed_back(set, -most));
        } else if may_be_safe_or_at_risk && is_count_pending {
            // The next count will decide, so do not raise an alarm on the lower bound.
            findings.is_count_pending = true;
        } else {
            findings.add_readable(least, &amount);
        }
        findings.is_understated |= set.is_rest && least < most;
    }

    // `vital` names one node of each zone whose failure would make some stripe unreadable.
    let vital_nodes = vault_count.vital.iter().filter_map(|index| nodes.get(&count.sources.get(*index as usize)?.node));
    findings
        .critical_zones
        .extend(vital_nodes.filter_map(|node| Some(table.record(&node.id)?.cert.zone().to_string())));
    Evaluation { findings, is_exact: sources.uncertain.is_empty() }
}
