//! The small set of facilities that every subsystem of a running node needs.
//!
//! `Node::start` creates one `NodeContext` and gives it to each subsystem (`Vaults`, `Repair`, `Storage` and so on).
//! The context holds no state of any subsystem.
//!
//! A node has two clocks. The *wall clock* is the time of day, and may be wrong. *Running time* is the total time for
//! which the node has run, summed over all its starts. Deletions go by running time, so that neither a wrong clock nor
//! a long outage can make data expire early.

mod stopwatch;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use potluck_net::Endpoint;
use potluck_proto::sync::Mutex;
use potluck_sys::durable;
use potluck_sys::executor::Executor;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::watch;

use self::stopwatch::Stopwatch;
use crate::WallClock;
use crate::config::Config;
use crate::identity::{Identity, RUNNING_TIME_FILE};
use crate::metrics::Metrics;

/// The name and version that this program reports to peers.
pub const SOFTWARE: &str = concat!("potluck ", env!("CARGO_PKG_VERSION"));

/// Reads the running time that is saved in a data folder, in milliseconds. Returns 0 if the file is missing or damaged.
pub fn running_ms(folder: &Path) -> io::Result<u64> {
    let saved = durable::read(&folder.join(RUNNING_TIME_FILE))?;
    Ok(saved.and_then(|bytes| bytes[..].try_into().ok()).map_or(0, u64::from_le_bytes))
}

/// The reason why a running node cannot continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopReason {
    /// The network endpoint has failed.
    Network,
    /// Another process with the same key has been running for longer.
    KeyInUse,
    /// The data folder or the store was deleted, or one of the store's disks was removed.
    FolderMissing,
}

/// A node's settings, identity, socket, executor, metrics, clocks and randomness.
pub struct NodeContext {
    /// The operator's settings.
    pub(crate) config: Config,
    /// The node's keys and certificate.
    pub(crate) identity: Identity,
    /// The socket through which the node sends and receives calls.
    pub(crate) endpoint: Endpoint,
    /// Runs disk and CPU work outside the async threads.
    pub(crate) executor: Executor,
    /// The node's Prometheus metrics.
    pub(crate) metrics: Metrics,
    /// The folder that disappeared, if the node has ended with `StopReason::FolderMissing`.
    pub(crate) missing_folder: OnceLock<PathBuf>,
    clock: WallClock,
    since_start: Stopwatch,
    /// The running time before this start, in milliseconds.
    ran_before_ms: u64,
    /// Seeds the generators that `rng` returns.
    seeds: Mutex<StdRng>,
    ended: watch::Sender<Option<StopReason>>,
}

impl NodeContext {
    /// Creates the context and starts measuring the uptime. `ran_before_ms` is the running time of earlier starts.
    pub(crate) fn new(
        config: Config,
        identity: Identity,
        endpoint: Endpoint,
        executor: Executor,
        clock: WallClock,
        seeds: StdRng,
        ran_before_ms: u64,
    ) -> io::Result<Self> {
        Ok(Self {
            config,
            identity,
            endpoint,
            executor,
            metrics: Metrics::new().map_err(io::Error::other)?,
            missing_folder: OnceLock::new(),
            clock,
            since_start: Stopwatch::start(),
            ran_before_ms,
            seeds: Mutex::new(seeds),
            ended: watch::Sender::new(None),
        })
    }

    /// Returns the wall clock time in milliseconds since 1970.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        (self.clock)()
    }

    /// Returns the time since this start, without the time in which the machine was suspended.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        self.since_start.elapsed()
    }

    /// Returns the running time in milliseconds.
    #[must_use]
    pub fn running_ms(&self) -> u64 {
        self.ran_before_ms + self.uptime().as_millis() as u64
    }

    /// Announces that a simulation's clock is about to jump over a suspension, as `Instant` does on Windows.
    #[cfg(feature = "testing")]
    pub fn sleep_through(&self, time: Duration) {
        *self.since_start.suspended.lock() += time;
    }

    /// Returns a new, independent random generator. A seeded simulation depends on the order of these calls.
    pub(crate) fn rng(&self) -> StdRng {
        StdRng::seed_from_u64(self.seeds.lock().next_u64())
    }

    /// Reports that the node cannot continue, which makes `Node::failed` return.
    pub(crate) fn end(&self, reason: StopReason) {
        self.ended.send_replace(Some(reason));
    }

    /// Waits until the endpoint fails or a task calls `end`.
    pub(crate) async fn ended(&self) -> StopReason {
        let mut ended = self.ended.subscribe();
        let reported = async { ended.wait_for(Option::is_some).await.ok().and_then(|reason| *reason) };
        tokio::select! {
            () = self.endpoint.failed() => StopReason::Network,
            Some(reason) = reported => reason,
        }
    }
}

/// The handle of one subsystem: its own state, and references to the lower subsystems that it uses.
///
/// References only point downwards, so the handles form no `Arc` cycle, and dropping the `Node` frees them all.
pub(crate) trait Subsystem: Send + Sync + Sized + 'static {
    fn context(&self) -> &NodeContext;

    /// Runs `work` on the executor, where it may block. Fails if the work panics or the runtime shuts down.
    fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> impl Future<Output = io::Result<T>> + Send {
        async move {
            let handle = self.clone();
            self.context().executor.run(move || work(&handle)).await.map_err(io::Error::other)
        }
    }
}

/// Sleeps for `time`, and returns true. Returns false as soon as `stop` is set.
pub(crate) async fn sleep_unless_stopped(stop: &mut watch::Receiver<bool>, time: Duration) -> bool {
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => false,
        () = tokio::time::sleep(time) => true,
    }
}
