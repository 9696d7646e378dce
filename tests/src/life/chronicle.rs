//! What the lives on a desk share, so that each can be repeated and shrunk: numbered events, and their record.

use std::collections::BTreeMap;

use potluck_proto::id::Digest;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::sim::seed_of;

/// All that decides a life.
#[derive(Debug, Clone)]
pub struct LifeSeed {
    /// Seeds the network, the keys and the events.
    pub seed: u64,
    /// The numbers of the events that happen; `None` for all.
    pub steps: Option<Vec<usize>>,
}

impl LifeSeed {
    /// The life with all its events.
    #[must_use]
    pub fn whole(seed: u64) -> Self {
        Self { seed, steps: None }
    }

    pub(super) fn has(&self, step: usize) -> bool {
        self.steps.as_ref().is_none_or(|steps| steps.contains(&step))
    }

    /// Each step draws for itself, so that leaving one out does not change the others.
    pub(super) fn rng(&self, step: usize) -> StdRng {
        StdRng::from_seed(seed_of(self.seed, 4_000_000 + step as u64))
    }
}

/// What has happened in a life.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Chronicle {
    /// By their numbers.
    pub events: BTreeMap<usize, String>,
    /// Each kind of fault, with its count and the first example.
    pub faults: BTreeMap<&'static str, (u32, String)>,
    /// The hash of every packet's time, path and length.
    pub trace: Digest,
}

impl Chronicle {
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
