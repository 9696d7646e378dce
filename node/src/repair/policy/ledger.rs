//! Repair's state, and what it decides from that: which stripes to assess, which nodes to ask, and what to rebuild.
//!
//! The survey task, which drives repair, feeds in a `RepairContext` and the peers' answers. The ledger sends nothing
//! and reads no clock. This file picks the stripes to assess. `window` limits how many are tracked at once, and
//! `assess` evaluates the answers.
//!
//! - A *pass* visits all local stripes, and counts them by their condition.
//! - An *assessment* asks peers which shards of a stripe they hold. The *agenda* schedules assessments.
//! - A *short* stripe lacks shards. Its first reachable holder in preference order *leads* its repair, and counts it.
//! - A *view* is a snapshot of the members, the ring, and which nodes are up.
//! - A *lineage* is an id of a node's store that changes whenever shards may have been lost.
//! - An *excluded* node has failed so many audits that its claims do not count.

mod assess;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::placement::ring::Ring;
use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::shortfall::Reason;
use tokio::time::Instant;

pub(crate) use self::assess::RepairOutcome;
use self::assess::Shortage;
pub(crate) use self::window::InventoriedStripe;
use self::window::Window;
use super::agenda::{ASSESSMENT_BATCH, Agenda, AssessmentCause};
use super::census::{CensusBatch, NodesByStripe, live_indices};
use super::context::RepairContext;
use super::counts::StripeCounts;
use super::locations::{LocationCache, StripeSummary};
use super::moves::AssessedBatch;
use super::plan::{StripeCondition, Surplus};
use super::progress::RepairProgress;
use super::queue::RepairQueue;
use super::refresh::Refresh;
use crate::membership::View;
use crate::store::ShardInfo;

/// The most stripes that one pass assesses. The next pass resumes after them.
pub(crate) const MAX_ASSESSED_PER_PASS: usize = 16 * ASSESSMENT_BATCH;

/// Everything that repair remembers between passes.
pub(crate) struct RepairLedger {
    /// The stripes to assess.
    pub(crate) agenda: Agenda,
    /// The stripes that this node is to repair now.
    pub(crate) queue: RepairQueue,
    /// Where each shard was last seen.
    pub(crate) locations: LocationCache,
    /// The stripes that lacked shards at their last assessment.
    shortages: BTreeMap<StripeId, Shortage>,
    /// Stripes whose shards do not decode to what their header says. They are not tried again.
    malformed: BTreeSet<StripeId>,
    /// Picks the healthy stripes that are due for a periodic assessment.
    refresh: Refresh,
    /// The view at the beginning of the latest pass.
    view: Arc<View>,
    /// The view with which `locations` was last updated.
    followed: Arc<View>,
    /// The nodes that were up and not excluded at the beginning of the latest pass.
    up: BTreeSet<NodeId>,
    /// The ring of the last pass in which this node reached a majority, and so could move shards.
    ring: Option<Arc<Ring>>,
    /// The nodes that have come up since that pass.
    arrivals: BTreeSet<NodeId>,
    /// An upper bound on the stripes that still wait for their first assessment with that ring.
    unassessed: usize,
    /// Chooses which of the stripes that need work are tracked here.
    window: Window,
    pass: Pass,
}

/// The state of the current pass.
#[derive(Default)]
struct Pass {
    counts: StripeCounts,
    /// The number of stripes visited.
    held: usize,
    /// Stripes that are counted when their answers are in.
    pending: BTreeSet<StripeId>,
    /// The last stripe that was put on the agenda, if the pass has reached its limit.
    resume: Option<StripeId>,
}

impl RepairLedger {
    /// Creates the ledger of a node that has just started.
    #[must_use]
    pub(crate) fn new(view: Arc<View>) -> Self {
        Self {
            agenda: Agenda::default(),
            queue: RepairQueue::new(view.me),
            locations: LocationCache::default(),
            shortages: BTreeMap::new(),
            malformed: BTreeSet::new(),
            refresh: Refresh::default(),
            followed: view.clone(),
            view,
            up: BTreeSet::new(),
            ring: None,
            arrivals: BTreeSet::new(),
            unassessed: 0,
            window: Window::default(),
            pass: Pass::default(),
        }
    }

    /// Returns whether a node has gone down since the latest pass began. Repairing its shards then comes before any
    /// move.
    #[must_use]
    pub(crate) fn has_node_gone_down(&self, view: &View) -> bool {
        self.up.iter().any(|node| !view.is_up(node))
    }

    /// Returns whether a change from the view `before` calls for an immediate pass. It does if a node has gone down,
    /// left the ring or restarted. A node that comes up triggers one only if this node has just started, or if some
    /// stripe is at risk or has too few nodes to be repaired.
    #[must_use]
    pub(crate) fn needs_immediate_pass(&self, context: &RepairContext<'_>, before: &View) -> bool {
        before.up.iter().any(|(node, since)| context.view.up.get(node) != Some(since))
            || before.ring.nodes().iter().any(|node| !context.view.ring.contains(node))
            || restarted(before, &context.view).next().is_some()
            || context.uptime < context.config.survey_interval
            || self.shortages.values().any(Shortage::needs_arrivals)
    }

    /// Returns whether all stripes were assessed with this view's ring, and none waits for a repair or a move.
    #[must_use]
    pub(crate) fn is_settled(&self, view: &View) -> bool {
        self.has_seen_ring(view) && self.unassessed == 0 && self.queue.is_empty() && !self.window.has_pending_moves()
    }

    /// Returns whether the window has left out stripes that need work, and the repair queue is empty again.
    pub(crate) fn can_refill_window(&self) -> bool {
        (self.window.has_pending_moves() || self.window.has_pending_repairs()) && self.queue.is_empty()
    }

    /// Returns whether no stripe needs an assessment or a repair, unless something changes.
    pub(crate) fn is_idle(&self, now: Instant) -> bool {
        let has_backlog = self.pass.resume.is_some() || !self.queue.is_empty() || self.agenda.next().is_some();
        let is_unsettled = self.pass.counts.unknown > 0 || self.locations.has_rechecks();
        !has_backlog && !is_unsettled && self.shortages.values().all(|shortage| shortage.recheck > now)
    }

    /// Returns a batch of the short stripes for which some node has reported a change, or may have more shards.
    pub(crate) fn unsettled(&self, view: &View) -> Vec<StripeId> {
        self.shortages.keys().filter(|stripe| self.is_unsettled(view, stripe)).take(ASSESSMENT_BATCH).copied().collect()
    }

    /// Returns how many stripes in the ledger lack shards.
    pub(crate) fn short_count(&self) -> usize {
        self.shortages.len()
    }

    /// Summarises the remaining work. `shards` is the number of live shards in the store, and `is_interim` marks
    /// figures from the middle of a pass.
    pub(crate) fn progress(&self, context: &RepairContext<'_>, shards: u64, is_interim: bool) -> RepairProgress {
        let mut repairing_bytes = self.window.cost;
        let mut replaced = BTreeSet::new();
        let readable = self.shortages.iter().filter(|(_, entry)| entry.summary.condition < StripeCondition::Unreadable);
        for (stripe, shortage) in readable {
            if shortage.is_due() && !self.malformed.contains(stripe) {
                repairing_bytes += shortage.bytes;
            }
            let given_up =
                Vec::from_iter(self.locations.given_up(stripe, self.absence_grace(context, stripe), context.now));
            // The inventory does not say who had a lost shard, so name all nodes that have recently lost shards.
            if given_up.is_empty() && self.locations.lost_count(stripe) > 0 {
                replaced.extend(&self.locations.losers);
            }
            replaced.extend(given_up);
        }
        let repair_bytes = self.repair_bytes();
        let is_changing = self.has_short() || self.locations.has_rechecks();
        RepairProgress { repair_bytes, repairing_bytes, replaced, is_changing, is_interim, shards, at: context.now }
    }

    /// Returns the cost of the repairs that this node leads, in bytes of the background budget.
    #[must_use]
    pub(crate) fn repair_bytes(&self) -> u64 {
        self.window.cost + self.shortages.values().map(|shortage| shortage.bytes).sum::<u64>()
    }

    fn has_seen_ring(&self, view: &View) -> bool {
        self.ring.as_ref().is_some_and(|ring| Arc::ptr_eq(ring, &view.ring))
    }

    /// Returns the number of short stripes whose first holder is this node, so that each counts once in the cluster.
    #[must_use]
    pub(crate) fn backlog(&self) -> usize {
        self.window.short + self.shortages.values().filter(|shortage| shortage.summary.first == self.view.me).count()
    }

    /// Returns whether any stripe lacked shards at its last assessment.
    #[must_use]
    pub(crate) fn has_short(&self) -> bool {
        !self.shortages.is_empty()
    }

    /// Returns whether this stripe lacked shards at its last assessment.
    #[must_use]
    pub(crate) fn is_short(&self, stripe: &StripeId) -> bool {
        self.shortages.contains_key(stripe)
    }

    /// Returns whether an assessment could find more shards of a stripe than are cached: it was never assessed, or a
    /// node that is up must be asked about it again.
    #[must_use]
    pub(crate) fn is_unsettled(&self, view: &View, stripe: &StripeId) -> bool {
        let Some(doubted) = self.locations.nodes_to_recheck(stripe) else { return true };
        let is_up = |node: NodeId| view.is_up(&node);
        self.locations.unreported_holders(stripe).any(is_up)
            || (self.is_short(stripe) && doubted.into_iter().any(is_up))
    }

    /// Applies the current view, and the reports that some nodes' shards have `moved`. Returns the nodes that have come
    /// back. They count as absent until `record_lineage` is called for them.
    pub(crate) fn apply_view(&mut self, context: &RepairContext<'_>, moved: NodesByStripe) -> Vec<NodeId> {
        for (stripe, nodes) in moved {
            self.locations.mark_for_recheck(stripe, nodes);
            self.shortages.entry(stripe).and_modify(|shortage| shortage.recheck = context.now);
        }
        let before = std::mem::replace(&mut self.followed, context.view.clone());
        for node in restarted(&before, &context.view) {
            self.locations.restarted(&node, context.now);
            for (stripe, shortage) in &mut self.shortages {
                if self.locations.holds(&node, stripe) {
                    shortage.recheck = context.now;
                }
            }
        }
        let excluded = context.scores.excluded();
        self.locations.apply_view(
            &context.view.up,
            |node| context.view.is_gone(node) || excluded.contains(node),
            context.now,
        )
    }

    /// Schedules a search if a short stripe had no live shard here, and `held` now has one. A read revives a shard from
    /// the trash without notifying repair.
    pub(crate) fn note_live(&mut self, context: &RepairContext<'_>, stripe: StripeId, held: &[ShardInfo]) {
        if self.shortages.get(&stripe).is_some_and(|entry| !entry.was_live_here && live_indices(held).next().is_some())
        {
            self.agenda.add(stripe, context.now, AssessmentCause::Search);
        }
    }

    /// Records a node's store lineage. A new one means that the node has lost shards.
    pub(crate) fn record_lineage(&mut self, context: &RepairContext<'_>, node: NodeId, lineage: &Bytes) {
        // The lineage's first half identifies the disk, and only a change there lowers the node's score. The second
        // half changes with each loss while the node runs, and changes back at the next restart, so one loss would
        // count twice.
        let disk = &lineage[..lineage.len().div_ceil(2)];
        let is_same_disk = self.locations.lineage(&node).is_some_and(|before| before.starts_with(disk));
        if context.view.up.get(&node).is_some_and(|since| self.locations.record_lineage(node, *since, lineage)) {
            tracing::info!(node = %node.short(), "a node has lost what it had: its stripes are asked about");
            if !is_same_disk {
                context.scores.record_loss(node);
            }
        }
    }

    /// Returns the stripe after which the next pass begins, if the last one has reached its limit.
    #[must_use]
    pub(crate) fn resume(&self) -> Option<StripeId> {
        self.pass.resume
    }

    /// Begins a pass. Returns whether a node has arrived, gained space or left the ring, any of which may unblock
    /// repairs that were stuck.
    pub(crate) fn begin_pass(&mut self, context: &RepairContext<'_>) -> bool {
        // A node whose exclusion ends counts as an arrival, since its shards were ignored.
        let up = &context.view.up.keys().copied().collect::<BTreeSet<_>>() - &context.scores.excluded();
        let arrived = if self.up.is_empty() { BTreeSet::new() } else { &up - &self.up };
        let gone = &self.up - &up;

        let has_gained_space =
            up.iter().any(|node| context.view.table.takes_shards(node) && !self.view.table.takes_shards(node));
        let has_shrunk = self.view.ring.nodes().iter().any(|node| !context.view.ring.contains(node));
        let may_help = context.refusals.forget_improved(&context.view.table, context.now)
            || has_gained_space
            || has_shrunk
            || !arrived.is_empty();
        for (stripe, shortage) in &mut self.shortages {
            if may_help {
                shortage.retry = None;
            }
            if may_help || gone.iter().any(|node| self.locations.holds(node, stripe)) {
                shortage.recheck = context.now;
            }
        }

        let has_membership_changed = !arrived.is_empty() || !gone.is_empty();
        self.window.begin(context, has_membership_changed);
        self.window.takers = up.iter().copied().filter(|node| context.view.table.takes_shards(node)).collect();
        self.arrivals.extend(arrived);
        self.refresh.next(context.now, context.config.lost_after, context.config.survey_interval);
        self.view = context.view.clone();
        self.up = up;
        self.pass = Pass::default();
        may_help
    }

    /// Visits one stripe in a pass: counts it from the cached locations, or puts it on the agenda if they are out of
    /// date.
    pub(crate) fn visit(&mut self, context: &RepairContext<'_>, stripe: StripeId) {
        self.pass.held += 1;
        let has_new_home = self.recheck_new_homes(&context.view, &stripe);
        let shortage = self.shortages.get(&stripe);
        // The stripe's cached summary, if it can still be trusted.
        let known = match shortage {
            Some(_) if self.is_unsettled(&context.view, &stripe) => None,
            Some(shortage) => (shortage.recheck > context.now).then_some(shortage.summary),
            None => self.locations.summarize(&stripe, context.config.repair_lazy_after, context.now),
        };

        // A fallback node must assess its stripes periodically like their leader, as no other node will send its shard
        // home.
        let is_fallback = |scheme| !homes(&context.view.ring, &stripe, scheme).contains(&context.view.me);
        let is_relied_on = || {
            known.is_some_and(|known| known.first == context.view.me)
                || self.locations.scheme(&stripe).is_some_and(is_fallback)
        };
        let is_due = context.leaving || self.refresh.has(&stripe, is_relied_on);
        let is_unreadable = |shortage: &Shortage| shortage.summary.condition >= StripeCondition::Unreadable;
        let cause = match shortage {
            Some(shortage) if is_due || (known.is_none() && is_unreadable(shortage)) => Some(AssessmentCause::Search),
            // Only a stripe that seems healthy is verified. Verifications are slow, because shards are moved after
            // each.
            _ if is_due && (known.is_some() || context.leaving) => Some(AssessmentCause::Verify),
            _ => (known.is_none() || has_new_home).then_some(AssessmentCause::Change),
        };

        if let Some(cause) = cause
            && self.pass.resume.is_none()
        {
            self.agenda.add(stripe, context.now, cause);
            self.pass.pending.insert(stripe);
            self.pass.resume = (self.pass.pending.len() == MAX_ASSESSED_PER_PASS).then_some(stripe);
            return;
        }
        match known {
            Some(known) if known.first == context.view.me => self.count(context, &stripe, known),
            Some(_) => {}
            None => self.pass.counts.unknown += 1,
        }
    }

    /// Marks for a recheck the stripe's homes that have just arrived or become homes, and are not known to hold a shard
    /// of it. Returns whether there are any.
    fn recheck_new_homes(&mut self, view: &View, stripe: &StripeId) -> bool {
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
        self.locations.mark_for_recheck(*stripe, new.iter().copied());
        !new.is_empty()
    }

    /// Adds a stripe that this node leads to the pass's counts.
    fn count(&mut self, context: &RepairContext<'_>, stripe: &StripeId, judgement: StripeSummary) {
        self.pass.counts.count(judgement.condition, judgement.spare);
        if judgement.condition == StripeCondition::Waiting
            && let Some(lack) = self.locations.awaited_deficit(stripe, context.config.repair_lazy_after, context.now)
        {
            self.pass.counts.add_deficit(&lack);
        }
    }

    /// Ends the pass, forgets the stripes that are no longer `held`, and returns the counts of the others.
    pub(crate) fn end_pass(&mut self, held: impl Fn(&StripeId) -> bool) -> StripeCounts {
        // Without a majority nothing was sent home, so the next pass must treat the same homes as new.
        if self.view.has_majority() {
            let unassessed = if self.has_seen_ring(&self.view) { self.unassessed } else { self.pass.held };
            self.unassessed = self.pass.resume.map_or(0, |_| unassessed.saturating_sub(MAX_ASSESSED_PER_PASS));
            self.ring = Some(self.view.ring.clone());
            self.arrivals.clear();
        }

        self.shortages.retain(|stripe, _| held(stripe));
        self.malformed.retain(&held);
        // Purge the cache only once it has grown well beyond the number of local stripes.
        if self.locations.len() > self.pass.held + self.pass.held / 8 + ASSESSMENT_BATCH {
            self.locations.retain(held);
        }
        if self.shortages.keys().all(|stripe| self.locations.lost_count(stripe) == 0) {
            self.locations.losers.clear();
        }

        let mut counts = StripeCounts { malformed: self.malformed.len() as u64, ..self.pass.counts };
        let mut own = StripeCounts::default();
        for lack in self.shortages.values().flat_map(|shortage| &shortage.deficit) {
            counts.add_deficit(lack);
            own.add_deficit(lack);
        }
        // The inventory cannot reveal these three reasons. So assume that the stripes outside the window have the one
        // that is commonest among the assessed stripes.
        let is_hidden = |reason| matches!(reason, Reason::Repairing | Reason::Quota | Reason::Malformed);
        let reasons =
            Reason::ALL.into_iter().zip(own.short).filter(|(entry, short)| is_hidden(*entry) && short.stripes > 0);
        self.window.set_reason(reasons.max_by_key(|(_, short)| short.stripes).map(|(reason, _)| reason));
        counts
    }

    /// Returns the nodes to ask first about a stripe. Their number depends on the scheme, not on the size of the
    /// cluster.
    #[must_use]
    pub(crate) fn nodes_to_ask(
        &self,
        context: &RepairContext<'_>,
        stripe: &StripeId,
        scheme: Scheme,
        cause: AssessmentCause,
    ) -> BTreeSet<NodeId> {
        let doubted = self.locations.nodes_to_recheck(stripe);
        // If the leader has not reported a repair that is long due, it may know of a shard that this node has missed.
        let is_left_to_leader = |entry: &Shortage| entry.stays_due(context) && entry.summary.first != context.view.me;
        let is_overdue =
            self.shortages.get(stripe).is_some_and(is_left_to_leader) && doubted.iter().all(BTreeSet::is_empty);
        let cause = if is_overdue { AssessmentCause::Search } else { cause };

        let mut nodes = match cause {
            _ if cause.searches() => context.nearby(stripe, scheme),
            AssessmentCause::Change if doubted.is_some() => BTreeSet::new(),
            _ => context.likely_holders(stripe, scheme),
        };
        nodes.extend(doubted.into_iter().flatten());
        // A holder may be back before a pass has recorded its lineage.
        nodes.extend(self.locations.away(stripe).filter(|node| context.view.is_up(node)));
        if cause != AssessmentCause::Change {
            nodes.extend(self.locations.reachable(stripe).map(|(_, node)| node));
        }
        if let Some(shortage) = self.shortages.get(stripe) {
            let arrived = context.view.up.iter().filter(|(_, since)| **since > shortage.asked).map(|(node, _)| node);
            nodes.extend(arrived.chain(&self.arrivals));
            // An upload may have reached a node late, or the notification of a repair may have been lost.
            nodes.extend(
                context.likely_holders(stripe, scheme).into_iter().filter(|node| !self.locations.holds(node, stripe)),
            );
        }
        nodes
    }

    /// Returns how many shards a search must find among the nearby nodes, or else it asks all nodes. That is k, but n
    /// if the stripe is not cached, because after the ring has grown the old holders can be anywhere.
    #[must_use]
    pub(crate) fn enough_shards(&self, stripe: &StripeId, scheme: Scheme) -> usize {
        if self.locations.scheme(stripe).is_some() { scheme.k() } else { scheme.n() }
    }

    /// Completes `answers` with the remembered shards of the nodes that were not asked.
    pub(crate) fn fill_in_remembered(&mut self, context: &RepairContext<'_>, answers: &mut CensusBatch) {
        let excluded = context.scores.excluded();
        for (node, lineage) in answers.lineages.iter().filter(|(node, _)| !excluded.contains(node)) {
            if let Some(lineage) = lineage {
                self.record_lineage(context, *node, lineage);
            }
        }
        for ((stripe, census), asked) in answers.stripes.iter_mut().zip(answers.asked.values()) {
            for (index, node) in self.locations.reachable(stripe).filter(|(_, node)| !asked.contains(node)) {
                census.live.entry(node).or_default().insert(index);
            }
        }
    }

    /// Returns the local shards to move after an assessment, each as its stripe, index and move. If this node
    /// `is_full`, it drops redundant copies sooner.
    pub(crate) fn moves(
        &mut self,
        context: &RepairContext<'_>,
        found: &AssessedBatch,
        cause: AssessmentCause,
        is_full: bool,
    ) -> Vec<(StripeId, usize, Surplus)> {
        let mut all = Vec::new();
        for stripe in found.stripes.keys() {
            let moves = found.placement(context, stripe).rebalance(is_full);
            let sends = moves.iter().any(|(_, surplus)| surplus.is_send());
            match cause {
                // Postpone the sends to a verification, which has the lowest priority and asks every holder. Sends take
                // long, and the cache has only one shard per node, so two homes could get the same shard in turn.
                AssessmentCause::Change | AssessmentCause::Search if sends => {
                    self.agenda.add(*stripe, context.now, AssessmentCause::Verify)
                }
                // An assessment before a repair moves nothing. The recheck brings the stripe back in the next pass.
                AssessmentCause::Repair => {
                    self.locations.mark_for_recheck(*stripe, moves.iter().map(|(_, surplus)| surplus.home()))
                }
                _ => all.extend(moves.into_iter().map(|(index, surplus)| (*stripe, index, surplus))),
            }
        }
        self.window.has_found_moves |= !all.is_empty();
        all
    }

    /// Returns the nodes to notify that this one has lost its shards of a stripe: all, if even the scheme is unknown.
    #[must_use]
    pub(crate) fn to_alert(
        &self,
        context: &RepairContext<'_>,
        stripe: &StripeId,
        scheme: Option<Scheme>,
    ) -> BTreeSet<NodeId> {
        let Some(scheme) = scheme.or_else(|| self.locations.scheme(stripe)) else {
            return context.view.others_up().collect();
        };
        let nodes =
            self.locations.reachable(stripe).map(|(_, node)| node).chain(context.likely_holders(stripe, scheme));
        nodes.filter(|node| *node != context.view.me && context.view.is_up(node)).collect()
    }
}

/// Returns the peers that have restarted between two views. Gossip misses a quick restart, which may be on another
/// disk.
fn restarted(before: &View, now: &View) -> impl Iterator<Item = NodeId> {
    let records = now.table.records().filter(|record| record.node() != now.me);
    let newer = records
        .filter(|record| before.table.record(&record.node()).is_some_and(|old| old.start_count < record.start_count));
    newer.map(|record| record.node())
}

fn homes(ring: &Ring, stripe: &StripeId, scheme: Scheme) -> Vec<NodeId> {
    ring.stripe_preference_list(stripe, scheme).take(scheme.n())
}
