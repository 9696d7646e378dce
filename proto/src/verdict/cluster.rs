//! Combines the head replicas' reports into *findings* on each vault's weakest data, from which the verdict on its
//! safety is chosen.
//!
//! Each replica reports which nodes hold a vault's stripes; its message is called a `Count`. A stripe's *spare* shards
//! are its reachable shards beyond k. A report is *complete* if it lists every committed stripe that the replica should
//! know. Otherwise a *silent* node, one that has not answered, may hold stripes that no report lists. The findings then
//! carry that uncertainty, so that the verdict never reports more redundancy than exists.
//!
//! For example, five nodes are all replicas, and each commit has reached three. So any three complete reports together
//! list every stripe. With only two, a stripe may be unlisted, and that matters if enough nodes are silent to hold it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::entry_points::EntryPoints;
use super::findings::Findings;
use super::quorums::Quorums;
use super::shortfall::Reason;
use super::spare::{self, Evaluation, KnownNode, Nodes};
use super::{MemberState, MemberSummary, Replies, SpareNodes, StripeTotals, id_prefix, members};
use crate::coding::availability::{ASSUMED_UPTIME, default_scheme};
use crate::id::{NodeId, VaultId};
use crate::member::{MemberStatus, MemberTable};
use crate::placement::quorum::head_replicas;
use crate::placement::ring::Ring;
use crate::stripe::SHARDS_LIMIT;
use crate::wire::{Count, StatusReply, VaultCount};

/// The facts that apply to all vaults of a cluster.
pub(super) struct ClusterFacts<'a> {
    pub(crate) table: &'a MemberTable,
    pub(crate) replies: Replies<'a>,
    pub(crate) labels: BTreeMap<NodeId, String>,
    pub(crate) members: Vec<MemberSummary>,
    pub(crate) stripes: StripeTotals,
    /// Whether more than half of the ring has answered.
    pub(crate) has_majority: bool,
    /// The members that have not answered.
    pub(crate) away: Vec<NodeId>,
    /// The nodes whose shards repair is rebuilding.
    pub(crate) being_rebuilt: BTreeSet<NodeId>,
    /// Why repair cannot continue without a person's help.
    pub(crate) stuck_reason: Option<Reason>,
    /// Whether repair has nodes to rebuild onto.
    pub(crate) spare_nodes: SpareNodes,
    /// Which nodes are publicly reachable.
    pub(crate) entry_points: EntryPoints,
    /// The milliseconds since any replica last had answers from all nodes that were up.
    pub(crate) last_full_count_age_ms: Option<u64>,
    /// The fewest shards of any stripe. If no node reports that, it is taken from the default scheme.
    min_stripe_width: usize,
}

/// One head replica's report on one vault.
struct ReplicaReport<'a> {
    status: &'a StatusReply,
    /// The report on all vaults that the replica tracks.
    count: &'a Count,
    /// The part of it that is about this vault.
    vault_part: &'a VaultCount,
}

impl ReplicaReport<'_> {
    /// Whether no holder knows of a committed stripe that the report lacks, and the replica has missed no commit.
    fn is_complete(&self) -> bool {
        self.count.is_whole && !self.count.lags
    }
}

/// The evaluation of one replica's report, and whether that report is complete.
struct RatedReport {
    evaluation: Evaluation,
    is_complete: bool,
}

impl<'a> ClusterFacts<'a> {
    /// Collects the facts from the members' `replies`. `known_min_width` is the fewest shards that the caller knows a
    /// stripe to have.
    pub(super) fn of(table: &'a MemberTable, replies: Replies<'a>, known_min_width: Option<usize>) -> Self {
        let labels = table.names().labels();
        let members = members::summarize_members(table, &replies, &labels);
        let min_stripe_width = min_stripe_width(table, &replies, known_min_width);
        let stripes = StripeTotals::sum(table, &replies, min_stripe_width);
        let away: Vec<NodeId> =
            members.iter().filter(|member| member.state == MemberState::Away).map(|member| member.id).collect();
        let being_rebuilt = nodes_being_rebuilt(table, &replies);
        let ring_nodes = || table.members().filter(|record| !record.leaving);
        let answering_count = ring_nodes().filter(|record| replies.contains_key(&record.node())).count();
        Self {
            stuck_reason: reason_repair_is_stuck(&stripes, &away, &being_rebuilt),
            has_majority: 2 * answering_count > ring_nodes().count(),
            spare_nodes: SpareNodes::of(table, &replies, &members, &stripes),
            entry_points: EntryPoints::of(table, &replies),
            last_full_count_age_ms: replies.values().filter_map(|status| status.count.as_ref()?.complete_age_ms).min(),
            table,
            replies,
            labels,
            members,
            stripes,
            away,
            being_rebuilt,
            min_stripe_width,
        }
    }

    /// Whether the weakest data tolerates no failure, or only one while repair is stuck.
    pub(super) fn is_at_risk(&self, findings: &Findings) -> bool {
        let highest_risky_spare = if self.stuck_reason.is_some() { 1 } else { 0 };
        findings.spare.is_some_and(|spare| spare <= highest_risky_spare)
    }

    /// Returns the findings on each vault that has not been ended. Passing the `ring` saves building it.
    pub(super) fn findings_by_vault(&self, ring: Option<&Ring>) -> BTreeMap<VaultId, Findings> {
        // Include the nodes that the others have voted lost, because nobody has checked what they held.
        let known_node = |id: NodeId| (id_prefix(&id.0), KnownNode { id, status: self.replies.get(&id).copied() });
        let nodes = self.table.members_including_voted_lost().map(known_node).collect();

        // Keyed by vault, then by replica, so that a replica that repeats a vault counts once.
        let mut reports: BTreeMap<u64, BTreeMap<NodeId, ReplicaReport<'_>>> = BTreeMap::new();
        for (node, status) in &self.replies {
            let Some(count) = &status.count else { continue };
            for vault_part in &count.vaults {
                reports.entry(vault_part.vault).or_default().insert(*node, ReplicaReport { status, count, vault_part });
            }
        }

        let quorums = Quorums::of(self.table, &self.replies, ring);
        let mut by_vault = BTreeMap::new();
        for vault in
            self.table.vaults().map(|cert| cert.vault()).filter(|vault| !self.table.vault_states().has_ended(vault))
        {
            let reports = reports.remove(&id_prefix(&vault.0)).unwrap_or_default().into_values().collect();
            let mut findings = self.combine_reports(vault, reports, &nodes);
            if let Some(missing) = quorums.missing(&vault) {
                findings.without_quorum.insert(vault, missing);
            }
            by_vault.insert(vault, findings);
        }
        by_vault
    }

    /// Combines the `reports` of one vault's replicas. `nodes` has all nodes that may hold shards.
    fn combine_reports(&self, vault: VaultId, reports: Vec<ReplicaReport<'_>>, nodes: &Nodes<'_>) -> Findings {
        let replica_count = head_replicas(self.table.members().filter(|record| !record.leaving).count());
        let half_of_replicas = replica_count.div_ceil(2).max(1);
        let is_coverage_proven = self.is_coverage_proven(&reports, half_of_replicas);
        // A replica that `lags` may have missed commits.
        let may_have_missed_commits = !self.has_majority && reports.iter().all(|report| report.count.lags);

        let rate = |report: &ReplicaReport<'_>| RatedReport {
            evaluation: spare::evaluate(self.table, nodes, report.status, report.count, vault, report.vault_part),
            is_complete: report.is_complete(),
        };
        let rated_reports = Vec::from_iter(reports.iter().map(rate));
        // A report is exact if it is up to date on all nodes that answer.
        let is_any_exact = rated_reports.iter().any(|report| report.evaluation.is_exact);
        let mut findings = Findings::worst_of_same_data(select_relevant(rated_reports, half_of_replicas));
        if is_coverage_proven {
            return findings;
        }

        // The reports may omit stripes, whose only holders may be the silent nodes. That is possible if the answering
        // nodes hold no shards at all, if enough nodes are silent to hold a whole stripe, or if commits were missed.
        let silent_nodes = self.silent_possible_holders(nodes);
        let may_hide_stripes =
            self.stripes.shards == 0 || silent_nodes.len() >= self.min_stripe_width || may_have_missed_commits;
        if !silent_nodes.is_empty() && may_hide_stripes {
            findings.possible_sole_holders = silent_nodes;
            findings.may_understate_amounts = true;
        } else {
            // Unless some report is up to date on all nodes that answer, those may hold unlisted shards too. If a whole
            // stripe could be unlisted, the verdict waits for the reports to catch up.
            let unlisted_node_count = silent_nodes.len() + if is_any_exact { 0 } else { self.replies.len() };
            findings.is_count_pending |= unlisted_node_count >= self.min_stripe_width.min(nodes.len());
        }
        findings
    }

    /// Whether the `reports` together certainly list every stripe of their vault.
    fn is_coverage_proven(&self, reports: &[ReplicaReport<'_>], half_of_replicas: usize) -> bool {
        let complete_count = reports.iter().filter(|report| report.is_complete()).count();
        let answering_count = reports.iter().filter(|report| !report.status.leaving).count();
        let lacks_quorum = answering_count < half_of_replicas || !self.has_majority;
        // Every commit has reached a majority of the replicas, so any half of them list every stripe. While no quorum
        // answers, nothing new can be committed through these nodes, so one complete report is enough.
        complete_count >= half_of_replicas || (complete_count > 0 && lacks_quorum)
    }

    /// Returns the nodes that have not answered, and may hold stripes. If the answering nodes hold nothing at all, even
    /// lost and evicted nodes may have held everything.
    fn silent_possible_holders(&self, nodes: &Nodes<'_>) -> BTreeSet<NodeId> {
        let mut silent_nodes =
            BTreeSet::from_iter(nodes.values().filter(|node| node.status.is_none()).map(|node| node.id));
        if self.stripes.shards == 0 {
            let was_removed =
                |node: &NodeId| matches!(self.table.status(node), Some(MemberStatus::Lost | MemberStatus::Evicted));
            silent_nodes.extend(self.table.records().map(|record| record.node()).filter(was_removed));
        }
        silent_nodes
    }
}

/// Returns the findings of the reports that should decide the verdict.
///
/// A report that is not up to date may show fewer spare shards than there are. It is left out if half of the replicas
/// have better reports that are complete. For example, if three of five replicas show 2 spare shards, an outdated
/// report of 0 raises no alarm.
fn select_relevant(mut reports: Vec<RatedReport>, half_of_replicas: usize) -> Vec<Findings> {
    // Go from the best report to the worst.
    reports.sort_by_key(|report| {
        let findings = &report.evaluation.findings;
        (findings.is_count_pending, Reverse(findings.spare.unwrap_or(i64::MAX)))
    });
    let mut better_complete_count = 0;
    let mut relevant = Vec::new();
    for RatedReport { evaluation, is_complete } in reports {
        let is_certain = evaluation.is_exact || evaluation.findings.unreadable.is_some();
        if is_certain || better_complete_count < half_of_replicas {
            relevant.push(evaluation.findings);
        }
        if is_complete {
            better_complete_count += 1;
        }
    }
    relevant
}

/// Returns the fewest shards of any stripe that the nodes or the caller know, or else those of the default scheme.
fn min_stripe_width(table: &MemberTable, replies: &Replies<'_>, known_min_width: Option<usize>) -> usize {
    // A reply's `margin` summarizes the stripes that the node tracks, and `narrowest` is the fewest shards of any.
    let reported_widths = replies.values().filter_map(|status| status.margin.as_ref()?.narrowest);
    let min_width = reported_widths.map(|width| width as usize).chain(known_min_width).min();
    let default_width = || default_scheme(table.members().count().max(1), ASSUMED_UPTIME).n();
    min_width.unwrap_or_else(default_width).clamp(1, SHARDS_LIMIT)
}

/// Returns the nodes that repair no longer waits for, and whose shards it rebuilds.
fn nodes_being_rebuilt(table: &MemberTable, replies: &Replies<'_>) -> BTreeSet<NodeId> {
    // A reply's `margin` lists those nodes as `replaced`, by the first bytes of their ids.
    let margins = replies.values().filter_map(|status| status.margin.as_ref());
    let prefixes: BTreeSet<u32> = margins.flat_map(|margin| margin.replaced.iter().copied()).collect();
    let nodes = table.records().map(|record| record.node());
    nodes.filter(|node| prefixes.contains(&super::short_id_prefix(&node.0))).collect()
}

/// Returns the first reason for which repair needs a person's help.
fn reason_repair_is_stuck(stripes: &StripeTotals, away: &[NodeId], being_rebuilt: &BTreeSet<NodeId>) -> Option<Reason> {
    let needs_a_person = |reason: &Reason| match reason {
        Reason::Away | Reason::Repairing => false,
        Reason::TooFewNodes => {
            // If repair still waits for absent nodes, their return will solve this without anybody's help.
            let awaits_absent_nodes = !away.is_empty() && being_rebuilt.is_empty();
            !awaits_absent_nodes
        }
        _ => true,
    };
    let reasons = || stripes.shortfalls.iter().map(|shortfall| shortfall.reason()).filter(needs_a_person);
    // A lack of nodes while all are up is the mildest reason, so any other comes before it.
    let is_mild = |reason: &Reason| *reason == Reason::TooFewNodes && away.is_empty();
    reasons().find(|reason| !is_mild(reason)).or_else(|| reasons().next())
}
