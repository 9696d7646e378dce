//! Simulates repairs, with the same planner as real nodes.
//!
//! An *assessment* plans a stripe's repair, and queues it on the stripe's *leader*, its first reachable holder. Each
//! node runs one repair (*job*) at a time, at the model's `repair_bytes_per_second`. Only a sample of the stripes is
//! simulated, so each stands for `real_stripes_per_sample` real ones. Times are seconds since the start, and nodes and
//! stripes are identified by their index in the `World`.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::NodeId;

use super::{Event, RunningRepair, SURVEY_INTERVAL, Shard, World, node_index_of};
use crate::repair::policy::grace;
use crate::repair::policy::plan::{RepairPlan, RepairStep, StripeFacts, plan};

/// For a stripe of n shards, a plan considers the first 3n nodes of the preference list, plus this many.
const EXTRA_CANDIDATES: usize = 16;

impl World<'_> {
    /// Plans a stripe's repair if it is due, and queues it on the leader. Does nothing if the event was superseded.
    pub(super) fn assess(&mut self, stripe_index: usize) {
        let stripe = &mut self.stripes[stripe_index];
        if stripe.next_assessment != Some(self.now) {
            return;
        }
        stripe.next_assessment = None;
        // This sets `next_assessment` anew, which `is_repair_due` reads.
        self.update_stripe(stripe_index);
        if !is_repair_due(self, stripe_index) {
            return;
        }
        let plan = self.plan(stripe_index);
        let leader = if plan.steps.is_empty() { None } else { plan.leaders.first() };
        let Some(leader) = leader.map(node_index_of) else {
            // Nothing can be done until a node comes or goes, so replace the assessment that `update_stripe` has just
            // scheduled by a much later one.
            self.stripes[stripe_index].next_assessment = None;
            self.schedule_assessment(stripe_index, self.now + grace::MAX_RECHECK_INTERVAL.as_secs());
            return;
        };
        self.stripes[stripe_index].is_repair_queued = true;
        // The queue is sorted, so the stripe with the fewest reachable shards is repaired first.
        self.nodes[leader].queue.insert((plan.reachable, stripe_index));
        self.start_next_job(leader, Some((stripe_index, plan.steps)));
    }

    /// Starts an idle node's next job, and skips queued stripes that cannot be repaired. `planned` may have a stripe
    /// and its steps, to save planning it again.
    fn start_next_job(&mut self, leader: usize, mut planned: Option<(usize, Vec<RepairStep>)>) {
        while self.nodes[leader].job.is_none()
            && let Some((_, stripe)) = self.nodes[leader].queue.pop_first()
        {
            let steps = match planned.take() {
                Some((planned_stripe, steps)) if planned_stripe == stripe => steps,
                _ => self.plan(stripe).steps,
            };
            let rebuilt_count = steps.iter().filter(|step| matches!(step, RepairStep::Rebuild { .. })).count();
            // The plan trusts the claims of holders that have silently lost their shards. So it may have a rebuild
            // although the stripe is really unreadable, and that rebuild fails.
            let would_rebuild_fail = rebuilt_count > 0 && self.stripes[stripe].unreadable_since.is_some();
            if steps.is_empty() || would_rebuild_fail {
                self.stripes[stripe].is_repair_queued = false;
                self.update_stripe(stripe);
                continue;
            }

            let local_shard_count = self.stripes[stripe].shards.iter().filter(|shard| shard.node == leader).count();
            // Reviving from the trash moves no bytes.
            let fetched_count =
                if rebuilt_count > 0 { self.model.scheme.k().saturating_sub(local_shard_count) } else { 0 };
            let bytes = (fetched_count + rebuilt_count) as f64 * self.shard_bytes();
            self.bytes_moved_today += bytes;
            self.report.repaired += bytes;
            // A sampled stripe represents many, whose repairs are shared among the nodes. With 100 nodes and 4 jobs,
            // each job has the bandwidth of 25 nodes. But it cannot use more nodes than it represents stripes.
            self.busy_nodes += 1;
            let working_nodes =
                (self.ring_members.len() as f64 / self.busy_nodes as f64).min(self.real_stripes_per_sample).max(1.0);
            let seconds = bytes / working_nodes / self.model.repair_bytes_per_second as f64;
            let until = self.now + seconds.ceil().max(1.0) as u64;
            self.nodes[leader].job = Some(RunningRepair { stripe, steps, until });
            self.schedule(until, Event::Done(leader));
        }
    }

    /// Returns the bytes that one sampled shard represents.
    pub(super) fn shard_bytes(&self) -> f64 {
        self.model.shard_len() as f64 * self.real_stripes_per_sample
    }

    /// Places the shards of a node's finished repair, and starts its next one.
    pub(super) fn finish_job(&mut self, leader: usize) {
        let now = self.now;
        // Ignore the event if the node has gone down since, and so has dropped this job.
        let Some(job) = self.nodes[leader].job.take_if(|job| job.until == now) else { return };
        self.busy_nodes -= 1;
        let lacked_shards_since = self.stripes[job.stripe].lacking_since;
        for step in job.steps {
            match step {
                RepairStep::Revive { node, index } => self.add_shard(job.stripe, node_index_of(&node), index),
                RepairStep::Rebuild { index, targets } => {
                    let target =
                        targets.iter().map(node_index_of).find(|node| self.nodes[*node].is_up && self.has_space(*node));
                    if let Some(node) = target {
                        self.add_shard(job.stripe, node, index);
                    }
                }
            }
        }
        self.stripes[job.stripe].is_repair_queued = false;
        self.update_stripe(job.stripe);
        let is_repaired = self.stripes[job.stripe].lacking_since.is_none();
        if is_repaired && let Some(since) = lacked_shards_since {
            self.report.repair_times.count(now - since);
        }
        self.start_next_job(leader, None);
    }

    /// Gives a node a shard, or revives it from the node's trash.
    pub(super) fn add_shard(&mut self, stripe: usize, node: usize, index: usize) {
        let shards = &mut self.stripes[stripe].shards;
        if let Some(existing) = shards.iter_mut().find(|shard| (shard.node, shard.index) == (node, index)) {
            existing.trash_expires_at = None;
            return;
        }
        if !shards.iter().any(|other| other.node == node) {
            self.nodes[node].held_stripes.push(stripe);
        }
        shards.push(Shard { node, index, trash_expires_at: None });
    }

    /// Deletes a stripe's expired trash, and its shards on dead nodes that repair can no longer be waiting for.
    pub(super) fn empty_trash(&mut self, stripe: usize) {
        let now = self.now;
        let shards = &mut self.stripes[stripe].shards;
        let previous_holders: Vec<usize> = shards.iter().map(|shard| shard.node).collect();
        let longest_wait = self.model.repair_lazy_after.as_secs();
        let is_given_up = |node: usize| self.nodes[node].died_at.is_some_and(|died_at| died_at + longest_wait <= now);
        shards.retain(|shard| shard.trash_expires_at.is_none_or(|until| until > now) && !is_given_up(shard.node));
        for node in previous_holders {
            if !self.stripes[stripe].shards.iter().any(|shard| shard.node == node) {
                self.nodes[node].held_stripes.retain(|held| *held != stripe);
            }
        }
    }

    fn plan(&self, stripe_index: usize) -> RepairPlan {
        self.with_facts(stripe_index, plan)
    }

    /// Returns the start of a stripe's preference list: over all nodes, and over those that are up.
    pub(super) fn preference_lists(&self, stripe_index: usize) -> [Vec<NodeId>; 2] {
        let scheme = self.model.scheme;
        let preference_list = self.ring.stripe_preference_list(&self.stripes[stripe_index].id, scheme);
        [preference_list, preference_list.among(&self.up_nodes_on_ring)]
            .map(|preference_list| preference_list.take(3 * scheme.n() + EXTRA_CANDIDATES))
    }

    /// Calls `use_facts` with the facts that polling the nodes would give.
    pub(super) fn with_facts<T>(&self, stripe_index: usize, use_facts: impl FnOnce(&StripeFacts<'_>) -> T) -> T {
        let stripe = &self.stripes[stripe_index];
        let scheme = self.model.scheme;
        let [preference_list, mut rebuild_targets] = self.preference_lists(stripe_index);
        // The planner needs to know only these nodes as up: those early in either list, and the holders.
        let preferred_up = preference_list.iter().filter(|node| self.nodes[node_index_of(node)].is_up);
        let mut up: BTreeSet<NodeId> = preferred_up.chain(&rebuild_targets).copied().collect();
        rebuild_targets.retain(|node| self.has_space(node_index_of(node)));
        let mut live: BTreeMap<NodeId, BTreeSet<usize>> = BTreeMap::new();
        let mut trash: BTreeMap<NodeId, BTreeSet<usize>> = BTreeMap::new();
        // This is a bit set of the shards that are up and not in the trash.
        let mut reachable_indices = 0_u128;
        for shard in stripe.shards.iter().filter(|shard| self.nodes[shard.node].is_up) {
            let node = self.nodes[shard.node].id;
            up.insert(node);
            reachable_indices |= u128::from(!shard.is_in_trash()) << shard.index;
            let held = if shard.is_in_trash() { &mut trash } else { &mut live };
            held.entry(node).or_default().insert(shard.index);
        }
        let absent = self.shards_on_absent_nodes(stripe_index, reachable_indices);
        // The simulation has no evicted nodes and no unfinished uploads.
        let evicted = BTreeMap::new();
        use_facts(&StripeFacts {
            scheme,
            preference_list: &preference_list,
            rebuild_targets: &rebuild_targets,
            up: &up,
            live: &live,
            absent: &absent,
            trash: &trash,
            uncounted: &evicted,
            was_ever_readable: true,
        })
    }

    /// Returns the shards on nodes that are down and that repair still waits for, except those in the bit set
    /// `reachable_indices`. A dead node looks temporarily absent too.
    fn shards_on_absent_nodes(
        &self,
        stripe_index: usize,
        reachable_indices: u128,
    ) -> BTreeMap<NodeId, BTreeSet<usize>> {
        let wait_seconds = self.absence_grace(stripe_index);
        let mut absent: BTreeMap<NodeId, BTreeSet<usize>> = BTreeMap::new();
        for shard in &self.stripes[stripe_index].shards {
            let node = &self.nodes[shard.node];
            let is_awaited = !node.is_up && self.now < node.state_since + wait_seconds;
            let is_reachable_elsewhere = reachable_indices >> shard.index & 1 == 1;
            if !shard.is_in_trash() && is_awaited && !is_reachable_elsewhere {
                absent.entry(node.id).or_default().insert(shard.index);
            }
        }
        absent
    }
}

/// Returns whether a stripe that was just updated lacks shards, and repair has waited long enough for them.
fn is_repair_due(world: &World<'_>, stripe_index: usize) -> bool {
    let stripe = &world.stripes[stripe_index];
    // `update_stripe` schedules the next assessment for the end of the wait, but at least `SURVEY_INTERVAL` ahead. So
    // any later time means that repair is still waiting.
    let is_waiting = stripe.next_assessment.is_some_and(|scheduled| scheduled > world.now + SURVEY_INTERVAL);
    stripe.lacking_since.is_some() && !stripe.is_lost && !stripe.is_repair_queued && !is_waiting
}
