//! Updates the node's Prometheus gauges just before a scrape of `/metrics`.
//!
//! Counters are incremented where the work happens. Gauges are instead copied from the node's current status.

use potluck_proto::verdict::node_problems::NodeProblemKind;
use potluck_proto::verdict::shortfall::Reason;
use potluck_proto::wire;

use super::Monitor;
use crate::metrics::Metrics;
use crate::metrics::label::{Direction, HeadState, PeerTrust, StoreBytes, StripeState};

/// Copies the node's status, and the statistics of its store and transport, into the metrics.
pub(super) fn update(monitor: &Monitor, status: &wire::StatusReply) {
    let metrics = &monitor.ctx.metrics;
    for kind in NodeProblemKind::ALL {
        metrics.problems.with(kind).set(kind.find_in(status).is_some().into());
    }
    update_stripes(metrics, status);
    update_head_replicas(monitor);
    let view = monitor.membership.view();
    metrics.few_zones.set(view.ring.has_few_zones(view.capacity_model().scheme()).into());
    update_peer_trust(metrics, status);
    update_store_and_transport(monitor);
}

/// Converts a count to a gauge's value, which is signed.
fn gauge_value(count: impl TryInto<i64>) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}

/// Sets the number of stripes in each state, and the totals of those that lack shards for each reason.
fn update_stripes(metrics: &Metrics, status: &wire::StatusReply) {
    let counts_by_state = [
        (StripeState::Whole, status.stripes_whole),
        (StripeState::Waiting, status.stripes_waiting),
        (StripeState::Degraded, status.stripes_degraded),
        (StripeState::AtRisk, status.stripes_at_risk),
        (StripeState::Unreadable, status.stripes_unreadable),
        (StripeState::Unconfirmed, status.stripes_unconfirmed),
        (StripeState::Malformed, status.stripes_malformed),
        (StripeState::Unknown, status.stripes_unknown),
    ];
    for (state, count) in counts_by_state {
        metrics.stripes.with(state).set(gauge_value(count));
    }
    for reason in Reason::ALL {
        let shortfall =
            status.shortfalls.iter().find(|shortfall| shortfall.reason() == reason).copied().unwrap_or_default();
        metrics.short_stripes.with(reason).set(gauge_value(shortfall.stripes));
        metrics.short_bytes.with(reason).set(gauge_value(shortfall.bytes));
    }
}

fn update_head_replicas(monitor: &Monitor) {
    let counts = monitor.vaults.heads.counts();
    let gauges = &monitor.ctx.metrics.heads;
    gauges.with(HeadState::Settled).set(gauge_value(counts.settled));
    gauges.with(HeadState::Unsettled).set(gauge_value(counts.unsettled));
    gauges.with(HeadState::Behind).set(gauge_value(counts.behind));
}

fn update_peer_trust(metrics: &Metrics, status: &wire::StatusReply) {
    let suspect = status.suspect.len() as u64;
    let excluded = status.excluded.len() as u64;
    // The members include this node, which is not a peer.
    let fully_trusted = status.members.saturating_sub(1 + suspect + excluded);
    metrics.peers.with(PeerTrust::Suspect).set(gauge_value(suspect));
    metrics.peers.with(PeerTrust::Excluded).set(gauge_value(excluded));
    metrics.peers.with(PeerTrust::Full).set(gauge_value(fully_trusted));
}

fn update_store_and_transport(monitor: &Monitor) {
    let metrics = &monitor.ctx.metrics;
    let store = monitor.store.stats();
    metrics.store_segments.set(gauge_value(store.segments));
    metrics.store_bytes.with(StoreBytes::Live).set(gauge_value(store.live));
    metrics.store_bytes.with(StoreBytes::Dead).set(gauge_value(store.bytes.saturating_sub(store.live)));
    // Gaps are regions of the log that recovery could not read, and `unusable` counts whole segment files.
    metrics.store_gaps.set(gauge_value(store.gaps + store.unusable));
    metrics.store_indexed.set(gauge_value(store.indexed));
    let transport = monitor.ctx.endpoint.stats();
    metrics.transport_connections.set(transport.connections as i64);

    // The store and the transport keep their own totals. A counter cannot be set, so it is raised to that total.
    let totals = [
        (&metrics.store_failures, store.failures),
        (metrics.transport_bytes.with(Direction::In), transport.bytes_in),
        (metrics.transport_bytes.with(Direction::Out), transport.bytes_out),
        (&metrics.transport_datagrams_dropped, transport.datagrams_dropped),
    ];
    for (counter, total) in totals {
        counter.inc_by(total.saturating_sub(counter.get()));
    }
}
