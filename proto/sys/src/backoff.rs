//! Exponential backoff: a delay that doubles with each attempt, up to a limit.
//!
//! Nothing here sleeps or draws a random number. Callers do both, so that a simulation repeats from its seed.

use std::time::Duration;

/// A sequence of delays, each twice the one before, up to a limit.
///
/// A retry loop calls [`next_delay`](Self::next_delay) and [`reset`](Self::reset). A caller that counts its failures
/// itself calls [`delay_after`](Self::delay_after) instead.
#[derive(Debug, Clone)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    /// The number of delays that were taken since the last reset.
    taken: u32,
}

impl Backoff {
    /// Begins a sequence at `first`. No delay exceeds `longest`, not even the first.
    #[must_use]
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest, taken: 0 }
    }

    /// Returns the delay after this many consecutive failures. Both 0 and 1 give the first delay.
    #[must_use]
    pub fn delay_after(&self, failure_count: u32) -> Duration {
        let doublings = failure_count.saturating_sub(1).min(u32::BITS - 1);
        self.first.saturating_mul(1 << doublings).min(self.longest)
    }

    /// Returns the next delay without taking it.
    #[must_use]
    pub fn peek(&self) -> Duration {
        self.delay_after(self.taken.saturating_add(1))
    }

    /// Takes the next delay, so that the following one is longer.
    pub fn next_delay(&mut self) -> Duration {
        self.taken = self.taken.saturating_add(1);
        self.delay_after(self.taken)
    }

    /// Returns the number of delays that were taken since the last reset.
    #[must_use]
    pub fn taken(&self) -> u32 {
        self.taken
    }

    /// Starts again from the first delay.
    pub fn reset(&mut self) {
        self.taken = 0;
    }
}

/// Scales `delay` from half to full as `random` goes from 0 to 1, so that callers that failed together do not retry
/// together.
#[must_use]
pub fn with_jitter(delay: Duration, random: f64) -> Duration {
    delay.mul_f64(0.5 + 0.5 * random.clamp(0.0, 1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(15));

    #[test]
    fn delays_double_up_to_the_longest() {
        let millis = [0, 1, 2, 3, 8, 9, 1000, u32::MAX].map(|failures| BACKOFF.delay_after(failures).as_millis());
        assert_eq!(millis, [100, 100, 200, 400, 12_800, 15_000, 15_000, 15_000]);
        assert_eq!(Backoff::new(Duration::ZERO, Duration::ZERO).delay_after(9), Duration::ZERO);
    }

    #[test]
    fn a_retry_loop_gets_the_same_delays_until_it_resets() {
        let mut backoff = BACKOFF;
        for failures in 1..=40 {
            assert_eq!(backoff.peek(), BACKOFF.delay_after(failures));
            assert_eq!(backoff.next_delay(), BACKOFF.delay_after(failures));
            assert_eq!(backoff.taken(), failures);
        }
        backoff.reset();
        assert_eq!(backoff.next_delay(), Duration::from_millis(100));
    }

    #[test]
    fn jitter_stays_in_the_upper_half() {
        let seconds = [-1.0, 0.0, 0.5, 1.0, 2.0].map(|random| with_jitter(Duration::from_secs(8), random).as_secs());
        assert_eq!(seconds, [4, 4, 6, 8, 8]);
    }
}
