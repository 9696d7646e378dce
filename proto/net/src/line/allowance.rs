//! A rate limit that allows bursts. It refuses the excess and never waits.

use tokio::time::Instant;

/// A token bucket. It begins full.
#[derive(Debug)]
pub(crate) struct Allowance {
    per_second: f64,
    most: f64,
    left: f64,
    counted: Instant,
}

impl Allowance {
    pub(crate) fn new((per_second, most): (u32, u32), now: Instant) -> Self {
        Self { per_second: per_second.into(), most: most.into(), left: most.into(), counted: now }
    }

    /// Takes `amount` tokens, if they are available.
    pub(crate) fn take(&mut self, amount: usize, now: Instant) -> bool {
        let left = self.left_at(now) - amount as f64;
        if left >= 0.0 {
            (self.left, self.counted) = (left, now);
        }
        left >= 0.0
    }

    pub(crate) fn is_full(&self, now: Instant) -> bool {
        self.left_at(now) >= self.most
    }

    fn left_at(&self, now: Instant) -> f64 {
        self.most.min(self.left + self.per_second * now.saturating_duration_since(self.counted).as_secs_f64())
    }
}
