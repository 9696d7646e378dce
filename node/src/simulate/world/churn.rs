//! Simulates the nodes of the cluster (`World`) as they join, go away, come back and die.
//!
//! A node that is *away* returns with its shards, while one that *dies* does not. Repair cannot tell them apart, and
//! waits for the time `repair_lazy_after` in both cases. The times are drawn at random, or follow a *trace* of the
//! *sessions* during which real machines were up. Times are seconds since the start, and a node is identified by its
//! index.

use std::collections::BTreeSet;
use std::time::Duration;

use potluck_proto::capacity::planner::NODE_REPLACEMENT_TIME;
use potluck_proto::id::NodeId;
use rand::RngExt;

use super::{Event, SURVEY_INTERVAL, SimNode, World};
use crate::membership::scores::HISTORY_LEN;
use crate::repair::policy::grace;
use crate::simulate::{Churn, SMALL_CLUSTER};

impl World<'_> {
    /// Adds a node, and schedules its first absence and its death.
    pub(super) fn join(&mut self, capacity: Option<u64>) {
        let node_index = self.nodes.len();
        let mut id =
            *blake3::hash(&[self.model.seed.to_le_bytes(), (node_index as u64).to_le_bytes()].concat()).as_bytes();
        // Embed the node's index in its id, for `node_index_of`.
        id[24..].copy_from_slice(&(node_index as u64).to_le_bytes());
        let mut node = SimNode {
            id: NodeId(id),
            capacity,
            is_up: true,
            state_since: self.now,
            unsteady_until: 0,
            joined_at: self.now,
            died_at: None,
            silently_lost_at: None,
            held_stripes: Vec::new(),
            job: None,
            queue: BTreeSet::new(),
            finished_session_count: 0,
        };
        match &self.model.churn {
            Churn::Random { away: away_fraction, lifetime, .. } => {
                let lifetime = *lifetime;
                node.is_up = !self.rng.random_bool(*away_fraction);
                if let Some(lifetime) = lifetime {
                    self.schedule_death(node_index, lifetime.as_secs_f64());
                }
            }
            Churn::Trace(trace) => {
                let begin = trace.sessions(node_index).first().map_or(0, |session| session.0);
                node.joined_at = trace.joined(node_index);
                node.is_up = begin == 0;
                if let Some(death_time) = trace.died_at(node_index) {
                    self.schedule(death_time, Event::Death(node_index));
                }
            }
        }
        self.nodes.push(node);
        self.schedule_toggle(node_index);
        // The model may also let a node lose its shards without noticing.
        self.schedule_silent_loss(node_index);
    }

    /// Schedules a node's death, with a mean of `average` seconds from now.
    pub(super) fn schedule_death(&mut self, node_index: usize, average: f64) {
        let death_time = self.now + self.draw_time(average);
        self.schedule(death_time, Event::Death(node_index));
    }

    /// Schedules when a node next goes away or comes back.
    pub(super) fn schedule_toggle(&mut self, node_index: usize) {
        let is_up = self.nodes[node_index].is_up;
        // In a trace, this is the running session if the node is up, and otherwise its next one.
        let session_index = self.nodes[node_index].finished_session_count;
        let next = match &self.model.churn {
            Churn::Random { away, .. } if *away == 0.0 => return,
            Churn::Random { away: away_fraction, absence, .. } => {
                let mean_absence = absence.as_secs_f64();
                let mean_uptime = mean_absence * (1.0 - away_fraction) / away_fraction;
                self.now + self.draw_time(if is_up { mean_uptime } else { mean_absence })
            }
            Churn::Trace(trace) => match trace.sessions(node_index).get(session_index) {
                Some((begin, end)) => *if is_up { end } else { begin },
                None => return,
            },
        };
        self.schedule(next, Event::Toggle(node_index));
    }

    /// Makes a node go away if it is up, and come back otherwise.
    pub(super) fn toggle(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        if node.died_at.is_some() {
            return;
        }
        // A node that was away for so long that its shards were rebuilt may well do that again. It is "unsteady" for as
        // long as real nodes remember an absence, and meanwhile other nodes keep their copies of its shards.
        let is_returning = !node.is_up && node.finished_session_count > 0;
        if is_returning && self.now - node.state_since >= self.model.repair_lazy_after.as_secs() {
            node.unsteady_until = self.now + HISTORY_LEN.as_secs();
        }
        node.state_since = self.now;
        if node.is_up {
            node.finished_session_count += 1;
            self.go_down(node_index);
        } else {
            node.is_up = true;
            self.ring.set_present(&mut self.up_nodes_on_ring, &node.id, true);
        }
        for stripe in self.nodes[node_index].held_stripes.clone() {
            self.update_stripe(stripe);
        }
        self.schedule_toggle(node_index);
    }

    /// Stops a node's work. Other nodes take over its repairs.
    fn go_down(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        node.is_up = false;
        self.ring.set_present(&mut self.up_nodes_on_ring, &node.id, false);
        let mut orphaned_stripes: Vec<usize> =
            std::mem::take(&mut node.queue).into_iter().map(|(_, stripe)| stripe).collect();
        let job = node.job.take();
        self.busy_nodes -= usize::from(job.is_some());
        orphaned_stripes.extend(job.map(|job| job.stripe));
        for stripe in orphaned_stripes {
            self.stripes[stripe].is_repair_queued = false;
            let second_leader = 1;
            let wait = grace::takeover_delay(second_leader, Duration::from_secs(SURVEY_INTERVAL));
            self.schedule_assessment(stripe, self.now + wait.as_secs());
        }
    }

    /// Kills a node with its shards. If its death is known to the others, repair does not wait for it.
    pub(super) fn kill(&mut self, node_index: usize, is_known_to_peers: bool) {
        let node = &mut self.nodes[node_index];
        if node.died_at.is_some() {
            return;
        }
        node.died_at = Some(self.now);
        if is_known_to_peers {
            // Backdate its absence, so that the wait is already over.
            node.state_since = self.now.saturating_sub(self.model.repair_lazy_after.as_secs());
        } else if node.is_up {
            node.state_since = self.now;
        }
        self.report.deaths += 1;
        self.go_down(node_index);
        for stripe in self.nodes[node_index].held_stripes.clone() {
            self.update_stripe(stripe);
        }
        // A small cluster waits until someone replaces the machine. A large one is kept at a constant size.
        match self.model.churn {
            Churn::Random { .. } if self.model.nodes <= SMALL_CLUSTER => {
                self.schedule(self.now + NODE_REPLACEMENT_TIME.as_secs(), Event::Replace(node_index))
            }
            Churn::Random { .. } => self.join(self.nodes[node_index].capacity),
            Churn::Trace(_) => {}
        }
    }
}
