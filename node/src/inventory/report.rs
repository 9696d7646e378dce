//! Puts the counts of all vaults into a node's status, also in the form that clients up to 0.3 read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::verdict::VAULTS_LIMIT;
use potluck_proto::wire::{Count, HolderSet, Margin, RollCall, Share, Source, VaultCount};
use tokio::time::Instant;

use super::count::{Basis, Node};
use super::sources::{self, Answered};
use super::{Inventory, State};
use crate::membership::View;
use crate::store::VaultTag;

/// Most sets that are reported one by one: for a vault, and for all vaults.
const SETS_A_VAULT: usize = 8;
const SETS: usize = 128;

/// An older node may have gained shards unnoticed, once it has not been asked about all for this long.
const PARTIAL_LASTS: Duration = Duration::from_secs(600);

/// The last counts, each with the version of its stripes.
#[derive(Default)]
pub(super) struct Cached {
    basis: Basis,
    vaults: BTreeMap<VaultTag, (u64, VaultCount)>,
}

impl State {
    /// Whether a node may hold shards that the inventory does not know, or may have dropped some for a good reason.
    fn is_behind(&self, view: &View, node: &NodeId, source: &sources::Source) -> bool {
        let is_ahead = |(tag, live_set): (&VaultTag, &u64)| self.vaults.get(tag).is_some_and(|it| it.swept < *live_set);
        let has_newer_live_set = source.answered.as_ref().is_some_and(|it| it.live_sets.iter().any(is_ahead));
        let is_asked = view.is_up(node) && !self.counted.is_empty() && !source.is_given_up();
        is_asked && (has_newer_live_set || !self.sources.is_heard(view, node, source))
    }

    /// Notes the time, if the count is complete.
    pub(super) fn note_complete(&mut self, view: &View) {
        if self.is_loaded && !self.sources.current.iter().any(|(node, source)| self.is_behind(view, node, source)) {
            self.complete = Some(Instant::now());
        }
    }

    fn sources(&self, view: &View) -> Vec<Source> {
        let is_outdated = |it: &Answered| it.is_partial && it.compared.elapsed() >= PARTIAL_LASTS;
        let told = self.sources.current.iter().map(|(node, source)| {
            let cursor = source.answered.as_ref().map(|answered| answered.cursor).unwrap_or_default();
            Source {
                node: node.0.first_chunk().copied().map_or(0, u64::from_le_bytes),
                run: cursor.run,
                next: cursor.next,
                age_ms: source.heard.map(|heard| heard.elapsed().as_millis() as u64),
                is_counted: source.is_counted(view, node),
                is_behind: self.is_behind(view, node, source),
                is_partial: source.answered.as_ref().is_some_and(is_outdated),
            }
        });
        told.collect()
    }

    fn basis(&self, view: &View, excluded: &BTreeSet<NodeId>, vaults: usize) -> Basis {
        let mut basis = Basis::default();
        let mut zones = BTreeMap::new();
        for ((node, source), place) in self.sources.current.iter().zip(0..) {
            let zone = view.table.record(node).map(|record| record.cert.zone()).filter(|zone| !zone.is_empty());
            let zone = zone.map(|it| *zones.entry(it).or_insert(place));
            let is_counted = source.is_counted(view, node);
            basis.nodes.extend((!excluded.contains(node)).then_some((source.number, Node { place, is_counted, zone })));
            basis.unheard += usize::from(!self.is_whole && !self.sources.is_heard(view, node, source));
        }
        Basis { sets: SETS_A_VAULT.min(SETS / vaults.max(1)), ..basis }
    }
}

impl Inventory {
    /// The count of the vaults that this node follows. The shards of `excluded` nodes do not count.
    pub(crate) fn count(&self, view: &View, excluded: &BTreeSet<NodeId>, is_leaving: bool) -> Count {
        let state = &mut *self.state.lock();
        state.note_complete(view);
        let ending = view.table.vaults().map(|cert| cert.vault()).filter(|vault| view.table.ends(vault));
        let ending: BTreeSet<VaultTag> = ending.map(|vault| VaultTag::from(&vault)).collect();
        let tags: Vec<_> = state.counted.iter().filter(|it| !ending.contains(it)).take(VAULTS_LIMIT).copied().collect();
        let basis = state.basis(view, excluded, tags.len());
        if state.cached.basis != basis {
            state.cached = Cached { basis, ..Cached::default() };
        }
        let Cached { basis, vaults: last } = &mut state.cached;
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
            // No commit waits for a leaving node.
            lags: is_leaving || state.assurance.lags(view),
            is_whole: state.is_whole,
            complete_age_ms: state.complete.map(|at| at.elapsed().as_millis() as u64),
            ..Count::default()
        }
    }
}

/// A count as clients up to 0.3 read it. They add up the shares of all replicas that answer.
pub(crate) fn as_released(count: &Count, view: &View) -> (Margin, RollCall) {
    let source = |place: &u32| count.sources.get(*place as usize);
    let marks = |places: &[u32], is_counted| {
        Vec::from_iter(
            places.iter().filter_map(source).filter(|it| it.is_counted == is_counted).map(|it| it.node as u32),
        )
    };
    let narrowest = count.vaults.iter().filter_map(|vault| vault.narrowest).min();
    let reached = view.table.members().filter(|record| view.is_up(&record.node())).count();
    let mut margin = Margin { narrowest, reached: reached as u32, ..Margin::default() };
    if count.complete_age_ms.is_none() || count.sources.iter().any(|source| source.is_behind) {
        let call = RollCall { age_ms: u64::MAX, lags: count.lags, ..RollCall::default() };
        return (Margin { age_ms: u64::MAX, partial: true, ..margin }, call);
    }
    let replicas = potluck_proto::quorum::head_replicas(reached).max(1) as u64;
    let add = |share: &mut Option<Share>, vault: &VaultCount, set: &HolderSet| {
        let share = share.get_or_insert_default();
        share.bytes += set.bytes / replicas;
        share.vaults.extend(Some(vault.vault as u32).filter(|mark| share.vaults.last() != Some(mark)));
    };
    let mut holders = BTreeSet::new();
    for (vault, set) in count.vaults.iter().flat_map(|vault| vault.sets.iter().map(move |set| (vault, set))) {
        let there = marks(&set.holders, true);
        match (there.len() as u32).checked_sub(set.needed) {
            None if set.is_doubtful => margin.doubtful = true,
            None => {
                add(&mut margin.unreadable, vault, set);
                margin.needed = margin.needed.max(set.needed - there.len() as u32);
                margin.awaited.extend(marks(&set.holders, false));
            }
            Some(spare) if margin.spare.is_none_or(|fewest| spare <= fewest) => {
                margin.weakest.take_if(|_| margin.spare.replace(spare) != Some(spare));
                margin.spare = Some(spare);
                add(&mut margin.weakest, vault, set);
            }
            Some(_) => {}
        }
        holders.extend(there);
    }
    margin.awaited = BTreeSet::from_iter(margin.awaited).into_iter().collect();
    let vital = count.vaults.iter().flat_map(|vault| &vault.vital).filter_map(source).map(|source| source.node as u32);
    (margin.holders, margin.vital) = (holders.into_iter().collect(), BTreeSet::from_iter(vital).into_iter().collect());
    let counts_all = count.vaults.len() == view.table.vaults().filter(|it| !view.table.ends(&it.vault())).count();
    let keepers = margin.holders.clone();
    let covers_all = count.is_whole && counts_all;
    (margin, RollCall { keepers, covers_all, narrowest, lags: count.lags, ..RollCall::default() })
}
