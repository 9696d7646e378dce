//! Slows background work down, so that it disturbs neither clients nor the user of the machine.
//!
//! Repair, scrub, compaction and garbage collection share one *background budget* in bytes per second. Their work is
//! charged at a multiple of its size while clients are being served. The user can also *pause* the node through a file
//! (FORMAT.md, "Pause"). A paused node still answers calls, but starts no transfer of its own.

pub mod cost;
pub(crate) mod disk_hours;

use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use potluck_net::RateLimiter;
use potluck_proto::time_units::DAY_MS;
use tokio::time::{Instant, sleep, sleep_until};

use self::cost::{background_cost, idle_time_after_seeks};
use crate::context::NodeContext;

/// The file in the data folder that holds the end of a pause, in milliseconds since 1970.
pub const PAUSE_FILE: &str = "pause";

/// The longest pause that a node honours, in milliseconds. Its peers rely on its repairs.
pub const LONGEST_PAUSE_MS: u64 = DAY_MS;

/// How often paused work checks whether the pause is over.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The rate limiter that all background tasks share.
pub(crate) struct Throttle {
    ctx: Arc<NodeContext>,
    budget: RateLimiter,
    /// The uptime in milliseconds at which a client was last served, or 0 if none was.
    last_client_ms: AtomicU64,
    pause_count: AtomicU64,
}

impl Throttle {
    pub(crate) fn new(ctx: Arc<NodeContext>) -> Self {
        let budget = RateLimiter::new(ctx.config.background_budget);
        Self { ctx, budget, last_client_ms: AtomicU64::new(0), pause_count: AtomicU64::new(0) }
    }

    /// Records that a client is storing or reading a shard.
    pub(crate) fn note_client_activity(&self) {
        self.last_client_ms.store((self.ctx.uptime().as_millis() as u64).max(1), Ordering::Relaxed);
    }

    /// Returns the time since a client last stored or read a shard, or `None` if none has.
    pub(crate) fn since_client(&self) -> Option<Duration> {
        match self.last_client_ms.load(Ordering::Relaxed) {
            0 => None,
            served_ms => Some(self.ctx.uptime().saturating_sub(Duration::from_millis(served_ms))),
        }
    }

    /// Waits until `bytes` of local work fit into the background budget.
    pub(crate) async fn pace(&self, bytes: usize) {
        let urgent = false;
        self.charge(bytes, urgent).await;
    }

    /// Waits until the node is not paused, and a transfer of `bytes` fits into the background budget.
    ///
    /// An `urgent` transfer, for a stripe at risk or a leaving node, yields less to clients.
    pub(crate) async fn pace_transfer(&self, bytes: usize, urgent: bool) {
        while self.is_paused() {
            self.pause_count.fetch_add(1, Ordering::Relaxed);
            sleep(PAUSE_POLL_INTERVAL).await;
        }
        self.charge(bytes, urgent).await;
    }

    async fn charge(&self, bytes: usize, urgent: bool) {
        let cost = background_cost(bytes, self.since_client(), urgent);
        sleep_until(self.budget.reserve(cost, Instant::now())).await;
    }

    /// Returns how long background work should leave the disk idle after `seeks` seeks: zero if no client is active.
    pub(crate) fn idle_time_after_seeks(&self, seeks: u64) -> Duration {
        idle_time_after_seeks(seeks, self.since_client())
    }

    /// Waits for `idle_time_after_seeks`, or until no client is active any more.
    pub(crate) async fn yield_disk(&self, seeks: u64) {
        let end = Instant::now() + self.idle_time_after_seeks(seeks);
        while Instant::now() < end && !self.idle_time_after_seeks(1).is_zero() {
            sleep(self.idle_time_after_seeks(1)).await;
        }
    }

    /// Returns whether the user has paused the node. A missing or malformed file means that the user has not.
    pub(crate) fn is_paused(&self) -> bool {
        let mut text = String::new();
        let file = std::fs::File::open(self.ctx.identity.folder.join(PAUSE_FILE));
        if file.and_then(|file| file.take(32).read_to_string(&mut text)).is_err() {
            return false;
        }
        let Ok(until_ms) = text.trim().parse::<u64>() else { return false };
        let remaining_ms = until_ms.saturating_sub(self.ctx.now_ms());
        // A pause that ends too far ahead is ignored, not shortened.
        (1..=LONGEST_PAUSE_MS).contains(&remaining_ms)
    }

    /// Returns a counter that grows whenever a transfer waits for a pause. Repair discards such speed measurements.
    pub(crate) fn pause_count(&self) -> u64 {
        self.pause_count.load(Ordering::Relaxed)
    }
}
