//! References to the nodes of a vault's search tree, as parent nodes, commits and snapshots store them.
//!
//! This is a module of its own because `tree` reads snapshots, and a snapshot refers to a tree. Other code gets these
//! types from `tree`. Layout: FORMAT.md, "Tree node".

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::ChunkId;

use super::pointer::{EncodingTarget, PendingPointer, StripeRef, Unsealed};

/// Greatest height of a tree. It is one more than the 12 levels that a path's 64-bit hash allows, at 5 bits each.
pub(crate) const HEIGHT_LIMIT: u8 = 13;

/// A whole tree. `None` is the empty tree.
pub type Root = Option<Subtree>;

/// A reference to a node and everything below it, as stored in a parent or a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subtree {
    /// Hash of its contents, independent of their locations.
    pub id: ChunkId,
    /// 0 for a leaf, otherwise one more than its children's.
    pub(crate) height: u8,
    /// The node's location.
    pub pointer: PendingPointer,
    /// The number of entries in the subtree.
    pub count: u64,
    /// The total size of those entries, in bytes.
    pub size: u64,
}

impl Subtree {
    /// Encodes the reference for a node or commit that is stored in the stripe `place`.
    pub(crate) fn encode(&self, encoder: &mut Encoder, place: &dyn EncodingTarget) -> Result<(), Unsealed> {
        encoder.u8(self.height).raw(self.id.as_bytes()).varint(self.count).varint(self.size);
        self.pointer.encode(encoder, place)
    }

    /// Decodes a reference from a node or commit that is stored in the stripe `container`.
    pub(crate) fn decode(decoder: &mut Decoder<'_>, container: StripeRef) -> Result<Self, DecodeError> {
        let height = decoder.u8("height")?;
        if height > HEIGHT_LIMIT {
            return Err(DecodeError::Invalid { field: "height", why: "higher than its limit" });
        }
        Ok(Self {
            height,
            id: decoder.id("node id")?,
            count: decoder.varint("count")?,
            size: decoder.varint("size")?,
            pointer: PendingPointer::decode(decoder, container)?,
        })
    }
}
