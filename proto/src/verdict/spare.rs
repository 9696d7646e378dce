//! Reads one node's count of one vault: the fewest, over all sets of holders, of those that are still there, less k.

use std::collections::{BTreeMap, BTreeSet};

use super::findings::{Amount, Findings};
use super::first_eight;
use crate::id::{NodeId, VaultId};
use crate::member::MemberTable;
use crate::stripe::SHARDS_LIMIT;
use crate::wire::{Count, HolderSet, Source, StatusReply, VaultCount};

/// A count is complete again within this time after a start or a commit, or something is wrong.
const COUNTING_MS: u64 = 3 * 60_000;

/// The nodes that may hold shards, by their long marks, each with its report if it has answered.
pub(super) type Nodes<'a> = BTreeMap<u64, (NodeId, Option<&'a StatusReply>)>;

/// What one count proves of one vault.
pub(super) struct Reading {
    pub found: Findings,
    /// It knows all shards on the nodes that answer. Otherwise it gives a lower bound.
    pub is_exact: bool,
}

/// Whether a node that answers still has what a count has heard from it.
fn has_kept(source: &Source, status: &StatusReply, vault: u64) -> bool {
    let Some(own) = &status.count else { return false };
    let is_same_store =
        own.run == source.run && own.losses.iter().all(|loss| loss.vault != vault || loss.change < source.next);
    // Deleted files that are only open would go with a restart.
    source.is_counted && is_same_store && status.store.as_ref().is_none_or(|store| store.deleted == 0)
}

/// One count's sources, as they stand now.
struct Sources<'a> {
    listed: &'a [Source],
    nodes: &'a Nodes<'a>,
    /// The nodes whose shards count.
    kept: BTreeSet<u64>,
    /// The nodes that answer, and may hold shards that the count does not know.
    open: BTreeSet<u64>,
}

impl<'a> Sources<'a> {
    fn of(count: &'a Count, nodes: &'a Nodes<'a>, vault: u64) -> Self {
        let answering = nodes.iter().filter(|(_, (_, status))| status.is_some());
        let mut kept = BTreeSet::new();
        let mut open = BTreeSet::from_iter(answering.map(|(mark, _)| *mark));
        for source in &count.sources {
            if nodes.get(&source.node).and_then(|(_, status)| *status).is_some_and(|it| has_kept(source, it, vault)) {
                kept.insert(source.node);
                _ = !source.is_behind && !source.is_partial && open.remove(&source.node);
            }
        }
        Self { listed: &count.sources, nodes, kept, open }
    }

    fn holders(&self, set: &HolderSet) -> BTreeSet<u64> {
        set.holders.iter().filter_map(|place| Some(self.listed.get(*place as usize)?.node)).collect()
    }

    /// The spare shards of a set: at least, and at most.
    fn spare(&self, set: &HolderSet) -> (i64, i64) {
        let holders = self.holders(set);
        let needed = i64::from(set.needed.max(1));
        let there = holders.intersection(&self.kept).count();
        let may_be = match set.is_rest {
            true => holders.len() + self.open.len(),
            false => {
                holders.iter().filter(|it| self.kept.contains(it) && !self.open.contains(it)).count() + self.open.len()
            }
        };
        (there as i64 - needed, may_be as i64 - needed)
    }

    /// The silent nodes that hold shards of a set, or that the count has never heard.
    fn awaited(&self, set: &HolderSet, lacking: i64) -> Vec<NodeId> {
        let silent = |mark: &u64| self.nodes.get(mark).filter(|(_, status)| status.is_none()).map(|(node, _)| *node);
        let mut awaited: Vec<NodeId> = self.holders(set).iter().filter_map(silent).collect();
        if set.is_rest || (awaited.len() as i64) < lacking {
            let unheard = self.listed.iter().filter(|source| set.is_rest || source.age_ms.is_none());
            awaited.extend(unheard.filter_map(|source| silent(&source.node)));
        }
        awaited
    }

    /// Whether the open nodes will be heard in a moment: they have just started, or are being asked.
    fn are_being_asked(&self, count: &Count, counter: &StatusReply) -> bool {
        let is_new = |mark| self.nodes[mark].1.is_some_and(|status| status.uptime_ms < COUNTING_MS);
        let is_due = count.complete_age_ms.unwrap_or(counter.uptime_ms) < COUNTING_MS;
        let is_asked = |mark| self.listed.iter().any(|source| source.node == mark && source.is_behind);
        self.open.iter().any(|mark| is_new(mark) || (is_due && is_asked(*mark)))
    }
}

/// What the `counted` vault of a `counter`'s report proves.
pub(super) fn read(
    table: &MemberTable,
    nodes: &Nodes<'_>,
    (counter, count): (&StatusReply, &Count),
    (vault, counted): (VaultId, &VaultCount),
) -> Reading {
    let sources = Sources::of(count, nodes, first_eight(&vault.0));
    let is_counting = sources.are_being_asked(count, counter);
    let mut found = Findings { is_understated: !sources.open.is_empty(), ..Findings::default() };
    for set in &counted.sets {
        let (least, most) = sources.spare(set);
        let amount = Amount { bytes: set.bytes, vaults: [vault].into() };
        if most < 0 && !set.is_doubtful {
            found.lose(&amount, most.unsigned_abs().min(SHARDS_LIMIT as u64) as u32, sources.awaited(set, -most));
        } else if least <= 0 && most > 0 && is_counting {
            found.is_counting = true;
        } else {
            found.lower(least, &amount);
        }
        found.is_understated |= set.is_rest && least < most;
    }
    let vital = counted.vital.iter().filter_map(|place| nodes.get(&count.sources.get(*place as usize)?.node));
    found.vital.extend(vital.filter_map(|(node, _)| Some(table.record(node)?.cert.zone().to_string())));
    Reading { found, is_exact: sources.open.is_empty() }
}
