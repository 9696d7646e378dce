//! What repair remembers, and what it decides from that: which stripes to ask about, whom to ask, and what to rebuild.
//!
//! A [`Situation`] and peers' answers go in; an agenda, a queue and plans come out. The ledger sends nothing and
//! reads no clock. This file picks the stripes in a *pass* over all that the node holds; `window` spares it those that
//! the inventory shows to be sound, and `assess` judges the answers.

mod assess;
mod margin;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::ring::Ring;
use potluck_proto::short::Reason;
use potluck_proto::stripe::Scheme;
use tokio::time::Instant;

pub use self::assess::Outcome;
use self::assess::Shortage;
pub use self::margin::{Margin, Share};
pub(crate) use self::window::Inventoried;
use self::window::Window;
use super::agenda::{Agenda, BATCH, Cause};
use super::census::{Answers, NodesByStripe, live_indices};
use super::counts::Counts;
use super::locations::{Judgement, Locations};
use super::moves::Assessed;
use super::plan::{Condition, Surplus};
use super::progress::Progress;
use super::queue::Queue;
use super::refresh::Refresh;
use super::situation::Situation;
use crate::membership::View;
use crate::store::Held;

/// Most stripes that one pass asks about. The next pass resumes behind them.
pub const ASKED_A_PASS: usize = 16 * BATCH;

/// Repair's memory.
pub struct Ledger {
    /// The stripes to ask about.
    pub agenda: Agenda,
    /// The stripes that this node is to repair now.
    pub queue: Queue,
    /// Where each shard was last seen.
    pub locations: Locations,
    shortages: BTreeMap<StripeId, Shortage>,
    /// Stripes whose shards do not decode to what their header says. They are not tried again.
    malformed: BTreeSet<StripeId>,
    refresh: Refresh,
    /// The view at the beginning of the latest pass.
    view: Arc<View>,
    /// The view that `locations` last followed.
    followed: Arc<View>,
    /// The nodes that were up and not excluded then.
    up: BTreeSet<NodeId>,
    /// The ring of the last pass that could move shards, and the nodes that have arrived since.
    ring: Option<Arc<Ring>>,
    arrivals: BTreeSet<NodeId>,
    /// At most so many stripes still wait for their first look with that ring.
    behind: usize,
    window: Window,
    pass: Pass,
}

#[derive(Default)]
struct Pass {
    counts: Counts,
    held: usize,
    /// Stripes that are counted when their answers are in.
    pending: BTreeSet<StripeId>,
    /// The last stripe that found room, if the pass is full.
    resume: Option<StripeId>,
}

impl Ledger {
    /// The ledger of a node that has just started.
    #[must_use]
    pub fn new(view: Arc<View>) -> Self {
        Self {
            agenda: Agenda::default(),
            queue: Queue::new(view.me),
            locations: Locations::default(),
            shortages: BTreeMap::new(),
            malformed: BTreeSet::new(),
            refresh: Refresh::default(),
            followed: view.clone(),
            view,
            up: BTreeSet::new(),
            ring: None,
            arrivals: BTreeSet::new(),
            behind: 0,
            window: Window::default(),
            pass: Pass::default(),
        }
    }

    /// Whether a node has gone since the latest pass began. Its shards then come before any move.
    #[must_use]
    pub fn misses_anybody(&self, view: &View) -> bool {
        self.up.iter().any(|node| !view.is_up(node))
    }

    /// Whether a change from the view `before` calls for a pass at once. A departure or a restart does. An arrival
    /// waits for the interval, unless this node is still finding the others, or a stripe is in danger or lacks nodes.
    #[must_use]
    pub fn is_pressing(&self, at: &Situation<'_>, before: &View) -> bool {
        before.up.iter().any(|(node, since)| at.view.up.get(node) != Some(since))
            || before.ring.nodes().iter().any(|node| !at.view.ring.contains(node))
            || restarted(before, &at.view).next().is_some()
            || at.uptime < at.config.survey_interval
            || self.shortages.values().any(Shortage::needs_arrivals)
    }

    /// Whether all stripes were looked at with this ring, and none waits for repair.
    #[must_use]
    pub fn is_settled(&self, view: &View) -> bool {
        self.knows_ring(view) && self.behind == 0 && self.queue.is_empty() && !self.window.has_left_out().0
    }

    /// Whether stripes wait for a place in the window, and the work in it is done.
    pub(crate) fn wants_more(&self) -> bool {
        self.window.has_left_out() != (false, false) && self.queue.is_empty()
    }

    /// Whether no stripe is to be asked about or repaired, unless something changes.
    pub(crate) fn is_idle(&self, now: Instant) -> bool {
        let has_backlog = self.pass.resume.is_some() || !self.queue.is_empty() || self.agenda.next().is_some();
        let is_unsettled = self.pass.counts.unknown > 0 || self.locations.has_doubts();
        !has_backlog && !is_unsettled && self.shortages.values().all(|shortage| shortage.recheck > now)
    }

    /// A batch of the short stripes that nodes have told of, or may have more of.
    pub(crate) fn unsettled(&self, view: &View) -> Vec<StripeId> {
        self.shortages.keys().filter(|stripe| self.is_unsettled(view, stripe)).take(BATCH).copied().collect()
    }

    /// How many stripes in the ledger lack shards.
    pub(crate) fn short(&self) -> usize {
        self.shortages.len()
    }

    /// The work that is left on a node with so many `shards`.
    pub(crate) fn progress(&self, at: &Situation<'_>, shards: u64, is_interim: bool) -> Progress {
        let mut repairing_bytes = self.window.cost;
        let mut replaced = BTreeSet::new();
        let readable = self.shortages.iter().filter(|(_, it)| it.judgement.condition < Condition::Unreadable);
        for (stripe, shortage) in readable {
            repairing_bytes += if shortage.is_due() && !self.malformed.contains(stripe) { shortage.bytes } else { 0 };
            let given_up = Vec::from_iter(self.locations.given_up(stripe, self.patience(at, stripe), at.now));
            // The inventory does not say who had a shard that is gone.
            if given_up.is_empty() && self.locations.gone(stripe) > 0 {
                replaced.extend(&self.locations.losers);
            }
            replaced.extend(given_up);
        }
        let repair_bytes = self.repair_bytes();
        let is_changing = self.has_short() || self.locations.has_doubts();
        Progress { repair_bytes, repairing_bytes, replaced, is_changing, is_interim, shards, at: at.now }
    }

    /// The cost of the repairs that this node is first for, in bytes of the background budget.
    #[must_use]
    pub fn repair_bytes(&self) -> u64 {
        self.window.cost + self.shortages.values().map(|shortage| shortage.bytes).sum::<u64>()
    }

    fn knows_ring(&self, view: &View) -> bool {
        self.ring.as_ref().is_some_and(|ring| Arc::ptr_eq(ring, &view.ring))
    }

    /// The short stripes whose first holder is this node, so that each counts once in the cluster.
    #[must_use]
    pub fn backlog(&self) -> usize {
        self.window.short + self.shortages.values().filter(|shortage| shortage.judgement.first == self.view.me).count()
    }

    /// Whether any stripe lacked shards at its last look.
    #[must_use]
    pub fn has_short(&self) -> bool {
        !self.shortages.is_empty()
    }

    /// Whether a stripe lacked shards at the last look.
    #[must_use]
    pub fn is_short(&self, stripe: &StripeId) -> bool {
        self.shortages.contains_key(stripe)
    }

    /// Whether a look at a stripe may change its count: it is new, or holders that count for nothing may have shards.
    #[must_use]
    pub fn is_unsettled(&self, view: &View, stripe: &StripeId) -> bool {
        let Some(doubted) = self.locations.doubted(stripe) else { return true };
        let is_up = |node: NodeId| view.is_up(&node);
        self.locations.unheard(stripe).any(is_up) || (self.is_short(stripe) && doubted.into_iter().any(is_up))
    }

    /// Takes in which nodes are up, and which are said to hold other shards than before. Returns the nodes that are
    /// back. They count as away until they are [heard](Self::heard).
    pub fn follow(&mut self, at: &Situation<'_>, moved: NodesByStripe) -> Vec<NodeId> {
        for (stripe, nodes) in moved {
            self.locations.doubt(stripe, nodes);
            self.shortages.entry(stripe).and_modify(|shortage| shortage.recheck = at.now);
        }
        let before = std::mem::replace(&mut self.followed, at.view.clone());
        for node in restarted(&before, &at.view) {
            self.locations.restarted(&node, at.now);
            let its = self.shortages.iter_mut().filter(|(stripe, _)| self.locations.holds(&node, stripe));
            its.for_each(|(_, shortage)| shortage.recheck = at.now);
        }
        let excluded = at.scores.excluded();
        self.locations.follow(&at.view.up, |node| at.view.gone(node) || excluded.contains(node), at.now)
    }

    /// Takes in this node's shards of a stripe. A read takes one out of the trash without a notice.
    pub(crate) fn note_live(&mut self, at: &Situation<'_>, stripe: StripeId, held: &[Held]) {
        if self.shortages.get(&stripe).is_some_and(|it| !it.was_live_here && live_indices(held).next().is_some()) {
            self.agenda.add(stripe, at.now, Cause::Search);
        }
    }

    /// Takes in a node's lineage. A new one means that the node has lost its shards.
    pub fn heard(&mut self, at: &Situation<'_>, node: NodeId, lineage: &Bytes) {
        // A renewal leaves the first half as it is. It ends with the node's run, so one loss would count twice.
        let disk = &lineage[..lineage.len().div_ceil(2)];
        let is_same_disk = self.locations.lineage(&node).is_some_and(|before| before.starts_with(disk));
        if at.view.up.get(&node).is_some_and(|since| self.locations.heard(node, *since, lineage)) {
            tracing::info!(node = %node.short(), "a node has lost what it had: its stripes are asked about");
            if !is_same_disk {
                at.scores.lost(node);
            }
        }
    }

    /// The stripe behind which the next pass begins, if the last one had no room for all.
    #[must_use]
    pub fn resume(&self) -> Option<StripeId> {
        self.pass.resume
    }

    /// Begins a pass. Returns whether a node has arrived, gained room or gone off the ring. That may help where
    /// nothing could be done.
    pub fn begin_pass(&mut self, at: &Situation<'_>) -> bool {
        // A node whose exclusion ends counts as an arrival, since its shards were ignored.
        let up = &at.view.up.keys().copied().collect::<BTreeSet<_>>() - &at.scores.excluded();
        let arrived = if self.up.is_empty() { BTreeSet::new() } else { &up - &self.up };
        let gone = &self.up - &up;
        let has_room = up.iter().any(|node| at.view.table.takes_shards(node) && !self.view.table.takes_shards(node));
        let has_shrunk = self.view.ring.nodes().iter().any(|node| !at.view.ring.contains(node));
        let may_help = at.refusals.follow(&at.view.table, at.now) || has_room || has_shrunk || !arrived.is_empty();
        for (stripe, shortage) in &mut self.shortages {
            shortage.retry.take_if(|_| may_help);
            if may_help || gone.iter().any(|node| self.locations.holds(node, stripe)) {
                shortage.recheck = at.now;
            }
        }
        self.window.begin(&at.view.me, (!arrived.is_empty() || !gone.is_empty(), at.leaving), at.now);
        self.window.takers = up.iter().copied().filter(|node| at.view.table.takes_shards(node)).collect();
        self.arrivals.extend(arrived);
        self.refresh.next(at.now, at.config.lost_after, at.config.survey_interval);
        (self.view, self.up, self.pass) = (at.view.clone(), up, Pass::default());
        may_help
    }

    /// Counts a stripe from memory, or puts it on the agenda.
    pub fn visit(&mut self, at: &Situation<'_>, stripe: StripeId) {
        self.pass.held += 1;
        let has_new_home = self.doubt_new_homes(&at.view, &stripe);
        let shortage = self.shortages.get(&stripe);
        let known = match shortage {
            Some(_) if self.is_unsettled(&at.view, &stripe) => None,
            Some(shortage) => (shortage.recheck > at.now).then_some(shortage.judgement),
            None => self.locations.judge(&stripe, at.config.repair_lazy_after, at.now),
        };
        // No other node sees to it that a stand-in's shard goes home.
        let stands_in = |scheme| !homes(&at.view.ring, &stripe, scheme).contains(&at.view.me);
        let is_relied_on = || {
            known.is_some_and(|known| known.first == at.view.me)
                || self.locations.scheme(&stripe).is_some_and(stands_in)
        };
        let is_due = at.leaving || self.refresh.has(&stripe, is_relied_on);
        let is_unreadable = |shortage: &Shortage| shortage.judgement.condition >= Condition::Unreadable;
        let cause = match shortage {
            Some(shortage) if is_due || (known.is_none() && is_unreadable(shortage)) => Some(Cause::Search),
            // A possible loss must not wait behind the moves that follow a verification.
            _ if is_due && (known.is_some() || at.leaving) => Some(Cause::Verify),
            _ => (known.is_none() || has_new_home).then_some(Cause::Change),
        };
        if let Some(cause) = cause.filter(|_| self.pass.resume.is_none()) {
            self.agenda.add(stripe, at.now, cause);
            self.pass.pending.insert(stripe);
            self.pass.resume = (self.pass.pending.len() == ASKED_A_PASS).then_some(stripe);
            return;
        }
        match known {
            Some(known) if known.first == at.view.me => self.count(at, &stripe, known),
            Some(_) => {}
            None => self.pass.counts.unknown += 1,
        }
    }

    /// Marks the homes that have arrived, or are new on the stripe's walk, and are not known to hold a shard of it.
    fn doubt_new_homes(&mut self, view: &View, stripe: &StripeId) -> bool {
        let before = self.ring.as_ref().filter(|ring| !Arc::ptr_eq(ring, &view.ring));
        if self.arrivals.is_empty() && before.is_none() {
            return false;
        }
        let Some(scheme) = self.locations.scheme(stripe) else { return false };
        let before = before.map(|ring| homes(ring, stripe, scheme));
        let mut new = homes(&view.ring, stripe, scheme);
        new.retain(|home| {
            let is_new = self.arrivals.contains(home) || before.as_ref().is_some_and(|homes| !homes.contains(home));
            is_new && *home != view.me && view.is_up(home) && !self.locations.holds(home, stripe)
        });
        self.locations.doubt(*stripe, new.iter().copied());
        !new.is_empty()
    }

    fn count(&mut self, at: &Situation<'_>, stripe: &StripeId, judgement: Judgement) {
        self.pass.counts.count(judgement.condition, judgement.spare);
        if judgement.condition == Condition::Waiting
            && let Some(lack) = self.locations.waits(stripe, at.config.repair_lazy_after, at.now)
        {
            self.pass.counts.lacks(&lack);
        }
    }

    /// Ends the pass, forgets the stripes that are no longer `held`, and returns how the others stand.
    pub fn end_pass(&mut self, held: impl Fn(&StripeId) -> bool) -> Counts {
        // Without a majority nothing was sent home, so the next pass must treat the same homes as new.
        if self.view.majority() {
            let behind = if self.knows_ring(&self.view) { self.behind } else { self.pass.held };
            self.behind = self.pass.resume.map_or(0, |_| behind.saturating_sub(ASKED_A_PASS));
            (self.ring, self.arrivals) = (Some(self.view.ring.clone()), BTreeSet::new());
        }
        self.shortages.retain(|stripe, _| held(stripe));
        self.malformed.retain(&held);
        if self.locations.len() > self.pass.held + self.pass.held / 8 + BATCH {
            self.locations.retain(held);
        }
        if self.shortages.keys().all(|stripe| self.locations.gone(stripe) == 0) {
            self.locations.losers.clear();
        }
        let mut counts = Counts { malformed: self.malformed.len() as u64, ..self.pass.counts };
        let mut own = Counts::default();
        for lack in self.shortages.values().flat_map(|shortage| &shortage.lack) {
            counts.lacks(lack);
            own.lacks(lack);
        }
        // The inventory shows the other reasons by itself.
        let is_hidden = |reason| matches!(reason, Reason::Repairing | Reason::Quota | Reason::Malformed);
        let reasons = Reason::ALL.into_iter().zip(own.short).filter(|(it, short)| is_hidden(*it) && short.stripes > 0);
        self.window.set_reason(reasons.max_by_key(|(_, short)| short.stripes).map(|(reason, _)| reason));
        counts
    }

    /// The nodes to ask first about a stripe. Their number depends on the scheme, not on the size of the cluster.
    #[must_use]
    pub fn whom(&self, at: &Situation<'_>, stripe: &StripeId, scheme: Scheme, cause: Cause) -> BTreeSet<NodeId> {
        let doubted = self.locations.doubted(stripe);
        // No news of a repair that is due: its leader may know a shard that this node has missed.
        let is_left = |it: &Shortage| it.stays_due(at) && it.judgement.first != at.view.me;
        let is_overdue = self.shortages.get(stripe).is_some_and(is_left) && doubted.iter().all(BTreeSet::is_empty);
        let cause = if is_overdue { Cause::Search } else { cause };
        let mut nodes = match cause {
            _ if cause.searches() => at.nearby(stripe, scheme),
            Cause::Change if doubted.is_some() => BTreeSet::new(),
            _ => at.likely(stripe, scheme),
        };
        nodes.extend(doubted.into_iter().flatten());
        // A holder may be back before a pass has heard it.
        nodes.extend(self.locations.away(stripe).filter(|node| at.view.is_up(node)));
        if cause != Cause::Change {
            nodes.extend(self.locations.there(stripe).map(|(_, node)| node));
        }
        if let Some(shortage) = self.shortages.get(stripe) {
            let arrived = at.view.up.iter().filter(|(_, since)| **since > shortage.asked).map(|(node, _)| node);
            nodes.extend(arrived.chain(&self.arrivals));
            // A put may have reached a node late, or the notice of a repair may be lost.
            nodes.extend(at.likely(stripe, scheme).into_iter().filter(|node| !self.locations.holds(node, stripe)));
        }
        nodes
    }

    /// A search asks everybody if the first nodes name fewer shards than this. That is k, but n where no holder is
    /// remembered: a ring that has grown leaves the old holders anywhere.
    #[must_use]
    pub fn enough(&self, stripe: &StripeId, scheme: Scheme) -> usize {
        if self.locations.scheme(stripe).is_some() { scheme.k() } else { scheme.n() }
    }

    /// Completes `answers` with what is remembered of the nodes that were not asked.
    pub fn complete(&mut self, at: &Situation<'_>, answers: &mut Answers) {
        let excluded = at.scores.excluded();
        for (node, lineage) in answers.lineages.iter().filter(|(node, _)| !excluded.contains(node)) {
            lineage.iter().for_each(|lineage| self.heard(at, *node, lineage));
        }
        for ((stripe, census), asked) in answers.stripes.iter_mut().zip(answers.asked.values()) {
            for (index, node) in self.locations.there(stripe).filter(|(_, node)| !asked.contains(node)) {
                census.live.entry(node).or_default().insert(index);
            }
        }
    }

    /// The shards to move after a look. A node that `is_full` drops copies sooner.
    pub fn moves(
        &mut self,
        at: &Situation<'_>,
        found: &Assessed,
        cause: Cause,
        is_full: bool,
    ) -> Vec<(StripeId, usize, Surplus)> {
        let mut all = Vec::new();
        for stripe in found.stripes.keys() {
            let moves = found.placement(at, stripe).rebalance(is_full);
            let sends = moves.iter().any(|(_, what)| what.is_send());
            match cause {
                // Sends take long, so they come last. They also need every holder's answer: only one shard is
                // remembered per node, and two homes could get the same shard in turn.
                Cause::Change | Cause::Search if sends => self.agenda.add(*stripe, at.now, Cause::Verify),
                // A repair step moves nothing. The doubt brings the stripe back in the next pass.
                Cause::Repair => self.locations.doubt(*stripe, moves.iter().map(|(_, what)| what.home())),
                _ => all.extend(moves.into_iter().map(|(index, what)| (*stripe, index, what))),
            }
        }
        self.window.has_found_moves |= !all.is_empty();
        all
    }

    /// The nodes to tell that this one has lost its shards of a stripe: everybody, if even its scheme is unknown.
    #[must_use]
    pub fn to_alert(&self, at: &Situation<'_>, stripe: &StripeId, scheme: Option<Scheme>) -> BTreeSet<NodeId> {
        let Some(scheme) = scheme.or_else(|| self.locations.scheme(stripe)) else {
            return at.view.others_up().collect();
        };
        let nodes = self.locations.there(stripe).map(|(_, node)| node).chain(at.likely(stripe, scheme));
        nodes.filter(|node| *node != at.view.me && at.view.is_up(node)).collect()
    }
}

/// The peers that have started anew between two views. Gossip misses a quick restart, which may be on another disk.
fn restarted(before: &View, now: &View) -> impl Iterator<Item = NodeId> {
    let records = now.table.records().filter(|record| record.node() != now.me);
    let newer = records.filter(|record| before.table.record(&record.node()).is_some_and(|old| old.life < record.life));
    newer.map(|record| record.node())
}

fn homes(ring: &Ring, stripe: &StripeId, scheme: Scheme) -> Vec<NodeId> {
    ring.walk_stripe(stripe, scheme).take(scheme.n())
}
