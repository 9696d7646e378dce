//! Estimates the probability of losing a stripe when it is too small to show in a sample.
//!
//! A stripe is lost when it loses shards faster than repair replaces them. Each single step is far likelier than the
//! whole chain. So the simulation restarts many times from each step reached, and the fractions that get one step
//! further are multiplied (splitting: Kahn and Harris, 1951). In those futures the holders die faster than in the
//! model, and each outcome is weighted by its likelihood ratio (failure biasing: Lewis and Böhm, 1984).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::world::World;
use super::{Churn, Model, ModelError};

/// Number of independent estimates. Their spread shows how reliable they are.
const TRIES: u64 = 8;

/// Futures for each step of an estimate.
const FUTURES: usize = 3000;

/// The next step starts from as many successful futures as fit into `MEMORY` bytes, and at least `KEPT_MIN`.
const MEMORY: usize = 64 << 20;
const BYTES_PER_NODE: usize = 200;
const KEPT_MIN: usize = 16;

/// With repair, the first step ends after `STRUCK` first losses, once the cluster has had `SETTLED` seconds to settle.
const STRUCK: usize = 2000;
const SETTLED: u64 = 60 * 86_400;

/// Seconds in a year of 365.25 days.
const YEAR: f64 = 31_557_600.0;

/// How likely a stripe is to be lost within a year.
#[derive(Debug, Clone, PartialEq)]
pub struct Rare {
    /// The estimates, lowest first. An estimate that found no loss is 0.
    tries: Vec<f64>,
}

impl Rare {
    /// An estimate stops once the yearly probability is known to be below this.
    pub const NEGLIGIBLE: f64 = 1e-18;

    /// The lowest estimate, the mean and the highest. A value below [`Rare::NEGLIGIBLE`] is an upper bound.
    #[must_use]
    pub fn yearly_loss(&self) -> [f64; 3] {
        let first = self.tries.first().copied();
        let last = self.tries.last().copied();
        let mean = self.tries.iter().sum::<f64>() / self.tries.len().max(1) as f64;
        [first.unwrap_or(0.0), mean, last.unwrap_or(0.0)]
    }
}

/// A stripe that has reached a step, with its weight among the others that have.
struct Struck<'a> {
    world: World<'a>,
    weight: f64,
}

impl Model {
    /// The probability of losing a stripe within a year, however small. Uses all cores for a few minutes.
    ///
    /// # Errors
    /// As [`Model::run`]. Also if nodes follow a trace (which has one future), never die, or lose shards silently.
    pub fn rare(&self) -> Result<Rare, ModelError> {
        self.rare_by(FUTURES)
    }

    /// [`Model::rare`] with this many futures per step.
    pub(super) fn rare_by(&self, futures: usize) -> Result<Rare, ModelError> {
        self.check()?;
        let (Churn::Random { lifetime: Some(lifetime), .. }, None) = (&self.churn, self.spoils_after) else {
            return Err(ModelError::NoChance);
        };
        let next = AtomicU64::new(0);
        let found = Mutex::new(Vec::new());
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
        std::thread::scope(|scope| {
            for _ in 0..cores.min(TRIES) {
                scope.spawn(|| {
                    while let number @ 0..TRIES = next.fetch_add(1, Ordering::Relaxed) {
                        let model = Model { seed: self.seed.wrapping_mul(TRIES).wrapping_add(number), ..self.clone() };
                        let lost = estimate(&model, *lifetime, futures) * YEAR / model.time.as_secs_f64();
                        found.lock().unwrap_or_else(PoisonError::into_inner).push(lost);
                    }
                });
            }
        });
        let mut tries = found.into_inner().unwrap_or_else(PoisonError::into_inner);
        tries.sort_by(f64::total_cmp);
        Ok(Rare { tries })
    }
}

/// How many times a stripe is lost in the model's time, on average.
fn estimate(model: &Model, lifetime: Duration, futures: usize) -> f64 {
    let mut rng = StdRng::seed_from_u64(model.seed);
    let room = (MEMORY / (BYTES_PER_NODE * model.nodes)).clamp(KEPT_MIN, futures);
    let (mut struck, mut lost, repaired_in) = first_step(model, room, &mut rng);
    let rate = 1.0 / lifetime.as_secs_f64();
    let negligible = Rare::NEGLIGIBLE * model.time.as_secs_f64() / YEAR;
    for gone in 1..=model.scheme.m() {
        // Further steps can only lower the probability.
        if lost < negligible {
            break;
        }
        // Speed deaths up so that the next one comes about when repair finishes.
        let haste = (1.0 / ((model.scheme.n() - gone) as f64 * rate * repaired_in)).max(1.0);
        let weights: f64 = struck.iter().map(|struck| struck.weight).sum();
        let mut further = Vec::new();
        let mut sum = 0.0;
        for _ in 0..futures {
            let mut lot = rng.random_range(0.0..1.0) * weights;
            let chosen = struck.iter().find(|struck| {
                lot -= struck.weight;
                lot <= 0.0
            });
            let Some(from) = chosen.or(struck.last()) else { return 0.0 };
            if let Some(got) = from.another_future(gone, rng.random(), haste, rate) {
                sum += got.weight;
                if further.len() < room {
                    further.push(got);
                }
            }
        }
        lost *= sum / futures as f64;
        struck = further;
    }
    lost
}

/// Runs the model once. Returns a sample of the moments when a stripe lost its first shard, how often that happens per
/// stripe in the model's time, and the median seconds until repair.
fn first_step<'a>(model: &'a Model, room: usize, rng: &mut StdRng) -> (Vec<Struck<'a>>, f64, f64) {
    let mut world = World::new(model);
    let mut kept = Vec::new();
    let mut count = 0;
    let time = model.time.as_secs_f64();
    let mut passed = time;
    world.begin();
    while world.step() {
        if model.budget > 0 && count >= STRUCK && world.now() >= SETTLED {
            passed = world.now() as f64;
            break;
        }
        for stripe in world.struck() {
            count += 1;
            // Reservoir sampling.
            let place = if kept.len() < room { kept.len() } else { rng.random_range(0..count) };
            if place < room {
                let struck = Struck { world: world.alone(*stripe), weight: 1.0 };
                match kept.get_mut(place) {
                    Some(other) => *other = struck,
                    None => kept.push(struck),
                }
            }
        }
    }
    let times = world.finish().times;
    let repaired_in = if times.is_empty() { time } else { model.repair_lazy_after.as_secs_f64() + times.quantile(0.5) };
    (kept, count as f64 / (model.files * model.stripes) as f64 * time / passed, repaired_in)
}

impl<'a> Struck<'a> {
    /// Runs until the stripe has lost more than `gone` shards; `None` if it is repaired first or the time is up.
    /// Holders die at `haste` times `rate`, which is per second.
    fn another_future(&self, gone: usize, seed: u64, haste: f64, rate: f64) -> Option<Struck<'a>> {
        let began = self.world.now();
        let doomed = self.world.holders();
        let mut world = self.world.anew(seed, &doomed, haste);
        // It may have lost two at once.
        while world.gone() <= gone {
            if !world.step() || world.gone() == 0 {
                return None;
            }
        }
        let ends = || doomed.iter().map(|node| world.gone_since(*node));
        let lived: u64 = ends().map(|end| end.unwrap_or(world.now()) - began).sum();
        let died = ends().flatten().count();
        // The likelihood ratio of these deaths: at the true rate against the raised one.
        let weight = ((haste - 1.0) * rate * lived as f64 - died as f64 * haste.ln()).exp();
        Some(Struck { world, weight })
    }
}
