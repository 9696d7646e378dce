//! What repair knows of this node's own uplink: its rate, and the rebuilt shards that wait for it.
//!
//! The node takes on only as much work as the uplink will soon send. It also reports both figures to its peers, who
//! choose their stripes and sources by them.

use std::time::Duration;

use potluck_proto::placement::link_estimate::ASSUMED_UPLINK_RATE;

/// A first measurement below this many bytes per second is blamed on the receiver. A shard of 1 MiB would miss its
/// deadline at that rate.
const MIN_PLAUSIBLE_RATE: u64 = 16 << 10;

/// What a node says about its uplink. Nodes before 0.7 say nothing, which gives the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct UplinkReport {
    /// Bytes per second, if the node has measured that.
    pub(crate) rate: Option<u64>,
    /// The time that the node needs for the rebuilt shards that it has yet to send.
    pub(crate) backlog: Duration,
}

/// This node's uplink.
#[derive(Debug, Default)]
pub(crate) struct OwnUplink {
    /// Bytes per second, at least 1.
    measured_rate: Option<u64>,
    /// The bytes of the rebuilt shards that are being sent, or wait for that.
    pub(crate) pending_bytes: u64,
}

impl OwnUplink {
    /// Records that the node has sent `bytes`, to all peers together, while it was sending a rebuilt shard.
    ///
    /// The uplink carries at least that much, so the rate rises at once. It falls by at most half, because the shard's
    /// receiver may have been the bottleneck. A first measurement replaces the assumed rate, so that a slow node learns
    /// its rate at once, unless the receiver has stalled.
    pub(crate) fn record(&mut self, bytes: u64, took: Duration) {
        if took.is_zero() {
            return;
        }
        let rate = (bytes as f64 / took.as_secs_f64()) as u64;
        let replaces_assumption = self.measured_rate.is_none() && rate >= MIN_PLAUSIBLE_RATE;
        let floor = if replaces_assumption { 0 } else { self.rate() / 2 };
        self.measured_rate = Some(rate.max(floor).max(1));
    }

    /// Returns bytes per second. Before any measurement, that is a typical home uplink's rate.
    pub(crate) fn rate(&self) -> u64 {
        self.measured_rate.unwrap_or(ASSUMED_UPLINK_RATE)
    }

    /// Returns how long the uplink needs for `bytes`, if it sends nothing else.
    pub(crate) fn send_time(&self, bytes: u64) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.rate() as f64)
    }

    /// Returns whether a shard is known to need so little of the time `allowed` that it can share the uplink.
    pub(crate) fn can_share(&self, shard_len: u32, allowed: Duration) -> bool {
        self.measured_rate.is_some() && self.send_time(shard_len.into()) < allowed / 4
    }

    pub(crate) fn report(&self) -> UplinkReport {
        UplinkReport { rate: self.measured_rate, backlog: self.send_time(self.pending_bytes) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_rises_at_once_and_survives_one_stalled_receiver() {
        let mut uplink = OwnUplink::default();
        assert_eq!(uplink.report(), UplinkReport::default());
        let rates = [100_000, 4_000_000, 0, 3_000_000].map(|bytes| {
            uplink.record(bytes, Duration::from_secs(1));
            uplink.rate()
        });
        assert_eq!(rates, [100_000, 4_000_000, 2_000_000, 3_000_000]);
        uplink.pending_bytes = 6_000_000;
        assert_eq!(uplink.report(), UplinkReport { rate: Some(3_000_000), backlog: Duration::from_secs(2) });
    }

    #[test]
    fn a_first_measurement_tells_a_dead_receiver_from_a_slow_uplink() {
        for (bytes, expected_rate) in
            [(0, ASSUMED_UPLINK_RATE / 2), (3_000, ASSUMED_UPLINK_RATE / 2), (250_000, 125_000)]
        {
            let mut uplink = OwnUplink::default();
            uplink.record(bytes, Duration::from_secs(2));
            assert_eq!(uplink.rate(), expected_rate);
        }
    }

    #[test]
    fn shards_share_only_an_uplink_that_is_known_to_be_fast_enough() {
        let mut uplink = OwnUplink::default();
        let allowed = Duration::from_secs(120);
        assert!(!uplink.can_share(1_000_000, allowed));
        uplink.record(125_000, Duration::from_secs(1));
        assert!(uplink.can_share(1_000_000, allowed));
        assert!(!uplink.can_share(7_000_000, allowed));
    }
}
