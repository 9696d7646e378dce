//! Shares the repair of large shards among all holders, so that each does as much as its bandwidth allows.
//!
//! Every holder queues such a stripe for repair, and `grace::Urgency` makes each begin with the stripes for which it is
//! first in the preference list. Before a *rebuilder* fetches anything, it asks the *target*, which is to receive the
//! shard, for a *reservation*. Only one node gets that, but a much faster one may *overtake* it and get the
//! reservation.

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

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
    /// Tries to reserve a shard for `node`, which expects to need `estimate`. Returns whether the node may rebuild it.
    /// The current rebuilder is assumed to need at least as long again as it has spent, whatever its own estimate was.
    pub(crate) fn assign(&self, shard: (StripeId, usize), node: NodeId, estimate: Duration, now: Instant) -> bool {
        let mut reservations = self.0.lock();
        reservations.retain(|_, rebuilder| now - rebuilder.since < RESERVATION_TIMEOUT);
        if let Some(rebuilder) = reservations.get(&shard) {
            if rebuilder.node == node {
                return true;
            }
            let spent = now - rebuilder.since;
            let remaining = spent.max(rebuilder.estimate.saturating_sub(spent));
            if remaining <= overtake_threshold(estimate) {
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
            awaited.assign((StripeId([stripe; 32]), 0), NodeId([node; 32]), seconds(estimate), began + seconds(after))
        };
        assert_eq!([assign(1, 1, 10, 0), assign(1, 2, 8, 15), assign(1, 2, 8, 19)], [true, false, true]);
        assert_eq!([assign(2, 1, 100, 20), assign(2, 2, 8, 21), assign(2, 1, 100, 22)], [true, true, false]);
        assert_eq!([assign(3, 1, 9000, 30), assign(3, 2, 9000, 1800), assign(3, 2, 9000, 1900)], [true, false, true]);
    }
}
