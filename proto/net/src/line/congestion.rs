//! Congestion control. Backups, repair and helping give way to the household; a restore takes its share.
//!
//! One window ([`follower`]) follows queueing delay, which reveals a full link. It grows while there is no queue,
//! despite random loss, and otherwise shrinks to what the link carries. If other traffic fills the queue, it all but
//! vanishes, as in LEDBAT (RFC 6817). An endpoint's connections count as one user of the line ([`sharers`]).
//! A queue on the way back does not count ([`stamps`]).
//!
//! A connection that somebody waits for ([`hurry`]) may also use CUBIC's window, which shares a link fairly with TCP.
//! That pair comes from Compound TCP (Tan, Song, Zhang, Sridharan, INFOCOM 2006). A queue also ends CUBIC's slow start,
//! as in HyStart (Ha and Rhee, Computer Networks 2011). A long queue counts as a loss, because it delays every user of
//! the link.

mod follower;
mod sharers;
pub(crate) mod stamps;
#[cfg(test)]
mod tests;
mod way;

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use follower::{Follower, Load};
use potluck_proto::sync::Mutex;
use quinn_proto::RttEstimator;
use quinn_proto::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use sharers::{Sharer, Sharers};
use stamps::Stamps;
use way::Answer;

/// A queue as long as this counts as a loss.
const LONG_QUEUE: Duration = Duration::from_millis(100);

/// Creates the controllers of one endpoint's connections.
#[derive(Debug, Default)]
pub(crate) struct Pair {
    cubic: Arc<CubicConfig>,
    sharers: Arc<Sharers>,
}

impl Pair {
    fn windows(&self, now: Instant, mtu: u16) -> Windows {
        let cubic = self.cubic.clone().build(now, mtu);
        let follower = Follower::new(now, cubic.window(), mtu);
        let sharer = Sharer::new(self.sharers.clone());
        Windows { cubic, follower, sharer, shared: Arc::default(), pauses: false, answer: Answer::default() }
    }
}

impl ControllerFactory for Pair {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(self.windows(now, current_mtu))
    }
}

/// A copy of a connection's controller.
fn windows_of(connection: &quinn::Connection) -> Option<Box<Windows>> {
    connection.congestion_state().into_any().downcast().ok()
}

/// Lets a connection compete with other traffic, until its path changes.
pub(crate) fn hurry(connection: &quinn::Connection) {
    windows_of(connection).inspect(|windows| windows.shared.hurries.store(true, Ordering::Relaxed));
}

/// Takes in a time stamp from the peer.
pub(crate) fn stamped(connection: &quinn::Connection, now: Instant, stamp: Duration) {
    windows_of(connection).inspect(|windows| windows.shared.stamps.lock().add(now, stamp));
}

/// Sends a time stamp. Its packet does not wait for the window, as the peer would take that time for a queue.
pub(crate) fn send_stamp(connection: &quinn::Connection, stamp: Duration) {
    windows_of(connection).inspect(|windows| windows.shared.has_stamp.store(true, Ordering::Relaxed));
    // Without stamps, the peer only gives way to more queues than it must.
    let _ = connection.send_datagram(stamps::encode(stamp));
}

/// A connection's round trip without queues.
pub(crate) fn quickest(connection: &quinn::Connection) -> Duration {
    windows_of(connection).map_or(Duration::MAX, |windows| windows.follower.quickest()).min(connection.rtt())
}

/// What a controller shares with its copies, as quinn hands out nothing else.
#[derive(Default)]
struct Shared {
    hurries: AtomicBool,
    /// A time stamp is about to leave.
    has_stamp: AtomicBool,
    stamps: Mutex<Stamps>,
}

struct Windows {
    cubic: Box<dyn Controller>,
    follower: Follower,
    sharer: Sharer,
    shared: Arc<Shared>,
    /// See [`Sharer::pauses`].
    pauses: bool,
    /// Accumulates the current acknowledgement, which quinn reports packet by packet.
    answer: Answer,
}

impl Windows {
    /// CUBIC's window, if the connection may use it.
    fn competing(&self) -> u64 {
        if self.shared.hurries.load(Ordering::Relaxed) { self.cubic.window() } else { 0 }
    }
}

impl Controller for Windows {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.shared.has_stamp.store(false, Ordering::Relaxed);
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.answer.add(sent, bytes);
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_packet_num_acked: Option<u64>) {
        let mut answer = std::mem::take(&mut self.answer);
        if let Some(newest) = answer.newest {
            answer.back = self.shared.stamps.lock().answered(now);
            let steep = self.follower.steep();
            let sharers = self.sharer.count(now, !app_limited);
            let load = Load { is_idle: app_limited || self.pauses, other: self.competing(), sharers };
            let queue = self.follower.answered(now, newest, answer, load);
            self.pauses = !app_limited && self.sharer.pauses(now, self.follower.unloaded() + queue);
            if queue >= LONG_QUEUE || steep != self.follower.steep() {
                self.cubic.on_congestion_event(now, newest, false, 0);
            }
        }
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_packet_num_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent_congestion: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
        self.follower.lost(now, sent, lost_bytes, is_persistent_congestion);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.follower.packets_of(new_mtu);
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        let window = if self.pauses { self.follower.least() } else { self.competing().max(self.follower.window()) };
        window + if self.shared.has_stamp.load(Ordering::Relaxed) { self.follower.least() / 2 } else { 0 }
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.cubic.metrics();
        metrics.congestion_window = self.window();
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            cubic: self.cubic.clone_box(),
            sharer: self.sharer.clone(),
            shared: self.shared.clone(),
            ..*self
        })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
