//! A pacing rate limiter that many tasks can share. Each reserves a time slot for its bytes, first come, first served.

use std::time::Duration;

use potluck_proto::sync::Mutex;
use tokio::time::Instant;

/// How much idle time may be made up for by sending faster. Timers fire a millisecond or more late, which must not
/// lower the rate.
const MAX_CREDIT: Duration = Duration::from_millis(10);

/// A limit on the bytes per second of all its users together.
#[derive(Debug)]
pub struct RateLimiter {
    per_second: u64,
    /// When the time reserved so far ends.
    reserved_until: Mutex<Option<Instant>>,
}

impl RateLimiter {
    /// Creates a limit of `per_second` bytes per second, at least 1.
    #[must_use]
    pub fn new(per_second: u64) -> Self {
        Self { per_second: per_second.max(1), reserved_until: Mutex::default() }
    }

    /// Reserves time for `bytes` after all earlier reservations, and returns when that time ends.
    pub fn reserve(&self, bytes: usize, now: Instant) -> Instant {
        let mut reserved_until = self.reserved_until.lock();
        let begin =
            reserved_until.map_or(now, |reserved_until| reserved_until.max(now.checked_sub(MAX_CREDIT).unwrap_or(now)));
        let end = begin + Duration::from_secs_f64(bytes as f64 / self.per_second as f64);
        *reserved_until = Some(end);
        end
    }

    /// Returns when the next bytes may pass; `None` if they may pass now.
    pub(crate) fn busy_until(&self, now: Instant) -> Option<Instant> {
        self.reserved_until.lock().filter(|reserved_until| *reserved_until > now)
    }

    /// Returns the number of bytes that pass in `time`.
    pub(crate) fn bytes_in(&self, time: Duration) -> u64 {
        (self.per_second as f64 * time.as_secs_f64()) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_timers_do_not_lower_the_rate() {
        let rate = RateLimiter::new(1_000_000);
        let begun = Instant::now();
        let mut now = begun;
        for _ in 0..10_000 {
            // Each timer is a little late.
            now = rate.reserve(10_000, now) + Duration::from_millis(2);
        }
        let time = (now - begun).as_secs_f64();
        assert!((99.9..100.1).contains(&time), "{time} s for 100 MB at 1 MB/s");
    }

    #[test]
    fn reservations_queue_up_and_idle_time_is_not_saved() {
        let rate = RateLimiter::new(1000);
        let now = Instant::now();
        let seconds = |instant: Instant| (instant - now).as_secs_f64();
        assert_eq!([500, 1000, 0].map(|bytes| seconds(rate.reserve(bytes, now))), [0.5, 1.5, 1.5]);
        let later = now + Duration::from_secs(60);
        assert_eq!(rate.busy_until(later), None);
        assert_eq!(seconds(rate.reserve(1000, later)), 61.0 - MAX_CREDIT.as_secs_f64());
        assert!(rate.busy_until(later).is_some());
    }
}
