//! Decides when each shard is audited, and by which of its stripe's other holders. In an audit, one holder challenges
//! another to prove that it still has its shard.
//!
//! A stripe's id gives it a fixed *position* in a repeating audit cycle. Each round of audits covers the positions that
//! the clock has passed since the previous round, so the holders agree on the schedule without any messages. If too
//! many shards are due in a round, a random sample is audited, and the rest wait for the next cycle.
//!
//! So that idle disks can spin down, audits run only in one hour of every five. The schedule therefore has its own
//! clock, `disk_hours::working_ms`. It runs five times as fast in that hour, and stands still in the other four.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};

use crate::throttle::disk_hours;

/// The time in which each shard is due once. It is deliberately not a whole number of days. Otherwise a shard would
/// always be due at the same hour, and some shards of a node that is off every night would never be audited.
pub const AUDIT_CYCLE: Duration = Duration::from_secs(85 * 3600);

/// Time between two rounds of audits.
pub const ROUND_INTERVAL: Duration = Duration::from_secs(30);

/// How much faster than real time the schedule's clock runs while audits are allowed.
const CLOCK_SPEEDUP: u32 = disk_hours::CYCLE_HOURS;
/// The most due shards that a node challenges in a round. With 120 rounds in every fifth hour, that makes 4,600 audits
/// a day. A peer that has dropped one shard in a thousand fails several audits a day.
pub(crate) const AUDITS_PER_ROUND: usize = 8;
/// The most audits that a node makes in one cycle.
pub(crate) const AUDITS_PER_CYCLE: u64 =
    AUDITS_PER_ROUND as u64 * AUDIT_CYCLE.as_secs() / ROUND_INTERVAL.as_secs() / CLOCK_SPEEDUP as u64;

/// Extra challenges per round for peers that have failed some, so that they are soon either shut out or trusted again.
pub(crate) const FAILING_PEER_AUDITS_PER_ROUND: usize = 4;

/// Returns the number of the audit cycle at the time `schedule_ms` on the schedule's clock.
pub(crate) fn cycle_number(schedule_ms: u64) -> usize {
    (u128::from(schedule_ms) / AUDIT_CYCLE.as_millis()) as usize
}

/// Returns a stripe's position in the cycle: the first eight bytes of its id. The cycle spans the whole range of `u64`.
pub(crate) fn position_of(stripe: &StripeId) -> u64 {
    stripe.0.first_chunk().copied().map_or(0, u64::from_be_bytes)
}

/// Returns the positions that fall due between two readings of the schedule's clock. There are two ranges because the
/// cycle wraps. After a clock change or a suspend, at most two rounds' worth is due.
pub(crate) fn due_positions(last_ms: u64, now_ms: u64) -> [Range<u64>; 2] {
    let clock_advance_per_round = CLOCK_SPEEDUP * ROUND_INTERVAL;
    let max_advance_ms = (2 * clock_advance_per_round).as_millis() as u64;
    let last_ms = last_ms.clamp(now_ms.saturating_sub(max_advance_ms), now_ms);
    let start = position_at(last_ms);
    let end = position_at(now_ms);
    if start <= end { [start..end, 0..0] } else { [start..u64::MAX, 0..end] }
}

/// Returns the position that is due at a time on the schedule's clock: the elapsed fraction of the cycle, times 2^64.
fn position_at(schedule_ms: u64) -> u64 {
    let cycle_ms = AUDIT_CYCLE.as_millis();
    let elapsed_ms = u128::from(schedule_ms) % cycle_ms;
    ((elapsed_ms << 64) / cycle_ms) as u64
}

/// Returns the holder and shard index that `me` challenges, given each holder's `live` shards.
///
/// Each holder has one challenger, which changes with every cycle. With the holders A, B and C, A challenges B in the
/// first cycle, C in the second, and B again in the third.
pub(crate) fn challenge_target(
    live: &BTreeMap<NodeId, BTreeSet<usize>>,
    me: NodeId,
    cycle: usize,
) -> Option<(NodeId, usize)> {
    let own_rank = live.keys().position(|node| *node == me)?;
    let peer_count = live.len() - 1;
    if peer_count == 0 {
        return None;
    }
    let distance_to_target = 1 + cycle % peer_count;
    let (node, indices) = live.iter().nth((own_rank + distance_to_target) % live.len())?;
    // If the target has several shards, each visit challenges the next one.
    let visit_number = cycle / peer_count;
    let index = indices.iter().nth(visit_number % indices.len().max(1))?;
    Some((*node, *index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_position_is_due_once_per_cycle() {
        let cycle = AUDIT_CYCLE.as_millis() as u64;
        let mut now = 5 * cycle;
        let mut next = 0;
        while now < 6 * cycle {
            let last = now;
            now = (now + ROUND_INTERVAL.as_millis() as u64 + now % 977).min(6 * cycle);
            for positions in due_positions(last, now) {
                if !positions.is_empty() {
                    assert_eq!(positions.start, next);
                    next = positions.end;
                }
            }
        }
        assert_eq!(next, u64::MAX, "to the end, and from the beginning on");
        // A turn that comes while a machine is off at night comes by day next time.
        let hours: BTreeSet<u64> = (0..4).map(|turn| turn * cycle / 3_600_000 % 24).collect();
        assert_eq!(hours, BTreeSet::from([0, 13, 2, 15]));
        // Setting the clock by years causes no storm.
        let storm: u64 =
            due_positions(cycle, 500 * cycle).iter().map(|positions| positions.end - positions.start).sum();
        assert!(storm < u64::MAX / 1_000);
        assert_eq!(
            due_positions(9 * cycle, 3 * cycle + 5)
                .iter()
                .map(|positions| positions.end - positions.start)
                .sum::<u64>(),
            0
        );
    }

    #[test]
    fn a_node_that_is_off_ten_hours_a_day_has_each_shard_challenged_within_two_weeks() {
        const HOUR: u64 = 3600;
        for (position, sleeps) in
            (0..AUDIT_CYCLE.as_secs() / HOUR).flat_map(|position| (0..24).map(move |sleeps| (position, sleeps)))
        {
            let turns = (0..20).map(|cycle| cycle * AUDIT_CYCLE.as_secs() / HOUR + position);
            let heard: Vec<u64> = turns.filter(|hour| (hour + 24 - sleeps) % 24 >= 10).collect();
            assert!(
                heard[0] <= 14 * 24 && heard.windows(2).all(|two| two[1] - two[0] <= 14 * 24),
                "{position} {sleeps}"
            );
        }
    }

    #[test]
    fn each_holder_is_challenged_by_one_other_and_in_time_by_all() {
        let live: BTreeMap<NodeId, BTreeSet<usize>> =
            (0..8).map(|number| (NodeId([number; 32]), BTreeSet::from([usize::from(number)]))).collect();
        let mut pairs = BTreeSet::new();
        for cycle in 0..7 {
            let challenged: BTreeSet<NodeId> =
                live.keys().map(|me| challenge_target(&live, *me, cycle).unwrap()).map(|(node, _)| node).collect();
            assert_eq!(challenged.len(), 8);
            pairs.extend(live.keys().map(|me| (*me, challenge_target(&live, *me, cycle).unwrap())));
        }
        assert!(pairs.len() == 56 && pairs.iter().all(|(me, (node, _))| me != node));
        assert_eq!(challenge_target(&live, NodeId([99; 32]), 0), None);
    }
}
