//! Congestion control. Background transfers, such as backups and repair, yield to other traffic on the uplink. A
//! restore, for which somebody is waiting, competes for a fair share.
//!
//! Every connection has a delay-based window (`delay_window`). It grows while there is no queueing delay, despite
//! random loss, and otherwise shrinks to what the link carries. If other traffic fills the queue, it shrinks to almost
//! nothing, as in LEDBAT (RFC 6817).
//!
//! The queueing delay is the round-trip time minus its minimum. Two things keep that measurement accurate:
//!
//! - Every 30 seconds, all of an endpoint's connections *pause* briefly (`uplink`). The queue drains, so that each
//!   connection can measure its minimum.
//! - The peer sends *timestamps*, which are readings of its clock. They reveal a queue on the return path, which is
//!   subtracted because sending less would not shorten it (`timestamps`).
//!
//! A *foreground* connection may also use CUBIC's window, which shares a link fairly with TCP. This combination comes
//! from Compound TCP (Tan, Song, Zhang, Sridharan, INFOCOM 2006). Queueing delay also ends CUBIC's slow start, as in
//! HyStart (Ha and Rhee, Computer Networks 2011). A long queue counts as a loss, because it delays every user of the
//! link.

mod delay_window;
mod path;
pub(crate) mod timestamps;
mod uplink;

#[cfg(test)]
mod tests;

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use potluck_proto::sync::Mutex;
use quinn_proto::RttEstimator;
use quinn_proto::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};

use self::delay_window::{ConnectionLoad, DelayWindow};
use self::path::Ack;
use self::timestamps::Timestamps;
use self::uplink::{Uplink, UplinkHandle};

/// A queueing delay as long as this counts as a loss.
const LONG_QUEUE: Duration = Duration::from_millis(100);

/// Creates the controllers of one endpoint's connections.
#[derive(Debug, Default)]
pub(crate) struct CongestionFactory {
    cubic: Arc<CubicConfig>,
    uplink: Arc<Uplink>,
}

impl CongestionFactory {
    fn controller(&self, now: Instant, mtu: u16) -> CompoundController {
        let cubic = self.cubic.clone().build(now, mtu);
        let delay_window = DelayWindow::new(now, cubic.window(), mtu);
        let uplink_handle = UplinkHandle::new(self.uplink.clone());
        CompoundController {
            cubic,
            delay_window,
            uplink_handle,
            shared: Arc::default(),
            is_paused: false,
            ack: Ack::default(),
        }
    }
}

impl ControllerFactory for CongestionFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(self.controller(now, current_mtu))
    }
}

/// Returns a copy of a connection's controller.
fn controller_of(connection: &quinn::Connection) -> Option<Box<CompoundController>> {
    connection.congestion_state().into_any().downcast().ok()
}

/// Lets a connection compete with other traffic, until its path changes.
pub(crate) fn set_foreground(connection: &quinn::Connection) {
    if let Some(controller) = controller_of(connection) {
        controller.shared.is_foreground.store(true, Ordering::Relaxed);
    }
}

/// Records a timestamp from the peer. The `timestamp` is the age of the connection by the peer's clock.
pub(crate) fn record_timestamp(connection: &quinn::Connection, now: Instant, timestamp: Duration) {
    if let Some(controller) = controller_of(connection) {
        controller.shared.peer_timestamps.lock().add(now, timestamp);
    }
}

/// Sends the connection's age as a timestamp. Its packet bypasses the window, because the peer would mistake that wait
/// for queueing delay.
pub(crate) fn send_timestamp(connection: &quinn::Connection, timestamp: Duration) {
    if let Some(controller) = controller_of(connection) {
        controller.shared.is_sending_timestamp.store(true, Ordering::Relaxed);
    }
    // A lost timestamp is harmless: the peer only yields more than it has to.
    let _ = connection.send_datagram(timestamps::encode(timestamp));
}

/// Returns a connection's round-trip time without queueing delay.
pub(crate) fn min_rtt(connection: &quinn::Connection) -> Duration {
    controller_of(connection)
        .map_or(Duration::MAX, |controller| controller.delay_window.min_rtt())
        .min(connection.rtt())
}

/// The state that a controller shares with its copies. quinn only hands out copies, so this is the way to change a live
/// controller.
#[derive(Default)]
struct SharedState {
    is_foreground: AtomicBool,
    /// A timestamp is about to be sent, so the window is one packet larger.
    is_sending_timestamp: AtomicBool,
    peer_timestamps: Mutex<Timestamps>,
}

/// The congestion controller of one connection.
struct CompoundController {
    cubic: Box<dyn Controller>,
    delay_window: DelayWindow,
    uplink_handle: UplinkHandle,
    shared: Arc<SharedState>,
    /// Whether the connection is in the periodic pause that drains the uplink's queue.
    is_paused: bool,
    /// Accumulates the current acknowledgement, which quinn reports packet by packet.
    ack: Ack,
}

impl CompoundController {
    /// Returns CUBIC's window for a foreground connection, and zero for any other.
    fn competing_window(&self) -> u64 {
        if self.shared.is_foreground.load(Ordering::Relaxed) { self.cubic.window() } else { 0 }
    }

    /// Passes a complete acknowledgement to the delay-based window, and returns the queueing delay that it shows.
    /// `app_limited` means that the connection had too little to send to fill its window.
    fn update_delay_window(&mut self, now: Instant, newest_sent_at: Instant, ack: Ack, app_limited: bool) -> Duration {
        let busy_connections = self.uplink_handle.record_and_count_busy(now, !app_limited);
        let load = ConnectionLoad {
            is_idle: app_limited || self.is_paused,
            competing_window: self.competing_window(),
            busy_connections,
        };
        self.delay_window.on_ack(now, newest_sent_at, ack, load)
    }

    /// Makes CUBIC shrink its window as after a loss, although no packet was lost.
    fn slow_down_cubic(&mut self, now: Instant, newest_sent_at: Instant) {
        let is_persistent_congestion = false;
        let lost_bytes = 0;
        self.cubic.on_congestion_event(now, newest_sent_at, is_persistent_congestion, lost_bytes);
    }
}

impl Controller for CompoundController {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.shared.is_sending_timestamp.store(false, Ordering::Relaxed);
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.ack.add(sent, bytes);
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_packet_num_acked: Option<u64>) {
        let mut ack = std::mem::take(&mut self.ack);
        if let Some(newest_sent_at) = ack.newest_sent_at {
            ack.return_delay = self.shared.peer_timestamps.lock().on_ack(now);
            let was_in_slow_start = self.delay_window.in_slow_start();
            let queueing_delay = self.update_delay_window(now, newest_sent_at, ack, app_limited);

            let rtt = self.delay_window.unloaded_rtt() + queueing_delay;
            self.is_paused = !app_limited && self.uplink_handle.is_paused(now, rtt);

            let has_left_slow_start = was_in_slow_start != self.delay_window.in_slow_start();
            if queueing_delay >= LONG_QUEUE || has_left_slow_start {
                self.slow_down_cubic(now, newest_sent_at);
            }
        }
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_packet_num_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent_congestion: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
        self.delay_window.on_congestion_event(now, sent, lost_bytes, is_persistent_congestion);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.delay_window.set_mtu(new_mtu);
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        let window = if self.is_paused {
            self.delay_window.minimum()
        } else {
            self.competing_window().max(self.delay_window.window())
        };
        // The minimum window holds two packets.
        let packet_bytes = self.delay_window.minimum() / 2;
        if self.shared.is_sending_timestamp.load(Ordering::Relaxed) { window + packet_bytes } else { window }
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.cubic.metrics();
        metrics.congestion_window = self.window();
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            cubic: self.cubic.clone_box(),
            uplink_handle: self.uplink_handle.clone(),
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
