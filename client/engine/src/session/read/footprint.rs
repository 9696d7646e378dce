//! A *footprint* is the set of byte ranges in each stripe that some trees reference. Shared bytes count once. Prunes
//! use it to find live stripes, and how much of each is live.
//!
//! Files are stored in their stripes in order, so a footprint has few ranges, however many chunks it covers.

use std::collections::BTreeMap;

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::StripeId;
use smallvec::SmallVec;

use crate::vault::pointer::Pointer;

/// The referenced byte ranges of each stripe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::session) struct Footprint(BTreeMap<StripeId, StripeUsage>);

/// The needed part of one stripe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::session) struct StripeUsage {
    /// Sorted `(start, end)` offsets. No two ranges overlap or touch.
    ranges: SmallVec<[(u32, u32); 2]>,
    /// Whether the ranges include tree nodes or chunk lists.
    pub(in crate::session) has_metadata: bool,
}

impl StripeUsage {
    /// Inserts a range, and merges it with those that it overlaps or touches.
    fn add(&mut self, (start, end): (u32, u32)) {
        // The ranges at `first..after` overlap or touch the new one.
        let first = self.ranges.partition_point(|(_, other_end)| *other_end < start);
        let after = self.ranges.partition_point(|(other_start, _)| *other_start <= end);
        let joined = self
            .ranges
            .drain(first..after)
            .fold((start, end), |(start, end), (other_start, other_end)| (start.min(other_start), end.max(other_end)));
        self.ranges.insert(first, joined);
    }

    pub(in crate::session) fn bytes(&self) -> u64 {
        self.ranges.iter().map(|(start, end)| u64::from(end - start)).sum()
    }
}

fn range(at: &Pointer) -> (u32, u32) {
    (at.offset, at.offset.saturating_add(at.len))
}

impl Footprint {
    /// Adds the range that `at` points to. `is_object` says that it holds a tree node or a chunk list, not file data.
    pub(in crate::session) fn add(&mut self, at: &Pointer, is_object: bool) {
        let used = self.0.entry(at.stripe).or_default();
        used.add(range(at));
        used.has_metadata |= is_object;
    }

    pub(in crate::session) fn merge(&mut self, other: &Self) {
        for (stripe, more) in &other.0 {
            let used = self.0.entry(*stripe).or_default();
            for range in &more.ranges {
                used.add(*range);
            }
            used.has_metadata |= more.has_metadata;
        }
    }

    /// Returns whether the whole range that `at` points to is in the footprint.
    pub(in crate::session) fn covers(&self, at: &Pointer) -> bool {
        let (start, end) = range(at);
        let ranges = self.0.get(&at.stripe).map_or(&[][..], |used| &used.ranges);
        // Only the first range that reaches `end` can cover it.
        let candidate = ranges.get(ranges.partition_point(|(_, other_end)| *other_end < end));
        candidate.is_some_and(|(other_start, _)| *other_start <= start)
    }

    /// Returns the number of referenced bytes in a stripe.
    pub(in crate::session) fn bytes_in(&self, stripe: &StripeId) -> u64 {
        self.0.get(stripe).map_or(0, StripeUsage::bytes)
    }

    pub(in crate::session) fn iter(&self) -> impl ExactSizeIterator<Item = (&StripeId, &StripeUsage)> + Send {
        self.0.iter()
    }

    pub(in crate::session) fn stripes(&self) -> impl ExactSizeIterator<Item = StripeId> + Send {
        self.0.keys().copied()
    }

    /// Serializes the footprint for the catalog.
    pub(in crate::session) fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        for (stripe, used) in &self.0 {
            encoder.raw(stripe.as_bytes()).u8(used.has_metadata.into()).varint(used.ranges.len() as u64);
            for (start, end) in &used.ranges {
                encoder.u32(*start).u32(end - start);
            }
        }
        encoder.into_bytes()
    }

    pub(in crate::session) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        let mut all = Self::default();
        while decoder.left() > 0 {
            let used = all.0.entry(decoder.id("stripe")?).or_default();
            used.has_metadata = decoder.u8("objects")? != 0;
            for _ in 0..decoder.count("ranges", bytes.len())? {
                let start = decoder.u32("start")?;
                used.add((start, start.saturating_add(decoder.u32("length")?)));
            }
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use potluck_proto::id::Digest;
    use proptest::collection::vec;
    use proptest::proptest;

    use super::*;

    proptest! {
            #[test]
    fn a_footprint_behaves_like_a_set_of_bytes(ranges in vec((0..2u8, 0..60u32, 1..9u32), 1..30), cut in 0..30usize) {
                let at = |&(stripe, offset, len): &(u8, u32, u32)| {
                    Pointer { stripe: StripeId([stripe; 32]), offset, len, hash: Digest([0; 32]) }
                };
                let bytes = |&(stripe, offset, len): &(u8, u32, u32)| (offset..offset + len).map(move |byte| (stripe, byte));
                let (probe, added) = ranges.split_first().unwrap();
                let mut halves = [Footprint::default(), Footprint::default()];
                added.iter().enumerate().for_each(|(n, range)| halves[usize::from(n < cut)].add(&at(range), false));
                let [mut all, other] = halves;
                all.merge(&Footprint::decode(&other.encode()).unwrap());
                let model = BTreeSet::from_iter(added.iter().flat_map(bytes));
                assert_eq!(all.iter().map(|(_, used)| used.bytes()).sum::<u64>(), model.len() as u64);
                assert_eq!(all.covers(&at(probe)), bytes(probe).all(|byte| model.contains(&byte)));
            }
        }
}
