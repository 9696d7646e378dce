//! Chooses the shards to fetch for one *column*: the same byte range of all shards of a stripe. The read schedule calls
//! this with an *offer* for each shard, the node that would deliver it soonest. Sends nothing.
//!
//! There are two ways to get the data: fetch the wanted data shards directly, or fetch any k shards and decode. If all
//! k data shards are wanted, both cost the same bytes, and the k that will arrive first are chosen. Otherwise decoding
//! costs *extra bytes*.

use std::time::Duration;

use potluck_proto::id::NodeId;

/// A node on the LAN is preferred unless it would be this much later than a remote one.
const LAN_PREFERENCE: Duration = Duration::from_secs(1);

/// Extra bytes are fetched only if they halve the wait, and save this much time beyond that.
const MIN_SAVING_FOR_EXTRA_BYTES: Duration = Duration::from_millis(250);

/// A set of a stripe's shards, with one bit for each index.
pub(super) type ShardSet = u128;

const _: () = assert!(potluck_proto::stripe::SHARDS_LIMIT <= ShardSet::BITS as usize);

/// The kind of network path between this device and a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cluster) enum Distance {
    /// The node is on the same LAN.
    Lan,
    /// The node is reached directly over the internet.
    Internet,
    /// The traffic also crosses the link of a relay node.
    Relayed,
    /// There is no connection yet.
    Unknown,
}

/// A holder that could be asked for one shard of the column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ShardOffer {
    pub(super) index: usize,
    pub(super) node: NodeId,
    pub(super) distance: Distance,
    /// When the bytes would be here, counted from now.
    pub(super) delay: Duration,
}

impl ShardOffer {
    /// Returns the delay with the preference for the LAN applied. The lowest rank is the best.
    pub(super) fn rank(&self) -> Duration {
        if self.distance == Distance::Lan { self.delay } else { self.delay + LAN_PREFERENCE }
    }
}

/// What a column still needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ColumnNeed {
    pub(super) k: usize,
    /// The data shards that reads wait for.
    pub(super) wanted: ShardSet,
    /// The shards that have arrived, or are in flight and not late.
    pub(super) covered: ShardSet,
}

impl ColumnNeed {
    /// The wanted shards that are not covered.
    fn missing(self) -> ShardSet {
        self.wanted & !self.covered
    }

    /// How many more shards a rebuild needs.
    fn lacking(self) -> usize {
        self.k.saturating_sub(self.covered.count_ones() as usize)
    }

    /// Whether the covered shards give all wanted ones, directly or by decoding.
    pub(super) fn is_met(self) -> bool {
        self.missing() == 0 || self.lacking() == 0
    }

    pub(super) fn is_met_by(self, chosen: &[ShardOffer]) -> bool {
        let covered = chosen.iter().fold(self.covered, |set, offer| set | 1 << offer.index);
        Self { covered, ..self }.is_met()
    }

    /// Chooses among one offer for each shard that is not covered. Takes all if they are too few.
    ///
    /// With `awaits_search`, no extra bytes are fetched to replace a shard whose holder may be found in a moment.
    pub(super) fn choose(self, mut offers: Vec<ShardOffer>, awaits_search: bool) -> Vec<ShardOffer> {
        offers.sort_by_key(ShardOffer::rank);
        let direct = Vec::from_iter(offers.iter().copied().filter(|offer| self.missing() >> offer.index & 1 == 1));
        // With too few offers to decode, only the direct way can succeed.
        let Some(fastest) = offers.get(..self.lacking()) else {
            return if self.is_met_by(&direct) { direct } else { offers };
        };
        // A wanted shard has no known holder, so it must be decoded.
        if direct.len() < self.missing().count_ones() as usize {
            let costs_extra = fastest.len() > self.missing().count_ones() as usize;
            return if awaits_search && costs_extra { direct } else { fastest.to_vec() };
        }

        // An unconnected node may be on the LAN too, unless the cluster is known to extend beyond it.
        let has_remote_nodes =
            offers.iter().any(|offer| matches!(offer.distance, Distance::Internet | Distance::Relayed));
        let remote_count =
            |offers: &[ShardOffer]| offers.iter().filter(|it| has_remote_nodes && it.distance != Distance::Lan).count();
        let delay = |offers: &[ShardOffer]| offers.iter().map(|offer| offer.delay).max().unwrap_or_default();
        let costs_no_more = remote_count(&direct) > 0 && remote_count(fastest) <= remote_count(&direct);
        let is_much_sooner = delay(&direct) > 2 * delay(fastest) + MIN_SAVING_FOR_EXTRA_BYTES;
        // Decode if that needs fewer shards, no more remote ones, or much less time.
        if fastest.len() < direct.len() || costs_no_more || is_much_sooner { fastest.to_vec() } else { direct }
    }
}
