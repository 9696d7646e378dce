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

impl ClusterModel {
    /// Estimates the probability of losing a stripe within a year, however small. Uses all cores for a few minutes.
    ///
    /// # Errors
    /// Fails like `run`. Also fails if nodes follow a trace, which cannot be resampled, never die, or lose shards
    /// silently.
    pub fn estimate_rare_loss(&self) -> Result<RareLossEstimate, ModelError> {
        self.estimate_rare_loss_with(CONTINUATIONS)
    }

    /// Like `estimate_rare_loss`, with this many continuations per step.
    pub(super) fn estimate_rare_loss_with(&self, continuations: usize) -> Result<RareLossEstimate, ModelError> {
        self.check()?;
        let (Churn::Random { lifetime: Some(lifetime), .. }, None) = (&self.churn, self.silent_loss_after) else {
            return Err(ModelError::NoChance);
        };
        let next = AtomicU64::new(0);
        let found = Mutex::new(Vec::new());
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
        std::thread::scope(|scope| {
            for _ in 0..cores.min(ESTIMATES) {
                scope.spawn(|| {
                    while let number @ 0..ESTIMATES = next.fetch_add(1, Ordering::Relaxed) {
                        let model = ClusterModel {
                            seed: self.seed.wrapping_mul(ESTIMATES).wrapping_add(number),
                            ..self.clone()
                        };
                        let lost = estimate(&model, *lifetime, continuations) * YEAR / model.time.as_secs_f64();
                        found.lock().unwrap_or_else(PoisonError::into_inner).push(lost);
                    }
                });
            }
        });
        let mut estimates = found.into_inner().unwrap_or_else(PoisonError::into_inner);
        estimates.sort_by(f64::total_cmp);
        Ok(RareLossEstimate { estimates })
    }
}

/// Returns how many times a stripe is lost in the model's time, on average. `lifetime` is a node's mean time to death.
fn estimate(model: &ClusterModel, lifetime: Duration, continuations: usize) -> f64 {
    let mut rng = StdRng::seed_from_u64(model.seed);
    let max_samples = (MEMORY_LIMIT / (BYTES_PER_NODE * model.nodes)).clamp(MIN_SAMPLES, continuations);
    // `struck` holds the samples that have lost `gone` shards, and `lost` is how often a stripe gets that far.
    let (mut struck, mut lost, repaired_in) = first_step(model, max_samples, &mut rng);
    let rate = 1.0 / lifetime.as_secs_f64();
    let negligible = RareLossEstimate::NEGLIGIBLE * model.time.as_secs_f64() / YEAR;

    for gone in 1..=model.scheme.m() {
        // Further steps can only lower the probability.
        if lost < negligible {
            break;
        }
        // Speed deaths up so that the next one comes about when repair finishes.
        let speedup = (1.0 / ((model.scheme.n() - gone) as f64 * rate * repaired_in)).max(1.0);
        let weights: f64 = struck.iter().map(|struck| struck.weight).sum();
        let mut next_samples = Vec::new();
        let mut sum = 0.0;
        for _ in 0..continuations {
            // Draw a sample in proportion to its weight.
            let mut draw = rng.random_range(0.0..1.0) * weights;
            let chosen = struck.iter().find(|struck| {
                draw -= struck.weight;
                draw <= 0.0
            });
            let Some(from) = chosen.or(struck.last()) else { return 0.0 };
            if let Some(sample) = from.resample(gone, rng.random(), speedup, rate) {
                sum += sample.weight;
                if next_samples.len() < max_samples {
                    next_samples.push(sample);
                }
            }
        }
        lost *= sum / continuations as f64;
        struck = next_samples;
    }
    lost
}

/// Runs the model once. Returns a sample of the moments when a stripe lost its first shard, how often that happens per
/// stripe in the model's time, and the median seconds until repair.
fn first_step<'a>(model: &'a ClusterModel, max_samples: usize, rng: &mut StdRng) -> (Vec<Sample<'a>>, f64, f64) {
    let mut world = World::new(model);
    let mut kept = Vec::new();
    let mut count = 0;
    let time = model.time.as_secs_f64();
    let mut passed = time;
    world.begin();
    while world.step() {
        if model.budget > 0 && count >= FIRST_LOSSES && world.now() >= WARM_UP {
            passed = world.now() as f64;
            break;
        }
        for stripe in world.first_losses() {
            count += 1;
            // Reservoir sampling.
            let slot = if kept.len() < max_samples { kept.len() } else { rng.random_range(0..count) };
            if slot < max_samples {
                let struck = Sample { world: world.isolate(*stripe), weight: 1.0 };
                match kept.get_mut(slot) {
                    Some(other) => *other = struck,
                    None => kept.push(struck),
                }
            }
        }
    }
    let times = world.finish().repair_times;
    let repaired_in = if times.is_empty() { time } else { model.repair_lazy_after.as_secs_f64() + times.quantile(0.5) };
    (kept, count as f64 / (model.files * model.stripes) as f64 * time / passed, repaired_in)
}

impl<'a> Sample<'a> {
    /// Runs a continuation until the stripe has lost more than `gone` shards. Returns `None` if it is repaired first or
    /// the time is up. Holders die at `speedup` times `rate`, which is per second.
    fn resample(&self, gone: usize, seed: u64, speedup: f64, rate: f64) -> Option<Sample<'a>> {
        let began = self.world.now();
        let holders = self.world.holders();
        let mut world = self.world.redraw(seed, &holders, speedup);
        // It may have lost two at once.
        while world.lost_shards() <= gone {
            if !world.step() || world.lost_shards() == 0 {
                return None;
            }
        }
        let ends = || holders.iter().map(|node| world.died_at(*node));
        let lived: u64 = ends().map(|end| end.unwrap_or(world.now()) - began).sum();
        let died = ends().flatten().count();
        // The likelihood ratio of these deaths: at the true rate against the raised one.
        let weight = ((speedup - 1.0) * rate * lived as f64 - died as f64 * speedup.ln()).exp();
        Some(Sample { world, weight })
    }
}
