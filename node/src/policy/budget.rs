//! How background work is charged to its budget, and how it yields to clients.

use std::time::Duration;

use super::census::Census;

/// For this long after serving a client, a node expects more requests.
const CLIENT_NEAR: Duration = Duration::from_secs(1);

/// Factors by which normal and urgent background work slow down while clients are served. With 4 for both, repair
/// doubled the 99th percentile latency of puts and gets. With 10 it did not raise it. Measured with ten nodes and a
/// client on two cores and one disk (`tests/bench repair`).
const GIVES_WAY: usize = 10;
const GIVES_WAY_URGENT: usize = 4;

/// Most bytes moved in one piece while clients are served, since their requests queue behind it.
const STRETCH: usize = 256 << 10;

/// Whether clients count as active.
fn is_near(since_client: Option<Duration>) -> bool {
    since_client.is_some_and(|since| since < CLIENT_NEAR)
}

/// The budget cost of moving `bytes`, given the time since a client was last served.
#[must_use]
pub fn background_cost(bytes: usize, since_client: Option<Duration>, urgent: bool) -> usize {
    match is_near(since_client) {
        true => bytes.saturating_mul(if urgent { GIVES_WAY_URGENT } else { GIVES_WAY }),
        false => bytes,
    }
}

/// The time that a spinning disk takes for a seek.
const SEEK: Duration = Duration::from_millis(10);

/// How long background work leaves the disk to clients after it has made so many `seeks`.
pub(crate) fn seek_pause(seeks: u64, since_client: Option<Duration>) -> Duration {
    let seeks = u32::try_from(seeks).unwrap_or(u32::MAX);
    if is_near(since_client) { SEEK * (GIVES_WAY as u32 - 1) * seeks } else { Duration::ZERO }
}

/// Minimum cost of moving a shard, in bytes. Even a tiny one takes a call, and a seek or a sync.
const SHARD_LEAST: usize = 64 << 10;

/// The budget cost of moving `bytes` of one shard while no clients are served.
#[must_use]
pub fn shard_cost(bytes: usize) -> usize {
    bytes.max(SHARD_LEAST)
}

/// The budget cost of repairing a stripe: k shards fetched, and one placed for each of so many `steps`.
pub(crate) fn repair_cost(census: &Census, steps: usize) -> u64 {
    (shard_cost(census.len as usize) * (census.scheme.k() + steps)) as u64
}

/// How many of `bytes` to move in one piece.
#[must_use]
pub fn stretch(bytes: usize, since_client: Option<Duration>) -> usize {
    if is_near(since_client) { bytes.min(STRETCH) } else { bytes }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_work_gives_way_to_clients() {
        let cost = |since| [false, true].map(|urgent| background_cost(100, since, urgent));
        assert_eq!(cost(None), [100, 100]);
        assert_eq!(cost(Some(Duration::ZERO)), [1000, 400], "what is urgent less");
        assert_eq!(cost(Some(CLIENT_NEAR)), [100, 100]);
        assert_eq!([None, Some(Duration::ZERO)].map(|since| stretch(1 << 20, since)), [1 << 20, 256 << 10]);
        assert_eq!([None, Some(Duration::ZERO)].map(|since| seek_pause(10, since).as_millis()), [0, 900]);
        assert_eq!(stretch(100, Some(Duration::ZERO)), 100);
    }

    #[test]
    fn many_short_shards_cost_more_than_their_bytes() {
        assert_eq!([0, 100, 1 << 20].map(shard_cost), [64 << 10, 64 << 10, 1 << 20]);
    }
}
