//! Congestion control. Background transfers, such as backups and repair, yield to other traffic on the uplink. A
//! restore, for which somebody is waiting, competes for a fair share.
//!
//! Every connection has a delay-based window (`delay_window`). It grows while there is no queueing delay, despite
//! random loss, and otherwise shrinks to what the link carries. If other traffic fills the queue, it shrinks to almost
//! nothing, as in LEDBAT (RFC 6817). An endpoint's connections act as one flow (`uplink`), and a queue on the return
//! path is ignored (`timestamps`).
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

/// A queue as long as this counts as a loss.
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

/// Records a timestamp from the peer.
pub(crate) fn record_timestamp(connection: &quinn::Connection, now: Instant, stamp: Duration) {
    if let Some(controller) = controller_of(connection) {
        controller.shared.stamps.lock().add(now, stamp);
    }
}

/// Sends a timestamp. Its packet bypasses the window, because the peer would mistake that wait for queueing delay.
pub(crate) fn send_timestamp(connection: &quinn::Connection, stamp: Duration) {
    if let Some(controller) = controller_of(connection) {
        controller.shared.is_sending_timestamp.store(true, Ordering::Relaxed);
    }
    // A lost timestamp is harmless: the peer only yields more than it has to.
    let _ = connection.send_datagram(timestamps::encode(stamp));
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
    stamps: Mutex<Timestamps>,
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
    /// CUBIC's window, if the connection may use it.
    fn competing_window(&self) -> u64 {
        if self.shared.is_foreground.load(Ordering::Relaxed) { self.cubic.window() } else { 0 }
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
        if let Some(newest) = ack.newest_sent_at {
            ack.return_delay = self.shared.stamps.lock().on_ack(now);
            let was_slow_start = self.delay_window.in_slow_start();
            let busy_connections = self.uplink_handle.record_and_count_busy(now, !app_limited);
            let load = ConnectionLoad {
                is_idle: app_limited || self.is_paused,
                competing_window: self.competing_window(),
                busy_connections,
            };
            let queue = self.delay_window.on_ack(now, newest, ack, load);
            self.is_paused =
                !app_limited && self.uplink_handle.is_paused(now, self.delay_window.unloaded_rtt() + queue);
            // A long queue, or the end of slow start, counts as a loss for CUBIC.
            if queue >= LONG_QUEUE || was_slow_start != self.delay_window.in_slow_start() {
                self.cubic.on_congestion_event(now, newest, false, 0);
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
        window
            + if self.shared.is_sending_timestamp.load(Ordering::Relaxed) { self.delay_window.minimum() / 2 } else { 0 }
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
