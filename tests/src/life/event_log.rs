//! The input (`LifeSeed`) and the log (`EventLog`) of the `club`, `household` and `sequences` simulations.
//!
//! Events are numbered, so that a failing run (a *life*) can be replayed with only some of them.

use std::collections::BTreeMap;

use potluck_proto::id::Digest;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::sim::seed_of;

/// Everything that determines a life.
#[derive(Debug, Clone)]
pub struct LifeSeed {
    /// Seeds the network, the keys and the events.
    pub seed: u64,
    /// The numbers of the events that happen; `None` for all.
    pub steps: Option<Vec<usize>>,
}

impl LifeSeed {
    /// Returns the life of `seed` with all its events.
    #[must_use]
    pub fn whole(seed: u64) -> Self {
        Self { seed, steps: None }
    }

    pub(super) fn has(&self, step: usize) -> bool {
        self.steps.as_ref().is_none_or(|steps| steps.contains(&step))
    }

    /// Returns a separate generator for each step, so that omitting one step does not change the others.
    pub(super) fn rng(&self, step: usize) -> StdRng {
        StdRng::from_seed(seed_of(self.seed, 4_000_000 + step as u64))
    }
}

/// The events and faults of one life.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct EventLog {
    /// A description of each event, by step number.
    pub events: BTreeMap<usize, String>,
    /// Each kind of fault, with its count and the first example.
    pub faults: BTreeMap<&'static str, (u32, String)>,
    /// The hash of every packet's time, path and length.
    pub trace: Digest,
}

impl EventLog {
    pub(super) fn event(&mut self, step: usize, what: String) {
        tracing::info!(step, what);
        self.events.insert(step, what);
    }

    pub(super) fn fault(&mut self, kind: &'static str, example: String) {
        tracing::info!(kind, example);
        let step = self.events.keys().last().unwrap_or(&0);
        self.faults.entry(kind).or_insert_with(|| (0, format!("after step {step}: {example}"))).0 += 1;
    }
}
