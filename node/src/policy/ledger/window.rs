//! Judges stripes by the inventory, and lets only a bounded window of them into the ledger.
//!
//! A sound stripe is counted and forgotten. When a node dies, millions may need work. The weakest of them get a look,
//! and the others are only counted until there is room.

use std::collections::{BTreeMap, BinaryHeap};
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::short::Reason;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::Ledger;
use crate::membership::View;
use crate::policy::agenda::Cause;
use crate::policy::budget::shard_cost;
use crate::policy::census::Census;
use crate::policy::grace;
use crate::policy::locations::Recalled;
use crate::policy::moves;
use crate::policy::plan::{Condition, turn, walk_position};
use crate::policy::reason::Lack;
use crate::policy::situation::Situation;
use crate::store::Held;

/// Most stripes in the ledger for each kind of work.
pub(crate) const WINDOW: usize = 8192;

/// A window that leaves stripes out is drawn anew this often. So those that nothing helps do not block it.
const REDRAWN_AFTER: Duration = Duration::from_secs(3600);

/// An odd number with well-mixed bits.
const SCATTER: u64 = 0x9e37_79b9_7f4a_7c15;

/// A local stripe, as the inventory knows it.
pub(crate) struct Inventoried {
    pub stripe: StripeId,
    /// One of its local shards. It is `complete` if the stripe is listed.
    pub held: Held,
    /// A shard is known to be gone.
    pub has_lost: bool,
    /// Each live shard's holder and index.
    pub shards: SmallVec<[(NodeId, usize); 12]>,
    /// The nodes that claim further shards, and have failed to prove them.
    pub unproved: Vec<NodeId>,
}

/// What a stripe needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Work {
    /// Shards are missing, and a node could take one.
    Repair,
    /// A local shard belongs elsewhere.
    Move,
    /// Only absent nodes, more room or the trash can help.
    Wait,
}

/// A stripe that wants a place in the window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    /// Its spare shards, and whether another node is to repair it. Both are 0 in a draw by lot.
    rank: (usize, bool),
    lot: u64,
    stripe: StripeId,
    /// Another draw may do it good. That is not so if it only waits for sleepers.
    is_needy: bool,
    /// What the counts get if it stays out, and this node is its first holder.
    tally: Option<Tally>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Tally {
    condition: Condition,
    spare: usize,
    /// Bytes of the shards that it lacks, and the cost of repairing it now.
    missing: u64,
    cost: u64,
    /// Why no node can take what it lacks.
    stuck: Option<Reason>,
    /// When repair stops waiting for the first of its sleepers.
    until: Option<Instant>,
}

#[derive(Default)]
struct Lane {
    /// So many stripes of this kind stay in the ledger.
    kept: usize,
    /// The best candidates by their rank, and by lot among the others.
    ranked: BinaryHeap<Candidate>,
    drawn: BinaryHeap<Candidate>,
    /// Some stripes found no place, and some of those were needy.
    has_overflowed: bool,
    has_left_needy: bool,
    is_redrawn: bool,
}

#[derive(Default)]
pub(super) struct Window {
    /// By [`Work`].
    lanes: [Lane; 3],
    /// The nodes that are up, and that the inventory has not heard. `true` marks those that it has given up.
    unheard: BTreeMap<NodeId, bool>,
    /// The nodes that are up and have room.
    pub(super) takers: Vec<NodeId>,
    /// A look in this pass has found a shard to move, or this node is leaving.
    pub(super) has_found_moves: bool,
    /// Since when the passes have left out stripes that need repair.
    backlog: Option<Instant>,
    /// Decides the lots of a pass.
    salt: u64,
    redrawn: Option<Instant>,
    /// Why most stripes in the window stayed short in the last pass. Those outside it are taken to fare the same.
    reason: Option<Reason>,
    /// The short stripes outside the window that this node is first for, and the cost of their repair.
    pub(super) short: usize,
    pub(super) cost: u64,
}

/// A stripe's standing by the inventory.
struct Triage {
    walk: SmallVec<[NodeId; 16]>,
    recalled: Recalled,
    /// Its first holder, if one is up.
    first: Option<NodeId>,
    tally: Tally,
    work: Option<Work>,
    /// No shard has two holders, and no holder two shards.
    is_regular: bool,
}

impl Window {
    /// Begins a pass. Nodes that `have_changed` may have made other stripes the weakest.
    pub(super) fn begin(&mut self, me: &NodeId, (have_changed, is_leaving): (bool, bool), now: Instant) {
        let is_old = now - *self.redrawn.get_or_insert(now) >= REDRAWN_AFTER;
        self.redrawn.take_if(|_| is_old);
        self.backlog = self.lanes[Work::Repair as usize].has_overflowed.then(|| self.backlog.unwrap_or(now));
        self.has_found_moves = is_leaving;
        for lane in &mut self.lanes {
            let is_redrawn = (lane.has_overflowed && have_changed) || (lane.has_left_needy && is_old);
            *lane = Lane { is_redrawn, ..Lane::default() };
        }
        let own = me.0.first_chunk().copied().map_or(0, u64::from_le_bytes);
        (self.salt, self.short, self.cost) = (self.salt.wrapping_add(own | 1).wrapping_mul(SCATTER), 0, 0);
    }

    /// Whether the last pass has left out stripes that need a move, and such as need a repair.
    pub(super) fn has_left_out(&self) -> (bool, bool) {
        (
            self.lanes[Work::Move as usize].has_overflowed && self.has_found_moves,
            self.lanes[Work::Repair as usize].has_overflowed,
        )
    }

    /// Whether stripes have needed repair for so long. A new draw forgets how long each of them has waited.
    pub(super) fn has_waited(&self, time: Duration, now: Instant) -> bool {
        self.backlog.is_some_and(|since| now - since >= time)
    }

    pub(super) fn set_reason(&mut self, reason: Option<Reason>) {
        self.reason = reason;
    }
}

impl Lane {
    /// Returns the candidate that has no place any more.
    fn offer(&mut self, candidate: Candidate) -> Option<Candidate> {
        let push = |heap: &mut BinaryHeap<Candidate>, candidate: Candidate| {
            if heap.len() == WINDOW / 2 && heap.peek().is_some_and(|worst| *worst < candidate) {
                return Some(candidate);
            }
            heap.push(candidate);
            (heap.len() > WINDOW / 2).then(|| heap.pop()).flatten()
        };
        let second = push(&mut self.ranked, candidate)?;
        push(&mut self.drawn, Candidate { rank: (0, false), ..second })
    }
}

impl Ledger {
    /// Takes in the nodes that are up, and that the inventory has not heard. `true` marks those that it has given up.
    pub(crate) fn set_unheard(&mut self, nodes: BTreeMap<NodeId, bool>) {
        self.window.unheard = nodes;
    }

    /// Counts a stripe by the inventory. One that needs work applies for a place in the window.
    pub(crate) fn triage(&mut self, at: &Situation<'_>, known: Inventoried, is_full: bool) {
        let stripe = known.stripe;
        let found = self.weigh_known(at, known, is_full);
        let is_first = found.first.is_none_or(|first| first == at.view.me);
        let is_remembered = self.locations.scheme(&stripe).is_some();
        let is_short = self.is_short(&stripe);
        let Some(work) = found.work else {
            // An audit may have shown that a holder's claim is false.
            if is_short {
                return self.visit(at, stripe);
            }
            if is_remembered {
                self.locations.forget(&stripe);
            }
            return is_first.then_some(found.tally).into_iter().for_each(|tally| self.tally(tally));
        };
        let lane = &mut self.window.lanes[work as usize];
        // The ledger's own rules pace the looks at a stripe that it knows as the inventory does.
        if is_remembered && !lane.is_redrawn && (is_short || (work == Work::Move && found.tally.cost == 0)) {
            lane.kept += 1;
            return self.visit(at, stripe);
        }
        let lot = (u64::from_le_bytes(stripe.0[8..].first_chunk().copied().unwrap_or_default()) ^ self.window.salt)
            .wrapping_mul(SCATTER);
        let tally = is_first.then_some(found.tally);
        let is_needy = work != Work::Wait || found.tally.condition >= Condition::Unreadable;
        if let Some(out) = lane.offer(Candidate { rank: (found.tally.spare, !is_first), lot, stripe, is_needy, tally })
        {
            (lane.has_overflowed, lane.has_left_needy) = (true, lane.has_left_needy || out.is_needy);
            out.tally.inspect(|tally| self.tally(*tally));
        }
        if is_remembered {
            self.close(&stripe);
            self.locations.forget(&stripe);
        }
    }

    /// The candidates for which the window has room. Each must be [admitted](Self::admit).
    pub(crate) fn draw(&mut self) -> Vec<StripeId> {
        let mut drawn = Vec::new();
        let mut out = Vec::new();
        for lane in &mut self.window.lanes {
            let mut all = std::mem::take(&mut lane.ranked).into_sorted_vec();
            all.extend(std::mem::take(&mut lane.drawn).into_sorted_vec());
            let room = WINDOW.saturating_sub(lane.kept).min(all.len());
            lane.has_overflowed |= room < all.len();
            lane.has_left_needy |= all[room..].iter().any(|candidate| candidate.is_needy);
            out.extend(all.drain(room..).filter_map(|candidate| candidate.tally));
            drawn.extend(all.iter().map(|candidate| candidate.stripe));
        }
        out.into_iter().for_each(|tally| self.tally(tally));
        drawn
    }

    /// Remembers a stripe as the inventory knows it, and puts it on the agenda.
    pub(crate) fn admit(&mut self, at: &Situation<'_>, known: Inventoried, is_full: bool) {
        let stripe = known.stripe;
        let is_plain = self.remember(at, known, is_full);
        self.agenda.add(stripe, at.now, if is_plain { Cause::Change } else { Cause::Verify });
        self.pass.pending.insert(stripe);
        self.pass.held += 1;
    }

    /// Remembers a stripe as the inventory knows it. Returns whether that is all that a first look needs to know.
    pub(crate) fn remember(&mut self, at: &Situation<'_>, known: Inventoried, is_full: bool) -> bool {
        let Inventoried { stripe, held: Held { scheme, len, .. }, has_lost, .. } = known;
        let holders: SmallVec<[NodeId; 16]> = known.shards.iter().map(|(node, _)| *node).collect();
        let Triage { walk, recalled, work, is_regular, .. } = self.weigh_known(at, known, is_full);
        // An absent home may have got its shard since it last told, unless a stand-in has taken its place.
        let homes = &walk[..scheme.n().min(walk.len())];
        let unasked = homes.iter().filter(|home| !has_lost && !at.view.is_up(home) && !holders.contains(home)).count();
        let may_sleep = unasked.saturating_sub(holders.iter().filter(|node| !homes.contains(node)).count());
        self.locations.remember(stripe, (scheme, len), (recalled, may_sleep), &walk);
        // A look must ask them, and wait if they are silent.
        self.locations
            .doubt(stripe, self.window.unheard.keys().copied().filter(|it| walk.contains(it) || holders.contains(it)));
        is_regular && work != Some(Work::Move)
    }

    fn tally(&mut self, Tally { condition, spare, missing, cost, stuck, until }: Tally) {
        self.pass.counts.count(condition, spare);
        let reason = match condition {
            Condition::Whole | Condition::Unconfirmed => return,
            Condition::Unreadable if until.is_none() => Reason::TooFewShards,
            _ if cost == 0 => Reason::Away,
            _ => stuck.or(self.window.reason).unwrap_or(Reason::Repairing),
        };
        self.window.short += usize::from(!condition.is_kept());
        self.window.cost += if reason == Reason::Repairing { cost } else { 0 };
        self.pass.counts.lacks(&Lack { reason, bytes: missing, until: until.filter(|_| reason == Reason::Away) });
    }

    fn weigh_known(&self, at: &Situation<'_>, mut known: Inventoried, is_full: bool) -> Triage {
        let Held { scheme, len, complete, .. } = known.held;
        let lazy_after = at.config.repair_lazy_after;
        let walk: SmallVec<[NodeId; 16]> =
            at.view.ring.walk_stripe(&known.stripe, scheme).iter().take(4 * scheme.n()).collect();
        known.shards.retain(|(node, _)| *node == at.view.me || self.window.unheard.get(node) != Some(&true));
        let is_regular = known.sort_along(&walk);
        let recalled = self.locations.recall(&known.shards);
        let there = recalled.there;
        let asleep = |nap| recalled.asleep(nap, at.now).count();
        let patience = grace::patience(scheme, lazy_after, |nap| there + asleep(nap));
        let condition = Condition::of(scheme, there, there, asleep(lazy_after), complete);
        let lacking = if there < scheme.k() { 0 } else { scheme.n() - there - asleep(patience) };
        let is_here = known.shards.iter().any(|(node, _)| *node == at.view.me);
        let is_free = |node: &NodeId| known.shards.iter().all(|(holder, _)| holder != node);
        let stuck = (lacking > 0 && !self.window.takers.iter().any(is_free))
            .then(|| if self.up.iter().any(is_free) { Reason::Full } else { Reason::TooFewNodes });
        let is_enough = stuck.is_some() && at.view.does_without_third_copy(scheme, there);
        let condition = if is_enough { Condition::Whole } else { condition };
        // A holder that has failed an audit does not know of that, and counts the stripe. That is left to it only
        // while the stripe is whole without it.
        let unproved = known.unproved.iter().filter(|_| condition == Condition::Whole);
        let holders = known.shards.iter().map(|(node, _)| node).chain(unproved).copied();
        let first = holders.filter(|node| self.locations.is_there(node)).min_by_key(|node| turn(&walk, node));
        let work = match () {
            () if at.leaving && is_here => Some(Work::Move),
            () if lacking > 0 && stuck.is_none() => Some(Work::Repair),
            () if is_here && self.may_move(at, &known, (&walk, is_regular), is_full) => Some(Work::Move),
            () => (!condition.is_kept()).then_some(Work::Wait),
        };
        let tally = Tally {
            condition,
            spare: there.saturating_sub(scheme.k()),
            missing: (scheme.n() - there) as u64 * u64::from(len),
            cost: if lacking > 0 { (shard_cost(len as usize) * (scheme.k() + lacking)) as u64 } else { 0 },
            stuck,
            until: recalled.asleep(patience, at.now).min().and_then(|since| since.checked_add(patience)),
        };
        Triage { walk, recalled, first, tally, work, is_regular }
    }

    /// Whether a look would send a local shard home, or drop it.
    fn may_move(
        &self,
        at: &Situation<'_>,
        known: &Inventoried,
        (walk, is_regular): (&[NodeId], bool),
        is_full: bool,
    ) -> bool {
        let homes = &walk[..known.held.scheme.n().min(walk.len())];
        let is_empty = |home: &&NodeId| known.shards.iter().all(|(node, _)| node != *home);
        let takes = |home: &NodeId| self.window.takers.contains(home);
        if is_regular && (homes.contains(&at.view.me) || !homes.iter().filter(is_empty).any(takes)) {
            return false;
        }
        let Some(mut census) = Census::new(at.view.me, &[known.held], false) else { return false };
        (census.live, census.trash, census.homes) =
            (Default::default(), Default::default(), homes.iter().copied().collect());
        for (node, index) in known.shards.iter().filter(|(node, _)| !at.view.gone(node)) {
            let place = if self.up.contains(node) { &mut census.live } else { &mut census.asleep };
            place.entry(*node).or_default().insert(*index);
        }
        moves::would_move(at, &self.up, (&known.stripe, &census), is_full)
    }
}

impl Inventoried {
    /// The bytes of the local shards that a node earlier in the stripe's walk holds too.
    pub(crate) fn copied_bytes(&self, view: &View) -> u64 {
        let is_copy = |index: usize| {
            let is_shared = self.shards.iter().any(|(node, other)| *node != view.me && *other == index);
            // A node that lists every shard of its owner's stripes must not make them free.
            let is_modest = |node| node == view.me || self.shards.iter().filter(|it| it.0 == node).count() == 1;
            let holds = |node: &NodeId| self.shards.contains(&(*node, index)) && is_modest(*node);
            let first = || view.ring.walk_stripe(&self.stripe, self.held.scheme).iter().find(holds);
            is_shared && first().is_some_and(|node| node != view.me)
        };
        let copies = self.shards.iter().filter(|(node, index)| *node == view.me && is_copy(*index));
        copies.count() as u64 * u64::from(self.held.len)
    }

    /// Sorts the shards by their holders' places in the walk, but the holders of several last. Returns whether no shard
    /// has two holders, and no holder two shards.
    fn sort_along(&mut self, walk: &[NodeId]) -> bool {
        let mut indices = 0_u128;
        let mut is_regular = true;
        let mut keyed: SmallVec<[_; 12]> = SmallVec::new();
        for same in self.shards.chunk_by(|one, other| one.0 == other.0) {
            let place = walk_position(walk, &same[0].0);
            for shard in same {
                is_regular &= same.len() == 1 && indices >> shard.1 & 1 == 0;
                indices |= 1 << shard.1;
                keyed.push(((same.len() > 1, place), *shard));
            }
        }
        keyed.sort_unstable_by_key(|(key, _)| *key);
        self.shards.iter_mut().zip(keyed).for_each(|(shard, (_, sorted))| *shard = sorted);
        is_regular
    }
}
