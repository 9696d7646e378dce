//! Estimates the probability of losing a stripe when it is too small to show in a sample.
//!
//! A stripe is lost when it loses shards faster than repair replaces them. Each *step*, the loss of one more shard, is
//! far likelier than the whole chain. So the simulation restarts many times from each step reached, and the fractions
//! that get one step further are multiplied (splitting: Kahn and Harris, 1951). In those *continuations* the holders
//! die faster than in the model, and each outcome is weighted by its likelihood ratio (failure biasing: Lewis and Böhm,
//! 1984).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::world::World;
use super::{Churn, ClusterModel, ModelError};

/// Number of independent estimates. Their spread shows how reliable they are.
const ESTIMATES: u64 = 8;

/// Continuations for each step of an estimate.
const CONTINUATIONS: usize = 3000;

/// The next step starts from as many successful continuations as fit into `MEMORY_LIMIT` bytes, and at least
/// `MIN_SAMPLES`.
const MEMORY_LIMIT: usize = 64 << 20;
const BYTES_PER_NODE: usize = 200;
const MIN_SAMPLES: usize = 16;

/// With repair, the first step ends once stripes have lost their first shard `FIRST_LOSSES` times, and the cluster has
/// run for `WARM_UP` seconds.
const FIRST_LOSSES: usize = 2000;
const WARM_UP: u64 = 60 * 86_400;

/// Seconds in a year of 365.25 days.
const YEAR: f64 = 31_557_600.0;

/// Several independent estimates of the probability that a stripe is lost within a year.
#[derive(Debug, Clone, PartialEq)]
pub struct RareLossEstimate {
    /// The estimates, lowest first. An estimate that found no loss is 0.
    estimates: Vec<f64>,
}

impl RareLossEstimate {
    /// An estimate stops once the yearly probability is known to be below this.
    pub const NEGLIGIBLE: f64 = 1e-18;

    /// Returns the lowest estimate, the mean and the highest. A value below `NEGLIGIBLE` is an upper bound.
    #[must_use]
    pub fn yearly_loss(&self) -> [f64; 3] {
        let first = self.estimates.first().copied();
        let last = self.estimates.last().copied();
        let mean = self.estimates.iter().sum::<f64>() / self.estimates.len().max(1) as f64;
        [first.unwrap_or(0.0), mean, last.unwrap_or(0.0)]
    }
}

/// The state of a simulation with one stripe, which has lost a certain number of shards, and its weight among the other
/// such samples.
struct Sample<'a> {
    world: World<'a>,
    weight: f64,
}

/// What a run of the whole model has found about the stripes that lose their first shard.
struct FirstLosses<'a> {
    /// A random sample of those moments.
    samples: Vec<Sample<'a>>,
    /// How often a stripe loses its first shard in the model's simulated time, on average.
    occurrences: f64,
    /// The typical time from a loss to its repair, including the wait for the absent node.
    repair_seconds: f64,
}

impl ClusterModel {
    /// Estimates the probability of losing a stripe within a year, however small. Uses all cores for a few minutes.
    ///
    /// # Errors
    /// Fails like `run`. The method also needs deaths that are drawn at random, and no silent loss of shards. So it
    /// fails if the nodes follow a trace, if they never die, or if they lose shards silently.
    pub fn estimate_rare_loss(&self) -> Result<RareLossEstimate, ModelError> {
        self.estimate_rare_loss_with(CONTINUATIONS)
    }

    /// Like `estimate_rare_loss`, with this many continuations per step.
    pub(super) fn estimate_rare_loss_with(&self, continuations: usize) -> Result<RareLossEstimate, ModelError> {
        self.check()?;
        let (Churn::Random { lifetime: Some(lifetime), .. }, None) = (&self.churn, self.silent_loss_after) else {
            return Err(ModelError::NeedsRandomDeaths);
        };
        let next_number = AtomicU64::new(0);
        let estimates = Mutex::new(Vec::new());
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
        std::thread::scope(|scope| {
            for _ in 0..cores.min(ESTIMATES) {
                scope.spawn(|| {
                    while let number @ 0..ESTIMATES = next_number.fetch_add(1, Ordering::Relaxed) {
                        let model = ClusterModel {
                            seed: self.seed.wrapping_mul(ESTIMATES).wrapping_add(number),
                            ..self.clone()
                        };
                        let yearly_loss = estimate(&model, *lifetime, continuations) * YEAR / model.time.as_secs_f64();
                        estimates.lock().unwrap_or_else(PoisonError::into_inner).push(yearly_loss);
                    }
                });
            }
        });
        let mut estimates = estimates.into_inner().unwrap_or_else(PoisonError::into_inner);
        estimates.sort_by(f64::total_cmp);
        Ok(RareLossEstimate { estimates })
    }
}

/// Returns how many times a stripe is lost in the model's time, on average. `lifetime` is a node's mean time to death.
fn estimate(model: &ClusterModel, lifetime: Duration, continuations: usize) -> f64 {
    let mut rng = StdRng::seed_from_u64(model.seed);
    let max_samples = (MEMORY_LIMIT / (BYTES_PER_NODE * model.nodes)).clamp(MIN_SAMPLES, continuations);
    // In each step, `samples` have lost `shards_lost` shards, and `occurrences` is how often a stripe gets that far.
    let FirstLosses { mut samples, mut occurrences, repair_seconds } = first_step(model, max_samples, &mut rng);
    let death_rate = 1.0 / lifetime.as_secs_f64();
    let negligible = RareLossEstimate::NEGLIGIBLE * model.time.as_secs_f64() / YEAR;

    for shards_lost in 1..=model.scheme.m() {
        // Further steps can only lower the probability.
        if occurrences < negligible {
            break;
        }
        // Speed deaths up so that the next one comes about when repair finishes.
        let holder_count = model.scheme.n() - shards_lost;
        let speedup = (1.0 / (holder_count as f64 * death_rate * repair_seconds)).max(1.0);
        let total_weight: f64 = samples.iter().map(|sample| sample.weight).sum();
        let mut next_samples = Vec::new();
        let mut reached_weight = 0.0;
        for _ in 0..continuations {
            let Some(start) = draw_by_weight(&samples, total_weight, &mut rng) else { return 0.0 };
            if let Some(sample) = start.run_continuation(shards_lost, rng.random(), speedup, death_rate) {
                reached_weight += sample.weight;
                if next_samples.len() < max_samples {
                    next_samples.push(sample);
                }
            }
        }
        occurrences *= reached_weight / continuations as f64;
        samples = next_samples;
    }
    occurrences
}

/// Draws a sample with a probability in proportion to its weight. Returns `None` if there are none.
fn draw_by_weight<'s, 'a>(samples: &'s [Sample<'a>], total_weight: f64, rng: &mut StdRng) -> Option<&'s Sample<'a>> {
    let mut remaining_weight = rng.random_range(0.0..1.0) * total_weight;
    for sample in samples {
        remaining_weight -= sample.weight;
        if remaining_weight <= 0.0 {
            return Some(sample);
        }
    }
    samples.last()
}

/// Runs the model once, and collects the moments when a stripe lost its first shard.
fn first_step<'a>(model: &'a ClusterModel, max_samples: usize, rng: &mut StdRng) -> FirstLosses<'a> {
    let mut world = World::new(model);
    let mut samples = Vec::new();
    let mut loss_count = 0;
    let model_seconds = model.time.as_secs_f64();
    let mut simulated_seconds = model_seconds;
    let is_repair_on = model.budget > 0;
    world.begin();
    while world.step() {
        if is_repair_on && loss_count >= FIRST_LOSSES && world.now() >= WARM_UP {
            simulated_seconds = world.now() as f64;
            break;
        }
        for stripe in world.first_losses() {
            loss_count += 1;
            // Reservoir sampling.
            let slot = if samples.len() < max_samples { samples.len() } else { rng.random_range(0..loss_count) };
            if slot < max_samples {
                let sample = Sample { world: world.isolate(*stripe), weight: 1.0 };
                match samples.get_mut(slot) {
                    Some(replaced) => *replaced = sample,
                    None => samples.push(sample),
                }
            }
        }
    }
    let repair_times = world.finish().repair_times;
    let repair_seconds = if repair_times.is_empty() {
        model_seconds
    } else {
        model.repair_lazy_after.as_secs_f64() + repair_times.quantile(0.5)
    };
    let stripe_count = model.files * model.stripes;
    let occurrences = loss_count as f64 / stripe_count as f64 * model_seconds / simulated_seconds;
    FirstLosses { samples, occurrences, repair_seconds }
}

impl<'a> Sample<'a> {
    /// Runs a continuation until the stripe has lost more than `shards_lost` shards. Returns `None` if it is repaired
    /// first or the time is up. Holders die at `speedup` times `death_rate`, which is per second.
    fn run_continuation(&self, shards_lost: usize, seed: u64, speedup: f64, death_rate: f64) -> Option<Sample<'a>> {
        let began = self.world.now();
        let holders = self.world.holders();
        let mut world = self.world.redraw(seed, &holders, speedup);
        // It may have lost two at once.
        while world.lost_shards() <= shards_lost {
            if !world.step() || world.lost_shards() == 0 {
                return None;
            }
        }
        let death_times = || holders.iter().map(|node| world.died_at(*node));
        let seconds_lived: u64 = death_times().map(|end| end.unwrap_or(world.now()) - began).sum();
        let death_count = death_times().flatten().count();
        // The likelihood ratio of these deaths: at the true rate against the raised one.
        let weight = ((speedup - 1.0) * death_rate * seconds_lived as f64 - death_count as f64 * speedup.ln()).exp();
        Some(Sample { world, weight })
    }
}
