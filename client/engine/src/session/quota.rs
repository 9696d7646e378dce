//! A vault's quota, as it appears in errors and in the status. `capacity.rs` fetches it from the nodes.

use potluck_proto::stripe::Scheme;

/// A vault's quota and usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quota {
    /// The maximum bytes of shards on all nodes together.
    pub limit: u64,
    /// Shard bytes stored, as reported by the nodes.
    pub used: u64,
}

impl Quota {
    /// Returns the file bytes, without parity, that still fit with this scheme.
    #[must_use]
    pub fn free_bytes(&self, scheme: Scheme) -> u64 {
        let left = self.limit.saturating_sub(self.used);
        (u128::from(left) * scheme.k() as u128 / scheme.n() as u128) as u64
    }
}
