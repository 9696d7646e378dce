//! Votes on absent nodes: after `lost_after` their witnesses declare them lost, and the ring drops them.
//!
//! Repair never waits for this. It only changes where shards belong, so it can be cautious. A node without a majority
//! may be the absent one itself, and does not count that time. At most a tenth of the ring is declared lost per day.
//! Absences survive a restart, since many witnesses are switched off at night.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::member::Standing;
use potluck_proto::vote::{Vote, WITNESSES, witnesses};
use tokio::sync::watch;

use crate::core::Core;
use crate::membership::View;
use crate::policy::scores::Absence;

/// Time between two checks.
const INTERVAL: Duration = Duration::from_secs(60);

/// Per day, one in `ONE_IN` of the ring's nodes may be declared lost, and always at least one.
const A_DAY: Duration = Duration::from_secs(86_400);
const ONE_IN: usize = 10;

/// A process must itself see a node absent for `lost_after` divided by this. By then it would have heard of a return.
const OWN_PART: u32 = 24;

/// Nodes whose absences differ by less than this went together, as in a power cut. Witnesses may have noticed them in
/// any order.
const TOGETHER: Duration = Duration::from_secs(600);

/// The facts of one check.
struct Seen {
    /// Members that are away or lost by votes alone, with their records' generations.
    away: BTreeMap<NodeId, u64>,
    /// Nodes that are declared lost.
    lost: BTreeSet<NodeId>,
    /// How many nodes the ring has.
    ring: usize,
    /// Whether this node reaches a majority of them.
    reaches_most: bool,
}

impl Seen {
    fn of(view: &View) -> Self {
        let away = view.table.electors().filter(|node| !view.is_up(node));
        let away = away.filter_map(|node| Some((node, view.table.record(&node)?.generation)));
        let all = view.table.records().map(|record| record.node());
        let lost = all.filter(|node| view.table.standing(node) == Some(Standing::Lost));
        Self { away: away.collect(), lost: lost.collect(), ring: view.ring.len(), reaches_most: view.majority() }
    }
}

/// How long each node has been away or declared lost, in the time that this node could observe.
#[derive(Debug, Default)]
struct Absences {
    away: BTreeMap<NodeId, Absence>,
    lost: BTreeMap<NodeId, Duration>,
    looked: bool,
}

impl Absences {
    /// Resumes from an earlier process's counts.
    fn after(mut away: BTreeMap<NodeId, Absence>, lost_after: Duration) -> Self {
        let most = lost_after - lost_after / OWN_PART;
        away.values_mut().for_each(|absence| absence.time = absence.time.min(most));
        Self { away, ..Self::default() }
    }

    /// Takes in a check, `passed` after the previous one. Returns the nodes to vote lost now.
    fn follow(&mut self, seen: &Seen, passed: Duration, lost_after: Duration) -> Vec<NodeId> {
        if seen.reaches_most {
            // A new record shows that the node ran meanwhile, unseen by this one.
            self.away.retain(|node, absence| seen.away.get(node) == Some(&absence.generation));
            for (&node, &generation) in &seen.away {
                let begun = Absence { generation, time: Duration::ZERO };
                self.away.entry(node).and_modify(|absence| absence.time += passed).or_insert(begun);
            }
        }
        self.lost.values_mut().for_each(|time| *time += passed);
        // A node that is already lost at the first check does not count for today.
        let before = if self.looked { Duration::ZERO } else { A_DAY };
        self.looked = true;
        seen.lost.iter().for_each(|node| _ = self.lost.entry(*node).or_insert(before));
        // A node that got too few votes may be voted on again.
        self.lost.retain(|node, time| *time < A_DAY || seen.lost.contains(node));
        if !seen.reaches_most {
            return Vec::new();
        }
        let today = self.lost.values().filter(|time| **time < A_DAY).count();
        let most = (seen.ring / ONE_IN).max(1);
        let untold = self.next_to_lose(most.saturating_sub(today), lost_after);
        // Also vote at once on nodes that are already lost: as members join, the earlier votes may become too few.
        let mut told: Vec<NodeId> = self.away.keys().filter(|node| seen.lost.contains(node)).copied().collect();
        // Count each node once, even if this node is not its witness.
        self.lost.extend(untold.iter().map(|node| (*node, Duration::ZERO)));
        told.extend(untold);
        told
    }

    /// Picks at most `count` nodes that have been away for `lost_after`.
    ///
    /// All witnesses must pick the same ones, or their votes are split for a day. So they go by id, and keep a place
    /// for a node that is about to be due.
    fn next_to_lose(&self, count: usize, lost_after: Duration) -> Vec<NodeId> {
        let nearly = lost_after - TOGETHER.min(lost_after / 2);
        let queue = self.away.iter().filter(|(node, absence)| absence.time >= nearly && !self.lost.contains_key(node));
        queue.take(count).filter(|(_, absence)| absence.time >= lost_after).map(|(node, _)| *node).collect()
    }
}

/// In a small club, a new witness would make the votes on a lost node too few, and bring it back onto the ring.
fn second_earlier_votes(core: &Core) {
    let view = core.membership.view();
    let table = &view.table;
    let is_newcomer = table.record(&view.me).is_some_and(|record| record.life <= 1);
    if !is_newcomer || view.ring.len() > WITNESSES + 1 {
        return;
    }
    for record in table.electors().filter(|node| *node != view.me).filter_map(|node| table.record(&node)) {
        let node = record.node();
        let earlier = witnesses(&node, table.members().map(|record| record.node()).filter(|by| *by != view.me));
        if 2 * earlier.iter().filter(|by| table.has_vote(node, **by)).count() > earlier.len() {
            let key = &core.identity.key;
            core.membership.vote(Vote::cast(table.cluster(), node, record.generation, key, (core.clock)()));
        }
    }
}

/// Votes on absent nodes until `stop` is set.
pub async fn run(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    second_earlier_votes(&core);
    let lost_after = core.config.lost_after;
    let mut absences = Absences::after(core.scores.absences(), lost_after);
    let interval = INTERVAL.min(lost_after / 4).max(Duration::from_secs(1));
    let mut last = core.uptime();
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(interval) => {}
        }
        let (view, passed) = (core.membership.view(), core.uptime().saturating_sub(last));
        last += passed;
        for node in absences.follow(&Seen::of(&view), passed, lost_after) {
            let Some(record) = view.table.record(&node) else { continue };
            let mine = witnesses(&node, view.table.members().map(|record| record.node())).contains(&view.me);
            if mine && !view.table.has_vote(node, view.me) {
                tracing::warn!(node = %node.short(), "a node has been away too long: voting that it is lost");
                let cluster = view.table.cluster();
                let vote = Vote::cast(cluster, node, record.generation, &core.identity.key, (core.clock)());
                core.membership.vote(vote);
            }
        }
        core.scores.set_absences(&absences.away);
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
    }

    impl Ring {
        fn new(count: u8) -> Self {
            Self { count, dead: BTreeSet::new(), lost: BTreeSet::new() }
        }

        fn die(&mut self, number: u8) {
            self.dead.insert(NodeId([number; 32]));
        }

        /// Lets hours pass for one witness, with which all others agree.
        fn hours(&mut self, witness: &mut Absences, hours: u32) {
            for _ in 0..hours {
                let away = self.dead.iter().map(|node| (*node, 1)).collect();
                let ring = usize::from(self.count) - self.lost.len();
                let reaches_most = 2 * (usize::from(self.count) - self.dead.len()) > ring;
                let seen = Seen { away, lost: self.lost.clone(), ring, reaches_most };
                self.lost.extend(witness.follow(&seen, HOUR, LOST_AFTER));
            }
        }
    }

    #[test]
    fn who_dies_is_called_lost_however_many_were_before() {
        let (mut ring, mut witness) = (Ring::new(60), Absences::default());
        for week in 0..50 {
            ring.die(week);
            ring.hours(&mut witness, 7 * 24);
            assert_eq!(ring.lost, ring.dead, "after {week} weeks");
        }
    }

    #[test]
    fn of_many_that_go_at_once_a_tenth_is_called_lost_in_a_day() {
        let (mut ring, mut witness) = (Ring::new(30), Absences::default());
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
            let mut seen = Seen { away: [(first, 1)].into(), lost: BTreeSet::new(), ring: 8, reaches_most: true };
            let mut votes = Vec::new();
            for _ in 0..(LOST_AFTER + HOUR).as_secs() / INTERVAL.as_secs() {
                votes.extend(witness.follow(&seen, INTERVAL, LOST_AFTER));
                seen.away = [(low, 1), (high, 1)].into();
            }
            assert_eq!(votes, [low]);
        }
    }

    #[test]
    fn who_is_called_lost_by_others_is_called_so_by_this_one_too() {
        let (mut witness, node) = (Absences::default(), NodeId([1; 32]));
        let away = BTreeMap::from([(node, 1)]);
        let seen = Seen { away, lost: BTreeSet::from([node]), ring: 9, reaches_most: true };
        assert_eq!(witness.follow(&seen, HOUR, LOST_AFTER), [node]);
        assert!(witness.follow(&Seen { reaches_most: false, ..seen }, HOUR, LOST_AFTER).is_empty());
    }

    #[test]
    fn a_witness_that_is_switched_off_each_night_comes_to_the_end_too() {
        let (mut ring, mut witness) = (Ring::new(8), Absences::default());
        ring.die(3);
        let mut days = 0;
        while ring.lost.is_empty() {
            ring.hours(&mut witness, 12);
            witness = Absences::after(witness.away, LOST_AFTER);
            days += 1;
            assert!(days < 9);
        }
        assert!(days >= 6, "{days} days of 12 hours");
    }

    #[test]
    fn who_reaches_few_does_not_count_and_who_is_back_is_forgotten() {
        let mut witness = Absences::default();
        let node = NodeId([1; 32]);
        let seen = |away: bool, reaches_most| Seen {
            away: if away { BTreeMap::from([(node, 1)]) } else { BTreeMap::new() },
            lost: BTreeSet::new(),
            ring: 9,
            reaches_most,
        };
        assert!(witness.follow(&seen(true, true), HOUR, LOST_AFTER).is_empty());
        assert!(witness.follow(&seen(true, false), 2 * LOST_AFTER, LOST_AFTER).is_empty());
        assert!(witness.follow(&seen(true, true), LOST_AFTER - HOUR, LOST_AFTER).is_empty());
        assert!(witness.follow(&seen(false, true), HOUR, LOST_AFTER).is_empty());
        assert!(witness.follow(&seen(true, true), LOST_AFTER, LOST_AFTER).is_empty());
        // It ran while this node did not.
        let again = Seen { away: BTreeMap::from([(node, 2)]), ..seen(true, true) };
        assert!(witness.follow(&again, LOST_AFTER, LOST_AFTER).is_empty());
        assert_eq!(witness.follow(&again, LOST_AFTER, LOST_AFTER), [node]);
    }
}
