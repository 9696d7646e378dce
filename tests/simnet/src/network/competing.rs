//! Competing traffic on an uplink (a *household's* own upload), for measuring how much bandwidth Potluck leaves to
//! others.
//!
//! It models one endless TCP flow with CUBIC congestion control (RFC 9438), to a destination outside the network.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use super::{HEADERS, Network};

const PACKET: usize = 1472;
const ROUND_TRIP: Duration = Duration::from_millis(40);

/// CUBIC's constants: the factor by which a loss shrinks the window, and the scale of the window's growth.
const BETA: f64 = 0.7;
const C: f64 = 0.4;

/// A running TCP flow. Dropping it stops the flow.
#[derive(Debug)]
pub struct CompetingUpload {
    task: JoinHandle<()>,
    bytes: Arc<AtomicU64>,
}

impl CompetingUpload {
    /// Returns the bytes that the flow has sent through its uplink, including all headers.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl Drop for CompetingUpload {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Network {
    /// Starts a flow through the uplink of `host`, which must be limited.
    #[must_use]
    pub fn competing_upload(&self, host: IpAddr) -> CompetingUpload {
        let bytes = Arc::<AtomicU64>::default();
        CompetingUpload { task: tokio::spawn(self.clone().flow(host, bytes.clone())), bytes }
    }

    async fn flow(self, host: IpAddr, bytes: Arc<AtomicU64>) {
        // Each packet in flight: when it was sent, when the sender learns its outcome, and whether it was lost.
        let mut flying = VecDeque::<(Instant, Instant, bool)>::new();
        let mut window = 10.0;
        let mut last_loss = None::<(Instant, f64)>;
        loop {
            let now = Instant::now();
            while (flying.len() as f64) < window {
                let passes = self.state().uplinks.get_mut(&host).and_then(|uplink| uplink.take(PACKET));
                let known = passes.map_or(flying.back().map_or(now, |last| last.1), |time| now + time + ROUND_TRIP);
                flying.push_back((now, known, passes.is_none()));
            }
            let Some((sent, known, is_lost)) = flying.pop_front() else { return };
            sleep_until(known).await;
            if !is_lost {
                bytes.fetch_add((PACKET + HEADERS) as u64, Ordering::Relaxed);
                window = last_loss.map_or(window + 1.0, |(time, before)| {
                    C * (time.elapsed().as_secs_f64() - (before * (1.0 - BETA) / C).cbrt()).powi(3) + before
                });
            } else if last_loss.is_none_or(|(time, _)| sent > time) {
                last_loss = Some((Instant::now(), window.max(2.0)));
                window = window.max(2.0) * BETA;
            }
        }
    }
}
