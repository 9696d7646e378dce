//! Remembers the ranges of keys in which nothing is shown, so that a scan passes staged removals only once.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::ops::Range;

use bytes::Bytes;

/// The ends of the empty ranges, by their starts. None overlap.
#[derive(Default)]
pub(super) struct EmptyRanges(BTreeMap<Bytes, Bytes>);

impl EmptyRanges {
    /// The end of the empty range that has this key.
    pub(super) fn end_of(&self, key: &[u8]) -> Option<&Bytes> {
        let (_, end) = self.0.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        (key < end).then_some(end)
    }

    pub(super) fn insert(&mut self, range: Range<Bytes>) {
        if !range.is_empty() {
            self.remove(range.clone());
            self.0.insert(range.start, range.end);
        }
    }

    /// Notes that something may be shown in a range from now on.
    pub(super) fn remove(&mut self, range: Range<Bytes>) {
        if let Some(end) = self.end_of(&range.end).cloned() {
            self.0.insert(range.end.clone(), end);
        }
        self.0.extract_if(range.clone(), |_, _| true).for_each(drop);
        for (_, end) in self.0.range_mut(..range.end).rev().take(1) {
            *end = end.clone().min(range.start.clone());
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
