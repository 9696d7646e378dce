//! Combines what the replicas' counts prove of each vault, and decides whether they cover all its stripes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::entrances::Entrances;
use super::findings::Findings;
use super::quorums::Quorums;
use super::spare::{self, Nodes};
use super::{Heard, Member, State, Stripes, first_eight, members};
use crate::id::{NodeId, VaultId};
use crate::member::{MemberTable, Standing};
use crate::quorum::head_replicas;
use crate::ring::Ring;
use crate::scheme::{ASSUMED_UPTIME, default_scheme};
use crate::short::Reason;
use crate::stripe::SHARDS_LIMIT;
use crate::wire::{Count, StatusReply, VaultCount};

/// What holds for all vaults of a cluster.
pub(super) struct Cluster<'a> {
    pub table: &'a MemberTable,
    pub heard: Heard<'a>,
    pub labels: BTreeMap<NodeId, String>,
    pub members: Vec<Member>,
    pub stripes: Stripes,
    pub majority: bool,
    pub away: Vec<NodeId>,
    /// The nodes whose shards repair puts back.
    pub replaced: BTreeSet<NodeId>,
    /// Why repair cannot go on without a person.
    pub stuck: Option<Reason>,
    /// Who can be dialled from outside.
    pub entrances: Entrances,
    /// The time since some node last had a complete count.
    pub complete_age_ms: Option<u64>,
    /// The smallest n of any stripe. If nobody knows one, it is that of the default scheme.
    narrowest: usize,
}

/// One node's count of a vault.
type Counted<'a> = (&'a StatusReply, &'a Count, &'a VaultCount);

impl<'a> Cluster<'a> {
    pub(super) fn of(table: &'a MemberTable, heard: Heard<'a>, narrowest: Option<usize>) -> Self {
        let labels = table.labels();
        let ring = || table.members().filter(|record| !record.leaving);
        let members = members::list(table, &heard, &labels);
        let margins = || heard.values().filter_map(|status| status.margin.as_ref());
        let narrowest = margins().filter_map(|it| it.narrowest).map(|n| n as usize).chain(narrowest).min();
        let narrowest = narrowest.unwrap_or_else(|| default_scheme(table.members().count().max(1), ASSUMED_UPTIME).n());
        let narrowest = narrowest.clamp(1, SHARDS_LIMIT);
        let stripes = Stripes::sum(table, &heard, narrowest);
        let away: Vec<NodeId> = members.iter().filter(|it| it.state == State::Away).map(|it| it.id).collect();
        let replaced: BTreeSet<u32> = margins().flat_map(|margin| margin.replaced.iter().copied()).collect();
        let replaced: BTreeSet<NodeId> =
            table.records().map(|record| record.node()).filter(|it| replaced.contains(&super::mark(&it.0))).collect();
        let needs_a_person = |reason: &Reason| match reason {
            Reason::Away | Reason::Repairing => false,
            // A stripe as wide as the cluster gets its last shards when the sleepers wake.
            Reason::TooFewNodes => away.is_empty() || !replaced.is_empty(),
            _ => true,
        };
        let stuck = stripes.short.iter().map(|short| short.reason()).filter(needs_a_person);
        Self {
            stuck: stuck.min_by_key(|reason| *reason == Reason::TooFewNodes && away.is_empty()),
            majority: 2 * ring().filter(|record| heard.contains_key(&record.node())).count() > ring().count(),
            entrances: Entrances::of(table, &heard),
            complete_age_ms: heard.values().filter_map(|status| status.count.as_ref()?.complete_age_ms).min(),
            table,
            heard,
            labels,
            members,
            stripes,
            away,
            replaced,
            narrowest,
        }
    }

    /// Whether the weakest data bears no failure, or only one while repair is stuck.
    pub(super) fn is_thin(&self, found: &Findings) -> bool {
        found.spare.is_some_and(|spare| spare <= i64::from(self.stuck.is_some()))
    }

    /// The findings on each vault. Nobody misses the data of one that has been ended. Passing the `ring` saves time.
    pub(super) fn by_vault(&self, ring: Option<&Ring>) -> BTreeMap<VaultId, Findings> {
        // Votes declare a node lost without anybody having looked at what it held.
        let nodes = self.table.electors().map(|node| (first_eight(&node.0), (node, self.heard.get(&node).copied())));
        let nodes = nodes.collect();
        let mut counts: BTreeMap<u64, BTreeMap<NodeId, Counted<'_>>> = BTreeMap::new();
        for (node, status, count) in self.heard.iter().filter_map(|(node, it)| Some((node, *it, it.count.as_ref()?))) {
            for counted in &count.vaults {
                counts.entry(counted.vault).or_default().insert(*node, (status, count, counted));
            }
        }
        let vaults = self.table.vaults().map(|cert| cert.vault()).filter(|vault| !self.table.ends(vault));
        let mut counts_of = |vault: VaultId| counts.remove(&first_eight(&vault.0)).unwrap_or_default().into_values();
        let quorums = Quorums::of(self.table, &self.heard, ring);
        let judge = |vault: VaultId| {
            let mut found = self.vault(vault, counts_of(vault).collect(), &nodes);
            found.without_quorum.extend(quorums.missing(&vault).map(|missing| (vault, missing)));
            (vault, found)
        };
        vaults.map(judge).collect()
    }

    fn vault(&self, vault: VaultId, counts: Vec<Counted<'_>>, nodes: &Nodes<'_>) -> Findings {
        // Every commit has reached a majority of the replicas. So any half of them lists every stripe.
        let half = head_replicas(self.table.members().filter(|record| !record.leaving).count()).div_ceil(2).max(1);
        let answering = counts.iter().filter(|(status, ..)| !status.leaving).count();
        let has_caught_up = self.majority || counts.iter().any(|(_, count, _)| !count.lags);
        let read = |(status, count, counted): Counted<'_>| {
            (spare::read(self.table, nodes, (status, count), (vault, counted)), count.is_whole && !count.lags)
        };
        let mut readings: Vec<_> = counts.into_iter().map(read).collect();
        let is_any_exact = readings.iter().any(|(reading, _)| reading.is_exact);
        // The worst count decides. But a lower bound says nothing against better ones from half of the replicas.
        readings.sort_by_key(|(it, _)| (it.found.is_counting, Reverse(it.found.spare.unwrap_or(i64::MAX))));
        let mut whole = 0;
        let mut all = Vec::new();
        for (reading, is_whole) in readings {
            all.extend(
                (whole < half || reading.is_exact || reading.found.unreadable.is_some()).then_some(reading.found),
            );
            whole += usize::from(is_whole);
        }
        let mut found = Findings::worst_of_same(all);
        // While no quorum answers, nothing new can be committed through these nodes.
        if whole >= half || (whole > 0 && (answering < half || !self.majority)) {
            return found;
        }
        // Otherwise a stripe must have a holder that reports it. With nothing left, even lost nodes may have had all.
        let is_empty = self.stripes.shards == 0;
        let was_dropped = |node: &NodeId| matches!(self.table.standing(node), Some(Standing::Lost | Standing::Evicted));
        let dropped = self.table.records().map(|record| record.node()).filter(|node| is_empty && was_dropped(node));
        let silent = nodes.values().filter(|(_, status)| status.is_none()).map(|(node, _)| *node);
        let silent: BTreeSet<NodeId> = silent.chain(dropped).collect();
        let uncounted = if is_any_exact { 0 } else { self.heard.len() };
        if !silent.is_empty() && (is_empty || silent.len() >= self.narrowest || !has_caught_up) {
            (found.hiding, found.is_understated) = (silent, true);
        } else {
            found.is_counting |= silent.len() + uncounted >= self.narrowest.min(nodes.len());
        }
        found
    }
}
