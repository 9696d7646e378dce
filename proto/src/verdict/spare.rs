//! Evaluates one head replica's count of one vault: how many more failures does the weakest data tolerate?
//!
//! A *count* groups the vault's stripes by their *set of holders*, and lists its *sources*: the nodes that the replica
//! has asked what they hold. A set's *spare* shards are its holders that still answer and still have their shards,
//! minus k. If the count is out of date for some nodes, that number is known only within bounds. A *silent* node is one
//! that has not answered the current status request. Nodes and vaults are named by the first eight bytes of their ids.

use std::collections::{BTreeMap, BTreeSet};

use super::findings::{DataAmount, Findings};
use super::id_prefix;
use crate::id::{NodeId, VaultId};
use crate::member::MemberTable;
use crate::stripe::SHARDS_LIMIT;
use crate::wire::{Count, HolderSet, Source, StatusReply, VaultCount};

/// A count should be complete again within this time after a start or a commit.
const COUNT_TIMEOUT_MS: u64 = 3 * 60_000;

/// The nodes that may hold shards, keyed by the prefixes of their ids, each with its status reply if it has answered.
pub(super) type Nodes<'a> = BTreeMap<u64, (NodeId, Option<&'a StatusReply>)>;

/// What one count proves about one vault.
pub(super) struct Reading {
    pub(crate) findings: Findings,
    /// Whether the count includes all shards on the nodes that answer. Otherwise it gives only a lower bound.
    pub(crate) is_exact: bool,
}

/// Whether a node that answers still has the shards of `vault` that it last reported to the counting replica.
fn has_kept(source: &Source, status: &StatusReply, vault: u64) -> bool {
    let Some(own) = &status.count else { return false };
    // `run` must be the same as when the node reported, and any loss of this vault's shards must precede the changes
    // that the replica has seen (`next`).
    let is_same_store =
        own.run == source.run && own.losses.iter().all(|loss| loss.vault != vault || loss.change < source.next);
    // Segment files that were deleted but are still open would be lost at a restart.
    source.is_counted && is_same_store && status.store.as_ref().is_none_or(|store| store.deleted == 0)
}

/// One count's sources, checked against the nodes' current status.
struct Sources<'a> {
    listed: &'a [Source],
    nodes: &'a Nodes<'a>,
    /// The nodes that still have the shards that the count lists.
    kept: BTreeSet<u64>,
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
        let answering = nodes.iter().filter(|(_, (_, status))| status.is_some());
        let mut kept = BTreeSet::new();
        let mut uncertain = BTreeSet::from_iter(answering.map(|(prefix, _)| *prefix));
        for source in &count.sources {
            let Some((_, Some(status))) = nodes.get(&source.node) else { continue };
            if !has_kept(source, status, vault) {
                continue;
            }
            kept.insert(source.node);
            // A source that is behind or partial may have gained shards since it was asked.
            if !source.is_behind && !source.is_partial {
                uncertain.remove(&source.node);
            }
        }
        Self { listed: &count.sources, nodes, kept, uncertain }
    }

    /// Returns the nodes of a set, which names them by their index among the sources.
    fn holders(&self, set: &HolderSet) -> BTreeSet<u64> {
        set.holders.iter().filter_map(|index| Some(self.listed.get(*index as usize)?.node)).collect()
    }

    fn spare(&self, set: &HolderSet) -> SpareBounds {
        let holders = self.holders(set);
        let needed = i64::from(set.needed.max(1));
        let certain = holders.intersection(&self.kept).count();
        // The last set of a count (`is_rest`) summarizes all further ones, so its upper bound must assume that all of
        // its holders have their shards.
        let counted = if set.is_rest {
            holders.len()
        } else {
            holders.iter().filter(|node| self.kept.contains(node) && !self.uncertain.contains(node)).count()
        };
        let possible = counted + self.uncertain.len();
        SpareBounds { least: certain as i64 - needed, most: possible as i64 - needed }
    }

    /// Returns the silent nodes whose return could make a set readable, if it is `lacking` this many shards. Those are
    /// its holders and, if they are too few, the nodes that were never counted.
    fn awaited(&self, set: &HolderSet, lacking: i64) -> Vec<NodeId> {
        let silent =
            |prefix: &u64| self.nodes.get(prefix).filter(|(_, status)| status.is_none()).map(|(node, _)| *node);
        let mut awaited: Vec<NodeId> = self.holders(set).iter().filter_map(silent).collect();
        if set.is_rest || (awaited.len() as i64) < lacking {
            let never_counted = self.listed.iter().filter(|source| set.is_rest || source.age_ms.is_none());
            awaited.extend(never_counted.filter_map(|source| silent(&source.node)));
        }
        awaited
    }

    /// Whether the uncertain nodes will be counted in a moment, because they have just started or are being asked.
    fn are_being_asked(&self, count: &Count, counter: &StatusReply) -> bool {
        let is_new = |prefix| self.nodes[prefix].1.is_some_and(|status| status.uptime_ms < COUNT_TIMEOUT_MS);
        let is_due = count.complete_age_ms.unwrap_or(counter.uptime_ms) < COUNT_TIMEOUT_MS;
        let is_asked = |prefix| self.listed.iter().any(|source| source.node == prefix && source.is_behind);
        self.uncertain.iter().any(|prefix| is_new(prefix) || (is_due && is_asked(*prefix)))
    }
}

/// Evaluates the part `counted` of a `count`, which is about `vault`. `counter` is the status of the counting replica.
pub(super) fn read(
    table: &MemberTable,
    nodes: &Nodes<'_>,
    counter: &StatusReply,
    count: &Count,
    vault: VaultId,
    counted: &VaultCount,
) -> Reading {
    let sources = Sources::of(count, nodes, id_prefix(&vault.0));
    let is_counting = sources.are_being_asked(count, counter);
    let mut findings = Findings { is_understated: !sources.uncertain.is_empty(), ..Findings::default() };
    for set in &counted.sets {
        let SpareBounds { least, most } = sources.spare(set);
        let amount = DataAmount { bytes: set.bytes, vaults: [vault].into() };
        // A doubtful set may be the remains of an interrupted upload, so it does not prove a loss.
        if most < 0 && !set.is_doubtful {
            findings.add_unreadable(
                &amount,
                most.unsigned_abs().min(SHARDS_LIMIT as u64) as u32,
                sources.awaited(set, -most),
            );
        } else if least <= 0 && most > 0 && is_counting {
            findings.is_counting = true;
        } else {
            findings.add_readable(least, &amount);
        }
        findings.is_understated |= set.is_rest && least < most;
    }

    // `vital` names one node of each zone whose failure would make some stripe unreadable.
    let vital = counted.vital.iter().filter_map(|index| nodes.get(&count.sources.get(*index as usize)?.node));
    findings.critical_zones.extend(vital.filter_map(|(node, _)| Some(table.record(node)?.cert.zone().to_string())));
    Reading { findings, is_exact: sources.uncertain.is_empty() }
}
