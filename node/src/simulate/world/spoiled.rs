//! Simulates nodes that silently lose their shards and keep claiming them, until audits expose them.

use std::time::Duration;

use super::{Churn, Event, World};
use crate::policy::audit_schedule::{AUDITED_IN_CYCLE, CYCLE, DOUBTED, INTERVAL};
use crate::policy::scores::{Scores, Trust};

/// How many audits a node has passed before its loss. This is more than its peers remember.
const PRIOR_AUDITS: usize = 60;

impl World<'_> {
    /// Schedules a node's silent loss, if the model has such losses.
    pub(super) fn spoil_some_day(&mut self, number: usize) {
        if let Some(average) = self.model.spoils_after {
            let time = self.now + self.about(average.as_secs_f64());
            self.at(time, Event::Spoil(number));
        }
    }

    /// The node loses its shards but keeps claiming them.
    pub(super) fn spoil(&mut self, number: usize) {
        if self.nodes[number].gone.is_some() {
            return;
        }
        self.nodes[number].spoiled = Some(self.now);
        let exposed = self.now + self.until_excluded(number).as_secs();
        self.at(exposed, Event::Expose(number));
        for stripe in self.nodes[number].held.clone() {
            self.judge(stripe);
        }
    }

    /// Draws the time until a node's peers exclude it. One peer represents all, since each audits on its own at the
    /// same rate.
    fn until_excluded(&mut self, number: usize) -> Duration {
        let scores = Scores::default();
        let node = self.nodes[number].id;
        for _ in 0..PRIOR_AUDITS {
            scores.audited(node, true);
        }
        let shards = (self.model.stored / self.model.shard_len()).clamp(1, AUDITED_IN_CYCLE);
        let peers = self.members().saturating_sub(1).max(1);
        let up = match self.model.churn {
            Churn::Random { away, .. } => 1.0 - away,
            Churn::Trace(_) => 1.0,
        };
        let mut time = 0;
        loop {
            let pause = match scores.trust(&node) {
                Trust::Full => CYCLE.as_secs_f64() * peers as f64 / shards as f64,
                Trust::Suspect => INTERVAL.as_secs_f64() / DOUBTED as f64,
                Trust::Excluded => return Duration::from_secs(time),
            };
            time += self.about(pause / up);
            scores.audited(node, false);
        }
    }

    /// An exposed node counts as dead, and repair does not wait for it.
    pub(super) fn expose(&mut self, number: usize) {
        let Some(spoiled) = self.nodes[number].spoiled.filter(|_| self.nodes[number].gone.is_none()) else { return };
        self.report.exposures.count(self.now - spoiled);
        self.lose(number, true);
    }
}
