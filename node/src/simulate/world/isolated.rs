//! Isolates one stripe of a simulated cluster (`World`), so that `simulate::rare` can cheaply simulate many random
//! futures for it. The isolated world keeps the nodes and the ring, but none of the other stripes.

use std::collections::{BTreeSet, BinaryHeap};

use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;

use super::{Churn, DAY, Event, File, Reverse, SimNode, SimulationReport, Stripe, World, node_index_of};

/// The smallest fraction of the nodes' repair bandwidth (*budget*) that is left for an isolated stripe.
const MIN_BUDGET_FRACTION: f64 = 0.01;

/// The index of the only stripe in an isolated world.
const ISOLATED_STRIPE: usize = 0;

/// A ring is small if it has fewer than this many nodes for each shard of a stripe.
const SMALL_RING_NODES_PER_SHARD: usize = 2;

impl World<'_> {
    /// Returns a copy of the world with only this stripe.
    ///
    /// The other stripes' repairs keep the share of the budget that they have used so far. If that is a quarter, this
    /// stripe is repaired with the remaining three quarters. A large ring is frozen to save time. A small one goes on
    /// changing, because there a repair may need the nodes that replace dead ones.
    pub(crate) fn isolate(&self, stripe_index: usize) -> Self {
        // `repaired` is still the total of the bytes that repair has moved.
        let SimulationReport { repaired, .. } = self.report;
        let total_budget = self.model.repair_bytes_per_second as f64 * self.now as f64 * self.member_count() as f64;
        let budget_used_fraction = repaired / total_budget.max(1.0);
        let stripe = Stripe {
            unreadable_since: None,
            next_assessment: None,
            is_repair_queued: false,
            ..self.stripes[stripe_index].clone()
        };
        let nodes = self.nodes.iter().map(|node| SimNode {
            held_stripes: Vec::new(),
            job: None,
            queue: BTreeSet::new(),
            ..*node
        });
        let is_small = self.member_count() < SMALL_RING_NODES_PER_SHARD * self.model.scheme.n();
        // Of the pending events, keep only those in which a new node replaces a dead one.
        let replacements = self.events.iter().filter(|Reverse((_, _, event))| matches!(event, Event::Replace(_)));
        let mut world = Self {
            model: self.model,
            rng: self.rng.clone(),
            events: BinaryHeap::from_iter(replacements.cloned()),
            nodes: nodes.collect(),
            ring: self.ring.clone(),
            up_nodes_on_ring: self.up_nodes_on_ring.clone(),
            // Only the daily update of the ring needs the list of its nodes.
            ring_members: if is_small { self.ring_members.clone() } else { Vec::new() },
            stripes: Vec::new(),
            files: vec![File::default()],
            // Each simulated stripe stands for this many real ones. Raising that slows its repair as a smaller budget
            // would.
            real_stripes_per_sample: self.real_stripes_per_sample
                / (1.0 - budget_used_fraction).max(MIN_BUDGET_FRACTION),
            report: SimulationReport::default(),
            first_losses: Vec::new(),
            ..*self
        };
        for shard in &stripe.shards {
            world.nodes[shard.node].held_stripes.push(ISOLATED_STRIPE);
        }
        world.stripes.push(stripe);
        world.update_stripe(ISOLATED_STRIPE);
        // The daily event updates the ring.
        if is_small {
            world.schedule(self.now.next_multiple_of(DAY), Event::Day);
        }
        world
    }

    /// Returns a copy of an isolated stripe's world with new random times at which nodes go away, come back and die.
    /// Drawing these times afresh does not change their distributions, which are memoryless.
    ///
    /// The `holders` die `speedup` times as fast as the other nodes. That is a deliberate bias (importance sampling),
    /// which the caller corrects by weighting the outcome.
    pub(crate) fn redraw(&self, seed: u64, holders: &BTreeSet<usize>, speedup: f64) -> Self {
        let mut world = self.clone();
        world.rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        // `Toggle` is the event in which a node goes away or comes back.
        world.events.retain(|Reverse((_, _, event))| !matches!(event, Event::Toggle(_) | Event::Death(_)));
        // `estimate_rare_loss` refuses a trace, so the churn is always random here.
        let Churn::Random { lifetime, .. } = &self.model.churn else { return world };
        // Only nearby nodes matter to the stripe.
        let mut nearby_nodes: BTreeSet<usize> =
            self.preference_lists(ISOLATED_STRIPE).iter().flatten().map(node_index_of).collect();
        nearby_nodes.extend(holders);
        for node_index in nearby_nodes.into_iter().filter(|node_index| self.nodes[*node_index].died_at.is_none()) {
            world.schedule_toggle(node_index);
            if let Some(lifetime) = lifetime {
                let speedup = if holders.contains(&node_index) { speedup } else { 1.0 };
                world.schedule_death(node_index, lifetime.as_secs_f64() / speedup);
            }
        }
        world
    }

    /// Returns how many shards of the isolated stripe are permanently lost.
    pub(crate) fn lost_shards(&self) -> usize {
        self.stripes[ISOLATED_STRIPE].lost_shards
    }

    /// Returns the isolated stripe's holders that have not died.
    pub(crate) fn holders(&self) -> BTreeSet<usize> {
        let shards = self.stripes[ISOLATED_STRIPE].shards.iter().map(|shard| shard.node);
        shards.filter(|node| self.nodes[*node].died_at.is_none()).collect()
    }
}
