//! The store's in-memory ordered map of shards, packed into 64 bytes each because there may be millions.
//!
//! Attributes that many shards share, such as their vault and scheme, are interned: a row holds only an index to them.

use std::collections::BTreeMap;
use std::ops::Bound;

use potluck_proto::id::{ID_LEN, StripeId};

use super::packed::PackedShard;
use crate::store::segments::pages::{self, Pages};
use crate::store::{ShardKey, VaultTag};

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
    /// Segment and offset of the newest record that has changed its flags; segment 0 if there is none.
    state_record: (u32, u32),
    /// The lower three bytes of the shard's length. The fourth does not fit here, and is interned, as it rarely
    /// differs.
    len_low: [u8; 3],
    index: u8,
    /// An index into `ShardMap::attributes`.
    attributes_index: u32,
}

const _: () = assert!(size_of::<Row>() == 64);

/// The attributes that are interned. `PackedShard` documents them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SharedAttributes {
    vault: u64,
    protected_through_live_set: u32,
    stripe_header_len: u32,
    scheme: (u8, u8),
    flags: u8,
    /// The highest byte of the length.
    len_high: u8,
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

fn id_words(StripeId(id): &StripeId) -> [u64; 4] {
    let (words, _) = id.as_chunks();
    [0, 1, 2, 3].map(|at| u64::from_be_bytes(words[at]))
}

fn row_key(key: ShardKey) -> Key {
    let [first, second, third, fourth] = id_words(&key.stripe);
    (first, second, third, fourth, key.index)
}

impl ShardMap {
    pub(super) fn get(&self, shard: &ShardKey) -> Option<PackedShard> {
        self.rows.get(&row_key(*shard)).map(|row| self.expand(row))
    }

    /// Inserts a shard, and returns the one that it replaces.
    pub(super) fn insert(&mut self, shard: PackedShard) -> Option<PackedShard> {
        let [len_high, len_low @ ..] = shard.len.to_be_bytes();
        let attributes_index = self.intern(SharedAttributes {
            vault: u64::from_le_bytes(shard.vault.0),
            protected_through_live_set: shard.protected_through_live_set,
            stripe_header_len: shard.stripe_header_len,
            scheme: shard.scheme,
            flags: shard.flags,
            len_high,
        });
        let replaced = self.rows.insert(Row {
            id: id_words(&shard.stripe),
            generation: shard.generation,
            segment: shard.segment,
            offset: shard.offset,
            state_record: shard.state_record,
            len_low,
            index: shard.index,
            attributes_index,
        });
        replaced.map(|row| self.expand(&row))
    }

    /// Returns the index of these attributes in `self.attributes`, and adds them if they are new.
    fn intern(&mut self, attributes: SharedAttributes) -> u32 {
        *self.indexes.entry(attributes).or_insert_with(|| {
            self.attributes.push(attributes);
            self.attributes.len() as u32 - 1
        })
    }

    pub(super) fn remove(&mut self, shard: &ShardKey) -> Option<PackedShard> {
        self.rows.remove(&row_key(*shard)).map(|row| self.expand(&row))
    }

    /// Iterates over the shards from a key on, in order.
    pub(super) fn range_from(&self, start: Bound<ShardKey>) -> impl Iterator<Item = PackedShard> {
        self.rows.range_from(start.map(row_key)).map(|row| self.expand(row))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = PackedShard> {
        self.rows.iter().map(|row| self.expand(row))
    }

    /// Returns whether any shard of this vault was ever inserted.
    pub(super) fn has_had(&self, vault: VaultTag) -> bool {
        self.attributes.iter().any(|shared| shared.vault == u64::from_le_bytes(vault.0))
    }

    /// Combines a row with its interned attributes.
    fn expand(&self, row: &Row) -> PackedShard {
        let attributes = self.attributes[row.attributes_index as usize];
        let mut stripe = StripeId([0; ID_LEN]);
        stripe.0.copy_from_slice(row.id.map(u64::to_be_bytes).as_flattened());
        PackedShard {
            stripe,
            vault: VaultTag(attributes.vault.to_le_bytes()),
            generation: row.generation,
            protected_through_live_set: attributes.protected_through_live_set,
            segment: row.segment,
            offset: row.offset,
            state_record: row.state_record,
            len: u32::from_be_bytes([attributes.len_high, row.len_low[0], row.len_low[1], row.len_low[2]]),
            stripe_header_len: attributes.stripe_header_len,
            index: row.index,
            scheme: attributes.scheme,
            flags: attributes.flags,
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
                let (generation, segment, state_record, header_len) = (u64::from(len) << 9, offset / 3, (touched, len), len / 5);
                let (scheme, flags) = ((byte, index), byte % 8);
                let shard =
                    PackedShard { stripe, vault, generation, protected_through_live_set: touched, segment, offset, state_record, len, stripe_header_len: header_len, index, scheme, flags };
                prop_assert_eq!(shards.insert(shard), model.insert(shard.key(), shard));
            }
            prop_assert_eq!(Vec::from_iter(shards.iter()), Vec::from_iter(model.into_values()));
        }
    }
}
