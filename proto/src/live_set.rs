//! Live sets: a vault's numbered lists of the stripes that it still references. They drive garbage collection.
//!
//! A prune publishes a live set, and nodes then delete the vault's older stripes that it does not list. The list is the
//! unencrypted data of a stripe, so it is stored, repaired and audited like any other. That stripe's header proves the
//! writer's right to prune, and heads name the stripe and the number. Layout: FORMAT.md, "Live sets".
//!
//! Decoding errors call a live set by its old name, "sweep".

use crate::encoding::{DecodeError, Decoder, Encoder};
use crate::id::StripeId;

/// The newest format version of a live set.
pub(crate) const LIVE_SET_VERSION: u16 = 1;

/// Begins every list, so that ciphertext is not mistaken for one.
const MAGIC: &[u8; 8] = b"potsweep";

/// A vault's live stripes, by the first eight bytes of their ids. A dead stripe that shares a live prefix is kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveSet {
    number: u64,
    /// The prefixes, in ascending order.
    alive: Vec<u64>,
}

fn prefix(stripe: &StripeId) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = stripe.0;
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

impl LiveSet {
    /// Creates a live set of the `alive` stripes. A vault's first live set has number 1.
    #[must_use]
    pub fn new<'a>(number: u64, alive: impl IntoIterator<Item = &'a StripeId>) -> Self {
        let mut alive: Vec<u64> = alive.into_iter().map(prefix).collect();
        alive.sort_unstable();
        alive.dedup();
        Self { number, alive }
    }

    /// Returns the sequence number.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Whether the set lists a stripe.
    #[must_use]
    pub fn contains(&self, stripe: &StripeId) -> bool {
        self.alive.binary_search(&prefix(stripe)).is_ok()
    }

    /// Whether a stripe is garbage: it is not listed, and it predates this live set.
    ///
    /// `born` is the number of the newest live set that the stripe's writer knew. `touched` is the highest number that
    /// a device has named when uploading the stripe or asking the node to keep it. A device that writes during a prune
    /// protects its stripes that way, with the new number, before it commits.
    #[must_use]
    pub fn is_unreferenced(&self, stripe: &StripeId, born: u64, touched: u64) -> bool {
        born.max(touched) < self.number && !self.contains(stripe)
    }

    /// Encodes the set as the data of its stripe.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.raw(MAGIC).u16(LIVE_SET_VERSION).u64(self.number).varint(self.alive.len() as u64);
        for prefix in &self.alive {
            encoder.raw(&prefix.to_be_bytes());
        }
        encoder.into_bytes()
    }

    /// Decodes the data of its stripe, including the zero padding.
    pub fn decode(data: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(data);
        if decoder.raw("sweep", MAGIC.len())? != MAGIC {
            return Err(DecodeError::Invalid { field: "sweep", why: "not a sweep's list" });
        }
        decoder.version("sweep", LIVE_SET_VERSION)?;
        let number = decoder.u64("number")?;
        let count = decoder.count("stripes", decoder.left() / 8)?;
        let alive: Vec<u64> =
            (0..count).map(|_| Ok(u64::from_be_bytes(decoder.array("stripe")?))).collect::<Result<_, DecodeError>>()?;
        if number == 0 || !alive.is_sorted_by(|left, right| left < right) {
            return Err(DecodeError::Invalid { field: "sweep", why: "without a number, or not in order" });
        }
        if decoder.raw("padding", decoder.left())?.iter().any(|byte| *byte != 0) {
            return Err(DecodeError::Invalid { field: "sweep", why: "followed by non-zero padding" });
        }
        Ok(Self { number, alive })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, prop_assert_eq, proptest};

    use super::*;

    fn stripe(number: u8) -> StripeId {
        StripeId([number; 32])
    }

    #[test]
    fn only_older_unlisted_stripes_are_unreferenced() {
        let live_set = LiveSet::new(3, &[stripe(1)]);
        for (id, born, touched, is_garbage) in [(2, 2, 0, true), (2, 3, 0, false), (2, 0, 3, false), (1, 0, 0, false)] {
            assert_eq!(live_set.is_unreferenced(&stripe(id), born, touched), is_garbage, "{id} {born} {touched}");
        }
    }

    #[test]
    fn what_is_not_a_list_is_refused() {
        let good = LiveSet::new(1, &[stripe(1), stripe(2)]).encode();
        assert!(LiveSet::decode(&good).is_ok());
        for wrong in [&b""[..], b"potsweep", &good[..good.len() - 1], &[&good[..], &[1]].concat(), &[0; 64]] {
            assert!(LiveSet::decode(wrong).is_err(), "{wrong:?}");
        }
        let mut unsorted = good.clone();
        let last = unsorted.len() - 8;
        unsorted[last] = 0;
        assert!(LiveSet::decode(&unsorted).is_err());
    }

    proptest! {
        #[test]
        fn a_list_comes_back_out_of_a_padded_stripe(ids in proptest::collection::vec(any::<[u8; 32]>(), 0..40), padding in 0usize..99) {
            let ids: Vec<StripeId> = ids.into_iter().map(StripeId).collect();
            let live_set = LiveSet::new(9, &ids);
            let padded = [live_set.encode(), vec![0; padding]].concat();
            prop_assert_eq!(LiveSet::decode(&padded), Ok(live_set.clone()));
            prop_assert_eq!(ids.iter().filter(|id| !live_set.contains(id)).count(), 0);
        }

        #[test]
        fn any_bytes_are_read_without_panic(bytes in any::<Vec<u8>>()) {
            let _ = LiveSet::decode(&[&MAGIC[..], &[1, 0], &bytes].concat());
        }
    }
}
