//! The store's in-memory ordered map of shards, packed into 64 bytes each because there may be millions.
//!
//! Attributes that many shards share, such as their vault and scheme, are interned: a row holds only an index to them.

use std::collections::BTreeMap;
use std::ops::Bound;

use potluck_proto::id::{ID_LEN, StripeId};

use crate::store::segments::pages::{self, Pages};
use crate::store::{ShardKey, VaultTag};

/// The fields for one shard, in narrow integer types. The map takes and returns these, and stores them as `Row`s.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PackedShard {
    pub(crate) stripe: StripeId,
    pub(crate) vault: VaultTag,
    /// The sequence number of the put that stored it.
    pub(crate) generation: u64,
    /// The number of the newest live set that cannot trash it. Live sets are numbered from 1, so 32 bits are enough.
    pub(crate) touched: u32,
    /// The number of the log file with its record, and the offset there.
    pub(crate) segment: u32,
    pub(crate) offset: u32,
    /// Segment and offset of the newest record that has changed its flags; segment 0 if there is none.
    pub(crate) state_record: (u32, u32),
    /// Bytes of the shard.
    pub(crate) len: u32,
    /// Bytes of its stripe's header.
    pub(crate) header_len: u32,
    pub(crate) index: u8,
    pub(crate) scheme: (u8, u8),
    /// Whether it is complete, in the trash or unreadable. `table.rs` defines the bits.
    pub(crate) flags: u8,
}

/// A stripe's id as big-endian words, and an index. It sorts as a [`ShardKey`] does, and compares faster.
type Key = (u64, u64, u64, u64, usize);

/// A `PackedShard` as it is stored.
#[derive(Clone, Copy)]
struct Row {
    /// The stripe's id, as big-endian words.
    id: [u64; 4],
    generation: u64,
    segment: u32,
    offset: u32,
    /// `PackedShard::state_record`.
    said: (u32, u32),
    /// The lower three bytes of its length.
    len: [u8; 3],
    index: u8,
    /// An index into `ShardMap::attributes`.
    shared: u32,
}

const _: () = assert!(size_of::<Row>() == 64);

/// The attributes that are interned.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SharedAttributes {
    vault: u64,
    touched: u32,
    header_len: u32,
    scheme: (u8, u8),
    flags: u8,
    /// The highest byte of the length.
    len: u8,
}

/// The shards, ordered by stripe and index.
#[derive(Clone, Default)]
pub(super) struct ShardMap {
    rows: Pages<Row>,
    /// Each combination of attributes that has ever occurred.
    attributes: Vec<SharedAttributes>,
    /// The index of each element of `attributes`.
    indexes: BTreeMap<SharedAttributes, u32>,
}

impl pages::Row for Row {
    type Key = Key;

    fn key(&self) -> Key {
        (self.id[0], self.id[1], self.id[2], self.id[3], self.index.into())
    }
}

fn words(StripeId(id): &StripeId) -> [u64; 4] {
    let (words, _) = id.as_chunks();
    [0, 1, 2, 3].map(|at| u64::from_be_bytes(words[at]))
}

fn key(key: ShardKey) -> Key {
    let [first, second, third, fourth] = words(&key.stripe);
    (first, second, third, fourth, key.index)
}

impl PackedShard {
    pub(super) fn key(&self) -> ShardKey {
        ShardKey { stripe: self.stripe, index: self.index.into() }
    }
}

impl ShardMap {
    pub(super) fn get(&self, shard: &ShardKey) -> Option<PackedShard> {
        self.rows.get(&key(*shard)).map(|row| self.expand(row))
    }

    /// Inserts a shard, and returns the one that it replaces.
    pub(super) fn insert(&mut self, shard: PackedShard) -> Option<PackedShard> {
        let PackedShard {
            generation,
            touched,
            segment,
            offset,
            state_record: said,
            header_len,
            index,
            scheme,
            flags,
            ..
        } = shard;
        let [high, len @ ..] = shard.len.to_be_bytes();
        let shared = SharedAttributes {
            vault: u64::from_le_bytes(shard.vault.0),
            touched,
            header_len,
            scheme,
            flags,
            len: high,
        };
        let shared = *self.indexes.entry(shared).or_insert_with(|| {
            self.attributes.push(shared);
            self.attributes.len() as u32 - 1
        });
        let before =
            self.rows.insert(Row { id: words(&shard.stripe), generation, segment, offset, said, len, index, shared });
        before.map(|row| self.expand(&row))
    }

    pub(super) fn remove(&mut self, shard: &ShardKey) -> Option<PackedShard> {
        self.rows.remove(&key(*shard)).map(|row| self.expand(&row))
    }

    pub(super) fn from(&self, from: Bound<ShardKey>) -> impl Iterator<Item = PackedShard> {
        self.rows.from(from.map(key)).map(|row| self.expand(row))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = PackedShard> {
        self.rows.iter().map(|row| self.expand(row))
    }

    /// Returns whether any shard of this vault was ever inserted.
    pub(super) fn has_had(&self, vault: VaultTag) -> bool {
        self.attributes.iter().any(|shared| shared.vault == u64::from_le_bytes(vault.0))
    }

    /// Combines a row with its interned attributes.
    fn expand(&self, &Row { id, generation, segment, offset, said, len, index, shared }: &Row) -> PackedShard {
        let SharedAttributes { vault, touched, header_len, scheme, flags, len: high } =
            self.attributes[shared as usize];
        let mut stripe = StripeId([0; ID_LEN]);
        let vault = VaultTag(vault.to_le_bytes());
        stripe.0.copy_from_slice(id.map(u64::to_be_bytes).as_flattened());
        let len = u32::from_be_bytes([high, len[0], len[1], len[2]]);
        PackedShard {
            stripe,
            vault,
            generation,
            touched,
            segment,
            offset,
            state_record: said,
            len,
            header_len,
            index,
            scheme,
            flags,
        }
    }
}

impl PartialEq for ShardMap {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for ShardMap {}

impl std::fmt::Debug for ShardMap {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::{any, prop_assert_eq, proptest};

    use super::*;

    proptest! {
        #[test]
        fn shards_come_back_as_they_were_and_in_the_order_of_their_keys(
            all in vec((0..32_usize, any::<u8>(), 0..3_u8, any::<[u32; 3]>()), 0..400),
        ) {
            let (mut shards, mut model) = (ShardMap::default(), BTreeMap::new());
            for (at, byte, index, [len, touched, offset]) in all {
                let (mut stripe, vault) = (StripeId([7; ID_LEN]), VaultTag([index; 8]));
                stripe.0[at] = byte;
                let (generation, segment, said, header_len) = (u64::from(len) << 9, offset / 3, (touched, len), len / 5);
                let (scheme, flags) = ((byte, index), byte % 8);
                let shard =
                    PackedShard { stripe, vault, generation, touched, segment, offset, state_record: said, len, header_len, index, scheme, flags };
                prop_assert_eq!(shards.insert(shard), model.insert(shard.key(), shard));
            }
            prop_assert_eq!(Vec::from_iter(shards.iter()), Vec::from_iter(model.into_values()));
        }
    }
}
