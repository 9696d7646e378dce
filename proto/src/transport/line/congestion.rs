//! Congestion control: the larger of two windows limits the bytes in flight.
//!
//! One is CUBIC's, which backs off at every loss and so shares a link fairly. But home and radio links lose packets at
//! any speed, and there CUBIC crawls. The other window ([`follower`]) follows queueing delay, which reveals a full
//! link. It grows while there is no queue, despite random loss, and otherwise shrinks to what the link carries. If
//! other traffic fills the queue, it vanishes and leaves CUBIC's.
//!
//! The pair comes from Compound TCP (Tan, Song, Zhang, Sridharan, INFOCOM 2006). A queue also ends CUBIC's slow start,
//! as in HyStart (Ha and Rhee, Computer Networks 2011). A long queue counts as a loss, because it delays every user of
//! the link.

mod follower;
#[cfg(test)]
mod tests;
mod way;

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn_proto::RttEstimator;
use quinn_proto::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};

use follower::Follower;
use way::Answer;

/// A queue as long as this counts as a loss.
const LONG_QUEUE: Duration = Duration::from_millis(100);

/// Creates each connection's controller.
#[derive(Debug, Default)]
pub(in crate::transport) struct Pair(Arc<CubicConfig>);

impl ControllerFactory for Pair {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let cubic = self.0.clone().build(now, current_mtu);
        let follower = Follower::new(now, cubic.window(), current_mtu);
        Box::new(Windows { cubic, follower, answer: Answer::default() })
    }
}

struct Windows {
    cubic: Box<dyn Controller>,
    follower: Follower,
    /// Accumulates the current acknowledgement, which quinn reports packet by packet.
    answer: Answer,
}

impl Controller for Windows {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.answer.add(sent, bytes);
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_packet_num_acked: Option<u64>) {
        let answer = std::mem::take(&mut self.answer);
        if let Some(newest) = answer.newest {
            let steep = self.follower.steep();
            let queue = self.follower.answered(now, newest, answer, app_limited, self.cubic.window());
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
        self.cubic.window().max(self.follower.window())
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.cubic.metrics();
        metrics.congestion_window = self.window();
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), follower: self.follower, answer: self.answer })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
