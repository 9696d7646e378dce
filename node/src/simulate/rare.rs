//! Estimates the probability of losing a stripe when it is too small to show in an ordinary simulation.
//!
//! A stripe is lost when it loses shards faster than repair replaces them. Its *level* is the number of shards that it
//! has lost (`shards_lost`), and going up one level is far likelier than the whole chain. So the simulation restarts
//! many times from saved states at each level, and the fractions that get one level further are multiplied (splitting:
//! Kahn and Harris, 1951). For example, a 2+2 stripe reaches level 1 once a year, and one in 100 restarts gets from
//! there to level 2, and one in 200 from there to level 3. It is then lost once in 20,000 years.
//!
//! One such restart is a *continuation*. In it the holders die faster than in the model, and the outcome is weighted by
//! its likelihood ratio (failure biasing: Lewis and Böhm, 1984).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::world::World;
use super::{Churn, ClusterModel, ModelError};

/// Number of independent estimates. Their spread shows how reliable they are.
const ESTIMATES: u64 = 8;

/// Continuations for each level of an estimate.
const CONTINUATIONS: usize = 3000;

/// The next level starts from as many successful continuations as fit into `MEMORY_LIMIT` bytes, and at least
/// `MIN_SAVED_STATES`. A saved state is assumed to take `BYTES_PER_NODE` for each node of the model.
const MEMORY_LIMIT: usize = 64 << 20;
const BYTES_PER_NODE: usize = 200;
const MIN_SAVED_STATES: usize = 16;

/// With repair, the initial run ends once stripes have lost their first shard `FIRST_LOSSES` times, and the cluster has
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
/// such states.
struct SavedState<'a> {
    world: World<'a>,
    weight: f64,
}

/// What a run of the whole model has found about the stripes that lose their first shard.
struct FirstLosses<'a> {
    /// A random selection of those moments.
    states: Vec<SavedState<'a>>,
    /// How often a stripe loses its first shard in the period `ClusterModel::time`, on average.
    expected_times_reached: f64,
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

    /// Like `estimate_rare_loss`, with this many continuations per level.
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
                    // Each thread takes the number of the next estimate, until none is left.
                    while let number @ 0..ESTIMATES = next_number.fetch_add(1, Ordering::Relaxed) {
                        let model = ClusterModel {
                            seed: self.seed.wrapping_mul(ESTIMATES).wrapping_add(number),
                            ..self.clone()
                        };
                        let yearly_loss =
                            expected_losses(&model, *lifetime, continuations) * YEAR / model.time.as_secs_f64();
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

/// Returns how many times a stripe is lost in the period `model.time`, on average. `lifetime` is a node's mean time to
/// death.
fn expected_losses(model: &ClusterModel, lifetime: Duration, continuations: usize) -> f64 {
    let mut rng = StdRng::seed_from_u64(model.seed);
    let max_states = (MEMORY_LIMIT / (BYTES_PER_NODE * model.nodes)).clamp(MIN_SAVED_STATES, continuations);
    // At each level, the saved states have lost `shards_lost` shards, and a stripe gets that far
    // `expected_times_reached` times.
    let FirstLosses { mut states, mut expected_times_reached, repair_seconds } =
        collect_first_losses(model, max_states, &mut rng);
    let death_rate = 1.0 / lifetime.as_secs_f64();
    let negligible = RareLossEstimate::NEGLIGIBLE * model.time.as_secs_f64() / YEAR;

    for shards_lost in 1..=model.scheme.m() {
        // Further levels can only lower the probability.
        if expected_times_reached < negligible {
            break;
        }
        // Speed deaths up so that, on average, one of the remaining holders dies in the time of one repair.
        let holder_count = model.scheme.n() - shards_lost;
        let speedup = (1.0 / (holder_count as f64 * death_rate * repair_seconds)).max(1.0);
        let total_weight: f64 = states.iter().map(|state| state.weight).sum();
        let mut next_states = Vec::new();
        let mut reached_weight = 0.0;
        for _ in 0..continuations {
            // Drawing by weight accounts for the start's weight, so the continuation does not inherit it.
            let Some(start) = draw_by_weight(&states, total_weight, &mut rng) else { return 0.0 };
            if let Some(state) = start.run_continuation(shards_lost, rng.random(), speedup, death_rate) {
                reached_weight += state.weight;
                if next_states.len() < max_states {
                    next_states.push(state);
                }
            }
        }
        expected_times_reached *= reached_weight / continuations as f64;
        states = next_states;
    }
    expected_times_reached
}

/// Draws a state with a probability in proportion to its weight. Returns `None` if there are none.
fn draw_by_weight<'s, 'a>(
    states: &'s [SavedState<'a>],
    total_weight: f64,
    rng: &mut StdRng,
) -> Option<&'s SavedState<'a>> {
    let mut remaining_weight = rng.random_range(0.0..1.0) * total_weight;
    for state in states {
        remaining_weight -= state.weight;
        if remaining_weight <= 0.0 {
            return Some(state);
        }
    }
    states.last()
}

/// Runs the model once, and collects the moments when a stripe lost its first shard.
fn collect_first_losses<'a>(model: &'a ClusterModel, max_states: usize, rng: &mut StdRng) -> FirstLosses<'a> {
    let mut world = World::new(model);
    let mut states = Vec::new();
    let mut loss_count = 0;
    let horizon_seconds = model.time.as_secs_f64();
    let mut seconds_run = horizon_seconds;
    let is_repair_on = model.repair_bytes_per_second > 0;
    world.begin();
    while world.step() {
        if is_repair_on && loss_count >= FIRST_LOSSES && world.now() >= WARM_UP {
            seconds_run = world.now() as f64;
            break;
        }
        for stripe in world.first_losses() {
            loss_count += 1;
            // Reservoir sampling.
            let slot = if states.len() < max_states { states.len() } else { rng.random_range(0..loss_count) };
            if slot < max_states {
                // Save a copy of the world that has only this stripe.
                let state = SavedState { world: world.isolate(*stripe), weight: 1.0 };
                match states.get_mut(slot) {
                    Some(replaced) => *replaced = state,
                    None => states.push(state),
                }
            }
        }
    }
    let repair_times = world.finish().repair_times;
    let repair_seconds = if repair_times.is_empty() {
        horizon_seconds
    } else {
        model.repair_lazy_after.as_secs_f64() + repair_times.quantile(0.5)
    };
    let stripe_count = model.files * model.stripes_per_file;
    let expected_times_reached = loss_count as f64 / stripe_count as f64 * horizon_seconds / seconds_run;
    FirstLosses { states, expected_times_reached, repair_seconds }
}

impl<'a> SavedState<'a> {
    /// Runs a continuation until the stripe has lost more than `shards_lost` shards. Returns `None` if it is repaired
    /// first or the time is up. Holders die at `speedup` times `death_rate`, which is per second.
    fn run_continuation(&self, shards_lost: usize, seed: u64, speedup: f64, death_rate: f64) -> Option<SavedState<'a>> {
        let began = self.world.now();
        let holders = self.world.holders();
        // Draw a new random future from the saved state.
        let mut world = self.world.redraw(seed, &holders, speedup);
        // The saved stripe may already be past this level, if it lost two shards at once.
        while world.lost_shards() <= shards_lost {
            if !world.step() || world.lost_shards() == 0 {
                return None;
            }
        }
        let death_times = || holders.iter().map(|node| world.died_at(*node));
        let seconds_lived: u64 = death_times().map(|end| end.unwrap_or(world.now()) - began).sum();
        let death_count = death_times().flatten().count();
        // The likelihood ratio of these deaths, at the true rate against the raised one:
        // speedup^(-deaths) * e^((speedup - 1) * rate * time).
        let weight = ((speedup - 1.0) * death_rate * seconds_lived as f64 - death_count as f64 * speedup.ln()).exp();
        Some(SavedState { world, weight })
    }
}
