//! Summarizes the inventory, a head replica's record of stripes and their holders, for the node's status reply.
//!
//! The summary describes each vault by *holder sets*. For example, the set "A, B and C; 2 needed; 5 GB" says that 5 GB
//! can be read while two of those nodes are up.
//!
//! The summary also says how far it can be trusted: whether the list of stripes is complete, and how current the
//! information from each *source* is. A source is a node that this node polls for the shards that it stores.
//!
//! `Inventory::summary` is the entry point. The wire calls the summary a `Count`, and has its own names for those
//! facts:
//!
//! | on the wire | meaning |
//! |---|---|
//! | `lags` | other replicas may list stripes that were acknowledged without this node |
//! | `is_whole` | the list is *reconciled*: it has every acknowledged stripe that some holder knows |
//! | `complete_age_ms` | how long ago no source was stale |
//! | a source's `is_behind` | the information from it is stale |
//! | a source's `is_counted` | it is up, and has answered since it last came up |

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::NodeId;
use potluck_proto::verdict::VAULTS_LIMIT;
use potluck_proto::wire::{Count as InventorySummary, HolderSet, Margin, Share, Source, VaultCount as VaultSummary};
use tokio::time::Instant;

use super::vault_summary::{NodeInfo, SummaryInputs};
use super::{Inventory, InventoryState, sources};
use crate::membership::View;
use crate::store::VaultTag;

/// The maximum number of holder sets that are reported individually for one vault.
const MAX_SETS_PER_VAULT: usize = 8;
/// The same for all vaults together.
const MAX_SETS: usize = 128;

/// The last summary of each vault. They are valid while `inputs` stays the same.
#[derive(Default)]
pub(super) struct CachedSummaries {
    inputs: SummaryInputs,
    vaults: BTreeMap<VaultTag, CachedSummary>,
}

struct CachedSummary {
    /// The version of the vault's stripe table from which the summary was made.
    table_version: u64,
    summary: VaultSummary,
}

impl CachedSummaries {
    /// Returns a vault's summary, and makes it anew if its stripes have changed.
    fn get_or_summarize(&mut self, tag: VaultTag, stripes: &super::stripes::StripeTable) -> VaultSummary {
        if let Some(cached) = self.vaults.get(&tag)
            && cached.table_version == stripes.version()
        {
            return cached.summary.clone();
        }
        let summary = self.inputs.summarize_vault(u64::from_le_bytes(tag.0), stripes);
        self.vaults.insert(tag, CachedSummary { table_version: stripes.version(), summary: summary.clone() });
        summary
    }
}

impl InventoryState {
    /// Returns whether the information from a source is stale, which it is in two cases:
    ///
    /// - The source has yet to answer a poll that is due.
    /// - The source has a newer live set than this inventory. The shards that it has deleted by that live set would
    ///   look lost.
    ///
    /// A source that is down or unresponsive is never stale, because its shards do not count as available anyway.
    fn is_source_stale(&self, view: &View, node: &NodeId, source: &sources::SourceState) -> bool {
        let is_unapplied = |(tag, live_set): (&VaultTag, &u64)| {
            self.vaults.get(tag).is_some_and(|vault| vault.applied_live_set < *live_set)
        };
        let has_newer_live_set =
            source.last_result.as_ref().is_some_and(|result| result.live_set_numbers.iter().any(is_unapplied));
        let can_be_polled = view.is_up(node) && !self.tracked_vaults.is_empty() && !source.is_unresponsive();
        can_be_polled && (has_newer_live_set || !self.sources.is_up_to_date(view, node, source))
    }

    /// Records the current time if the inventory is loaded and no source is stale.
    pub(super) fn update_all_reported_at(&mut self, view: &View) {
        if self.is_loaded && !self.sources.by_node.iter().any(|(node, source)| self.is_source_stale(view, node, source))
        {
            self.all_reported_at = Some(Instant::now());
        }
    }

    /// Describes each source, and how current the information from it is.
    fn describe_sources(&self, view: &View) -> Vec<Source> {
        let descriptions = self.sources.by_node.iter().map(|(node, source)| {
            // The cursor names the source's process, and the first of that process's changes that was not polled yet.
            let cursor = source.last_result.as_ref().map(|result| result.cursor).unwrap_or_default();
            Source {
                // The first eight bytes of the id identify the node.
                node: node.0.first_chunk().copied().map_or(0, u64::from_le_bytes),
                run: cursor.run_id,
                next: cursor.next_change,
                age_ms: source.answered_at.map(|answered_at| answered_at.elapsed().as_millis() as u64),
                is_counted: source.is_available(view, node),
                is_behind: self.is_source_stale(view, node, source),
                ..Source::default()
            }
        });
        descriptions.collect()
    }

    /// Returns what the summaries of `vault_count` vaults depend on besides the stripes.
    fn summary_inputs(&self, view: &View, excluded: &BTreeSet<NodeId>, vault_count: usize) -> SummaryInputs {
        let max_sets = MAX_SETS_PER_VAULT.min(MAX_SETS / vault_count.max(1));
        let mut inputs = SummaryInputs {
            max_sets,
            is_third_copy_optional: view.is_third_copy_optional(),
            ..SummaryInputs::default()
        };
        // The stripe tables name a source by its `number`. A summary instead names it by its position in
        // `describe_sources`, and names a zone by the position of its first source.
        let mut zone_positions = BTreeMap::new();
        for ((node, source), position) in self.sources.by_node.iter().zip(0..) {
            let zone_name = view.table.record(node).map(|record| record.cert.zone()).filter(|name| !name.is_empty());
            let zone = zone_name.map(|name| *zone_positions.entry(name).or_insert(position));
            if !excluded.contains(node) {
                inputs
                    .nodes
                    .insert(source.number, NodeInfo { position, is_available: source.is_available(view, node), zone });
            }
            // While the list is not reconciled, it may lack an acknowledged stripe. The summary then reports an
            // unlisted stripe as *doubtful* if its known holders, plus the sources that have not reported yet, would
            // be enough for a successful upload.
            if !self.is_reconciled && !self.sources.is_up_to_date(view, node, source) {
                inputs.unreported_node_count += 1;
            }
        }
        inputs
    }

    /// Returns the vaults whose holders this node tracks, as many as fit into a status. Leaves out the *ended* vaults,
    /// which are scheduled for deletion.
    fn vaults_to_report(&self, view: &View) -> Vec<VaultTag> {
        let vaults = view.table.vaults().map(|cert| cert.vault());
        let ended = vaults.filter(|vault| view.table.vault_states().has_ended(vault));
        let ended: BTreeSet<VaultTag> = ended.map(|vault| VaultTag::from(&vault)).collect();
        self.tracked_vaults.iter().filter(|tag| !ended.contains(tag)).take(VAULTS_LIMIT).copied().collect()
    }
}

impl Inventory {
    /// Summarizes the vaults that this node tracks. `excluded` has the nodes that fail audits, whose shards do not
    /// count.
    pub(crate) fn summary(&self, view: &View, excluded: &BTreeSet<NodeId>, is_leaving: bool) -> InventorySummary {
        let state = &mut *self.state.lock();
        state.update_all_reported_at(view);
        let tags = state.vaults_to_report(view);
        let inputs = state.summary_inputs(view, excluded, tags.len());
        if state.cached_summaries.inputs != inputs {
            state.cached_summaries = CachedSummaries { inputs, ..CachedSummaries::default() };
        }
        let mut vaults = Vec::new();
        for tag in tags {
            if let Some(vault) = state.vaults.get(&tag) {
                vaults.push(state.cached_summaries.get_or_summarize(tag, &vault.stripes));
            }
        }
        InventorySummary {
            vaults,
            sources: state.describe_sources(view),
            // A leaving node may lack new stripes, since no commit waits for it.
            lags: is_leaving || state.completeness.is_behind_replicas(view),
            is_whole: state.is_reconciled,
            complete_age_ms: state.all_reported_at.map(|at| at.elapsed().as_millis() as u64),
            ..InventorySummary::default()
        }
    }
}

/// Converts a summary into a `Margin`, the coarser report on redundancy that version 0.6 reads.
///
/// A client of 0.6 takes a status without a margin to mean that nothing is lost, and would deduplicate against lost
/// chunks. It needs `partial` (the summary is incomplete) and `unreadable` for that decision, and `narrowest` (the
/// fewest shards of any stripe) for the verdict.
pub(crate) fn margin(summary: &InventorySummary) -> Margin {
    let narrowest = summary.vaults.iter().filter_map(|vault| vault.narrowest).min();
    if summary.complete_age_ms.is_none() || summary.sources.iter().any(|source| source.is_behind) {
        return Margin { narrowest, partial: true, ..Margin::default() };
    }

    let is_available =
        |position: &&u32| summary.sources.get(**position as usize).is_some_and(|source| source.is_counted);
    // The stripes of a doubtful set may be the remains of a failed upload, so they are no loss.
    let is_unreadable =
        |set: &HolderSet| !set.is_doubtful && set.holders.iter().filter(is_available).count() < set.needed as usize;
    let damaged = summary.vaults.iter().filter(|vault| vault.sets.iter().any(is_unreadable));
    // Version 0.6 lists the vaults with unreadable data in a `Share`, each by the first four bytes of its id. That
    // message has nothing to do with a member's share of the space.
    let vaults = Vec::from_iter(damaged.map(|vault| vault.vault as u32));
    let unreadable = (!vaults.is_empty()).then(|| Share { vaults, ..Share::default() });
    Margin { narrowest, unreadable, ..Margin::default() }
}
