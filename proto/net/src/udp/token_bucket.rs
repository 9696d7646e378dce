//! A token bucket: a rate limit that allows bursts, refuses the excess and never waits. The relay and the rendezvous
//! calls use it.

use tokio::time::Instant;

/// The refill rate and capacity of a token bucket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BucketSize {
    pub(crate) per_second: u32,
    pub(crate) burst: u32,
}

/// A token bucket. It starts full.
#[derive(Debug)]
pub(crate) struct TokenBucket {
    per_second: f64,
    capacity: f64,
    tokens: f64,
    updated_at: Instant,
}

impl TokenBucket {
    pub(crate) fn new(size: BucketSize, now: Instant) -> Self {
        Self {
            per_second: size.per_second.into(),
            capacity: size.burst.into(),
            tokens: size.burst.into(),
            updated_at: now,
        }
    }

    /// Takes `amount` tokens, if they are available.
    pub(crate) fn take(&mut self, amount: usize, now: Instant) -> bool {
        let tokens = self.tokens_at(now) - amount as f64;
        if tokens >= 0.0 {
            self.tokens = tokens;
            self.updated_at = now;
        }
        tokens >= 0.0
    }

    pub(crate) fn is_full(&self, now: Instant) -> bool {
        self.tokens_at(now) >= self.capacity
    }

    fn tokens_at(&self, now: Instant) -> f64 {
        self.capacity.min(self.tokens + self.per_second * now.saturating_duration_since(self.updated_at).as_secs_f64())
    }
}
