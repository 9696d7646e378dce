//! An ordered set of small rows, stored in sorted pages. The store's in-memory table uses it for its millions of
//! shards, because its memory overhead is about a tenth, against a third for a plain `BTreeMap`.
//!
//! Each row contains its key. A `BTreeMap` maps each page's lowest key to the page.

use std::collections::BTreeMap;
use std::ops::Bound;

/// The most rows in a page. An insertion then shifts at most a few kilobytes.
const PAGE_ROWS: usize = 128;

/// Spare capacity of a page, in rows.
const SPARE_ROWS: usize = 4;

/// An element of [`Pages`].
pub(crate) trait Row: Copy {
    /// The unique sort key.
    type Key: Ord + Copy;
    /// The row's key.
    fn key(&self) -> Self::Key;
}

/// Rows in order of their keys.
#[derive(Clone)]
pub(crate) struct Pages<R: Row> {
    /// A page's key is at most its lowest row's, and above every row of the previous page. No page is empty.
    pages: BTreeMap<R::Key, Vec<R>>,
}

impl<R: Row> Default for Pages<R> {
    fn default() -> Self {
        Self { pages: BTreeMap::new() }
    }
}

impl<R: Row> Pages<R> {
    /// Returns the row with this key.
    #[must_use]
    pub(crate) fn get(&self, key: &R::Key) -> Option<&R> {
        let (_, page) = self.pages.range(..=*key).next_back()?;
        page.binary_search_by_key(key, Row::key).ok().map(|at| &page[at])
    }

    /// Inserts a row. Returns the row that it replaces.
    pub(crate) fn insert(&mut self, row: R) -> Option<R> {
        let key = row.key();
        let Some((_, page)) = self.pages.range_mut(..=key).next_back() else {
            // The row precedes all others, so it becomes the key of the first page.
            let mut page = self.pages.pop_first().map(|(_, page)| page).unwrap_or_default();
            reserve_row(&mut page);
            page.insert(0, row);
            self.insert_page(key, page);
            return None;
        };
        match page.binary_search_by_key(&key, Row::key) {
            Ok(at) => Some(std::mem::replace(&mut page[at], row)),
            Err(at) => {
                reserve_row(page);
                page.insert(at, row);
                if page.len() > PAGE_ROWS {
                    let upper = split_page(page);
                    self.pages.insert(upper[0].key(), upper);
                }
                None
            }
        }
    }

    /// Inserts a page, and splits it if it is too long.
    fn insert_page(&mut self, key: R::Key, mut page: Vec<R>) {
        if page.len() > PAGE_ROWS {
            let upper = split_page(&mut page);
            self.pages.insert(upper[0].key(), upper);
        }
        self.pages.insert(key, page);
    }

    /// Removes a row.
    pub(crate) fn remove(&mut self, key: &R::Key) -> Option<R> {
        let (&first, page) = self.pages.range_mut(..=*key).next_back()?;
        let at = page.binary_search_by_key(key, Row::key).ok()?;
        let row = page.remove(at);
        let left = page.len();
        if left == 0 {
            self.pages.remove(&first);
        } else if left < PAGE_ROWS / 4 {
            self.merge_into_previous(first, left);
        }
        Some(row)
    }

    /// Merges the small page with the key `first` and `len` rows into the previous one, if both fit into half a page.
    fn merge_into_previous(&mut self, first: R::Key, len: usize) {
        let Some((_, before)) = self.pages.range(..first).next_back() else { return };
        if before.len() + len > PAGE_ROWS / 2 {
            return;
        }
        let Some(page) = self.pages.remove(&first) else { return };
        if let Some((_, before)) = self.pages.range_mut(..first).next_back() {
            before.reserve_exact(len + SPARE_ROWS);
            before.extend(page);
        }
    }

    /// Iterates over the rows from a key on, in order.
    pub(crate) fn range_from(&self, from: Bound<R::Key>) -> impl Iterator<Item = &R> {
        let first = match from {
            Bound::Unbounded => None,
            Bound::Included(key) | Bound::Excluded(key) => {
                self.pages.range(..=key).next_back().map(|(first, _)| *first)
            }
        };
        let pages = self.pages.range((first.map_or(Bound::Unbounded, Bound::Included), Bound::Unbounded));
        pages.flat_map(|(_, page)| page).skip_while(move |row| match from {
            Bound::Unbounded => false,
            Bound::Included(key) => row.key() < key,
            Bound::Excluded(key) => row.key() <= key,
        })
    }

    /// Iterates over all rows, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &R> {
        self.pages.values().flatten()
    }
}

/// Makes space for one more row. The page grows in small steps, because doubling would waste up to half the memory.
fn reserve_row<R>(page: &mut Vec<R>) {
    if page.len() == page.capacity() {
        page.reserve_exact(SPARE_ROWS);
    }
}

/// Splits off and returns the upper half of a page.
fn split_page<R: Copy>(page: &mut Vec<R>) -> Vec<R> {
    let mut upper = Vec::with_capacity(page.len() / 2 + SPARE_ROWS);
    upper.extend_from_slice(&page[page.len() / 2..]);
    page.truncate(page.len() / 2);
    page.shrink_to(page.len() + SPARE_ROWS);
    upper
}

impl<R: Row + PartialEq> PartialEq for Pages<R> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<R: Row + Eq> Eq for Pages<R> {}

impl<R: Row + std::fmt::Debug> std::fmt::Debug for Pages<R> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    struct Pair(u16, u32);

    impl Row for Pair {
        type Key = u16;

        fn key(&self) -> u16 {
            self.0
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn pages_behave_like_an_ordered_map(
            steps in proptest::collection::vec((0..4_u8, 0..2_000_u16, any::<u32>()), 1..4_000),
        ) {
            let (mut pages, mut map) = (Pages::default(), BTreeMap::new());
            // Mostly insert at first, and mostly remove later.
            let turn = steps.len() / 2;
            for (step, (choice, key, value)) in steps.into_iter().enumerate() {
                if (choice == 0) == (step < turn) {
                    prop_assert_eq!(pages.remove(&key).map(|Pair(_, value)| value), map.remove(&key));
                } else {
                    prop_assert_eq!(pages.insert(Pair(key, value)).map(|Pair(_, value)| value), map.insert(key, value));
                }
                prop_assert_eq!(pages.get(&key).map(|pair| pair.1), map.get(&key).copied());
                prop_assert_eq!(pages.iter().count(), map.len());
            }
            prop_assert!(pages.iter().map(|pair| (pair.0, pair.1)).eq(map.iter().map(|(key, value)| (*key, *value))));
            for bound in [Bound::Unbounded, Bound::Included(700), Bound::Excluded(700), Bound::Included(0)] {
                let rows = pages.range_from(bound).map(|pair| pair.0);
                prop_assert!(rows.eq(map.range((bound, Bound::Unbounded)).map(|(key, _)| *key)));
            }
            for page in pages.pages.values() {
                prop_assert!(!page.is_empty() && page.len() <= PAGE_ROWS && page.capacity() <= PAGE_ROWS + SPARE_ROWS + 1);
            }
        }
    }
}
