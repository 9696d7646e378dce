//! Compares two trees at a cost proportional to their difference. Subtrees with equal ids are never loaded.

use std::cmp::Ordering;

use bytes::Bytes;

use super::scan::{Part, Walker};
use super::{Root, Skipped};
use crate::vault::entry::Entry;
use crate::vault::keys::VaultKeys;
use crate::vault::{NodeStore, VaultError};

/// A key whose entries differ. Chunk locations are ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    /// The key.
    pub key: Bytes,
    /// The left tree's entry.
    pub left: Option<Entry>,
    /// The right tree's entry.
    pub right: Option<Entry>,
}

/// The differences between two trees, in key order.
#[derive(Debug, Clone)]
pub struct Diff<'k> {
    left: Walker<'k>,
    right: Walker<'k>,
    /// The side of the last attempted load.
    opening: Side,
    has_moved: bool,
}

#[derive(Debug, Clone, Copy)]
enum Side {
    Left,
    Right,
}

impl<'k> Diff<'k> {
    /// Compares two trees of one vault.
    #[must_use]
    pub fn new(keys: &'k VaultKeys, left: &Root, right: &Root) -> Self {
        let [left, right] = [left, right].map(|root| Walker::new(keys, root, Bytes::new()));
        Self { left, right, opening: Side::Left, has_moved: false }
    }

    /// Whether anything that it has passed as equal is stored in different places. Only a read proves such bytes equal.
    pub(crate) fn has_moved(&self) -> bool {
        self.has_moved
    }

    /// The next difference; `None` at the end. May be retried after an error.
    pub async fn next<S: NodeStore>(&mut self, store: &S) -> Result<Option<Difference>, VaultError> {
        loop {
            match (self.left.peek(), self.right.peek()) {
                (None, None) => return Ok(None),
                (Some(Part::Subtree(_, left)), Some(Part::Subtree(_, right))) => {
                    if left.id == right.id {
                        self.has_moved |= left.pointer != right.pointer;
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
                (Some(Part::Subtree(..)), _) => self.open(Side::Left, store).await?,
                (_, Some(Part::Subtree(..))) => self.open(Side::Right, store).await?,
                (Some(Part::Entry(left, _)), Some(Part::Entry(right, _))) => {
                    let order = left.cmp(right);
                    let difference = self.step(order != Ordering::Greater, order != Ordering::Less);
                    if difference.is_some() {
                        return Ok(difference);
                    }
                }
                (Some(Part::Entry(..)), None) => return Ok(self.step(true, false)),
                (None, Some(Part::Entry(..))) => return Ok(self.step(false, true)),
            }
        }
    }

    /// After an error, skips the unreadable part and returns its size. Skips the same keys in the other tree, since
    /// they cannot be compared.
    pub fn skip(&mut self) -> Option<Skipped> {
        let (broken, other) = self.sides();
        match broken.peek()? {
            Part::Subtree(Some(last), _) => other.seek([last, &[0][..]].concat().into()),
            Part::Subtree(None, _) => while other.pop().is_some() {},
            Part::Entry(..) => {}
        }
        broken.skip()
    }

    async fn open<S: NodeStore>(&mut self, side: Side, store: &S) -> Result<(), VaultError> {
        self.opening = side;
        self.sides().0.open(store).await
    }

    /// The side of the last attempted load, and the other side.
    fn sides(&mut self) -> (&mut Walker<'k>, &mut Walker<'k>) {
        match self.opening {
            Side::Left => (&mut self.left, &mut self.right),
            Side::Right => (&mut self.right, &mut self.left),
        }
    }

    /// Takes the entry on top of one side or of both; `None` if they are equal.
    fn step(&mut self, take_left: bool, take_right: bool) -> Option<Difference> {
        let left = take_left.then(|| self.left.pop()).flatten().and_then(entry);
        let right = take_right.then(|| self.right.pop()).flatten().and_then(entry);
        match (left, right) {
            (Some((key, left)), Some((_, right))) => {
                let differs = left.identity() != right.identity();
                self.has_moved |= !differs && left.content != right.content;
                differs.then_some(Difference { key, left: Some(left), right: Some(right) })
            }
            (Some((key, left)), None) => Some(Difference { key, left: Some(left), right: None }),
            (None, Some((key, right))) => Some(Difference { key, left: None, right: Some(right) }),
            (None, None) => None,
        }
    }
}

fn entry(part: Part) -> Option<(Bytes, Entry)> {
    match part {
        Part::Entry(key, entry) => Some((key, entry)),
        Part::Subtree(..) => None,
    }
}
