//! Isolates one stripe of a simulated cluster (`World`), so that the estimate of rare losses can cheaply simulate many
//! random futures for it. In the isolated world, that stripe has the number 0.

use std::collections::{BTreeSet, BinaryHeap};

use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;

use super::{Churn, DAY, Event, File, Reverse, SimNode, SimulationReport, Stripe, World, number_of};

/// The smallest fraction of the nodes' repair bandwidth (*budget*) that is left for an isolated stripe.
const MIN_BUDGET_FRACTION: f64 = 0.01;

impl World<'_> {
    /// Returns a copy of the world with only this stripe. The other stripes' repairs keep the share of the budget that
    /// they have used so far. Only a small ring continues to change, because there a repair may need the new nodes.
    pub(crate) fn isolate(&self, number: usize) -> Self {
        let SimulationReport { repaired, .. } = self.report;
        let busy = repaired / (self.model.budget as f64 * self.now as f64 * self.members() as f64).max(1.0);
        let stripe =
            Stripe { unreadable_since: None, next_assessment: None, taken: false, ..self.stripes[number].clone() };
        let nodes =
            self.nodes.iter().map(|node| SimNode { held: Vec::new(), job: None, queue: BTreeSet::new(), ..*node });
        let is_small = self.members() < 2 * self.model.scheme.n();
        let replacements = self.events.iter().filter(|Reverse((_, _, event))| matches!(event, Event::Replace));
        let mut world = Self {
            model: self.model,
            rng: self.rng.clone(),
            events: BinaryHeap::from_iter(replacements.cloned()),
            nodes: nodes.collect(),
            ring: self.ring.clone(),
            present: self.present.clone(),
            on_ring: if is_small { self.on_ring.clone() } else { Vec::new() },
            stripes: Vec::new(),
            files: vec![File::default()],
            // A smaller budget is modelled as more bytes per shard.
            scale: self.scale / (1.0 - busy).max(MIN_BUDGET_FRACTION),
            report: SimulationReport::default(),
            first_losses: Vec::new(),
            ..*self
        };
        for shard in &stripe.shards {
            world.nodes[shard.node].held.push(0);
        }
        world.stripes.push(stripe);
        world.update_stripe(0);
        if is_small {
            world.schedule(self.now.next_multiple_of(DAY), Event::Day);
        }
        world
    }

    /// Returns a copy of an isolated stripe's world in which arrivals, absences and deaths are redrawn. This adds no
    /// bias, since their distributions are memoryless. The `holders` die `speedup` times as fast as the other nodes.
    pub(crate) fn redraw(&self, seed: u64, holders: &BTreeSet<usize>, speedup: f64) -> Self {
        let mut world = self.clone();
        world.rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        world.events.retain(|Reverse((_, _, event))| !matches!(event, Event::Toggle(_) | Event::Death(_)));
        let Churn::Random { lifetime, .. } = &self.model.churn else { return world };
        // Only nearby nodes matter to the stripe.
        let mut near: BTreeSet<usize> = self.preference_lists(0).iter().flatten().map(number_of).collect();
        near.extend(holders);
        for number in near.into_iter().filter(|number| self.nodes[*number].died_at.is_none()) {
            world.schedule_toggle(number);
            if let Some(lifetime) = lifetime {
                let speedup = if holders.contains(&number) { speedup } else { 1.0 };
                world.schedule_death(number, lifetime.as_secs_f64() / speedup);
            }
        }
        world
    }

    /// Returns how many shards of the isolated stripe are permanently lost.
    pub(crate) fn lost_shards(&self) -> usize {
        self.stripes[0].lost_shards
    }

    /// Returns the isolated stripe's holders that have not died.
    pub(crate) fn holders(&self) -> BTreeSet<usize> {
        let shards = self.stripes[0].shards.iter().map(|shard| shard.node);
        shards.filter(|node| self.nodes[*node].died_at.is_none()).collect()
    }
}
