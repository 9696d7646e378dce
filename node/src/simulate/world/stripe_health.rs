//! Updates a simulated stripe after one of its nodes has changed: whether it is readable or lost, and when it is next
//! *assessed*, which plans its repair.
//!
//! Repair waits twice. An absent node's shards count as stored during a *grace period* (`absence_grace`). Once a shard
//! needs a rebuild, a short further wait follows (`grace::grace_period`). A node with a *silent loss* still claims the
//! shards that it has lost. Times are seconds since the start, and stripes are identified by their index in the
//! `World`.

use std::time::Duration;

use super::{Event, SURVEY_INTERVAL, SimNode, World};
use crate::repair::policy::grace::{self, GraceInputs};
use crate::repair::policy::plan::StripeCondition;

impl super::Shard {
    /// Returns whether the shard is in its node's trash. It still exists then, but repair does not count it.
    pub(super) fn is_in_trash(&self) -> bool {
        self.trash_expires_at.is_some()
    }
}

/// The state of one stripe's shards, as numbers of distinct shards.
struct ShardCounts {
    /// Intact shards on nodes that are up.
    readable: usize,
    /// The readable shards, and the silently lost ones on nodes that are up. Repair goes by this number.
    claimed: usize,
    /// Further shards on absent nodes within their grace period.
    within_grace: usize,
    /// Shards that still exist anywhere.
    surviving: usize,
    /// When repair stops waiting for the first absent holder.
    grace_end: Option<u64>,
}

impl World<'_> {
    /// Updates a stripe's statistics after one of its nodes has changed, and schedules its next assessment.
    pub(super) fn update_stripe(&mut self, stripe_index: usize) {
        if self.stripes[stripe_index].is_lost {
            return;
        }
        let scheme = self.model.scheme;
        let counts = self.count_shards(stripe_index);
        let stripe = &mut self.stripes[stripe_index];
        let lost_shards = scheme.n() - counts.surviving;
        if stripe.lost_shards == 0 && lost_shards > 0 {
            // `simulate::rare` starts its estimate of rare losses from these moments.
            self.first_losses.push(stripe_index);
        }
        stripe.lost_shards = lost_shards;
        stripe.is_lost = lost_shards > scheme.m();

        self.record_availability(stripe_index, &counts);
        if self.stripes[stripe_index].is_lost {
            self.record_stripe_loss(stripe_index);
        } else {
            self.schedule_next_assessment(stripe_index, &counts);
        }
    }

    /// Counts a stripe's shards by their state.
    fn count_shards(&self, stripe_index: usize) -> ShardCounts {
        let grace_period = self.absence_grace(stripe_index);
        // These are bit sets of shard indices, since a scheme has at most 128 shards.
        let mut readable = 0_u128;
        let mut claimed = 0_u128;
        let mut within_grace = 0_u128;
        let mut surviving = 0_u128;
        let mut grace_end = None;
        for shard in &self.stripes[stripe_index].shards {
            let node = &self.nodes[shard.node];
            let is_claimed = node.is_up && !shard.is_in_trash();
            let is_intact = node.silently_lost_at.is_none();
            surviving |= u128::from(node.died_at.is_none() && is_intact) << shard.index;
            claimed |= u128::from(is_claimed) << shard.index;
            readable |= u128::from(is_claimed && is_intact) << shard.index;
            if !node.is_up && !shard.is_in_trash() && self.now < node.state_since + grace_period {
                within_grace |= 1 << shard.index;
                grace_end = Some(grace_end.unwrap_or(u64::MAX).min(node.state_since + grace_period));
            }
        }
        ShardCounts {
            readable: readable.count_ones() as usize,
            claimed: claimed.count_ones() as usize,
            within_grace: (within_grace & !claimed).count_ones() as usize,
            surviving: surviving.count_ones() as usize,
            grace_end,
        }
    }

    /// Records that a stripe, and with it its file, has become unreadable or readable again.
    fn record_availability(&mut self, stripe_index: usize, counts: &ShardCounts) {
        let now = self.now;
        let is_readable = counts.readable >= self.model.scheme.k();
        let stripe = &mut self.stripes[stripe_index];
        let stripes_per_file = self.model.stripes_per_file;
        let file = &mut self.files[stripe_index / stripes_per_file];
        if !is_readable && stripe.unreadable_since.is_none() {
            stripe.unreadable_since = Some(now);
            if file.unreadable_stripe_count == 0 {
                file.unreadable_since = now;
            }
            file.unreadable_stripe_count += 1;
        } else if is_readable && let Some(since) = stripe.unreadable_since.take() {
            self.report.stripe_unreadable += (now - since) as f64;
            file.unreadable_stripe_count -= 1;
            if file.unreadable_stripe_count == 0 {
                self.report.file_unreadable += (now - file.unreadable_since) as f64;
            }
        }
    }

    /// Adds a stripe that is lost for good to the report. Its file stays unreadable to the end.
    fn record_stripe_loss(&mut self, stripe_index: usize) {
        let now = self.now;
        let since = self.stripes[stripe_index].unreadable_since.take().unwrap_or(now);
        self.report.stripe_unreadable += (now - since) as f64;
        self.report.lost_stripes += 1;
        // The sum of all stripes' lifetimes is the denominator of the loss rate.
        self.report.stripe_seconds += now as f64;
        let file = &mut self.files[stripe_index / self.model.stripes_per_file];
        if !file.is_lost {
            file.is_lost = true;
            self.report.lost_files += 1;
        }
    }

    /// Schedules a stripe's next assessment, depending on whether it is healthy, only waits for absent nodes, or needs
    /// a rebuild.
    fn schedule_next_assessment(&mut self, stripe_index: usize, counts: &ShardCounts) {
        let scheme = self.model.scheme;
        let now = self.now;
        let stripe = &mut self.stripes[stripe_index];
        // The simulation treats all shards as being on separate nodes, and all uploads as finished.
        let on_separate_nodes = counts.claimed;
        let was_ever_readable = true;
        let condition = StripeCondition::classify(
            scheme,
            counts.claimed,
            on_separate_nodes,
            counts.within_grace,
            was_ever_readable,
        );
        // With nothing to rebuild or revive, a plan would be empty.
        let only_waits_for_absent_nodes = counts.claimed + counts.within_grace == scheme.n()
            && !stripe.shards.iter().any(|shard| shard.is_in_trash());
        if condition.needs_no_repair() {
            stripe.lacking_since = None;
            // Assess it when the grace period would end, even if the holder returns before. That is cheaper than
            // rescheduling for each absence.
            if let Some(grace_end) = counts.grace_end {
                self.schedule_assessment(stripe_index, grace_end);
            }
        } else if only_waits_for_absent_nodes {
            // The stripe is at risk or unreadable, but repair still waits for its holders. Assess it again later.
            stripe.lacking_since = None;
            self.schedule_assessment(stripe_index, now + grace::MAX_RECHECK_INTERVAL.as_secs());
        } else {
            let lacking_since = *stripe.lacking_since.get_or_insert(now);
            // An unreadable stripe cannot be rebuilt. It is updated again when one of its holders returns.
            if counts.readable >= scheme.k() {
                // The absent holders' grace period is over. This further wait is short, and avoids a rebuild after a
                // restart.
                let inputs = GraceInputs::with_known_holders(scheme, condition, counts.claimed, counts.within_grace);
                let wait = grace::grace_period(inputs, self.model.repair_lazy_after).as_secs();
                self.schedule_assessment(stripe_index, (lacking_since + wait).max(now + SURVEY_INTERVAL));
            }
        }
    }

    /// Returns the seconds for which repair waits for a stripe's absent holders.
    pub(super) fn absence_grace(&self, stripe_index: usize) -> u64 {
        // The wait depends on how many shards remain if holders are given up after a certain time.
        let count_shards = |grace_period: Duration| {
            let is_counted = |node: &SimNode| node.is_up || self.now < node.state_since + grace_period.as_secs();
            let shards = self.stripes[stripe_index]
                .shards
                .iter()
                .filter(|shard| !shard.is_in_trash() && is_counted(&self.nodes[shard.node]));
            shards.fold(0_u128, |all, shard| all | 1 << shard.index).count_ones() as usize
        };
        grace::absence_grace(self.model.scheme, self.model.repair_lazy_after, count_shards).as_secs()
    }

    /// Schedules an assessment of a stripe, unless an earlier one is scheduled.
    pub(super) fn schedule_assessment(&mut self, stripe_index: usize, time: u64) {
        let stripe = &mut self.stripes[stripe_index];
        let is_repair_on = self.model.repair_bytes_per_second > 0;
        if is_repair_on && !stripe.is_repair_queued && stripe.next_assessment.is_none_or(|scheduled| scheduled > time) {
            stripe.next_assessment = Some(time);
            self.schedule(time, Event::Assess(stripe_index));
        }
    }
}
