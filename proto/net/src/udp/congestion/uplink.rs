//! Coordinates the congestion controllers of one endpoint, whose connections all share one uplink. It makes all of them
//! pause at the same time. It also counts the busy connections, among which the module `delay_window` divides the bytes
//! that may wait in the router's queue.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use potluck_proto::sync::Mutex;

/// All connections pause together at this interval, in seconds. The queue drains, and each measures its true round-trip
/// time. A connection that paused alone would mistake the others' queue for path delay.
const PAUSE_INTERVAL_SECS: u64 = 30;

/// A pause lasts for two round trips, within these bounds.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The state that all connections of an endpoint share.
#[derive(Debug, Default)]
pub(crate) struct Uplink {
    started_at: OnceLock<Instant>,
    count: Mutex<BusyCount>,
}

/// The number of connections that filled their windows in the current second, and in the previous one.
#[derive(Debug, Default)]
struct BusyCount {
    second: u64,
    busy: u64,
    previously_busy: u64,
}

/// One connection's handle on the shared uplink.
#[derive(Debug, Clone)]
pub(crate) struct UplinkHandle {
    uplink: Arc<Uplink>,
    /// The second in which it was last counted.
    counted_in_second: Option<u64>,
}

impl UplinkHandle {
    pub(crate) fn new(uplink: Arc<Uplink>) -> Self {
        Self { uplink, counted_in_second: None }
    }

    fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(*self.uplink.started_at.get_or_init(|| now))
    }

    /// Counts this connection if it `is_busy`, and returns the number of busy connections, at least one.
    pub(crate) fn record_and_count_busy(&mut self, now: Instant, is_busy: bool) -> u64 {
        let second = self.age(now).as_secs();
        let mut count = self.uplink.count.lock();
        if second > count.second {
            let previously_busy = if second == count.second + 1 { count.busy } else { 0 };
            *count = BusyCount { second, busy: 0, previously_busy };
        }
        if is_busy && self.counted_in_second != Some(count.second) {
            self.counted_in_second = Some(count.second);
            count.busy += 1;
        }
        count.busy.max(count.previously_busy).max(1)
    }

    /// Returns whether a connection with this round-trip time must pause now.
    pub(crate) fn is_paused(&self, now: Instant, round_trip: Duration) -> bool {
        let age = self.age(now);
        let pause_start = Duration::from_secs(age.as_secs() / PAUSE_INTERVAL_SECS * PAUSE_INTERVAL_SECS);
        let pause_length = round_trip.saturating_mul(2).clamp(MIN_PAUSE, MAX_PAUSE);
        // The first pause comes after one whole interval, not at the start.
        !pause_start.is_zero() && age - pause_start < pause_length
    }
}
