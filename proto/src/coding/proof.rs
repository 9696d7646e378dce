//! Merkle proofs that a node holds a shard, as used by audits.
//!
//! The auditor picks an unpredictable offset. The holder answers with the 1 KiB BLAKE3 chunk at that offset and the
//! sibling hashes up the tree, which add a few hundred bytes. Verifying needs only the shard's hash from the stripe
//! header. Layout: the siblings' chaining values, 32 bytes each, from the root down.

use std::ops::Range;

use blake3::hazmat::{ChainingValue, HasherExt, Mode, left_subtree_len, merge_subtrees_non_root, merge_subtrees_root};

use super::block_tree::{BLOCK_LEN, BlockTree, VALUE_LEN};
use crate::id::Digest;

/// The length of a BLAKE3 chunk, the leaf of its tree. The last chunk of a shard may be shorter.
pub(crate) const CHUNK_LEN: usize = blake3::CHUNK_LEN;

/// Returns the byte range of the chunk that contains byte `offset` of a shard.
#[must_use]
pub fn chunk_around(offset: u64, shard_len: u64) -> Range<u64> {
    let chunk = CHUNK_LEN as u64;
    let from = offset.min(shard_len) / chunk * chunk;
    from..(from + chunk).min(shard_len)
}

/// One step down the hash tree.
struct PathStep {
    goes_left: bool,
    /// The bytes of the subtree that the path does not enter.
    sibling: Range<u64>,
}

/// Returns the path from the root to the chunk that contains byte `offset`.
fn path_to_chunk(shard_len: u64, offset: u64) -> Vec<PathStep> {
    let mut subtree = 0..shard_len;
    let mut path = Vec::new();
    while subtree.end - subtree.start > CHUNK_LEN as u64 {
        let middle = subtree.start + left_subtree_len(subtree.end - subtree.start);
        if offset < middle {
            path.push(PathStep { goes_left: true, sibling: middle..subtree.end });
            subtree.end = middle;
        } else {
            path.push(PathStep { goes_left: false, sibling: subtree.start..middle });
            subtree.start = middle;
        }
    }
    path
}

fn chaining_value(offset: u64, bytes: &[u8]) -> ChainingValue {
    blake3::Hasher::new().set_input_offset(offset).update(bytes).finalize_non_root()
}

/// Builds the proof for the chunk at `offset` from the shard's tree and the block that contains the chunk. `None` if
/// the block has the wrong length or `offset` is past the shard's end.
#[must_use]
pub fn prove(tree: &BlockTree, block: &[u8], offset: u64) -> Option<Vec<u8>> {
    let shard_len = tree.shard_len();
    let block_at = offset / BLOCK_LEN as u64 * BLOCK_LEN as u64;
    let block_end = (block_at + BLOCK_LEN as u64).min(shard_len);
    if offset >= shard_len || block.len() as u64 != block_end - block_at {
        return None;
    }

    let siblings = path_to_chunk(shard_len, offset).into_iter().map(|PathStep { sibling, .. }| {
        // A sibling inside the block is hashed from its bytes. Any other consists of whole blocks, which the tree has.
        if sibling.start >= block_at && sibling.end <= block_end {
            let within = (sibling.start - block_at) as usize..(sibling.end - block_at) as usize;
            chaining_value(sibling.start, &block[within])
        } else {
            let blocks = sibling.start / BLOCK_LEN as u64..sibling.end.div_ceil(BLOCK_LEN as u64);
            tree.subtree_value(blocks.start as usize..blocks.end as usize)
        }
    });
    Some(siblings.collect::<Vec<_>>().as_flattened().to_vec())
}

/// Whether `siblings` prove that `chunk` is the chunk around `offset` of the shard with this hash and length.
#[must_use]
pub fn verify_proof(root: &Digest, shard_len: u64, offset: u64, chunk: &[u8], siblings: &[u8]) -> bool {
    let expected = chunk_around(offset, shard_len);
    let path = path_to_chunk(shard_len, offset);
    let (siblings, rest) = siblings.as_chunks::<VALUE_LEN>();
    if offset >= shard_len
        || chunk.len() as u64 != expected.end - expected.start
        || siblings.len() != path.len()
        || !rest.is_empty()
    {
        return false;
    }

    // Hash upwards from the chunk. BLAKE3 finalizes the root differently from the nodes below it.
    let Some((top, below)) = path.split_first() else { return Digest::of(chunk) == *root };
    let mut value = chaining_value(expected.start, chunk);
    for (step, sibling) in below.iter().zip(&siblings[1..]).rev() {
        let (left, right) = if step.goes_left { (&value, sibling) } else { (sibling, &value) };
        value = merge_subtrees_non_root(left, right, Mode::Hash);
    }
    let (left, right) = if top.goes_left { (&value, &siblings[0]) } else { (&siblings[0], &value) };
    Digest(*merge_subtrees_root(left, right, Mode::Hash).as_bytes()) == *root
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, prop_assert, prop_assert_eq, prop_oneof, proptest};

    use super::*;
    use crate::coding::block_tree::hash_shard;

    proptest! {
        #[test]
        fn what_is_held_is_proved_and_nothing_else(
            len in prop_oneof![1..5000_usize, 60_000..70_000_usize, 1..20 * BLOCK_LEN], at in any::<usize>(), flip in any::<usize>(),
        ) {
            let mut shard = vec![0; len];
            blake3::Hasher::new().update(b"noise").finalize_xof().fill(&mut shard);
            let (root, tree) = hash_shard(&shard);
            let (offset, shard_len) = ((at % len) as u64, len as u64);
            let block = offset as usize / BLOCK_LEN * BLOCK_LEN;
            let block = &shard[block..(block + BLOCK_LEN).min(len)];
            let chunk = chunk_around(offset, shard_len);
            let chunk = &shard[chunk.start as usize..chunk.end as usize];
            let siblings = prove(&tree, block, offset).unwrap();
            prop_assert!(siblings.len() <= 32 * 15);
            prop_assert!(verify_proof(&root, shard_len, offset, chunk, &siblings));

            // A flipped bit in the chunk or a hash, another offset and another shard are all detected.
            let mut all = [chunk, &siblings].concat();
            let place = flip % all.len();
            all[place] ^= 1 << (flip % 8);
            let (wrong_chunk, wrong_siblings) = all.split_at(chunk.len());
            prop_assert!(!verify_proof(&root, shard_len, offset, wrong_chunk, wrong_siblings));
            let elsewhere = (offset + CHUNK_LEN as u64) % shard_len;
            if chunk_around(elsewhere, shard_len) != chunk_around(offset, shard_len) {
                prop_assert!(!verify_proof(&root, shard_len, elsewhere, chunk, &siblings));
            }
            prop_assert!(!verify_proof(&Digest::of(b"another"), shard_len, offset, chunk, &siblings));
            prop_assert!(!verify_proof(&root, shard_len, shard_len, chunk, &siblings));
            prop_assert_eq!(prove(&tree, &block[1..], offset), None);
        }
    }
}
