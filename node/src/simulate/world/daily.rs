//! The daily work of the simulated cluster (`World`): recording statistics, rebuilding the ring, and rebalancing.
//!
//! To rebalance, a node *sends* a misplaced shard to its home, and later *releases* it: it moves its own copy to the
//! trash. Times are seconds since the start, and nodes and stripes are identified by their index in the `World`.

use std::collections::BTreeSet;

use potluck_proto::placement::ring::{BYTES_PER_POINT, POINTS_MIN, Ring, RingEntry};

use super::{DAY, Event, SimNode, World, node_index_of};
use crate::repair::policy::plan::{ShardMove, assignment, moves_to_homes_with};
use crate::simulate::report::DayStats;

/// Total virtual points: enough for an even ring, and few enough to rebuild it often.
const RING_POINTS: u64 = 1 << 17;

/// The ring is rebuilt when one in `RING_CHANGE_RATIO` of its nodes has changed, or after `RING_DAYS`.
const RING_CHANGE_RATIO: usize = 200;
const RING_DAYS: u64 = 7;

/// A misplaced shard, and what its holder does with it.
struct PlannedMove {
    holder: usize,
    shard_index: usize,
    shard_move: ShardMove,
}

impl World<'_> {
    /// Does the daily work: updates the ring, rebalances, and records the day's statistics.
    pub(super) fn end_day(&mut self) {
        let has_ring_changed = self.renew_ring();
        let is_repair_on = self.model.repair_bytes_per_second > 0;
        for stripe_index in 0..self.stripes.len() {
            let stripe = &self.stripes[stripe_index];
            let has_extra_copies = stripe.shards.len() > self.model.scheme.n();
            if is_repair_on && !stripe.is_lost && (has_ring_changed || has_extra_copies) {
                self.rebalance(stripe_index);
            }
        }
        let members = self.member_count().max(1);
        let up_count = self.ring_members.iter().filter(|node| self.nodes[**node].is_up).count();
        self.member_days += members as u64;
        self.up_days += up_count as u64;
        let lacking = self.stripes.iter().filter(|stripe| stripe.lacking_since.is_some()).count();
        self.report.days.push(DayStats {
            moved: std::mem::take(&mut self.bytes_moved_today) / members as f64,
            lacking: lacking as f64 / self.stripes.len() as f64,
        });
        self.schedule(self.now + DAY, Event::Day);
    }

    /// Updates the ring's members if enough of them have changed. Returns whether it did.
    pub(super) fn renew_ring(&mut self) -> bool {
        let lost_after = self.model.lost_after.as_secs();
        let is_member = |node: &SimNode| {
            node.joined_at <= self.now && node.died_at.is_none_or(|died_at| self.now < died_at + lost_after)
        };
        let on_ring: Vec<usize> = (0..self.nodes.len()).filter(|node| is_member(&self.nodes[*node])).collect();
        // Count the nodes that have joined or left. Both lists are sorted.
        let common_count = self.ring_members.iter().filter(|node| on_ring.binary_search(node).is_ok()).count();
        let changed_count = self.ring_members.len() + on_ring.len() - 2 * common_count;
        let is_ring_recent = self.now < self.ring_built_at + RING_DAYS * DAY;
        let is_change_small = changed_count * RING_CHANGE_RATIO < on_ring.len();
        if changed_count == 0 || (is_ring_recent && is_change_small) {
            return false;
        }
        self.ring_built_at = self.now;
        // Without repair, the ring is needed only to place the sample, so build it only the first time.
        if self.model.repair_bytes_per_second == 0 && !self.ring_members.is_empty() {
            self.ring_members = on_ring;
            return true;
        }
        // The ring weights nodes by capacity. A node whose disk never fills gets a capacity worth an equal share of
        // `RING_POINTS`. The share goes by the model's fixed number of nodes, or each join would move shards.
        let points_per_node = (RING_POINTS / self.model.nodes.max(1) as u64).clamp(POINTS_MIN, 16 * POINTS_MIN);
        let default_capacity = points_per_node * BYTES_PER_POINT;
        let ring = Ring::rebuild_if_changed(
            &self.ring,
            on_ring.iter().map(|node_index| RingEntry {
                node: self.nodes[*node_index].id,
                zone: if self.model.zones == 0 { String::new() } else { (node_index % self.model.zones).to_string() },
                capacity: self.nodes[*node_index].capacity.unwrap_or(default_capacity),
            }),
        );
        self.up_nodes_on_ring = ring.present(|node| self.nodes[node_index_of(node)].is_up);
        self.ring = ring;
        self.ring_members = on_ring;
        true
    }

    /// Sends shards home, and drops the copies that their homes have.
    fn rebalance(&mut self, stripe_index: usize) {
        self.empty_trash(stripe_index);
        if self.is_balanced(stripe_index) {
            return;
        }
        let mut released_indices = BTreeSet::new();
        for PlannedMove { holder: node, shard_index, shard_move } in self.plan_moves(stripe_index) {
            match shard_move {
                ShardMove::Send { home } if !self.has_space(node_index_of(&home)) => {}
                ShardMove::Send { home } => {
                    let bytes = self.shard_bytes();
                    self.bytes_moved_today += bytes;
                    self.report.rebalanced += bytes;
                    self.add_shard(stripe_index, node_index_of(&home), shard_index);
                }
                ShardMove::Release { home } => {
                    // Release only one copy of a shard, since each of two is redundant only while the other exists.
                    let is_first_release = released_indices.insert(shard_index);
                    if is_first_release && self.is_reliable_home(node_index_of(&home)) {
                        self.trash_copy(stripe_index, node, shard_index);
                    }
                }
            }
        }
        self.update_stripe(stripe_index);
    }

    /// Returns whether a stripe has exactly n shards, and all are on its homes.
    fn is_balanced(&self, stripe_index: usize) -> bool {
        let scheme = self.model.scheme;
        let stripe = &self.stripes[stripe_index];
        let homes = self.ring.stripe_preference_list(&stripe.id, scheme).take(scheme.n());
        stripe.shards.len() == scheme.n()
            && stripe.shards.iter().all(|shard| homes.contains(&self.nodes[shard.node].id))
    }

    /// Returns the moves of a stripe's misplaced shards, as the real planner decides them for each holder.
    fn plan_moves(&self, stripe_index: usize) -> Vec<PlannedMove> {
        let holders: BTreeSet<usize> = self.stripes[stripe_index].shards.iter().map(|shard| shard.node).collect();
        self.with_facts(stripe_index, |facts| {
            let assignment = assignment(facts);
            let mut moves = Vec::new();
            for node in holders {
                for (shard_index, shard_move) in moves_to_homes_with(&assignment, facts, self.nodes[node].id) {
                    moves.push(PlannedMove { holder: node, shard_index, shard_move });
                }
            }
            moves
        })
    }

    /// Returns whether others may drop their copies of a home's shards: it has not silently lost its own, has been up
    /// for long enough, and has not recently had a long absence.
    fn is_reliable_home(&self, node_index: usize) -> bool {
        let home = &self.nodes[node_index];
        let steady_from = home.unsteady_until.max(home.state_since + self.model.steady_after.as_secs());
        home.silently_lost_at.is_none() && steady_from <= self.now
    }

    /// Moves a node's copy of a shard to its trash.
    fn trash_copy(&mut self, stripe_index: usize, node: usize, shard_index: usize) {
        let deleted_at = self.now + self.model.trash_time.as_secs();
        for shard in &mut self.stripes[stripe_index].shards {
            if shard.node == node && shard.index == shard_index {
                shard.trash_expires_at = Some(deleted_at);
            }
        }
    }
}
