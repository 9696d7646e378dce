//! Compares two of a vault's trees (ordered maps from path to entry), for merges and for listing changes. Subtrees with
//! equal ids are never loaded, so the cost is proportional to the difference. To *open* a subtree is to load its top
//! node.

use std::cmp::Ordering;

use bytes::Bytes;

use super::scan::{TreeItem, Walker};
use super::{Root, SkippedSubtree};
use crate::vault::entry::Entry;
use crate::vault::keys::VaultKeys;
use crate::vault::{NodeStore, VaultError};

/// A key (a path) whose entries differ. Chunk locations are ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    /// The key.
    pub key: Bytes,
    /// The left tree's entry.
    pub left: Option<Entry>,
    /// The right tree's entry.
    pub right: Option<Entry>,
}

/// Iterates over the differences between two trees, in key order.
#[derive(Debug, Clone)]
pub(crate) struct Diff<'k> {
    left: Walker<'k>,
    right: Walker<'k>,
    /// The side of the last attempted load.
    opening: Side,
    saw_relocated_data: bool,
}

#[derive(Debug, Clone, Copy)]
enum Side {
    Left,
    Right,
}

impl<'k> Diff<'k> {
    /// Compares two trees of one vault.
    #[must_use]
    pub(crate) fn new(keys: &'k VaultKeys, left: &Root, right: &Root) -> Self {
        let [left, right] = [left, right].map(|root| Walker::new(keys, root, Bytes::new()));
        Self { left, right, opening: Side::Left, saw_relocated_data: false }
    }

    /// Whether any data that was skipped because of equal ids is stored at different locations in the two trees. One of
    /// the two copies may then be damaged, which only reading it would show.
    pub(crate) fn saw_relocated_data(&self) -> bool {
        self.saw_relocated_data
    }

    /// Returns the next difference, or `None` at the end. May be retried after an error.
    pub(crate) async fn next<S: NodeStore>(&mut self, store: &S) -> Result<Option<Difference>, VaultError> {
        loop {
            match (self.left.peek(), self.right.peek()) {
                (None, None) => return Ok(None),
                (Some(TreeItem::Subtree(_, left)), Some(TreeItem::Subtree(_, right))) => {
                    if left.id == right.id {
                        self.saw_relocated_data |= left.pointer != right.pointer;
                        self.left.pop();
                        self.right.pop();
                        continue;
                    }
                    // Open the higher one first, so that equal subtrees meet at the same height.
                    let order = left.height.cmp(&right.height);
                    if order != Ordering::Less {
                        self.open(Side::Left, store).await?;
                    }
                    if order != Ordering::Greater {
                        self.open(Side::Right, store).await?;
                    }
                }
                (Some(TreeItem::Subtree(..)), _) => self.open(Side::Left, store).await?,
                (_, Some(TreeItem::Subtree(..))) => self.open(Side::Right, store).await?,
                (Some(TreeItem::Entry(left, _)), Some(TreeItem::Entry(right, _))) => {
                    let difference = self.take_next_entries(left.cmp(right));
                    if difference.is_some() {
                        return Ok(difference);
                    }
                }
                (Some(TreeItem::Entry(..)), None) => return Ok(self.take_next_entries(Ordering::Less)),
                (None, Some(TreeItem::Entry(..))) => return Ok(self.take_next_entries(Ordering::Greater)),
            }
        }
    }

    /// After an error, skips the unreadable part and returns its size. Skips the same keys in the other tree, since
    /// they cannot be compared.
    pub(crate) fn skip(&mut self) -> Option<SkippedSubtree> {
        let (broken, other) = self.opening_side_and_other();
        match broken.peek()? {
            // `last` is the unreadable subtree's last key. Appending a zero byte gives the first key after it.
            TreeItem::Subtree(Some(last), _) => other.seek([last, &[0][..]].concat().into()),
            // The root is unreadable, so skip all of the other tree.
            TreeItem::Subtree(None, _) => while other.pop().is_some() {},
            TreeItem::Entry(..) => {}
        }
        broken.skip()
    }

    async fn open<S: NodeStore>(&mut self, side: Side, store: &S) -> Result<(), VaultError> {
        self.opening = side;
        let (walker, _) = self.opening_side_and_other();
        walker.open(store).await
    }

    /// Returns the side of the last attempted load, and the other side.
    fn opening_side_and_other(&mut self) -> (&mut Walker<'k>, &mut Walker<'k>) {
        match self.opening {
            Side::Left => (&mut self.left, &mut self.right),
            Side::Right => (&mut self.right, &mut self.left),
        }
    }

    /// Takes the entry with the smaller key, or both if the keys are equal. `key_order` compares the left key with the
    /// right one. Returns `None` if the two entries are equal.
    fn take_next_entries(&mut self, key_order: Ordering) -> Option<Difference> {
        let left = if key_order.is_le() { self.left.pop().and_then(into_entry) } else { None };
        let right = if key_order.is_ge() { self.right.pop().and_then(into_entry) } else { None };
        match (left, right) {
            (Some((key, left)), Some((_, right))) => {
                let differs = left.identity() != right.identity();
                self.saw_relocated_data |= !differs && left.content != right.content;
                differs.then_some(Difference { key, left: Some(left), right: Some(right) })
            }
            (Some((key, left)), None) => Some(Difference { key, left: Some(left), right: None }),
            (None, Some((key, right))) => Some(Difference { key, left: None, right: Some(right) }),
            (None, None) => None,
        }
    }
}

fn into_entry(part: TreeItem) -> Option<(Bytes, Entry)> {
    match part {
        TreeItem::Entry(key, entry) => Some((key, entry)),
        TreeItem::Subtree(..) => None,
    }
}
