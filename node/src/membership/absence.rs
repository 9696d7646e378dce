//! The task that votes to declare a node lost once it has been down for `lost_after`. A lost node leaves the ring.
//!
//! Only the votes of a node's *witnesses* count, which are a few members chosen by its id. Repair never waits for the
//! vote, which only changes where shards belong, so the rules can be cautious. At most a tenth of the ring is declared
//! lost per day. An absence is measured by the wall clock, because many witnesses are off for most of the day. A
//! witness that was off, or did not reach a majority, first waits a while in case the node has returned.
//!
//! *Away* and *absent* both mean down. A record's *generation* rises whenever its node signs it anew.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::member::MemberStatus;
use potluck_proto::records::loss_vote::{LossVote, WITNESSES, witnesses};
use tokio::sync::watch;

use super::Membership;
use super::scores::{Absence, PeerScores};
use crate::context::NodeContext;
use crate::membership::View;

/// The time between two checks.
const INTERVAL: Duration = Duration::from_secs(60);

/// Per day, one in `ONE_IN` of the ring's nodes may be declared lost, and always at least one.
const DAY: Duration = Duration::from_secs(86_400);
const ONE_IN: usize = 10;

/// After a gap in its checks, a witness must itself see a node down for `lost_after` divided by this, and at most for
/// `MAX_OWN_OBSERVATION`. By then gossip would have reported a return.
const OWN_OBSERVATION_DIVISOR: u32 = 24;
const MAX_OWN_OBSERVATION: Duration = Duration::from_secs(3600);

/// A longer gap between checks counts as this long. The clock may be wrong, or the witness itself may have been away.
const MAX_GAP: Duration = Duration::from_secs(7 * 86_400);

/// Nodes whose absences differ by less than this went down together, as in a power cut. Witnesses may have noticed them
/// in any order.
const SIMULTANEOUS_WINDOW: Duration = Duration::from_secs(600);

/// What one check observes.
struct Observation {
    /// The members that are down or lost by votes alone, with the generations of their records.
    away: BTreeMap<NodeId, u64>,
    /// Nodes that are declared lost.
    lost: BTreeSet<NodeId>,
    /// How many nodes the ring has.
    ring: usize,
    /// Whether this node reaches a majority of them.
    has_majority: bool,
    /// Milliseconds since 1970.
    now_ms: u64,
}

impl Observation {
    fn of(view: &View, now_ms: u64) -> Self {
        let away = view.table.members_ignoring_votes().filter(|node| !view.is_up(node));
        let away = away.filter_map(|node| Some((node, view.table.record(&node)?.generation)));
        let all = view.table.records().map(|record| record.node());
        let lost = all.filter(|node| view.table.status(node) == Some(MemberStatus::Lost));
        Self {
            away: away.collect(),
            lost: lost.collect(),
            ring: view.ring.len(),
            has_majority: view.has_majority(),
            now_ms,
        }
    }
}

/// How long each node has been down, and how long ago each was declared lost or became due for that.
#[derive(Debug, Default)]
struct Absences {
    away: BTreeMap<NodeId, Absence>,
    lost: BTreeMap<NodeId, Duration>,
    /// The date of the last check that reached a majority, in milliseconds since 1970.
    checked_ms: Option<u64>,
    /// The previous check was made by this process, and reached a majority.
    is_watching: bool,
    /// This process has made at least one check.
    has_checked: bool,
}

impl Absences {
    /// Resumes from an earlier process's counts.
    fn after(away: BTreeMap<NodeId, Absence>, checked_ms: Option<u64>) -> Self {
        Self { away, checked_ms, ..Self::default() }
    }

    /// Adds the time since the last check that reached a majority.
    fn count(&mut self, seen: &Observation, passed: Duration, lost_after: Duration) {
        // `watched` is the time in which this node observed the absences itself, and `gap` is the rest.
        let watched = if self.is_watching { passed } else { Duration::ZERO };
        let by_date = Duration::from_millis(self.checked_ms.map_or(0, |ms| seen.now_ms.saturating_sub(ms)));
        let gap = by_date.saturating_sub(watched).min(MAX_GAP);
        let has_gap = !self.is_watching || gap > INTERVAL;
        // After a gap, cap each absence just below `lost_after`, so that this node must observe the rest itself.
        let most = if has_gap {
            lost_after - MAX_OWN_OBSERVATION.min(lost_after / OWN_OBSERVATION_DIVISOR)
        } else {
            Duration::MAX
        };
        // A new record shows that the node ran meanwhile, unseen by this one.
        self.away.retain(|node, absence| seen.away.get(node) == Some(&absence.generation));
        for absence in self.away.values_mut() {
            absence.time = absence.time.saturating_add(watched + gap).min(most);
        }
        for (&node, &generation) in &seen.away {
            self.away.entry(node).or_insert(Absence { generation, time: Duration::ZERO });
        }
        self.checked_ms = Some(seen.now_ms);
    }

    /// Applies a check that is made `passed` of running time after the previous one. Returns the nodes to vote lost
    /// now.
    fn apply(&mut self, seen: &Observation, passed: Duration, lost_after: Duration) -> Vec<NodeId> {
        if seen.has_majority {
            self.count(seen, passed, lost_after);
        }
        self.is_watching = seen.has_majority;
        for time in self.lost.values_mut() {
            *time += passed;
        }
        // A node that is already lost at the first check does not count for today.
        let before = if self.has_checked { Duration::ZERO } else { DAY };
        self.has_checked = true;
        for node in &seen.lost {
            self.lost.entry(*node).or_insert(before);
        }
        // A node that got too few votes stays here, or it would take the place of the next one every day.
        self.lost.retain(|node, time| *time < DAY || seen.lost.contains(node) || self.away.contains_key(node));
        if !seen.has_majority {
            return Vec::new();
        }
        let today = self.lost.values().filter(|time| **time < DAY).count();
        let most = (seen.ring / ONE_IN).max(1);
        // Count each node once, even if this node is not its witness.
        let due = self.next_to_lose(most.saturating_sub(today), lost_after);
        self.lost.extend(due.into_iter().map(|node| (node, Duration::ZERO)));
        // Earlier votes are repeated: as members join, they may become too few, and this node may become a witness.
        let needs_vote = |(node, absence): &(&NodeId, &Absence)| {
            seen.lost.contains(node) || (self.lost.contains_key(node) && absence.time >= lost_after)
        };
        self.away.iter().filter(needs_vote).map(|(node, _)| *node).collect()
    }

    /// Picks at most `count` nodes that have been away for `lost_after`.
    ///
    /// All witnesses must pick the same ones, or their votes are split for a day. So they go by id, and reserve a slot
    /// for a node that is about to be due.
    fn next_to_lose(&self, count: usize, lost_after: Duration) -> Vec<NodeId> {
        let nearly = lost_after - SIMULTANEOUS_WINDOW.min(lost_after / 2);
        let queue = self.away.iter().filter(|(node, absence)| absence.time >= nearly && !self.lost.contains_key(node));
        queue.take(count).filter(|(_, absence)| absence.time >= lost_after).map(|(node, _)| *node).collect()
    }
}

/// In a newly joined node, repeats the votes that most of a node's earlier witnesses have cast. In a small cluster the
/// newcomer is a witness too, and without its vote a lost node would lose its majority and return to the ring.
fn repeat_earlier_votes(ctx: &NodeContext, membership: &Membership) {
    let view = membership.view();
    let table = &view.table;
    let is_newcomer = table.record(&view.me).is_some_and(|record| record.start_count <= 1);
    if !is_newcomer || view.ring.len() > WITNESSES + 1 {
        return;
    }
    for record in table.members_ignoring_votes().filter(|node| *node != view.me).filter_map(|node| table.record(&node))
    {
        let node = record.node();
        let earlier = witnesses(&node, table.members().map(|record| record.node()).filter(|by| *by != view.me));
        if 2 * earlier.iter().filter(|by| table.has_vote(node, **by)).count() > earlier.len() {
            let key = &ctx.identity.key;
            membership.add_vote(LossVote::cast(table.cluster(), node, record.generation, key, ctx.now_ms()));
        }
    }
}

/// Votes on absent nodes until `stop` is set.
pub(crate) async fn run(
    ctx: Arc<NodeContext>,
    membership: Arc<Membership>,
    scores: Arc<PeerScores>,
    mut stop: watch::Receiver<bool>,
) {
    repeat_earlier_votes(&ctx, &membership);
    let lost_after = ctx.config.lost_after;
    let mut absences = Absences::after(scores.absences(), scores.checked_ms());
    let interval = INTERVAL.min(lost_after / 4).max(Duration::from_secs(1));
    let mut last = ctx.uptime();
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(interval) => {}
        }
        let view = membership.view();
        let passed = ctx.uptime().saturating_sub(last);
        last += passed;
        for node in absences.apply(&Observation::of(&view, ctx.now_ms()), passed, lost_after) {
            let Some(record) = view.table.record(&node) else { continue };
            let is_witness = witnesses(&node, view.table.members().map(|record| record.node())).contains(&view.me);
            if is_witness && !view.table.has_vote(node, view.me) {
                tracing::warn!(node = %node.short(), "a node has been away too long: voting that it is lost");
                let cluster = view.table.cluster();
                let vote = LossVote::cast(cluster, node, record.generation, &ctx.identity.key, ctx.now_ms());
                membership.add_vote(vote);
            }
        }
        scores.set_absences(&absences.away);
        scores.set_checked_ms(absences.checked_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOST_AFTER: Duration = Duration::from_secs(3 * 86_400);
    const HOUR: Duration = Duration::from_secs(3600);

    /// A ring in which some nodes have died. A node that is declared lost leaves it.
    struct Ring {
        count: u8,
        dead: BTreeSet<NodeId>,
        lost: BTreeSet<NodeId>,
        now_ms: u64,
    }

    impl Ring {
        fn new(count: u8) -> Self {
            Self { count, dead: BTreeSet::new(), lost: BTreeSet::new(), now_ms: 0 }
        }

        fn die(&mut self, number: u8) {
            self.dead.insert(NodeId([number; 32]));
        }

        /// Lets hours pass for one witness, with which all others agree.
        fn hours(&mut self, witness: &mut Absences, hours: u32) {
            for _ in 0..hours {
                let away = self.dead.iter().map(|node| (*node, 1)).collect();
                let ring = usize::from(self.count) - self.lost.len();
                let has_majority = 2 * (usize::from(self.count) - self.dead.len()) > ring;
                self.now_ms += HOUR.as_millis() as u64;
                let seen = Observation { away, lost: self.lost.clone(), ring, has_majority, now_ms: self.now_ms };
                self.lost.extend(witness.apply(&seen, HOUR, LOST_AFTER));
            }
        }
    }

    #[test]
    fn a_dead_node_is_declared_lost_however_many_died_before() {
        let mut ring = Ring::new(60);
        let mut witness = Absences::default();
        for week in 0..50 {
            ring.die(week);
            ring.hours(&mut witness, 7 * 24);
            assert_eq!(ring.lost, ring.dead, "after {week} weeks");
        }
    }

    #[test]
    fn of_many_that_go_at_once_a_tenth_is_called_lost_in_a_day() {
        let mut ring = Ring::new(30);
        let mut witness = Absences::default();
        (0..12).for_each(|number| ring.die(number));
        ring.hours(&mut witness, 3 * 24 + 1);
        assert_eq!(ring.lost.len(), 3);
        ring.hours(&mut witness, 23);
        assert_eq!(ring.lost.len(), 3);
        ring.hours(&mut witness, 24);
        assert_eq!(ring.lost.len(), 5, "a tenth of the 27 that were left");
        ring.hours(&mut witness, 5 * 24);
        assert_eq!(ring.lost, ring.dead);
    }

    #[test]
    fn witnesses_agree_in_whichever_order_they_notice_a_power_cut() {
        let [low, high] = [1, 2].map(|number| NodeId([number; 32]));
        for first in [low, high] {
            let mut witness = Absences::default();
            let mut seen = Observation {
                away: [(first, 1)].into(),
                lost: BTreeSet::new(),
                ring: 8,
                has_majority: true,
                now_ms: 0,
            };
            let mut votes = BTreeSet::new();
            for _ in 0..(LOST_AFTER + HOUR).as_secs() / INTERVAL.as_secs() {
                votes.extend(witness.apply(&seen, INTERVAL, LOST_AFTER));
                seen.away = [(low, 1), (high, 1)].into();
            }
            assert_eq!(votes, [low].into());
        }
    }

    #[test]
    fn a_witness_joins_the_vote_on_a_node_that_is_already_lost() {
        let mut witness = Absences::default();
        let node = NodeId([1; 32]);
        let away = BTreeMap::from([(node, 1)]);
        let seen = Observation { away, lost: BTreeSet::from([node]), ring: 9, has_majority: true, now_ms: 0 };
        assert_eq!(witness.apply(&seen, HOUR, LOST_AFTER), [node]);
        assert!(witness.apply(&Observation { has_majority: false, ..seen }, HOUR, LOST_AFTER).is_empty());
    }

    #[test]
    fn a_witness_that_runs_three_hours_a_day_counts_by_date() {
        let mut ring = Ring::new(8);
        let mut witness = Absences::default();
        ring.die(3);
        for day in 0..4 {
            assert!(ring.lost.is_empty(), "day {day}");
            ring.hours(&mut witness, 3);
            ring.now_ms += 21 * HOUR.as_millis() as u64;
            witness = Absences::after(witness.away, witness.checked_ms);
        }
        assert_eq!(ring.lost, ring.dead);
    }

    #[test]
    fn a_witness_that_was_off_for_long_first_waits_for_news() {
        let mut ring = Ring::new(8);
        let mut witness = Absences::default();
        ring.die(3);
        ring.hours(&mut witness, 2);
        ring.now_ms += 9000 * HOUR.as_millis() as u64;
        ring.hours(&mut witness, 1);
        assert!(ring.lost.is_empty());
        ring.hours(&mut witness, 1);
        assert_eq!(ring.lost, ring.dead);
    }

    #[test]
    fn a_vote_that_finds_no_majority_holds_the_next_one_up_for_a_day_only() {
        let [low, high] = [1, 2].map(|number| NodeId([number; 32]));
        let away = BTreeMap::from([(low, 1), (high, 1)]);
        let seen = Observation { away, lost: BTreeSet::new(), ring: 8, has_majority: true, now_ms: 0 };
        let mut witness = Absences::default();
        let last = (0..4 * 24 + 2).map(|_| witness.apply(&seen, HOUR, LOST_AFTER)).last();
        assert_eq!(last, Some(vec![low, high]));
    }

    #[test]
    fn time_without_a_majority_does_not_count_and_a_return_resets_the_absence() {
        let mut witness = Absences::default();
        let node = NodeId([1; 32]);
        let seen = |away: bool, has_majority| Observation {
            away: if away { BTreeMap::from([(node, 1)]) } else { BTreeMap::new() },
            lost: BTreeSet::new(),
            ring: 9,
            has_majority,
            now_ms: 0,
        };
        assert!(witness.apply(&seen(true, true), HOUR, LOST_AFTER).is_empty());
        assert!(witness.apply(&seen(true, false), 2 * LOST_AFTER, LOST_AFTER).is_empty());
        assert!(witness.apply(&seen(true, true), HOUR, LOST_AFTER).is_empty());
        assert!(witness.apply(&seen(true, true), LOST_AFTER - HOUR, LOST_AFTER).is_empty());
        assert!(witness.apply(&seen(false, true), HOUR, LOST_AFTER).is_empty());
        assert!(witness.apply(&seen(true, true), LOST_AFTER, LOST_AFTER).is_empty());
        // It ran while this node did not.
        let again = Observation { away: BTreeMap::from([(node, 2)]), ..seen(true, true) };
        assert!(witness.apply(&again, LOST_AFTER, LOST_AFTER).is_empty());
        assert_eq!(witness.apply(&again, LOST_AFTER, LOST_AFTER), [node]);
    }
}
