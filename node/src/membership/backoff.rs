//! Exponential backoff for a node's reactions to a second process with its key, so that the two cannot flood the
//! cluster.
//!
//! An action runs at once after a quiet period, and then at growing intervals. The caller supplies the time and the
//! randomness.

use std::time::Duration;

use potluck_sys::backoff::{Backoff, with_jitter};
use tokio::time::Instant;

/// The wait before the first repeat. It doubles with each further one.
const MIN_WAIT: Duration = Duration::from_secs(1);

/// The longest wait.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// The backoff state of one action.
#[derive(Debug)]
pub(crate) struct ReactionBackoff {
    /// The backoff resets after this long without an action, or twice the last wait if that is longer.
    quiet_period: Duration,
    /// Actions since the last reset.
    attempts: u32,
    /// When the latest action ran or will run, and how long it had to wait.
    last: Option<(Instant, Duration)>,
}

impl ReactionBackoff {
    pub(crate) fn new(quiet_period: Duration) -> Self {
        Self { quiet_period, attempts: 0, last: None }
    }

    /// Schedules an action and returns its wait. `jitter`, from 0 to 1, scales the wait from half to full, so that two
    /// nodes that trigger each other fall out of step.
    pub(crate) fn wait(&mut self, now: Instant, jitter: f64) -> Duration {
        let is_quiet = |(last, wait)| now.saturating_duration_since(last) >= self.quiet_period.max(2 * wait);
        if self.last.is_none_or(is_quiet) {
            self.attempts = 0;
        }
        let wait = match self.attempts {
            0 => Duration::ZERO,
            attempts => with_jitter(Backoff::new(MIN_WAIT, MAX_WAIT).delay_after(attempts), jitter),
        };
        self.attempts = self.attempts.saturating_add(1);
        self.last = Some((now + wait, wait));
        wait
    }

    /// Returns the number of actions since the last quiet period.
    pub(crate) fn attempts(&self) -> u32 {
        self.attempts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_once_then_at_growing_intervals_until_it_was_quiet() {
        let mut pace = ReactionBackoff::new(Duration::from_secs(10));
        let mut now = Instant::now();
        for expected in [0, 1, 2, 4, 8, 16, 32, 60, 60] {
            let wait = pace.wait(now, 1.0);
            assert_eq!(wait, Duration::from_secs(expected));
            now += wait;
        }
        assert_eq!(pace.wait(now, 0.0), MAX_WAIT / 2);
        now += MAX_WAIT / 2 + MAX_WAIT;
        assert_eq!(pace.wait(now, 1.0), Duration::ZERO);
        assert_eq!(pace.attempts(), 1);
        now += Duration::from_secs(9);
        assert_eq!(pace.wait(now, 1.0), MIN_WAIT);
        now += Duration::from_secs(11);
        assert_eq!(pace.wait(now, 1.0), Duration::ZERO);
    }
}
