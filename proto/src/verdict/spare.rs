//! Evaluates one head replica's report on one vault: how many more failures does the weakest data tolerate?
//!
//! The report, a `Count` message, groups the vault's stripes by their set of holders. A set's *spare* shards are its
//! holders that still answer and still have their shards, minus k. For example, with k = 2 and the holders A, B and C,
//! there is one spare shard. If C is *silent*, meaning that it has not answered the status request, there is none.
//!
//! The report also lists its *sources*: the nodes that the replica has asked what they hold, and how current each
//! answer is. If an answer is out of date, the spare shards are known only within bounds. Say that A, B and C answer,
//! and so does a fourth node D, which the replica has not heard from since the last commit. D may have gained a shard,
//! so there are one or two spare shards. Nodes and vaults are named by the first eight bytes of their ids.

use std::collections::{BTreeMap, BTreeSet};

use super::findings::{DataAmount, Findings};
use super::id_prefix;
use crate::id::{NodeId, VaultId};
use crate::member::MemberTable;
use crate::stripe::SHARDS_LIMIT;
use crate::wire::{Count, HolderSet, Source, StatusReply, VaultCount};

/// A report should be up to date again within this time after a start or a commit.
const REPORT_TIMEOUT_MS: u64 = 3 * 60_000;

/// The nodes that may hold shards, keyed by the prefixes of their ids.
pub(super) type Nodes<'a> = BTreeMap<u64, KnownNode<'a>>;

/// A node that may hold shards.
pub(super) struct KnownNode<'a> {
    pub(super) id: NodeId,
    /// The node's status reply; `None` if it is silent.
    pub(super) status: Option<&'a StatusReply>,
}

/// What one report proves about one vault.
pub(super) struct Evaluation {
    /// The vault's weakest and unreadable data, with the nodes that it depends on.
    pub(crate) findings: Findings,
    /// Whether the report lists all shards on the nodes that answer. Otherwise there may be more spare shards.
    pub(crate) has_current_holders: bool,
}

/// Whether a node that answers still has the shards of `vault` that it last listed to the reporting replica.
fn still_has_shards(source: &Source, status: &StatusReply, vault: u64) -> bool {
    // A node's own `Count` also has its state: its recent losses, and its `run`, which differs after each start.
    let Some(node_state) = &status.count else { return false };
    // `is_counted` means that the node has answered the replica since it came up.
    let has_listed_since_start = source.is_counted && node_state.run == source.run;
    // A node numbers the changes to what it holds. So a loss with a later number than the replica has seen is news.
    let first_unseen_change = source.next;
    let has_unseen_loss =
        node_state.losses.iter().any(|loss| loss.vault == vault && loss.change >= first_unseen_change);
    // Segment files that were deleted but are still open would be lost at a restart.
    let has_deleted_segments = status.store.as_ref().is_some_and(|store| store.deleted != 0);
    has_listed_since_start && !has_unseen_loss && !has_deleted_segments
}

/// One report's sources, checked against the nodes' current status.
struct Sources<'a> {
    entries: &'a [Source],
    nodes: &'a Nodes<'a>,
    /// The nodes that still have the shards that the report lists.
    intact: BTreeSet<u64>,
    /// The nodes that answer, and may hold shards that the report does not list. Such a node can be intact too.
    uncertain: BTreeSet<u64>,
}

/// The bounds on a holder set's spare shards. They are negative if the set has fewer than k shards.
struct SpareBounds {
    lower: i64,
    upper: i64,
}

impl<'a> Sources<'a> {
    fn of(report: &'a Count, nodes: &'a Nodes<'a>, vault: u64) -> Self {
        let answering = nodes.iter().filter(|(_, node)| node.status.is_some());
        let mut intact = BTreeSet::new();
        let mut uncertain = BTreeSet::from_iter(answering.map(|(prefix, _)| *prefix));
        for source in &report.sources {
            let Some(status) = nodes.get(&source.node).and_then(|node| node.status) else { continue };
            if !still_has_shards(source, status, vault) {
                continue;
            }
            intact.insert(source.node);
            // `is_behind` means that the node has not answered since the last commit or move of a shard. `is_partial`
            // means that it was last asked about all of its stripes long ago.
            let may_have_more_shards = source.is_behind || source.is_partial;
            if !may_have_more_shards {
                uncertain.remove(&source.node);
            }
        }
        Self { entries: &report.sources, nodes, intact, uncertain }
    }

    /// Returns the nodes of a set, which names them by their index among the sources.
    fn holders(&self, set: &HolderSet) -> BTreeSet<u64> {
        set.holders.iter().filter_map(|index| Some(self.entries.get(*index as usize)?.node)).collect()
    }

    /// Returns the bounds on a set's spare shards. Any uncertain node may have gained a shard of these stripes, so the
    /// upper bound counts all of them.
    fn spare(&self, set: &HolderSet) -> SpareBounds {
        let holders = self.holders(set);
        let k = i64::from(set.needed.max(1));
        let min_holder_count = holders.intersection(&self.intact).count();
        // A report lists only its weakest sets, and merges all others into one (`is_rest`). The upper bound must assume
        // that every holder of that merged set has its shards. The lower bound needs no special case, because the
        // merged set is encoded with the fewest spare shards of its parts.
        let up_to_date_holder_count = if set.is_rest {
            holders.len()
        } else {
            holders.iter().filter(|node| self.intact.contains(node) && !self.uncertain.contains(node)).count()
        };
        let max_holder_count = up_to_date_holder_count + self.uncertain.len();
        SpareBounds { lower: min_holder_count as i64 - k, upper: max_holder_count as i64 - k }
    }

    /// Returns the silent nodes whose return could make a set readable, which takes `missing_shards` more shards:
    ///
    /// - the set's silent holders;
    /// - if those are too few, also the silent nodes that have never answered the replica, and so have no `age_ms`;
    /// - for a merged set (`is_rest`), all silent sources.
    fn nodes_needed_back(&self, set: &HolderSet, missing_shards: i64) -> Vec<NodeId> {
        let id_if_silent =
            |prefix: &u64| self.nodes.get(prefix).filter(|node| node.status.is_none()).map(|node| node.id);
        let mut silent_nodes: Vec<NodeId> = self.holders(set).iter().filter_map(id_if_silent).collect();
        if set.is_rest || (silent_nodes.len() as i64) < missing_shards {
            let possible_holders = self.entries.iter().filter(|source| set.is_rest || source.age_ms.is_none());
            silent_nodes.extend(possible_holders.filter_map(|source| id_if_silent(&source.node)));
        }
        silent_nodes
    }

    /// Whether the bounds will be tighter in a moment, because an uncertain node has just started or is being asked.
    fn will_improve_soon(&self, report: &Count, replica_status: &StatusReply) -> bool {
        let has_just_started =
            |prefix| self.nodes[prefix].status.is_some_and(|status| status.uptime_ms < REPORT_TIMEOUT_MS);
        // `complete_age_ms` is the time since all nodes that were up had last answered. It is absent if they never
        // have.
        let outdated_for_ms = report.complete_age_ms.unwrap_or(replica_status.uptime_ms);
        let is_within_timeout = outdated_for_ms < REPORT_TIMEOUT_MS;
        // The replica keeps asking a node that has not answered since the last commit.
        let is_being_asked = |prefix| self.entries.iter().any(|source| source.node == prefix && source.is_behind);
        self.uncertain.iter().any(|prefix| has_just_started(prefix) || (is_within_timeout && is_being_asked(*prefix)))
    }
}

/// Evaluates `vault_part`, the part of a replica's report that is about `vault`.
pub(super) fn evaluate(
    table: &MemberTable,
    nodes: &Nodes<'_>,
    replica_status: &StatusReply,
    report: &Count,
    vault: VaultId,
    vault_part: &VaultCount,
) -> Evaluation {
    let sources = Sources::of(report, nodes, id_prefix(&vault.0));
    let will_improve_soon = sources.will_improve_soon(report, replica_status);
    // Uncertain nodes may hold stripes that the report lacks, so the real amounts may be larger.
    let mut findings = Findings { may_understate_amounts: !sources.uncertain.is_empty(), ..Findings::default() };
    for set in &vault_part.sets {
        let SpareBounds { lower, upper } = sources.spare(set);
        let amount = DataAmount { bytes: set.bytes, vaults: [vault].into() };
        let may_be_interrupted_upload = set.is_doubtful;
        let is_certainly_unreadable = upper < 0 && !may_be_interrupted_upload;
        let is_unclear_if_any_is_spare = lower <= 0 && upper > 0;
        if is_certainly_unreadable {
            let missing_shards = upper.unsigned_abs().min(SHARDS_LIMIT as u64) as u32;
            findings.add_unreadable(&amount, missing_shards, sources.nodes_needed_back(set, -upper));
        } else if is_unclear_if_any_is_spare && will_improve_soon {
            // The next report will decide, so do not raise an alarm on the lower bound.
            findings.is_count_pending = true;
        } else {
            // The lower bound may be negative here, which proves no loss. The verdict turns that into "unknown".
            findings.add_readable(lower, &amount);
        }
        findings.may_understate_amounts |= set.is_rest && lower < upper;
    }

    // `vital` names one node of each zone whose failure would make some stripe unreadable.
    let vital_nodes = vault_part.vital.iter().filter_map(|index| nodes.get(&report.sources.get(*index as usize)?.node));
    findings
        .critical_zones
        .extend(vital_nodes.filter_map(|node| Some(table.record(&node.id)?.cert.zone().to_string())));
    Evaluation { findings, has_current_holders: sources.uncertain.is_empty() }
}
