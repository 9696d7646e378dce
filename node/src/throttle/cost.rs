//! Computes what background transfers cost, in bytes of the *budget*: the node's rate limit `background_budget`.
//!
//! Repair yields to clients by a higher price: while the node has recently served one, the same bytes cost more.

use std::time::Duration;

/// For this long after serving a client, a node expects more requests.
const CLIENT_ACTIVE_WINDOW: Duration = Duration::from_secs(1);

/// Factors by which normal and urgent background work slow down while clients are served. Urgent work is for a stripe
/// at risk or a leaving node. With 4 for both, repair doubled the 99th percentile latency of puts and gets. With 10 it
/// did not raise it. Measured with ten nodes and a client on two cores and one disk (`tests/bench repair`).
const SLOWDOWN: usize = 10;
const URGENT_SLOWDOWN: usize = 4;

/// The most bytes moved in one transfer while clients are served, since their requests queue behind it.
const MAX_TRANSFER_WITH_CLIENTS: usize = 256 << 10;

/// Returns whether clients count as active, given the time since one was last served.
fn clients_are_active(since_client: Option<Duration>) -> bool {
    since_client.is_some_and(|since| since < CLIENT_ACTIVE_WINDOW)
}

/// Returns the budget cost of moving `bytes`, given the time since a client was last served.
#[must_use]
pub(crate) fn background_cost(bytes: usize, since_client: Option<Duration>, urgent: bool) -> usize {
    if !clients_are_active(since_client) {
        return bytes;
    }
    bytes.saturating_mul(if urgent { URGENT_SLOWDOWN } else { SLOWDOWN })
}

/// The time that a spinning disk takes for a seek.
const SEEK_TIME: Duration = Duration::from_millis(10);

/// Returns how long background work leaves the disk to clients after it has made this many `seeks`. The seeks and this
/// idle time together take `SLOWDOWN` times as long as the seeks alone.
pub(crate) fn idle_time_after_seeks(seeks: u64, since_client: Option<Duration>) -> Duration {
    let seeks = u32::try_from(seeks).unwrap_or(u32::MAX);
    if clients_are_active(since_client) { SEEK_TIME * (SLOWDOWN as u32 - 1) * seeks } else { Duration::ZERO }
}

/// Minimum cost of moving a shard, in bytes. Even a tiny one takes a call, and a seek or a sync.
const MIN_SHARD_COST: usize = 64 << 10;

/// Returns the budget cost of moving `bytes` of one shard while no clients are served.
#[must_use]
pub(crate) fn shard_cost(bytes: usize) -> usize {
    bytes.max(MIN_SHARD_COST)
}

/// Returns how many of `bytes` to move in one transfer.
#[must_use]
pub(crate) fn transfer_len(bytes: usize, since_client: Option<Duration>) -> usize {
    if clients_are_active(since_client) { bytes.min(MAX_TRANSFER_WITH_CLIENTS) } else { bytes }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_work_yields_to_clients() {
        let cost = |since| [false, true].map(|urgent| background_cost(100, since, urgent));
        assert_eq!(cost(None), [100, 100]);
        assert_eq!(cost(Some(Duration::ZERO)), [1000, 400], "what is urgent less");
        assert_eq!(cost(Some(CLIENT_ACTIVE_WINDOW)), [100, 100]);
        assert_eq!([None, Some(Duration::ZERO)].map(|since| transfer_len(1 << 20, since)), [1 << 20, 256 << 10]);
        assert_eq!([None, Some(Duration::ZERO)].map(|since| idle_time_after_seeks(10, since).as_millis()), [0, 900]);
        assert_eq!(transfer_len(100, Some(Duration::ZERO)), 100);
    }

    #[test]
    fn many_short_shards_cost_more_than_their_bytes() {
        assert_eq!([0, 100, 1 << 20].map(shard_cost), [64 << 10, 64 << 10, 1 << 20]);
    }
}
