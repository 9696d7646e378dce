//! The wire format of a node's *holdings*, the shards that it stores, apart from those in the trash. Layout: FORMAT.md,
//! "Holdings".
//!
//! To compare holdings cheaply, two nodes split the stripe ids into ranges, and exchange one checksum for each range.
//! A stripe is identified by its *prefix*, the first eight bytes of its id, and a vault likewise by its *tag*.

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::stripe::Scheme;
use potluck_proto::wire;
use smallvec::SmallVec;

use super::stripes::Prefix;
use crate::store::{ShardInfo, ShardState, VaultTag};

/// The maximum number of stripes in one reply.
pub(crate) const MAX_STRIPES_PER_REPLY: usize = 8192;
/// The maximum number of ranges in one call.
pub(crate) const MAX_RANGES_PER_CALL: usize = 1024;

/// The maximum number of vaults in one call.
pub(crate) const MAX_VAULTS_PER_CALL: usize = 1 << 16;

/// What one node holds of one stripe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Holding {
    pub(crate) vault: VaultTag,
    pub(crate) prefix: Prefix,
    /// `None` if the node has no live shard of the stripe. That is how it reports that its shards were removed.
    pub(crate) shards: Option<HeldShards>,
}

/// A node's live shards of a stripe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HeldShards {
    pub(crate) scheme: Scheme,
    pub(crate) indices: SmallVec<[u8; 8]>,
    /// The size of the stripe's data, over all its data shards; 0 if that is not known.
    pub(crate) bytes: u32,
    /// The number of the newest live set that a writer knew when it stored or reused the shards. Only a later live set
    /// can make them garbage: with the number 7, they survive if live set 7 omits them, but not if 8 does.
    pub(crate) live_set_number: u32,
}

impl HeldShards {
    /// Returns the live ones among a stripe's local shards, or `None` if there are none.
    pub(crate) fn from_live_shards(held: &[ShardInfo]) -> Option<Self> {
        let live = || held.iter().filter(|held| held.state == ShardState::Live);
        let &ShardInfo { scheme, len, .. } = live().next()?;
        let live_set_number = live().map(|held| held.protected_through_live_set).max()?.try_into().unwrap_or(u32::MAX);
        let indices = live().map(|held| held.index as u8).collect();
        Some(Self { scheme, indices, bytes: len.saturating_mul(scheme.k() as u32), live_set_number })
    }
}

/// Returns a shard's contribution to the checksum of its range: a cheap hash that is not cryptographic. A range's
/// checksum is the wrapping sum of these, so their order does not matter.
pub(crate) fn shard_checksum(vault: VaultTag, prefix: Prefix, scheme: Scheme, index: u8) -> u64 {
    let shard = (scheme.k() as u64) << 16 | (scheme.m() as u64) << 8 | u64::from(index);
    (prefix ^ u64::from_le_bytes(vault.0))
        .wrapping_mul(2 * shard + 1)
        .rotate_left(29)
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Returns the first and the last prefix of each range. The ranges are adjacent, and `span` is their width minus one.
pub(crate) fn range_bounds(ranges: &wire::Ranges) -> impl Iterator<Item = (Prefix, Prefix)> + use<> {
    let span = ranges.span;
    let range_at = move |first: Prefix| (first, first.saturating_add(span));
    let next_range = move |&(_, last): &(Prefix, Prefix)| last.checked_add(1).map(range_at);
    std::iter::successors(Some(range_at(ranges.first)), next_range).take(ranges.sums.len())
}

/// Encodes holdings. Each names its vault by its position in the sorted `vaults`.
pub(crate) fn encode(vaults: &[VaultTag], holdings: &[Holding]) -> Vec<u8> {
    let mut encoder = Encoder::new();
    for Holding { vault, prefix, shards } in holdings {
        let Ok(position) = vaults.binary_search(vault) else { continue };
        encoder.varint(position as u64).u64(*prefix).bytes(shards.as_ref().map_or(&[], |shards| &shards.indices));
        if let Some(HeldShards { scheme, bytes, live_set_number, .. }) = shards {
            encoder.u8(scheme.k() as u8).u8(scheme.m() as u8).u32(*bytes).varint((*live_set_number).into());
        }
    }
    encoder.into_bytes()
}

/// Decodes the output of `encode` for the same `vaults`.
pub(crate) fn decode(vaults: &[VaultTag], encoded: &[u8]) -> Result<Vec<Holding>, DecodeError> {
    let mut decoder = Decoder::new(encoded);
    let mut holdings = Vec::new();
    let invalid = |field| DecodeError::Invalid { field, why: "out of range" };
    while decoder.left() > 0 {
        let position = usize::try_from(decoder.varint("vault")?).ok();
        if holdings.len() >= MAX_STRIPES_PER_REPLY {
            return Err(invalid("vault"));
        }
        let vault = *position.and_then(|position| vaults.get(position)).ok_or(invalid("vault"))?;
        let prefix = decoder.u64("prefix")?;
        let indices = decoder.bytes("indices", potluck_proto::stripe::SHARDS_LIMIT)?;
        let mut shards = None;
        if !indices.is_empty() {
            let scheme =
                Scheme::new(decoder.u8("k")?.into(), decoder.u8("m")?.into()).map_err(|_| invalid("scheme"))?;
            let bytes = decoder.u32("bytes")?;
            // "sweep" is the format's older name for the number of a live set.
            let live_set_number = decoder.varint("sweep")?.try_into().unwrap_or(u32::MAX);
            shards = Some(HeldShards { scheme, indices: indices.into(), bytes, live_set_number });
        }
        holdings.push(Holding { vault, prefix, shards });
    }
    Ok(holdings)
}
