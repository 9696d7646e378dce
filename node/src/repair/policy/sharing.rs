//! Shares the repair of large shards among all holders, so that each does as much as its bandwidth allows.
//!
//! A repair needs one upload from each of k holders: k - 1 *sources* send their shards to the *rebuilder*, which sends
//! the result to the *target*. So repair is quickest if every uplink is always busy, and slow ones carry only what
//! faster ones cannot. Every holder queues such a stripe, and picks its next one by its `Suitability`.
//!
//! Before a rebuilder fetches anything, it asks the target for a *reservation*. Only one node gets that. A much faster
//! one may *overtake* it, but that discards work, so a node tries it only when no equally urgent stripe is free.

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

use super::census::Census;

/// The shard length from which repair is shared. A smaller shard costs calls and seeks rather than bandwidth.
const MIN_SHARED_LEN: u32 = 128 << 10;

/// How long the other holders leave a repair to the first one. They might choose different targets, and reservations
/// would then not prevent duplicates. This time suffices for the first holder to rebuild a single damaged shard.
const HEAD_START: Duration = Duration::from_secs(15);

/// The most reservations that are kept. Beyond that, a shard may be rebuilt twice.
const MAX_RESERVATIONS: usize = 4096;

/// The time after which a reservation expires.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(1800);

/// Returns whether the repair of shards of this length is shared.
pub(crate) fn is_large(shard_len: u32) -> bool {
    shard_len >= MIN_SHARED_LEN
}

/// Returns how long the holder at position `turn` in the preference order leaves a due repair to the first one.
pub(crate) fn takeover_delay(turn: usize) -> Duration {
    if turn == 0 { Duration::ZERO } else { HEAD_START }
}

/// Returns the threshold for a node that expects to need `estimate` for a repair. That node overtakes the rebuilder if
/// the rebuilder's remaining time exceeds the threshold.
pub(crate) fn overtake_threshold(estimate: Duration) -> Duration {
    2 * estimate + Duration::from_secs(2)
}

/// A repair that the stripe's holders share, as one of them sees it.
#[derive(Debug, Clone)]
pub(crate) struct SharedRepair {
    pub(crate) shard_len: u32,
    pub(crate) k: usize,
    /// The other holders.
    pub(crate) peers: Vec<NodeId>,
}

impl SharedRepair {
    /// Describes a stripe's repair for the node `me`. Returns `None` if its shards are too small to be shared.
    pub(crate) fn of(census: &Census, me: NodeId) -> Option<Self> {
        is_large(census.shard_len).then(|| Self {
            shard_len: census.shard_len,
            k: census.scheme.k(),
            peers: census.live.keys().copied().filter(|node| *node != me).collect(),
        })
    }
}

/// How well a repair suits a node. Among equally urgent stripes, the node takes the one with the smallest value: one
/// that keeps its uplink busy, and of those the one that would be slowest without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Suitability {
    /// How long the node's uplink would wait for the sources.
    pub(super) idle_time: Duration,
    /// The rate of the k-th fastest other holder, which would have to take part instead, relative to the node's own.
    /// It is a rounded binary logarithm, so that the noise of measurements does not distinguish equal uplinks.
    pub(super) substitute_speed: i32,
}

/// What a node wants if another one has the reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IfReserved {
    /// It leaves the shard to that node.
    Yield,
    /// It overtakes that node if it is much faster, and otherwise waits.
    Compete,
}

/// A node's request for a reservation.
#[derive(Clone, Copy)]
pub(crate) struct RebuildOffer {
    pub(crate) node: NodeId,
    /// How long the node expects to need.
    pub(crate) estimate: Duration,
    pub(crate) if_reserved: IfReserved,
}

/// The node that has a reservation, since when, and how long it expects to take.
struct Rebuilder {
    node: NodeId,
    since: Instant,
    estimate: Duration,
}

/// The reservations for the shards that other nodes are rebuilding for this one.
#[derive(Default)]
pub(crate) struct RebuildReservations(Mutex<BTreeMap<(StripeId, usize), Rebuilder>>);

impl RebuildReservations {
    /// Tries to reserve a shard for the node that makes the `offer`. Returns whether that node may rebuild it.
    /// The current rebuilder is assumed to need at least as long again as it has spent, whatever its own estimate is.
    /// It repeats its offer while it works, and so corrects that estimate once it has measured its uplink.
    pub(crate) fn assign(&self, shard: (StripeId, usize), offer: RebuildOffer, now: Instant) -> bool {
        let RebuildOffer { node, estimate, if_reserved } = offer;
        let mut reservations = self.0.lock();
        reservations.retain(|_, rebuilder| now - rebuilder.since < RESERVATION_TIMEOUT);
        if let Some(rebuilder) = reservations.get_mut(&shard) {
            if rebuilder.node == node {
                rebuilder.estimate = estimate;
                return true;
            }
            let spent = now - rebuilder.since;
            let remaining = spent.max(rebuilder.estimate.saturating_sub(spent));
            if if_reserved == IfReserved::Yield || remaining <= overtake_threshold(estimate) {
                return false;
            }
        }
        if reservations.len() < MAX_RESERVATIONS {
            reservations.insert(shard, Rebuilder { node, since: now, estimate });
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_of_equals_rebuilds_and_a_slow_or_late_one_is_overtaken() {
        let awaited = RebuildReservations::default();
        let began = Instant::now();
        let seconds = Duration::from_secs;
        let assign = |stripe, node, estimate, after| {
            let if_reserved = IfReserved::Compete;
            let offer = RebuildOffer { node: NodeId([node; 32]), estimate: seconds(estimate), if_reserved };
            awaited.assign((StripeId([stripe; 32]), 0), offer, began + seconds(after))
        };
        assert_eq!([assign(1, 1, 10, 0), assign(1, 2, 8, 15), assign(1, 2, 8, 19)], [true, false, true]);
        assert_eq!([assign(2, 1, 100, 20), assign(2, 2, 8, 21), assign(2, 1, 100, 22)], [true, true, false]);
        assert_eq!([assign(3, 1, 9000, 30), assign(3, 2, 9000, 1800), assign(3, 2, 9000, 1900)], [true, false, true]);
        // The first node finds that its uplink is slower than it assumed.
        assert_eq!([assign(4, 1, 28, 2000), assign(4, 2, 28, 2005)], [true, false]);
        assert_eq!([assign(4, 1, 180, 2010), assign(4, 2, 28, 2011)], [true, true]);
    }

    #[test]
    fn a_node_that_yields_gets_only_a_free_shard() {
        let reservations = RebuildReservations::default();
        let now = Instant::now();
        let assign = |node, seconds, if_reserved| {
            let offer = RebuildOffer { node: NodeId([node; 32]), estimate: Duration::from_secs(seconds), if_reserved };
            reservations.assign((StripeId([0; 32]), 0), offer, now)
        };
        assert!(assign(1, 100, IfReserved::Yield));
        assert!(!assign(2, 1, IfReserved::Yield));
        assert!(assign(2, 1, IfReserved::Compete));
    }
}
