//! Chooses the shards to fetch for one *column*: the same range of all shards of a stripe. Sends nothing.
//!
//! Either the wanted data shards will do, or any k shards. If all k data shards are wanted, both ways cost the same
//! bytes, and the k that will be there first are chosen.

use std::time::Duration;

use potluck_proto::id::NodeId;

/// A node in this house is asked first unless it would be this much later than a friend's.
const HOUSE_LEAD: Duration = Duration::from_secs(1);

/// Extra bytes are fetched only if they halve the wait, and save this much beyond that.
const WORTH_EXTRA_BYTES: Duration = Duration::from_millis(250);

/// A set of a stripe's shards, with one bit for each index.
pub(super) type ShardSet = u128;

const _: () = assert!(potluck_proto::stripe::SHARDS_LIMIT <= ShardSet::BITS as usize);

/// What lies between this device and a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cluster) enum Distance {
    House,
    /// The lines of two homes.
    Across,
    /// Those, and the line of a third member.
    Relayed,
    /// There is no connection yet.
    Unknown,
}

/// A holder that could be asked for one shard of the column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Offer {
    pub(super) index: usize,
    pub(super) node: NodeId,
    pub(super) distance: Distance,
    /// When the bytes would be here, counted from now.
    pub(super) delay: Duration,
}

impl Offer {
    /// The offer with the least rank is the best.
    pub(super) fn rank(&self) -> Duration {
        if self.distance == Distance::House { self.delay } else { self.delay + HOUSE_LEAD }
    }
}

/// The state of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ColumnNeed {
    pub(super) k: usize,
    pub(super) wanted: ShardSet,
    /// The shards that are here, or on their way in good time.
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

    pub(super) fn is_met(self) -> bool {
        self.missing() == 0 || self.lacking() == 0
    }

    pub(super) fn is_met_by(self, chosen: &[Offer]) -> bool {
        let covered = chosen.iter().fold(self.covered, |set, offer| set | 1 << offer.index);
        Self { covered, ..self }.is_met()
    }

    /// Chooses among one offer for each shard that is not covered. Takes all if they are too few.
    ///
    /// A read that `awaits_search` fetches no extra bytes in place of a shard whose holder may be found in a moment.
    pub(super) fn choose(self, mut offers: Vec<Offer>, awaits_search: bool) -> Vec<Offer> {
        offers.sort_by_key(Offer::rank);
        let direct = Vec::from_iter(offers.iter().copied().filter(|offer| self.missing() >> offer.index & 1 == 1));
        let Some(first) = offers.get(..self.lacking()) else {
            return if self.is_met_by(&direct) { direct } else { offers };
        };
        if direct.len() < self.missing().count_ones() as usize {
            let costs_extra = first.len() > self.missing().count_ones() as usize;
            return if awaits_search && costs_extra { direct } else { first.to_vec() };
        }
        // A node without a connection may be in this house too, unless the cluster is known to reach beyond it.
        let has_line = offers.iter().any(|offer| matches!(offer.distance, Distance::Across | Distance::Relayed));
        let crossing = |some: &[Offer]| some.iter().filter(|it| has_line && it.distance != Distance::House).count();
        let delay = |some: &[Offer]| some.iter().map(|offer| offer.delay).max().unwrap_or_default();
        let is_no_dearer = crossing(&direct) > 0 && crossing(first) <= crossing(&direct);
        let is_much_sooner = delay(&direct) > 2 * delay(first) + WORTH_EXTRA_BYTES;
        if first.len() < direct.len() || is_no_dearer || is_much_sooner { first.to_vec() } else { direct }
    }
}
