//! What the connections of one endpoint know of each other. They all leave the house over one line.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use potluck_proto::sync::Mutex;

/// All connections pause together this often, in seconds. The queue empties, and each sees its true round trip. One
/// that paused alone would take the others' queue for a part of its path.
const PAUSE_EVERY: u64 = 30;

/// A pause lasts for two round trips, within these bounds.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

#[derive(Debug, Default)]
pub(super) struct Sharers {
    begun: OnceLock<Instant>,
    count: Mutex<Count>,
}

/// The connections that filled their windows in one second, and in the second before.
#[derive(Debug, Default)]
struct Count {
    second: u64,
    busy: u64,
    before: u64,
}

/// One connection's view of the others.
#[derive(Debug, Clone)]
pub(super) struct Sharer {
    all: Arc<Sharers>,
    /// The second in which it was last counted.
    counted: Option<u64>,
}

impl Sharer {
    pub(super) fn new(all: Arc<Sharers>) -> Self {
        Self { all, counted: None }
    }

    fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(*self.all.begun.get_or_init(|| now))
    }

    /// How many connections are busy, this one among them if it `is_busy`. At least one.
    pub(super) fn count(&mut self, now: Instant, is_busy: bool) -> u64 {
        let second = self.age(now).as_secs();
        let mut count = self.all.count.lock();
        if second > count.second {
            *count = Count { second, busy: 0, before: if second == count.second + 1 { count.busy } else { 0 } };
        }
        count.busy += u64::from(is_busy && self.counted.replace(count.second) != Some(count.second));
        count.busy.max(count.before).max(1)
    }

    /// Whether a connection with this round trip is to pause now.
    pub(super) fn pauses(&self, now: Instant, round_trip: Duration) -> bool {
        let age = self.age(now);
        let began = Duration::from_secs(age.as_secs() / PAUSE_EVERY * PAUSE_EVERY);
        !began.is_zero() && age - began < round_trip.saturating_mul(2).clamp(PAUSE.0, PAUSE.1)
    }
}
