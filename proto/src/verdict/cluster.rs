//! Combines the head replicas' reports into *findings* on each vault's weakest data, from which the verdict on its
//! safety is chosen.
//!
//! `ClusterFacts::of` collects what applies to all vaults, and `findings_by_vault` then combines each vault's reports.
//! A report, a `Count` message, lists a vault's stripes by the nodes that hold them. It yields each stripe's *spare*
//! shards, which are its reachable shards beyond k. A report can fall short in two independent ways:
//!
//! | field of `RatedReport` | if it is false | so the data may be |
//! |---|---|---|
//! | `has_all_stripes` | the replica may have missed a commit, or lacks a stripe | less safe than it shows |
//! | `has_current_holders` | a node that answers may hold shards that are not listed | safer than it shows |
//!
//! The first case is the dangerous one, since the verdict must never report more redundancy than exists. For example,
//! five nodes are all replicas, and each commit has reached three. Any three reports with `has_all_stripes` together
//! list every stripe. With only two, a stripe may be unlisted. If enough nodes are unreachable to hold all of its
//! shards, the findings name those nodes, and the verdict cannot say yes.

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
    /// The members that have not answered the status request, without those that were declared lost.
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
    /// The replica's message, which covers all vaults that it tracks.
    count: &'a Count,
    /// The part of `count` that is about this vault.
    vault_part: &'a VaultCount,
}

impl ReplicaReport<'_> {
    /// Whether the report lists every committed stripe, as far as the replica and the holders can tell.
    fn has_all_stripes(&self) -> bool {
        let no_holder_knows_more_stripes = self.count.is_whole;
        no_holder_knows_more_stripes && !self.may_have_missed_commits()
    }

    /// Whether the replica is leaving or has just rejoined, or its list of stripes has not yet matched those of half of
    /// the replicas.
    fn may_have_missed_commits(&self) -> bool {
        self.count.lags
    }
}

/// What one replica's report shows, and how far it can be relied on. The table at the top explains the two flags.
struct RatedReport {
    findings: Findings,
    has_all_stripes: bool,
    has_current_holders: bool,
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

    /// Returns the findings on each vault that is still in use. Passing the `ring` saves building it.
    pub(super) fn findings_by_vault(&self, ring: Option<&Ring>) -> BTreeMap<VaultId, Findings> {
        // Include the nodes that the others have voted lost, because nobody has checked what they held.
        let known_node = |id: NodeId| (id_prefix(&id.0), KnownNode { id, status: self.replies.get(&id).copied() });
        let nodes = self.table.members_including_voted_lost().map(known_node).collect();

        // Keyed by the prefix of the vault's id, then by replica, so that a replica that repeats a vault counts once.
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
        let is_every_stripe_listed = self.is_every_stripe_listed(&reports, half_of_replicas);
        // No majority answers, and every replica that does may have missed commits to the others.
        let is_lagging_minority = !self.has_majority && reports.iter().all(|report| report.may_have_missed_commits());

        // Find the weakest data among the stripes that the reports list.
        let rate = |report: &ReplicaReport<'_>| {
            let Evaluation { findings, has_current_holders } =
                spare::evaluate(self.table, nodes, report.status, report.count, vault, report.vault_part);
            RatedReport { findings, has_all_stripes: report.has_all_stripes(), has_current_holders }
        };
        let rated_reports = Vec::from_iter(reports.iter().map(rate));
        let any_has_current_holders = rated_reports.iter().any(|report| report.has_current_holders);
        let mut findings = Findings::worst_of_same_data(drop_outvoted_reports(rated_reports, half_of_replicas));
        if is_every_stripe_listed {
            return findings;
        }

        // A stripe may be unlisted. Could all of its shards be on unreachable nodes?
        let unreachable_nodes = self.unreachable_nodes(nodes);
        let answering_nodes_are_empty = self.stripes.shards == 0;
        let are_enough_for_a_stripe = unreachable_nodes.len() >= self.min_stripe_width;
        let may_hide_stripes = answering_nodes_are_empty || are_enough_for_a_stripe || is_lagging_minority;
        if !unreachable_nodes.is_empty() && may_hide_stripes {
            findings.possible_sole_holders = unreachable_nodes;
            findings.may_understate_amounts = true;
            return findings;
        }

        // The unreachable nodes alone hide no stripe. But if no report has current holders, the answering nodes may
        // hold unlisted shards too. If all these nodes are enough for a stripe, the verdict waits for newer reports.
        let unchecked_answering_count = if any_has_current_holders { 0 } else { self.replies.len() };
        let unchecked_node_count = unreachable_nodes.len() + unchecked_answering_count;
        findings.is_count_pending |= unchecked_node_count >= self.min_stripe_width.min(nodes.len());
        findings
    }

    /// Whether the `reports` together count as listing every stripe of their vault.
    ///
    /// Normally half of the replicas must have all stripes. Every commit has reached a majority, so it has reached at
    /// least one replica of any half.
    ///
    /// If too few nodes answer for a quorum, one such replica is enough. Those nodes cannot accept a commit by
    /// themselves, so the replica's list stays current for as long as the others are off.
    ///
    /// That is no proof in a partition, where the other side may commit newer stripes. verdict/README.md lists this
    /// among the limits.
    fn is_every_stripe_listed(&self, reports: &[ReplicaReport<'_>], half_of_replicas: usize) -> bool {
        let with_all_stripes = reports.iter().filter(|report| report.has_all_stripes()).count();
        let answering_replicas = reports.iter().filter(|report| !report.status.leaving).count();
        let lacks_quorum = answering_replicas < half_of_replicas || !self.has_majority;
        with_all_stripes >= half_of_replicas || (with_all_stripes > 0 && lacks_quorum)
    }

    /// Returns the nodes that may hold stripes but have not answered: those that are `away` or were voted lost.
    ///
    /// If the answering nodes hold nothing at all, every lost or evicted node is added, as it may have held the data.
    fn unreachable_nodes(&self, nodes: &Nodes<'_>) -> BTreeSet<NodeId> {
        let mut unreachable_nodes =
            BTreeSet::from_iter(nodes.values().filter(|node| node.status.is_none()).map(|node| node.id));
        if self.stripes.shards == 0 {
            let was_removed =
                |node: &NodeId| matches!(self.table.status(node), Some(MemberStatus::Lost | MemberStatus::Evicted));
            unreachable_nodes.extend(self.table.records().map(|record| record.node()).filter(was_removed));
        }
        unreachable_nodes
    }
}

/// Returns the findings of all reports that are not outvoted.
///
/// A report without current holders may show fewer spare shards than there are. It is outvoted if half of the replicas
/// have all stripes and show a better result. For example, if three of five replicas show 2 spare shards, an outdated
/// report of 0 raises no alarm. A report that proves some data unreadable is never outvoted.
fn drop_outvoted_reports(mut reports: Vec<RatedReport>, half_of_replicas: usize) -> Vec<Findings> {
    // Go from the best report to the worst.
    reports.sort_by_key(|report| {
        let findings = &report.findings;
        (findings.is_count_pending, Reverse(findings.spare.unwrap_or(i64::MAX)))
    });
    let mut better_votes = 0;
    let mut kept = Vec::new();
    for RatedReport { findings, has_all_stripes, has_current_holders } in reports {
        let may_be_too_pessimistic = !has_current_holders && findings.unreadable.is_none();
        let is_outvoted = may_be_too_pessimistic && better_votes >= half_of_replicas;
        if !is_outvoted {
            kept.push(findings);
        }
        if has_all_stripes {
            better_votes += 1;
        }
    }
    kept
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
