//! A single-threaded simulated network in virtual time. The same seed gives the same run, packet for packet.
//!
//! Endpoints use its sockets in place of UDP. Packets are delayed, lost, duplicated, reordered, and dropped at
//! partitions and dead hosts. Nothing here sleeps in real time or opens a real socket. Its sockets never return an
//! error: QUIC sees only loss.
//!
//! A run repeats only if everything runs on this thread (through an inline executor), randomness is seeded, nothing
//! depends on the order of a hash map, and `select!` is `biased`.

mod network;
mod router;

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

pub use network::{CompetingUpload, NetStats, Network};
use rand::Rng;
use rand::rngs::StdRng;
pub use router::PortMapping;
use tokio::time::Instant;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// The port of every simulated host.
pub const PORT: u16 = 7000;

/// The behaviour of a path between two hosts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NetConfig {
    /// Minimum delay. Virtual time has a resolution of one millisecond.
    pub latency: Duration,
    /// Maximum extra delay. Jitter above the gap between packets reorders them.
    pub jitter: Duration,
    /// The share of packets that get lost, 0 to 1.
    pub loss: f64,
    /// The share that are duplicated, 0 to 1.
    pub duplicate: f64,
    /// The share that are late by up to four times the latency, 0 to 1.
    pub late: f64,
}

impl NetConfig {
    /// Nothing goes wrong, and a packet takes 1 ms.
    #[must_use]
    pub fn perfect() -> Self {
        Self { latency: Duration::from_millis(1), jitter: Duration::ZERO, loss: 0.0, duplicate: 0.0, late: 0.0 }
    }

    /// Homes on one continent: 20 to 30 ms, 1 % loss, some packets duplicated or late.
    #[must_use]
    pub fn homes() -> Self {
        Self {
            latency: Duration::from_millis(20),
            jitter: Duration::from_millis(10),
            loss: 0.01,
            duplicate: 0.002,
            late: 0.005,
        }
    }
}

/// Runs `scenario` on a new network and runtime in virtual time, and returns its result.
///
/// # Panics
///
/// If the scenario panics, or takes more than `limit` of virtual time.
pub fn run<T, F>(seed: u64, config: NetConfig, limit: Duration, scenario: impl FnOnce(Network) -> F) -> T
where
    F: Future<Output = T>,
{
    let mut result = None;
    block_on(seed, limit, Box::pin(async { result = Some(scenario(Network::new(seed, config)).await) }));
    result.unwrap_or_else(|| panic!("seed {seed}: the scenario takes more than {limit:?} of virtual time"))
}

/// Runs `scenario` until it ends or `limit` is over. This is not generic, so the scheduler is compiled here, once.
fn block_on(seed: u64, limit: Duration, scenario: Pin<Box<dyn Future<Output = ()> + '_>>) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    // tokio wakes the waiters of a watch channel in random order.
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed_of(seed, u64::MAX - 1)));
    let runtime = builder.build().expect("a runtime without I/O");
    runtime.block_on(async {
        init_logging();
        let _ = tokio::time::timeout(limit, scenario).await;
    });
}

/// If `RUST_LOG` is set, logs to standard error with virtual timestamps.
fn init_logging() {
    struct Elapsed(Instant);
    impl FormatTime for Elapsed {
        fn format_time(&self, w: &mut Writer<'_>) -> std::fmt::Result {
            write!(w, "{:.3}", self.0.elapsed().as_secs_f64())
        }
    }
    if let Ok(filter) = EnvFilter::try_from_default_env() {
        let told = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_writer(std::io::stderr);
        // Only the first run in a process installs the subscriber.
        let _ = told.with_timer(Elapsed(Instant::now())).try_init();
    }
}

/// The seed of a run: `POTLUCK_SIM_SEED` if set, to replay a failure or try other seeds; otherwise `usual`.
///
/// # Panics
///
/// If the variable is not a number.
#[must_use]
pub fn seed(usual: u64) -> u64 {
    match std::env::var("POTLUCK_SIM_SEED") {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("POTLUCK_SIM_SEED is not a number: {text:?}")),
        Err(_) => usual,
    }
}

/// A seed for the `number`-th random generator of a run: different for each, the same in each run.
#[must_use]
pub fn seed_of(seed: u64, number: u64) -> [u8; 32] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    bytes[8..].copy_from_slice(&number.to_le_bytes());
    blake3::derive_key("potluck simulation seed", &bytes)
}

/// Fills `bytes` from `rng`. Called directly from an unoptimised test, the generator would take a sixth of its time.
#[inline(never)]
pub fn fill(rng: &mut StdRng, bytes: &mut [u8]) {
    rng.fill_bytes(bytes);
}
