//! Combines the head replicas' counts into *findings* on each vault's weakest data, from which the verdict on its
//! safety is chosen. It also decides whether the counts cover all of the vault's stripes.
//!
//! A *count* is one replica's list of the sets of nodes that hold a vault's stripes. A stripe's *spare* shards are its
//! reachable shards beyond k. A count may be stale or incomplete, and a *silent* node (a member that has not answered,
//! also called away) may hold stripes that no count lists. The findings then carry that uncertainty, so that the
//! verdict never reports more redundancy than exists.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::entry_points::EntryPoints;
use super::findings::Findings;
use super::quorums::Quorums;
use super::shortfall::Reason;
use super::spare::{self, Nodes};
use super::{MemberState, MemberSummary, Replies, StripeTotals, id_prefix, members};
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
    pub(crate) majority: bool,
    /// The members that have not answered.
    pub(crate) away: Vec<NodeId>,
    /// The nodes whose shards repair is rebuilding.
    pub(crate) replaced: BTreeSet<NodeId>,
    /// Why repair cannot continue without a person's help.
    pub(crate) stuck: Option<Reason>,
    /// Which nodes are publicly reachable.
    pub(crate) entry_points: EntryPoints,
    /// The milliseconds since any node last had a complete count.
    pub(crate) complete_age_ms: Option<u64>,
    /// The fewest shards of any stripe. If no node reports that, it is taken from the default scheme.
    narrowest: usize,
}

/// One head replica's count of one vault.
struct ReplicaCount<'a> {
    status: &'a StatusReply,
    count: &'a Count,
    of_vault: &'a VaultCount,
}

impl<'a> ClusterFacts<'a> {
    /// Collects the facts from the members' `replies`. `narrowest` is the fewest shards that the caller knows a stripe
    /// to have.
    pub(super) fn of(table: &'a MemberTable, replies: Replies<'a>, narrowest: Option<usize>) -> Self {
        let labels = table.names().labels();
        let ring = || table.members().filter(|record| !record.leaving);
        let members = members::list(table, &replies, &labels);

        let margins = || replies.values().filter_map(|status| status.margin.as_ref());
        let narrowest = margins().filter_map(|margin| margin.narrowest).map(|n| n as usize).chain(narrowest).min();
        let narrowest = narrowest.unwrap_or_else(|| default_scheme(table.members().count().max(1), ASSUMED_UPTIME).n());
        let narrowest = narrowest.clamp(1, SHARDS_LIMIT);
        let stripes = StripeTotals::sum(table, &replies, narrowest);

        let away: Vec<NodeId> =
            members.iter().filter(|member| member.state == MemberState::Away).map(|member| member.id).collect();
        let replaced_prefixes: BTreeSet<u32> = margins().flat_map(|margin| margin.replaced.iter().copied()).collect();
        let nodes = table.records().map(|record| record.node());
        let replaced: BTreeSet<NodeId> =
            nodes.filter(|node| replaced_prefixes.contains(&super::short_id_prefix(&node.0))).collect();

        let needs_a_person = |reason: &Reason| match reason {
            Reason::Away | Reason::Repairing => false,
            // A stripe that is as wide as the cluster gets its last shards when the absent nodes return.
            Reason::TooFewNodes => away.is_empty() || !replaced.is_empty(),
            _ => true,
        };
        let stuck = stripes.shortfalls.iter().map(|short| short.reason()).filter(needs_a_person);
        Self {
            // Report the first reason. A lack of nodes while all are up is the mildest, so any other comes before it.
            stuck: stuck.min_by_key(|reason| *reason == Reason::TooFewNodes && away.is_empty()),
            majority: 2 * ring().filter(|record| replies.contains_key(&record.node())).count() > ring().count(),
            entry_points: EntryPoints::of(table, &replies),
            complete_age_ms: replies.values().filter_map(|status| status.count.as_ref()?.complete_age_ms).min(),
            table,
            replies,
            labels,
            members,
            stripes,
            away,
            replaced,
            narrowest,
        }
    }

    /// Whether the weakest data tolerates no failure, or only one while repair is stuck.
    pub(super) fn is_at_risk(&self, findings: &Findings) -> bool {
        findings.spare.is_some_and(|spare| spare <= i64::from(self.stuck.is_some()))
    }

    /// Returns the findings on each vault that has not been ended. Passing the `ring` saves building it.
    pub(super) fn by_vault(&self, ring: Option<&Ring>) -> BTreeMap<VaultId, Findings> {
        // Include the nodes that are lost only by votes, because nobody has checked what they held.
        let nodes = self
            .table
            .members_ignoring_votes()
            .map(|node| (id_prefix(&node.0), (node, self.replies.get(&node).copied())));
        let nodes = nodes.collect();

        // Keyed by vault, then by replica, so that a replica that repeats a vault counts once.
        let mut counts: BTreeMap<u64, BTreeMap<NodeId, ReplicaCount<'_>>> = BTreeMap::new();
        for (node, status) in &self.replies {
            let Some(count) = &status.count else { continue };
            for of_vault in &count.vaults {
                counts.entry(of_vault.vault).or_default().insert(*node, ReplicaCount { status, count, of_vault });
            }
        }

        let quorums = Quorums::of(self.table, &self.replies, ring);
        let mut by_vault = BTreeMap::new();
        for vault in
            self.table.vaults().map(|cert| cert.vault()).filter(|vault| !self.table.vault_states().has_ended(vault))
        {
            let counts = counts.remove(&id_prefix(&vault.0)).unwrap_or_default().into_values().collect();
            let mut findings = self.combine_counts(vault, counts, &nodes);
            if let Some(missing) = quorums.missing(&vault) {
                findings.without_quorum.insert(vault, missing);
            }
            by_vault.insert(vault, findings);
        }
        by_vault
    }

    /// Combines the `counts` of one vault's replicas. `nodes` has all nodes that may hold shards.
    fn combine_counts(&self, vault: VaultId, counts: Vec<ReplicaCount<'_>>, nodes: &Nodes<'_>) -> Findings {
        // Every commit has reached a majority of the replicas. So any half of them together list every stripe.
        let half = head_replicas(self.table.members().filter(|record| !record.leaving).count()).div_ceil(2).max(1);
        let answering = counts.iter().filter(|counted| !counted.status.leaving).count();
        // A replica that `lags` may have missed commits.
        let has_caught_up = self.majority || counts.iter().any(|counted| !counted.count.lags);

        let mut readings = Vec::new();
        for ReplicaCount { status, count, of_vault } in counts {
            // `is_whole` means that no holder knows of a committed stripe that the count lacks.
            let is_complete = count.is_whole && !count.lags;
            readings.push((spare::read(self.table, nodes, status, count, vault, of_vault), is_complete));
        }
        let is_any_exact = readings.iter().any(|(reading, _)| reading.is_exact);

        // The worst count decides. A count that gives only a lower bound is ignored if half of the replicas have better
        // complete counts. So go from the best count to the worst.
        readings.sort_by_key(|(reading, _)| {
            (reading.findings.is_counting, Reverse(reading.findings.spare.unwrap_or(i64::MAX)))
        });
        let mut complete = 0;
        let mut relevant = Vec::new();
        for (reading, is_complete) in readings {
            if complete < half || reading.is_exact || reading.findings.unreadable.is_some() {
                relevant.push(reading.findings);
            }
            complete += usize::from(is_complete);
        }
        let mut findings = Findings::worst_of_same(relevant);

        // While no quorum answers, nothing new can be committed through these nodes, so one complete count is enough.
        let lacks_quorum = answering < half || !self.majority;
        if complete >= half || (complete > 0 && lacks_quorum) {
            return findings;
        }

        // The counts may omit stripes, which could lie on silent nodes alone. If the answering nodes hold nothing at
        // all, even lost and evicted nodes may have held everything.
        let is_empty = self.stripes.shards == 0;
        let mut silent: BTreeSet<NodeId> =
            nodes.values().filter(|(_, status)| status.is_none()).map(|(node, _)| *node).collect();
        if is_empty {
            let was_dropped =
                |node: &NodeId| matches!(self.table.status(node), Some(MemberStatus::Lost | MemberStatus::Evicted));
            silent.extend(self.table.records().map(|record| record.node()).filter(was_dropped));
        }

        // If enough nodes are silent to hold a whole stripe, they may be its only holders. Otherwise the counts will
        // catch up.
        if !silent.is_empty() && (is_empty || silent.len() >= self.narrowest || !has_caught_up) {
            findings.possible_sole_holders = silent;
            findings.is_understated = true;
        } else {
            let uncounted = if is_any_exact { 0 } else { self.replies.len() };
            findings.is_counting |= silent.len() + uncounted >= self.narrowest.min(nodes.len());
        }
        findings
    }
}
