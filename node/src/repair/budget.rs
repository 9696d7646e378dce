//! What background work costs of its budget, and how it yields to clients.

use std::time::Duration;

/// So long after it has served a client a node takes it that there is more to come.
const CLIENT_NEAR: Duration = Duration::from_secs(1);

/// By how much less is moved in the background while clients are served, and by how much less where it is urgent. With 4 for all, the
/// slowest puts and gets in a hundred took twice as long during repair as else, with 10 no longer: ten nodes and a client on two cores and
/// one disk (`tests/bench repair`).
const GIVES_WAY: usize = 10;
const GIVES_WAY_URGENT: usize = 4;

/// While clients are served, no more than this is moved at a stretch: what they ask for would wait behind it.
const STRETCH: usize = 256 << 10;

/// Whether clients are served, when the last was so long ago.
fn is_near(since_client: Option<Duration>) -> bool {
    since_client.is_some_and(|since| since < CLIENT_NEAR)
}

/// What moving so many bytes takes of the background budget, when a client was last served so long ago.
#[must_use]
pub fn background_cost(bytes: usize, since_client: Option<Duration>, urgent: bool) -> usize {
    match is_near(since_client) {
        true => bytes.saturating_mul(if urgent { GIVES_WAY_URGENT } else { GIVES_WAY }),
        false => bytes,
    }
}

/// What moving a shard takes of the background budget at least, in bytes: however short it is, two nodes speak about it, and a disk
/// looks it up or makes it last.
const SHARD_LEAST: usize = 64 << 10;

/// What moving so many bytes of one shard takes of the background budget, while no clients are served.
#[must_use]
pub fn shard_cost(bytes: usize) -> usize {
    bytes.max(SHARD_LEAST)
}

/// How much of so many bytes is moved at a stretch.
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
        assert_eq!(stretch(100, Some(Duration::ZERO)), 100);
    }

    #[test]
    fn many_short_shards_cost_more_than_their_bytes() {
        assert_eq!([0, 100, 1 << 20].map(shard_cost), [64 << 10, 64 << 10, 1 << 20]);
    }
}
