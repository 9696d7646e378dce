//! Estimates a node's latency, to decide when to hedge by asking another node too.
//!
//! The estimate is that of TCP's retransmission timer (RFC 6298): a smoothed mean and a smoothed deviation.

use std::time::Duration;

/// Shortest hedge delay.
pub(super) const MIN_HEDGE_DELAY: Duration = Duration::from_millis(50);

/// Longest hedge delay, excluding transfer time.
pub(super) const MAX_HEDGE_DELAY: Duration = Duration::from_secs(1);

/// The estimate for a node that has not answered yet.
const DEFAULT_HEDGE: Duration = Duration::from_millis(300);

/// Transfers below this rate count as slow, in bytes per second.
const SLOW_RATE: u64 = 4 << 20;

/// Mean and deviation of a node's response time, in seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct LatencyEstimate(Option<(f64, f64)>);

impl LatencyEstimate {
    /// Records a reply of `bytes` bytes that took `elapsed`.
    pub(super) fn record(&mut self, elapsed: Duration, bytes: usize) {
        let seconds = elapsed.saturating_sub(transfer_time(bytes)).as_secs_f64();
        self.0 = Some(match self.0 {
            None => (seconds, seconds / 2.0),
            Some((mean, deviation)) => {
                (mean * 7.0 / 8.0 + seconds / 8.0, deviation * 3.0 / 4.0 + (mean - seconds).abs() / 4.0)
            }
        });
    }

    /// Returns how long to wait for a reply of `bytes` bytes before another node is asked as well.
    pub(super) fn hedge_after(&self, bytes: usize) -> Duration {
        let usual = match self.0 {
            None => DEFAULT_HEDGE,
            Some((mean, deviation)) => {
                Duration::from_secs_f64((mean + 4.0 * deviation).min(MAX_HEDGE_DELAY.as_secs_f64()))
            }
        };
        usual.clamp(MIN_HEDGE_DELAY, MAX_HEDGE_DELAY) + transfer_time(bytes)
    }
}

/// The transfer time allowed for `bytes`.
fn transfer_time(bytes: usize) -> Duration {
    Duration::from_micros(bytes as u64 * 1_000_000 / SLOW_RATE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_follows_the_node_within_its_bounds() {
        let after = |millis: u64| {
            let mut latency = LatencyEstimate::default();
            (0..50).for_each(|_| latency.record(Duration::from_millis(millis), 0));
            latency.hedge_after(0)
        };
        assert_eq!(after(1), MIN_HEDGE_DELAY);
        assert!((Duration::from_millis(199)..Duration::from_millis(250)).contains(&after(200)), "{:?}", after(200));
        assert_eq!(after(60_000), MAX_HEDGE_DELAY);
        assert_eq!(LatencyEstimate::default().hedge_after(0), DEFAULT_HEDGE);
    }

    #[test]
    fn an_unsteady_node_is_given_more_time_than_a_steady_one() {
        let mut unsteady = LatencyEstimate::default();
        (0..50).for_each(|turn| unsteady.record(Duration::from_millis(if turn % 2 == 0 { 20 } else { 180 }), 0));
        assert!(unsteady.hedge_after(0) > Duration::from_millis(200));
    }

    #[test]
    fn long_answers_get_the_time_that_they_need() {
        assert_eq!(LatencyEstimate::default().hedge_after(4 << 20), DEFAULT_HEDGE + Duration::from_secs(1));
    }
}
