//! Works out what the members' reports prove, although they differ in age and some are missing.
//!
//! Each node reports the fewest spare shards among all stripes that it holds, and the holders that it counted on. Each
//! of those that has gone since costs at most one shard, so an old count still gives a lower bound. The worst bound
//! holds for the cluster, provided that every stripe has a holder with a count: a *witness*.

use std::collections::BTreeSet;

use super::entrances::Entrances;
use super::stripes::COUNT_OLD_MS;
use super::unseen::{Chance, Unseen};
use super::{Heard, Member, SPARES, State, Stripes, VAULTS_LIMIT, mark};
use crate::id::NodeId;
use crate::member::{MemberTable, Standing};
use crate::scheme::{ASSUMED_UPTIME, default_scheme};
use crate::short::Reason;
use crate::wire::{Margin, RollCall, Share, StatusReply};

/// A node finds its peers within this time after its start.
const SETTLING_MS: u64 = 30_000;

/// No scheme has more shards.
const MOST_SHARDS: u32 = 128;

/// All nodes of the table, each with its report if it has answered.
type Nodes<'a> = [(NodeId, Option<&'a StatusReply>)];

/// Some data.
#[derive(Debug, Default)]
pub(super) struct Amount {
    pub bytes: u64,
    pub vaults: BTreeSet<u32>,
}

impl Amount {
    fn add(&mut self, share: &Share, most_bytes: u64) {
        self.bytes = self.bytes.saturating_add(share.bytes.min(most_bytes));
        self.vaults.extend(share.vaults.iter().take(VAULTS_LIMIT));
    }
}

/// What is known of the cluster's weakest data.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    pub majority: bool,
    pub away: Vec<NodeId>,
    /// A lower bound of the spare shards of all stripes that were readable when they were counted.
    pub spare: Option<i64>,
    pub weakest: Amount,
    pub unreadable: Option<Amount>,
    /// At least `needed` of the `awaited` nodes must return before everything can be read.
    pub needed: u32,
    pub awaited: BTreeSet<NodeId>,
    /// The nodes whose shards repair puts back.
    pub replaced: BTreeSet<NodeId>,
    /// Why repair cannot go on without a person.
    pub stuck: Option<Reason>,
    /// Absent nodes, if they are so many that they may have data to themselves.
    pub hiding: Vec<NodeId>,
    /// There is a small chance of a stripe without a witness.
    pub unproven: bool,
    /// Absent nodes may have the rest of what looks like an interrupted upload.
    pub doubtful: bool,
    /// There are vaults but no shards, and nodes have gone without handing theirs over.
    pub emptied: bool,
    /// The counts do not cover all stripes yet.
    pub counting: bool,
    /// A node has missed data while it missed nodes that answer now. They may not have it either.
    pub alarmed: bool,
    /// The amounts lack the shares of some nodes.
    pub understated: bool,
    /// The zones that have several holders of some stripe, and without which it is unreadable.
    pub vital: BTreeSet<String>,
    /// Who can be dialled from outside.
    pub entrances: Entrances,
}

/// The smallest n of any stripe. If nobody knows one, it is that of the default scheme.
pub(super) fn narrowest(heard: &Heard<'_>, known: Option<usize>, members: usize) -> usize {
    let held = heard.values().filter_map(|status| status.margin.as_ref()?.narrowest);
    let called = heard.values().filter_map(|status| status.roll_call.as_ref()?.narrowest);
    let reported = held.chain(called).map(|n| n as usize);
    let fewest = reported.chain(known).min().unwrap_or_else(|| default_scheme(members.max(1), ASSUMED_UPTIME).n());
    fewest.clamp(1, MOST_SHARDS as usize)
}

impl Evidence {
    pub(super) fn weigh(table: &MemberTable, heard: &Heard<'_>, members: &[Member], sum: &Stripes, n: usize) -> Self {
        let ring = || table.members().filter(|record| !record.leaving);
        let mut found = Self {
            majority: 2 * ring().filter(|record| heard.contains_key(&record.node())).count() > ring().count(),
            away: members.iter().filter(|member| member.state == State::Away).map(|member| member.id).collect(),
            entrances: Entrances::of(table, heard),
            ..Self::default()
        };
        let nodes: Vec<_> = table.records().map(|record| (record.node(), heard.get(&record.node()).copied())).collect();
        // Votes declare a node lost without anybody having looked at what it held.
        let absent: Vec<NodeId> = table.electors().filter(|node| !heard.contains_key(node)).collect();
        let mut no_witnesses = absent.clone();
        for (member, status) in members.iter().filter_map(|member| Some((member, *heard.get(&member.id)?))) {
            let is_witness = match &status.margin {
                Some(margin) if is_ill_informed(status, margin, heard.len()) => {
                    // It may be the last holder. So its alarm is void only if the nodes that it misses do answer.
                    let back = heard.keys().filter(|node| margin.awaited.contains(&mark(&node.0))).count();
                    found.alarmed |= margin.unreadable.is_some() && back < margin.needed as usize;
                    false
                }
                Some(margin) => {
                    found.add(margin, member.capacity_bytes, &nodes);
                    let vital = named(&nodes, &margin.vital).filter_map(|(node, _)| table.record(node));
                    found.vital.extend(vital.map(|record| record.cert.zone().to_string()));
                    status.shards == 0 || (!margin.partial && margin.age_ms <= COUNT_OLD_MS)
                }
                // An older node counts only the stripes that it is first for. That suffices if all counts are current.
                None => {
                    found.add_older(status);
                    sum.unsurveyed == 0 && sum.unknown == 0
                }
            };
            found.understated |= !is_witness;
            no_witnesses.extend((!is_witness || member.state == State::Excluded).then_some(member.id));
        }
        let stuck = sum.short.iter().map(|short| short.reason()).filter(|reason| found.needs_a_person(*reason));
        found.stuck = stuck.min_by_key(|reason| *reason == Reason::TooFewNodes && found.away.is_empty());
        let vouching = found.add_roll_calls(members, heard, &nodes);
        // Every commit has reached a majority, so any half of the ring has each stripe on some roll. Less than that
        // gets no yes. It answers for what was stored while one of its nodes was in touch.
        let vouchers = ring().filter(|record| vouching.contains(&record.node())).count();
        let is_vouched = 2 * vouchers >= ring().count().max(1) || (!found.majority && vouchers > 0);
        // A node that has started among absent peers may have slept through anything, and a silent keeper may have had
        // the last shard of a stripe.
        let lacks_keeper = |call: &RollCall| named(&nodes, &call.keepers).any(|(_, status)| status.is_none());
        // Only the homes of an unreadable stripe know who is left. The others may vouch for a keeper that has lost it.
        let lacks_last = |call: &RollCall| call.narrowest == Some(1) && lacks_keeper(call);
        let is_vouched = is_vouched && !heard.values().flat_map(|it| &it.roll_call).any(lacks_last);
        let is_in_doubt = |call: &RollCall| call.lags || lacks_keeper(call);
        let is_blind = !found.majority && heard.values().all(|it| it.roll_call.as_ref().is_some_and(is_in_doubt));
        if is_vouched && no_witnesses.len() == absent.len() {
            no_witnesses.clear();
        }
        let unseen = Unseen::new(table, heard, &absent, n, sum.total());
        let may_hide = |nodes: &[NodeId]| unseen.on(nodes) == Chance::Real;
        found.unproven = unseen.on(&no_witnesses) == Chance::Small;
        found.understated |= found.unproven;
        let was_dropped = |node: &NodeId| matches!(table.standing(node), Some(Standing::Lost | Standing::Evicted));
        // Until the rolls are called again, a silent keeper may be the last holder of what went with dropped nodes.
        let is_stale = heard.values().flat_map(|it| &it.roll_call).any(|call| call.covers_all && lacks_keeper(call));
        let and_dropped = |some: &[NodeId], they_count: bool| {
            let dropped = nodes.iter().map(|(node, _)| node).filter(|node| they_count && was_dropped(node));
            Vec::from_iter(dropped.chain(some).copied().collect::<BTreeSet<_>>())
        };
        let gone = and_dropped(&absent, is_stale);
        // So may a node that has just started, and has no count yet.
        let is_starting = |node| heard.get(node).is_some_and(|status| status.uptime_ms < SETTLING_MS);
        let uncounted = and_dropped(&no_witnesses, no_witnesses.iter().any(is_starting));
        if is_blind || (table.vaults().next().is_some() && (sum.shards == 0 || (!is_vouched && may_hide(&gone)))) {
            (found.understated, found.hiding) = (true, absent);
        }
        found.counting |= found.alarmed || (sum.shards > 0 && (found.spare.is_none() || may_hide(&uncounted)));
        let vaults: BTreeSet<u32> = table.vaults().map(|cert| mark(&cert.vault().0)).collect();
        found.emptied = sum.shards == 0 && !vaults.is_empty() && nodes.iter().any(|(node, _)| was_dropped(node));
        for amount in found.unreadable.iter_mut().chain([&mut found.weakest]) {
            amount.vaults.retain(|vault| vaults.contains(vault));
        }
        tracing::trace!(?found, ?heard, "the evidence for a verdict");
        found
    }

    fn needs_a_person(&self, reason: Reason) -> bool {
        match reason {
            Reason::Away | Reason::Repairing => false,
            // A stripe as wide as the cluster gets its last shards when the sleepers wake.
            Reason::TooFewNodes => self.away.is_empty() || !self.replaced.is_empty(),
            _ => true,
        }
    }

    /// Whether the weakest data bears no failure, or only one while repair is stuck.
    pub(super) fn is_thin(&self) -> bool {
        self.spare.is_some_and(|spare| spare <= i64::from(self.stuck.is_some()))
    }

    fn add(&mut self, margin: &Margin, capacity: u64, nodes: &Nodes<'_>) {
        let named = |marks| named(nodes, marks);
        // A node that has started since the count may have another disk.
        let has_stayed = |status: &StatusReply| status.uptime_ms >= margin.age_ms;
        let is_lasting = |status: &StatusReply| status.store.as_ref().is_none_or(|store| store.deleted == 0);
        let still_holds = |status: &StatusReply| has_stayed(status) && status.shards > 0 && is_lasting(status);
        let gone = named(&margin.holders).filter(|(_, status)| !status.is_some_and(still_holds)).count()
            + named(&margin.possible).filter(|(_, status)| !status.is_some_and(has_stayed)).count();
        self.understated |= gone > 0;
        if let Some(spare) = margin.spare {
            self.lower(i64::from(spare.min(MOST_SHARDS)) - gone as i64, margin.weakest.as_ref(), capacity);
        }
        if let Some(share) = &margin.unreadable {
            self.alarmed |= !self.add_unreadable(share, margin.needed, &margin.awaited, capacity, nodes);
        }
        self.replaced.extend(named(&margin.replaced).map(|(node, _)| node));
        self.doubtful |= margin.doubtful;
    }

    /// Adds data that lacks `needed` of the `awaited` nodes. Returns false if so many of them answer now.
    fn add_unreadable(
        &mut self,
        share: &Share,
        needed: u32,
        awaited: &[u32],
        capacity: u64,
        nodes: &Nodes<'_>,
    ) -> bool {
        let back = named(nodes, awaited).filter(|(_, status)| status.is_some()).count() as u32;
        let needed = needed.clamp(1, MOST_SHARDS).saturating_sub(back);
        if needed > 0 {
            self.unreadable.get_or_insert_default().add(share, capacity.saturating_mul(MOST_SHARDS.into()));
            self.needed = self.needed.max(needed);
            self.awaited.extend(named(nodes, awaited).filter(|(_, status)| status.is_none()).map(|(node, _)| node));
        }
        needed > 0
    }

    /// Adds the stripes that no holder reports. Returns the nodes that vouch for a holder of every other stripe.
    fn add_roll_calls(&mut self, members: &[Member], heard: &Heard<'_>, nodes: &Nodes<'_>) -> BTreeSet<NodeId> {
        let (mut vouching, mut valid, mut alarmed, mut is_any_void) = (BTreeSet::new(), Vec::new(), Vec::new(), false);
        for member in members {
            let Some(call) = heard.get(&member.id).and_then(|status| status.roll_call.as_ref()) else { continue };
            let RollCall { age_ms, keepers, missing, awaited, covers_all, lags, .. } = call;
            let is_alarm_void = missing
                .as_ref()
                .is_some_and(|share| !self.add_unreadable(share, 1, awaited, member.capacity_bytes, nodes));
            // A keeper that has started since the call may have another disk.
            let has_restarted =
                named(nodes, keepers).any(|(_, status)| status.is_some_and(|it| it.uptime_ms < *age_ms));
            let is_void = is_alarm_void || has_restarted || *age_ms == u64::MAX;
            is_any_void |= is_void;
            alarmed.extend(is_alarm_void.then(|| mark(&member.id.0)));
            valid.extend((!is_void).then_some(keepers));
            if *covers_all && !lags && !is_void && named(nodes, keepers).all(|(_, status)| status.is_some()) {
                vouching.insert(member.id);
            }
        }
        self.counting |= is_any_void && valid.is_empty();
        // A call says nothing against its own keeper's alarm: that node may have lost the shard since.
        self.alarmed |= alarmed.iter().any(|node| valid.iter().all(|keepers| keepers.contains(node)));
        vouching
    }

    fn add_older(&mut self, status: &StatusReply) {
        self.understated = true;
        if let Some(spare) = status.stripes_by_spare.iter().take(SPARES).position(|count| *count > 0) {
            self.lower(spare as i64, None, 0);
        }
        // Its histogram also counts shards that share a node.
        if status.stripes_at_risk > 0 {
            self.lower(1, None, 0);
        }
        if status.stripes_unreadable > 0 {
            self.unreadable.get_or_insert_default();
            self.needed = self.needed.max(1);
        }
        self.doubtful |= status.stripes_unconfirmed > 0 && !self.away.is_empty();
    }

    fn lower(&mut self, spare: i64, share: Option<&Share>, capacity: u64) {
        if self.spare.is_none_or(|fewest| spare < fewest) {
            (self.spare, self.weakest) = (Some(spare), Amount::default());
        }
        if let Some(share) = share.filter(|_| self.spare == Some(spare)) {
            self.weakest.add(share, capacity);
        }
    }
}

/// The nodes with these marks. If two nodes have the same mark, both are meant. That can only lower a bound.
fn named<'a>(
    nodes: &'a Nodes<'a>,
    marks: &[u32],
) -> impl Iterator<Item = &'a (NodeId, Option<&'a StatusReply>)> + use<'a> {
    let marks: BTreeSet<u32> = marks.iter().copied().collect();
    nodes.iter().filter(move |(node, _)| marks.contains(&mark(&node.0)))
}

/// Whether a node raises an alarm while it misses members that do answer, as it has just started or is cut off.
fn is_ill_informed(status: &StatusReply, margin: &Margin, answering: usize) -> bool {
    let is_settling = status.uptime_ms.saturating_sub(margin.age_ms) < SETTLING_MS;
    let too_few = if is_settling { answering - 1 } else { answering / 2 };
    (margin.unreadable.is_some() || margin.doubtful || margin.spare == Some(0)) && margin.reached as usize <= too_few
}
