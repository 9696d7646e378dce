//! Repair's state, and what it decides from that: which stripes to assess, which nodes to ask, and what to rebuild.
//!
//! The survey task, which drives repair, feeds in a `RepairContext` and the peers' answers. The ledger sends nothing
//! and reads no clock. `pass` picks the stripes to assess, and `assess` evaluates the answers.
//!
//! - A *pass* visits all local stripes, and counts them by their condition.
//! - An *assessment* asks peers which shards of a stripe they hold. The *agenda* schedules assessments, each with a
//!   *cause* that decides whom to ask. `Change` asks only the nodes whose shards may have changed, `Verify` all
//!   holders, and `Search` further nearby nodes too. `Repair` is the last check before a rebuild.
//! - A *short* stripe lacks shards, and its *deficit* says how many bytes and why. Its *leader*, the first reachable
//!   holder in preference order, repairs and counts it.
//! - Millions of stripes may need work, so only a bounded *window* of them is tracked individually. The `window` module
//!   chooses them, and keeps estimated totals for the rest.
//! - A *view* is a snapshot of the members, the ring, and which nodes are up.
//! - A *lineage* is an id of a node's store that changes whenever shards may have been lost.
//! - An *excluded* node has failed so many audits that its claims do not count.

mod assess;
mod pass;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::placement::ring::Ring;
use potluck_proto::stripe::Scheme;
use tokio::time::Instant;

pub(crate) use self::assess::RepairOutcome;
use self::assess::Shortage;
pub(crate) use self::window::InventoriedStripe;
use self::window::Window;
use super::agenda::{ASSESSMENT_BATCH, Agenda, AssessmentCause};
use super::census::{CensusBatch, NodesByStripe, live_indices};
use super::context::RepairContext;
use super::counts::StripeCounts;
use super::locations::LocationCache;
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
    pass_view: Arc<View>,
    /// The view with which `locations` was last updated.
    locations_view: Arc<View>,
    /// The nodes that were up and not excluded at the beginning of the latest pass.
    up: BTreeSet<NodeId>,
    /// The ring of the last pass in which this node reached a majority, and so could move shards.
    balanced_ring: Option<Arc<Ring>>,
    /// The nodes that have come up since that pass.
    arrivals: BTreeSet<NodeId>,
    /// An upper bound on the stripes that still wait for their first assessment with that ring.
    unassessed_count: usize,
    /// Chooses which of the stripes that need work are tracked here.
    window: Window,
    pass: Pass,
}

/// The state of the current pass.
#[derive(Default)]
struct Pass {
    counts: StripeCounts,
    /// The number of stripes visited.
    visited_count: usize,
    /// Stripes that are counted when their answers are in.
    pending: BTreeSet<StripeId>,
    /// The last stripe that was put on the agenda, if the pass has reached its limit.
    resume_after: Option<StripeId>,
}

impl RepairLedger {
    /// Creates the ledger of a node that has just started.
    #[must_use]
    pub(crate) fn new(pass_view: Arc<View>) -> Self {
        Self {
            agenda: Agenda::default(),
            queue: RepairQueue::new(pass_view.me),
            locations: LocationCache::default(),
            shortages: BTreeMap::new(),
            malformed: BTreeSet::new(),
            refresh: Refresh::default(),
            locations_view: pass_view.clone(),
            pass_view,
            up: BTreeSet::new(),
            balanced_ring: None,
            arrivals: BTreeSet::new(),
            unassessed_count: 0,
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
    pub(crate) fn is_rebalanced(&self, view: &View) -> bool {
        self.has_seen_ring(view)
            && self.unassessed_count == 0
            && self.queue.is_empty()
            && !self.window.has_pending_moves()
    }

    /// Returns whether the window has left out stripes that need work, and the repair queue is empty again.
    pub(crate) fn can_refill_window(&self) -> bool {
        (self.window.has_pending_moves() || self.window.has_pending_repairs()) && self.queue.is_empty()
    }

    /// Returns whether no stripe needs an assessment or a repair, unless something changes.
    pub(crate) fn is_idle(&self, now: Instant) -> bool {
        let has_backlog = self.pass.resume_after.is_some() || !self.queue.is_empty() || self.agenda.next().is_some();
        let has_open_questions = self.pass.counts.unknown > 0 || self.locations.has_rechecks();
        !has_backlog && !has_open_questions && self.shortages.values().all(|shortage| shortage.recheck_at > now)
    }

    /// Returns a batch of the short stripes for which some node has reported a change, or may have more shards.
    pub(crate) fn stripes_to_recheck(&self, view: &View) -> Vec<StripeId> {
        self.shortages
            .keys()
            .filter(|stripe| self.needs_recheck(view, stripe))
            .take(ASSESSMENT_BATCH)
            .copied()
            .collect()
    }

    /// Returns how many stripes in the ledger lack shards.
    pub(crate) fn short_count(&self) -> usize {
        self.shortages.len()
    }

    /// Summarises the remaining work. `shards` is the number of live shards in the store, and `is_interim` marks
    /// figures from the middle of a pass.
    pub(crate) fn progress(&self, context: &RepairContext<'_>, shards: u64, is_interim: bool) -> RepairProgress {
        // The cost of the repairs that are due now, and the nodes whose shards they replace.
        let mut due_bytes = self.window.untracked_repair_cost;
        let mut replaced = BTreeSet::new();
        let readable =
            self.shortages.iter().filter(|(_, shortage)| shortage.summary.condition < StripeCondition::Unreadable);
        for (stripe, shortage) in readable {
            if shortage.is_due() && !self.malformed.contains(stripe) {
                due_bytes += shortage.bytes;
            }
            let given_up = Vec::from_iter(self.locations.holders_to_replace(
                stripe,
                self.absence_grace(context, stripe),
                context.now,
            ));
            // The inventory does not say who had a lost shard, so name all nodes that have recently lost shards.
            if given_up.is_empty() && self.locations.lost_count(stripe) > 0 {
                replaced.extend(&self.locations.nodes_with_recent_loss);
            }
            replaced.extend(given_up);
        }
        // This also includes the repairs that still wait for their grace period.
        let repair_bytes = self.repair_bytes();
        let is_changing = self.has_short_stripes() || self.locations.has_rechecks();
        RepairProgress { repair_bytes, due_bytes, replaced, is_changing, is_interim, shards, at: context.now }
    }

    /// Returns the cost of the repairs that this node leads, in bytes of the background budget.
    #[must_use]
    pub(crate) fn repair_bytes(&self) -> u64 {
        self.window.untracked_repair_cost + self.shortages.values().map(|shortage| shortage.bytes).sum::<u64>()
    }

    fn has_seen_ring(&self, view: &View) -> bool {
        self.balanced_ring.as_ref().is_some_and(|ring| Arc::ptr_eq(ring, &view.ring))
    }

    /// Returns the number of short stripes that this node leads, so that each counts once in the cluster.
    #[must_use]
    pub(crate) fn led_short_stripe_count(&self) -> usize {
        self.window.untracked_short_count
            + self.shortages.values().filter(|shortage| shortage.summary.leader == self.pass_view.me).count()
    }

    /// Returns whether any stripe lacked shards at its last assessment.
    #[must_use]
    pub(crate) fn has_short_stripes(&self) -> bool {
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
    pub(crate) fn needs_recheck(&self, view: &View, stripe: &StripeId) -> bool {
        let Some(nodes_to_recheck) = self.locations.nodes_to_recheck(stripe) else { return true };
        let is_up = |node: NodeId| view.is_up(&node);
        self.locations.unreported_holders(stripe).any(is_up)
            || (self.is_short(stripe) && nodes_to_recheck.into_iter().any(is_up))
    }

    /// Applies the current view, and the reports that some nodes' shards have `moved`. Returns the nodes that have come
    /// back. They count as absent until `record_lineage` is called for them.
    pub(crate) fn apply_view(&mut self, context: &RepairContext<'_>, moved: NodesByStripe) -> Vec<NodeId> {
        for (stripe, nodes) in moved {
            self.locations.mark_for_recheck(stripe, nodes);
            self.shortages.entry(stripe).and_modify(|shortage| shortage.recheck_at = context.now);
        }
        let before = std::mem::replace(&mut self.locations_view, context.view.clone());
        for node in restarted(&before, &context.view) {
            self.locations.record_restart(&node, context.now);
            for (stripe, shortage) in &mut self.shortages {
                if self.locations.holds(&node, stripe) {
                    shortage.recheck_at = context.now;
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

    /// Schedules a search if a short stripe had no live shard here, and `visited_count` now has one. A read revives a
    /// shard from the trash without notifying repair.
    pub(crate) fn check_for_revived_shard(
        &mut self,
        context: &RepairContext<'_>,
        stripe: StripeId,
        held: &[ShardInfo],
    ) {
        let had_no_live_shard = self.shortages.get(&stripe).is_some_and(|shortage| !shortage.was_live_here);
        if had_no_live_shard && live_indices(held).next().is_some() {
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
        let Some(up_since) = context.view.up.get(&node) else { return };
        let has_lost_shards = self.locations.record_lineage(node, *up_since, lineage);
        if has_lost_shards {
            tracing::info!(node = %node.short(), "a node has lost what it had: its stripes are asked about");
            if !is_same_disk {
                context.scores.record_loss(node);
            }
        }
    }

    /// Returns the stripe after which the next pass begins, if the last one has reached its limit.
    #[must_use]
    pub(crate) fn resume_after(&self) -> Option<StripeId> {
        self.pass.resume_after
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
        let nodes_to_recheck = self.locations.nodes_to_recheck(stripe);
        // If the leader has not reported a repair that is long due, it may know of a shard that this node has missed.
        let is_left_to_leader =
            |shortage: &Shortage| shortage.is_overdue(context) && shortage.summary.leader != context.view.me;
        let is_overdue = self.shortages.get(stripe).is_some_and(is_left_to_leader)
            && nodes_to_recheck.iter().all(BTreeSet::is_empty);
        let cause = if is_overdue { AssessmentCause::Search } else { cause };

        let mut nodes = match cause {
            _ if cause.searches() => context.nearby(stripe, scheme),
            AssessmentCause::Change if nodes_to_recheck.is_some() => BTreeSet::new(),
            _ => context.likely_holders(stripe, scheme),
        };
        nodes.extend(nodes_to_recheck.into_iter().flatten());
        // A holder may be back before a pass has recorded its lineage.
        nodes.extend(self.locations.absent_holders(stripe).filter(|node| context.view.is_up(node)));
        if cause != AssessmentCause::Change {
            nodes.extend(self.locations.reachable(stripe).map(|(_, node)| node));
        }
        if let Some(shortage) = self.shortages.get(stripe) {
            let arrived =
                context.view.up.iter().filter(|(_, since)| **since > shortage.assessed_at).map(|(node, _)| node);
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
        // Both maps have the same stripes as their keys.
        for ((stripe, census), asked) in answers.stripes.iter_mut().zip(answers.asked.values()) {
            for (index, node) in self.locations.reachable(stripe).filter(|(_, node)| !asked.contains(node)) {
                census.live.entry(node).or_default().insert(index);
            }
        }
    }

    /// Returns the local shards to move after an assessment, each as its stripe, index and move. If this node
    /// `is_full`, it drops redundant copies sooner.
    pub(crate) fn plan_moves(
        &mut self,
        context: &RepairContext<'_>,
        batch: &AssessedBatch,
        cause: AssessmentCause,
        is_full: bool,
    ) -> Vec<(StripeId, usize, Surplus)> {
        let mut all_moves = Vec::new();
        for stripe in batch.stripes.keys() {
            let moves = batch.placement(context, stripe).rebalance(is_full);
            let has_sends = moves.iter().any(|(_, surplus)| surplus.is_send());
            match cause {
                // Postpone the sends to a verification, which has the lowest priority and asks every holder. Sends take
                // long, and the cache has only one shard per node, so two homes could get the same shard in turn.
                AssessmentCause::Change | AssessmentCause::Search if has_sends => {
                    self.agenda.add(*stripe, context.now, AssessmentCause::Verify)
                }
                // An assessment before a repair moves nothing. The recheck brings the stripe back in the next pass.
                AssessmentCause::Repair => {
                    self.locations.mark_for_recheck(*stripe, moves.iter().map(|(_, surplus)| surplus.home()))
                }
                _ => all_moves.extend(moves.into_iter().map(|(index, surplus)| (*stripe, index, surplus))),
            }
        }
        self.window.has_found_moves |= !all_moves.is_empty();
        all_moves
    }

    /// Returns the nodes to notify that this one has lost its shards of a stripe: all, if even the scheme is unknown.
    #[must_use]
    pub(crate) fn nodes_to_alert(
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
