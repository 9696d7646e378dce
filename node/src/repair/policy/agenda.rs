//! The schedule of *assessments*, in which repair asks peers which shards of a stripe they hold. The agenda says which
//! stripes to ask about, when, and why.
//!
//! Repair's policy adds stripes, and its task takes them in batches.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::StripeId;
use tokio::time::Instant;

/// The most stripes in one assessment. This bounds its memory, however much the node stores.
pub(crate) const ASSESSMENT_BATCH: usize = 1024;

/// Why a stripe is assessed, most urgent first. The cause also decides which nodes are asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AssessmentCause {
    /// This node is about to repair the stripe, and checks that no other holder has done so meanwhile.
    Repair,
    /// A shard is known to be gone, so repair does not wait for absent nodes.
    Loss,
    /// A holder or a home has changed. Only the nodes concerned are asked.
    Change,
    /// Shards are missing from their homes, and may be on other nodes.
    Search,
    /// All holders and homes confirm what they have. This happens periodically, and before a shard is moved.
    Verify,
}

impl AssessmentCause {
    /// Returns whether the assessment asks nodes beyond the stripe's holders and homes.
    #[must_use]
    pub(crate) fn searches(self) -> bool {
        matches!(self, Self::Repair | Self::Loss | Self::Search)
    }
}

/// The scheduled assessments, in the order of their time.
#[derive(Debug, Default)]
pub(crate) struct Agenda(BTreeMap<(Instant, AssessmentCause), BTreeSet<StripeId>>);

impl Agenda {
    /// Schedules an assessment of `stripe`, not before `time`.
    pub(crate) fn add(&mut self, stripe: StripeId, time: Instant, cause: AssessmentCause) {
        self.0.entry((time, cause)).or_default().insert(stripe);
    }

    /// Returns when the next assessment is due.
    #[must_use]
    pub(crate) fn next(&self) -> Option<Instant> {
        self.0.keys().next().map(|(time, _)| *time)
    }

    /// Takes a batch of the due stripes with the most urgent cause, oldest first.
    pub(crate) fn take(&mut self, now: Instant) -> Option<(AssessmentCause, Vec<StripeId>)> {
        let cause = self.0.keys().take_while(|(time, _)| *time <= now).map(|(_, cause)| *cause).min()?;
        Some((cause, self.take_for(cause, now)))
    }

    /// Takes a batch of the due stripes with this cause, oldest first.
    pub(crate) fn take_for(&mut self, cause: AssessmentCause, now: Instant) -> Vec<StripeId> {
        let mut batch = BTreeSet::new();
        self.0.retain(|(time, other), stripes| {
            if *time <= now && *other == cause {
                batch.extend(std::iter::from_fn(|| stripes.pop_first()).take(ASSESSMENT_BATCH - batch.len()));
            }
            !stripes.is_empty()
        });
        batch.into_iter().collect()
    }
}
