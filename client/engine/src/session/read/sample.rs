//! Selects the sample of stripes that `potluck check` reads: all, a random share, or one of several equal parts.

use potluck_proto::id::StripeId;

/// The share of stripes to read, as a range of hashes of their ids.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct StripeSample {
    /// Is hashed together with each id, which gives each stripe a position from 0 to 1.
    pub(crate) seed: u64,
    /// The selected positions are `from..to`.
    pub(crate) from: f64,
    pub(crate) to: f64,
}

impl StripeSample {
    /// Selects every stripe.
    #[must_use]
    pub fn all() -> Self {
        Self::random(1.0, 0)
    }

    /// A share of this size (0 to 1). Each seed selects different stripes.
    #[must_use]
    pub fn random(share: f64, seed: u64) -> Self {
        Self { seed, from: 0.0, to: share }
    }

    /// One of `of` equal parts, counted from 1. Together the parts cover every stripe.
    #[must_use]
    pub fn nth(number: u64, of: u64) -> Self {
        let part = |number: u64| number as f64 / of as f64;
        Self { seed: 0, from: part(number - 1), to: part(number) }
    }

    /// Returns whether the sample includes this stripe.
    #[must_use]
    pub fn contains(&self, stripe: &StripeId) -> bool {
        if self.from <= 0.0 && self.to >= 1.0 {
            return true;
        }
        let hash = blake3::Hasher::new().update(&self.seed.to_le_bytes()).update(stripe.as_bytes()).finalize();
        // Read four bytes as a fraction, which is always below 1.
        let position =
            hash.as_bytes()[..4].iter().rev().fold(0.0, |position, byte| (position + f64::from(*byte)) / 256.0);
        (self.from..self.to).contains(&position)
    }
}
