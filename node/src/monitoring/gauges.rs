//! Updates the node's Prometheus gauges just before a scrape of `/metrics`.
//!
//! Counters are incremented where the work happens. Gauges are instead copied from the node's current status.

use potluck_proto::verdict::shortfall::Reason;
use potluck_proto::wire;

use super::Monitor;
use crate::metrics::label::{Direction, HeadState, PeerTrust, StoreBytes, StripeState};

/// Copies the node's status, and the statistics of its store and transport, into the metrics.
pub(super) fn update(monitor: &Monitor, status: &wire::StatusReply) {
    let stripes = [
        (StripeState::Whole, status.stripes_whole),
        (StripeState::Waiting, status.stripes_waiting),
        (StripeState::Degraded, status.stripes_degraded),
        (StripeState::AtRisk, status.stripes_at_risk),
        (StripeState::Unreadable, status.stripes_unreadable),
        (StripeState::Unconfirmed, status.stripes_unconfirmed),
        (StripeState::Malformed, status.stripes_malformed),
        (StripeState::Unknown, status.stripes_unknown),
    ];
    for (state, count) in stripes {
        monitor.ctx.metrics.stripes.with(state).set(i64::try_from(count).unwrap_or(i64::MAX));
    }
    for reason in Reason::ALL {
        let part = status.shortfalls.iter().find(|part| part.reason() == reason);
        let (stripes, bytes) = part.map_or((0, 0), |part| (part.stripes, part.bytes));
        monitor.ctx.metrics.short_stripes.with(reason).set(i64::try_from(stripes).unwrap_or(i64::MAX));
        monitor.ctx.metrics.short_bytes.with(reason).set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }
    let heads = monitor.vaults.heads.counts();
    for (state, count) in [
        (HeadState::Settled, heads.settled),
        (HeadState::Unsettled, heads.unsettled),
        (HeadState::Behind, heads.behind),
    ] {
        monitor.ctx.metrics.heads.with(state).set(i64::try_from(count).unwrap_or(i64::MAX));
    }
    let view = monitor.membership.view();
    monitor.ctx.metrics.few_zones.set(view.ring.has_few_zones(view.layout().scheme()).into());
    let gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let suspect = status.suspect.len() as u64;
    let excluded = status.excluded.len() as u64;
    monitor.ctx.metrics.peers.with(PeerTrust::Suspect).set(gauge(suspect));
    monitor.ctx.metrics.peers.with(PeerTrust::Excluded).set(gauge(excluded));
    monitor.ctx.metrics.peers.with(PeerTrust::Full).set(gauge(status.members.saturating_sub(1 + suspect + excluded)));
    let stats = monitor.store.stats();
    monitor.ctx.metrics.store_segments.set(gauge(stats.segments));
    monitor.ctx.metrics.store_bytes.with(StoreBytes::Live).set(gauge(stats.live));
    monitor.ctx.metrics.store_bytes.with(StoreBytes::Dead).set(gauge(stats.bytes.saturating_sub(stats.live)));
    monitor.ctx.metrics.store_gaps.set(gauge(stats.gaps + stats.unusable));
    monitor.ctx.metrics.store_indexed.set(gauge(stats.indexed));
    let transport = monitor.ctx.endpoint.stats();
    monitor.ctx.metrics.transport_connections.set(transport.connections as i64);
    let counters = [
        (&monitor.ctx.metrics.store_failures, stats.failures),
        (monitor.ctx.metrics.transport_bytes.with(Direction::In), transport.bytes_in),
        (monitor.ctx.metrics.transport_bytes.with(Direction::Out), transport.bytes_out),
        (&monitor.ctx.metrics.transport_datagrams_dropped, transport.datagrams_dropped),
    ];
    for (counter, value) in counters {
        counter.inc_by(value.saturating_sub(counter.get()));
    }
}
