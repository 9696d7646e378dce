//! Turns the inventory into the `Count` and `Margin` of a node's status reply.
//!
//! A *count* summarizes each vault as *holder sets*: so many bytes can be read if enough of these nodes are up. It also
//! describes its *sources*, the nodes that report their *holdings* (the shards that they store). A `Margin` is the
//! older, coarser form of a count.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::NodeId;
use potluck_proto::verdict::VAULTS_LIMIT;
use potluck_proto::wire::{Count, HolderSet, Margin, Share, Source, VaultCount};
use tokio::time::Instant;

use super::count::{CountInputs, CountedNode};
use super::{Inventory, InventoryState, sources};
use crate::membership::View;
use crate::store::VaultTag;

/// The maximum number of holder sets that are reported individually for one vault.
const MAX_SETS_PER_VAULT: usize = 8;
/// The same for all vaults together.
const MAX_SETS: usize = 128;

/// The last counts, each with the version of its stripes.
#[derive(Default)]
pub(super) struct CachedCounts {
    basis: CountInputs,
    vaults: BTreeMap<VaultTag, (u64, VaultCount)>,
}

impl InventoryState {
    /// Returns whether a node's holdings are not current, or it may have dropped shards by a newer live set.
    fn is_behind(&self, view: &View, node: &NodeId, source: &sources::SourceState) -> bool {
        let is_ahead =
            |(tag, live_set): (&VaultTag, &u64)| self.vaults.get(tag).is_some_and(|it| it.applied_live_set < *live_set);
        let has_newer_live_set = source.answered.as_ref().is_some_and(|it| it.live_sets.iter().any(is_ahead));
        let is_asked = view.is_up(node) && !self.counted.is_empty() && !source.is_unresponsive();
        is_asked && (has_newer_live_set || !self.sources.is_current(view, node, source))
    }

    /// Records the current time if all sources are current.
    pub(super) fn note_complete(&mut self, view: &View) {
        if self.is_loaded && !self.sources.current.iter().any(|(node, source)| self.is_behind(view, node, source)) {
            self.complete = Some(Instant::now());
        }
    }

    /// Describes each source, and how current its holdings are.
    fn sources(&self, view: &View) -> Vec<Source> {
        let reported = self.sources.current.iter().map(|(node, source)| {
            let cursor = source.answered.as_ref().map(|answered| answered.cursor).unwrap_or_default();
            Source {
                node: node.0.first_chunk().copied().map_or(0, u64::from_le_bytes),
                run: cursor.run,
                next: cursor.next,
                age_ms: source.answered_at.map(|heard| heard.elapsed().as_millis() as u64),
                is_counted: source.is_counted(view, node),
                is_behind: self.is_behind(view, node, source),
                ..Source::default()
            }
        });
        reported.collect()
    }

    /// Returns what the counts depend on besides the stripes. `vaults` is the number of vaults to report.
    fn basis(&self, view: &View, excluded: &BTreeSet<NodeId>, vaults: usize) -> CountInputs {
        let mut basis = CountInputs::default();
        let mut zones = BTreeMap::new();
        for ((node, source), position) in self.sources.current.iter().zip(0..) {
            let zone = view.table.record(node).map(|record| record.cert.zone()).filter(|zone| !zone.is_empty());
            let zone = zone.map(|it| *zones.entry(it).or_insert(position));
            let is_counted = source.is_counted(view, node);
            basis.nodes.extend(
                (!excluded.contains(node)).then_some((source.number, CountedNode { position, is_counted, zone })),
            );
            basis.unreported += usize::from(!self.is_whole && !self.sources.is_current(view, node, source));
        }
        CountInputs { sets: MAX_SETS_PER_VAULT.min(MAX_SETS / vaults.max(1)), ..basis }
    }
}

impl Inventory {
    /// Returns the count of the vaults that this node tracks. The shards of `excluded` nodes do not count.
    pub(crate) fn count(&self, view: &View, excluded: &BTreeSet<NodeId>, is_leaving: bool) -> Count {
        let state = &mut *self.state.lock();
        state.note_complete(view);
        let ending =
            view.table.vaults().map(|cert| cert.vault()).filter(|vault| view.table.vault_states().has_ended(vault));
        let ending: BTreeSet<VaultTag> = ending.map(|vault| VaultTag::from(&vault)).collect();
        let tags: Vec<_> = state.counted.iter().filter(|it| !ending.contains(it)).take(VAULTS_LIMIT).copied().collect();
        let basis = state.basis(view, excluded, tags.len());
        if state.cached.basis != basis {
            state.cached = CachedCounts { basis, ..CachedCounts::default() };
        }
        let CachedCounts { basis, vaults: last } = &mut state.cached;
        let count = |tag: VaultTag| {
            let stripes = &state.vaults.get(&tag)?.stripes;
            let current = last.remove(&tag).filter(|(version, _)| *version == stripes.version());
            let counted =
                current.unwrap_or_else(|| (stripes.version(), basis.count(u64::from_le_bytes(tag.0), stripes)));
            Some(last.entry(tag).or_insert(counted).1.clone())
        };
        Count {
            vaults: tags.into_iter().filter_map(count).collect(),
            sources: state.sources(view),
            // A leaving node may lack new stripes, since no commit waits for it.
            lags: is_leaving || state.assurance.lags(view),
            is_whole: state.is_whole,
            complete_age_ms: state.complete.map(|at| at.elapsed().as_millis() as u64),
            ..Count::default()
        }
    }
}

/// Summarizes a count as the `Margin` that version 0.6 reads.
///
/// A client of 0.6 takes a status without a margin to mean that nothing is lost, and would deduplicate against lost
/// chunks. It needs `partial` (the count is incomplete) and `unreadable` for that decision, and `narrowest` (the fewest
/// shards of any stripe) for the verdict.
pub(crate) fn margin(count: &Count) -> Margin {
    let narrowest = count.vaults.iter().filter_map(|vault| vault.narrowest).min();
    if count.complete_age_ms.is_none() || count.sources.iter().any(|source| source.is_behind) {
        return Margin { narrowest, partial: true, ..Margin::default() };
    }

    let is_counted = |position: &&u32| count.sources.get(**position as usize).is_some_and(|source| source.is_counted);
    let is_unreadable =
        |set: &HolderSet| !set.is_doubtful && set.holders.iter().filter(is_counted).count() < set.needed as usize;
    let damaged = count.vaults.iter().filter(|vault| vault.sets.iter().any(is_unreadable));
    let vaults = Vec::from_iter(damaged.map(|vault| vault.vault as u32));
    let unreadable = (!vaults.is_empty()).then(|| Share { vaults, ..Share::default() });
    Margin { narrowest, unreadable, ..Margin::default() }
}
