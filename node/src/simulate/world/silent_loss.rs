//! Simulates nodes that silently lose their shards and keep claiming them, until audits expose them.
//!
//! In an *audit*, a peer challenges a node to prove that it has one shard. The loss is detected when the node has
//! failed so many audits that its peers exclude it.

use std::time::Duration;

use super::{Churn, Event, World};
use crate::membership::scores::{PeerScores, Trust};
use crate::repair::policy::audit_schedule::{
    AUDIT_CYCLE, AUDITS_PER_CYCLE, FAILING_PEER_AUDITS_PER_ROUND, ROUND_INTERVAL,
};

/// How many audits a node has passed before its loss. This is more than its peers remember.
const PRIOR_AUDITS: usize = 60;

impl World<'_> {
    /// Schedules a node's silent loss, if the model has such losses.
    pub(super) fn schedule_silent_loss(&mut self, node_index: usize) {
        if let Some(average) = self.model.silent_loss_after {
            let time = self.now + self.draw_time(average.as_secs_f64());
            self.schedule(time, Event::SilentLoss(node_index));
        }
    }

    /// The node loses its shards but keeps claiming them.
    pub(super) fn lose_silently(&mut self, node_index: usize) {
        if self.nodes[node_index].died_at.is_some() {
            return;
        }
        self.nodes[node_index].silently_lost_at = Some(self.now);
        let exposed_at = self.now + self.draw_time_until_excluded(node_index).as_secs();
        self.schedule(exposed_at, Event::LossDetected(node_index));
        for stripe in self.nodes[node_index].held_stripes.clone() {
            self.update_stripe(stripe);
        }
    }

    /// Draws the time until a node has failed so many audits that its peers no longer count its shards. One peer
    /// represents all, since each audits on its own at the same rate.
    fn draw_time_until_excluded(&mut self, node_index: usize) -> Duration {
        let scores = PeerScores::default();
        let node = self.nodes[node_index].id;
        for _ in 0..PRIOR_AUDITS {
            scores.record_audit(node, true);
        }
        // Each of the node's shards is audited once in an `AUDIT_CYCLE`, up to a limit. Its peers share those audits.
        let audits_per_cycle = (self.model.stored / self.model.shard_len()).clamp(1, AUDITS_PER_CYCLE);
        let peers = self.member_count().saturating_sub(1).max(1);
        let uptime_fraction = match self.model.churn {
            Churn::Random { away, .. } => 1.0 - away,
            Churn::Trace(_) => 1.0,
        };
        let mut time = 0;
        loop {
            // The mean seconds between two audits by one peer. A suspect node is audited far more often.
            let pause = match scores.trust(&node) {
                Trust::Full => AUDIT_CYCLE.as_secs_f64() * peers as f64 / audits_per_cycle as f64,
                Trust::Suspect => ROUND_INTERVAL.as_secs_f64() / FAILING_PEER_AUDITS_PER_ROUND as f64,
                Trust::Excluded => return Duration::from_secs(time),
            };
            time += self.draw_time(pause / uptime_fraction);
            scores.record_audit(node, false);
        }
    }

    /// Records how long a silent loss went unnoticed, and kills its node. Repair does not wait for that node.
    pub(super) fn detect_loss(&mut self, node_index: usize) {
        let node = &self.nodes[node_index];
        if node.died_at.is_none()
            && let Some(lost_at) = node.silently_lost_at
        {
            self.report.detection_times.count(self.now - lost_at);
            let is_known_to_peers = true;
            self.kill(node_index, is_known_to_peers);
        }
    }
}
