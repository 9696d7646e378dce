//! The *outline* of a leaf of a vault's tree: only its keys (paths) and the kinds of its entries. That is all that a
//! mount needs to list names, and it takes a tenth of the leaf's memory in the cache of tree nodes.

use std::ops::Range;

use bytes::Bytes;

use crate::vault::entry::{Entry, EntryKind};

/// Approximate bytes that an outline and its cache slot take besides the keys.
const OVERHEAD: usize = 256;

#[derive(Debug)]
pub(super) struct Outline {
    /// All keys, one after another. A node's keys have at most 16 MiB.
    keys: Bytes,
    /// Each entry's range in `keys`, and its kind.
    items: Box<[(Range<u32>, EntryKind)]>,
}

impl Outline {
    pub(super) fn of(entries: &[(Bytes, Entry)]) -> Self {
        let mut keys = Vec::with_capacity(entries.iter().map(|(key, _)| key.len()).sum());
        let span = |(key, entry): &(Bytes, Entry)| {
            keys.extend_from_slice(key);
            ((keys.len() - key.len()) as u32..keys.len() as u32, entry.kind)
        };
        Self { items: entries.iter().map(span).collect(), keys: keys.into() }
    }

    /// Returns the approximate memory use, in bytes.
    pub(super) fn memory(&self) -> usize {
        OVERHEAD + self.keys.len() + size_of_val(&*self.items)
    }

    fn key(&self, span: &Range<u32>) -> &[u8] {
        &self.keys[span.start as usize..span.end as usize]
    }

    /// Whether `key` lies between the first key and the last, so that a search for it needs no other leaf.
    pub(super) fn spans(&self, key: &[u8]) -> bool {
        let ends = self.items.first().zip(self.items.last());
        ends.is_some_and(|((first, _), (last, _))| (self.key(first)..=self.key(last)).contains(&key))
    }

    /// Returns the first key that is at least `key`, with an entry that has only its kind.
    pub(super) fn first_from(&self, key: &[u8]) -> Option<(Bytes, Entry)> {
        let (span, kind) = self.items.get(self.items.partition_point(|(span, _)| self.key(span) < key))?;
        Some((self.keys.slice_ref(self.key(span)), Entry { kind: *kind, ..Entry::dir() }))
    }
}
