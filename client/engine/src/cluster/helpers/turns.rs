//! Decides which helper gets a stripe, and how long it is worth waiting for. Sends nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_proto::id::NodeId;
use tokio::time::Instant;

/// Stripes that an upload has under way at once. So many helpers can work side by side.
const SIDE_BY_SIDE: usize = 3;

/// Time for a helper's connections and the holders' disks.
const SLACK: Duration = Duration::from_secs(2);

/// How long a helper that has saved nothing is passed over. Each try costs an upload, so the time doubles.
const REST: Duration = Duration::from_secs(600);
const DOUBLINGS: u32 = 5;

/// The large stripe with this number is sent directly, to measure that way, and then one in so many.
const TRIAL: (u64, u64) = (24, 64);

/// Round trips for which a helper leaves the line half idle: for its calls, and while its one connection gathers speed.
const DETOUR: u32 = 14;

/// Bytes of all shards of a full stripe.
const FULL: f64 = (26 << 20) as f64;

/// Bytes per second that a line is taken to carry until it was measured.
const ASSUMED_RATE: f64 = 10e6;

#[derive(Debug, Default)]
pub(super) struct Turns {
    /// When each helper was last asked, or until when it rests, and its failures in a row.
    helpers: BTreeMap<NodeId, (Instant, u32)>,
    large_stripes: u64,
    /// Bytes per second of the last upload to a helper, and of the last trial.
    pub(super) rate: Option<f64>,
    pub(super) direct_rate: Option<f64>,
}

impl Turns {
    /// The helpers that do not rest, in turn.
    pub(super) fn order(&self, mut helpers: Vec<NodeId>, now: Instant) -> Vec<NodeId> {
        helpers.retain(|node| self.helpers.get(node).is_none_or(|(time, _)| *time <= now));
        helpers.sort_by_key(|node| self.helpers.get(node).copied());
        helpers
    }

    pub(super) fn asked(&mut self, node: NodeId, now: Instant) {
        let (time, _) = self.helpers.entry(node).or_insert((now, 0));
        *time = now.max(*time);
    }

    pub(super) fn ended(&mut self, node: NodeId, has_helped: bool, now: Instant) {
        let (time, failures) = self.helpers.entry(node).or_insert((now, 0));
        if has_helped {
            *failures = 0;
        } else {
            (*time, *failures) = (now + REST * (1 << *failures), DOUBLINGS.min(*failures + 1));
        }
    }

    /// Whether a helper that saves this `part` of the shards also saves time. On a
    /// fast line with a long `round_trip` it does not. `peak` is the best rate of direct uploads.
    pub(super) fn pays(&self, part: f64, round_trip: Duration, peak: Option<f64>) -> bool {
        let rate = peak.map_or(ASSUMED_RATE, |peak| peak.max(self.rate.unwrap_or(0.0)));
        time_for((FULL * part) as usize, rate) >= round_trip * DETOUR
    }

    /// Counts a large stripe. Returns whether it is to be sent directly.
    pub(super) fn is_trial(&mut self) -> bool {
        self.large_stripes += 1;
        self.large_stripes % TRIAL.1 == TRIAL.0
    }

    /// How long to wait for one of so many `helpers`, which has got its data in `took`. With slower helpers, the upload
    /// would end sooner if it sent all `direct` bytes itself.
    pub(super) fn patience(&self, direct: usize, took: Duration, helpers: usize) -> Duration {
        let rate = self.rate.into_iter().chain(self.direct_rate).fold(0.0, f64::max);
        SLACK + time_for(direct * helpers.min(SIDE_BY_SIDE), rate).saturating_sub(took)
    }
}

fn time_for(bytes: usize, rate: f64) -> Duration {
    Duration::from_secs_f64(bytes as f64 / rate.max(1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn helpers_take_turns_and_a_useless_one_rests_ever_longer() {
        let (mut turns, now, [a, b]) = (Turns::default(), Instant::now(), [1, 2].map(|id| NodeId([id; 32])));
        turns.asked(a, now);
        assert_eq!(turns.order(vec![a, b], now), [b, a]);
        turns.ended(b, false, now);
        assert_eq!((turns.order(vec![a, b], now), turns.order(vec![a, b], now + REST)), (vec![a], vec![a, b]));
        turns.ended(b, false, now);
        assert_eq!(turns.order(vec![a, b], now + REST), [a]);
    }

    #[test]
    fn a_quick_direct_way_leaves_helpers_no_time() {
        let (mut turns, took) = (Turns { rate: Some(1000.0), ..Turns::default() }, Duration::from_secs(2));
        assert_eq!(turns.patience(5000, took, 4), SLACK + Duration::from_secs(13));
        let far = Duration::from_millis(200);
        assert!(turns.pays(0.4, far, Some(2.5e6)) && !turns.pays(0.4, far, Some(12.5e6)));
        turns.direct_rate = Some(10_000.0);
        assert_eq!(turns.patience(5000, took, 4), SLACK);
    }
}
