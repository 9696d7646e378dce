//! Proof that a node holds a shard: an unpredictable 1 KiB of it, with the sibling hashes up the BLAKE3 tree.
//!
//! The hashes add a few hundred bytes, whatever the shard's length. Checking needs only the hash in the stripe's
//! header. Layout: the siblings' chaining values, 32 bytes each, from the root down.

use std::ops::Range;

use blake3::hazmat::{ChainingValue, HasherExt, Mode, left_subtree_len, merge_subtrees_non_root, merge_subtrees_root};

use crate::blocks::{BLOCK_LEN, BlockTree, VALUE_LEN};
use crate::id::Digest;

/// Bytes of a chunk, BLAKE3's smallest piece; the last one of a shard may be shorter.
pub const CHUNK_LEN: usize = blake3::CHUNK_LEN;

/// The chunk that contains byte `offset` of a shard.
#[must_use]
pub fn chunk_around(offset: u64, shard_len: u64) -> Range<u64> {
    let chunk = CHUNK_LEN as u64;
    let from = offset.min(shard_len) / chunk * chunk;
    from..(from + chunk).min(shard_len)
}

/// The path from the root to a chunk. For each step: whether it goes left, and the sibling subtree's byte range.
fn way(shard_len: u64, chunk: u64) -> Vec<(bool, Range<u64>)> {
    let mut here = 0..shard_len;
    let mut way = Vec::new();
    while here.end - here.start > CHUNK_LEN as u64 {
        let middle = here.start + left_subtree_len(here.end - here.start);
        let left = chunk < middle;
        way.push((left, if left { middle..here.end } else { here.start..middle }));
        here = if left { here.start..middle } else { middle..here.end };
    }
    way
}

fn value(offset: u64, bytes: &[u8]) -> ChainingValue {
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
    let passed = way(shard_len, offset).into_iter().map(|(_, passed)| {
        if passed.start >= block_at && passed.end <= block_end {
            let within = (passed.start - block_at) as usize..(passed.end - block_at) as usize;
            value(passed.start, &block[within])
        } else {
            let blocks = passed.start / BLOCK_LEN as u64..passed.end.div_ceil(BLOCK_LEN as u64);
            tree.above(blocks.start as usize..blocks.end as usize)
        }
    });
    Some(passed.collect::<Vec<_>>().as_flattened().to_vec())
}

/// Whether `chunk` is the chunk around `offset` of a shard with this hash and length.
#[must_use]
pub fn proves(root: &Digest, shard_len: u64, offset: u64, chunk: &[u8], siblings: &[u8]) -> bool {
    let expected = chunk_around(offset, shard_len);
    let way = way(shard_len, offset);
    let (siblings, rest) = siblings.as_chunks::<VALUE_LEN>();
    if offset >= shard_len
        || chunk.len() as u64 != expected.end - expected.start
        || siblings.len() != way.len()
        || !rest.is_empty()
    {
        return false;
    }
    let Some((top, below)) = way.split_first() else { return Digest::of(chunk) == *root };
    let steps = below.iter().zip(&siblings[1..]).rev();
    let below = steps.fold(value(expected.start, chunk), |value, ((left, _), sibling)| {
        let (left, right) = if *left { (&value, sibling) } else { (sibling, &value) };
        merge_subtrees_non_root(left, right, Mode::Hash)
    });
    let (left, right) = if top.0 { (&below, &siblings[0]) } else { (&siblings[0], &below) };
    Digest(*merge_subtrees_root(left, right, Mode::Hash).as_bytes()) == *root
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, prop_assert, prop_assert_eq, prop_oneof, proptest};

    use super::*;
    use crate::blocks::hash_shard;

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
            prop_assert!(proves(&root, shard_len, offset, chunk, &siblings));

            // A flipped bit in the chunk or a hash, another offset and another shard are all detected.
            let mut all = [chunk, &siblings].concat();
            let place = flip % all.len();
            all[place] ^= 1 << (flip % 8);
            let (wrong_chunk, wrong_siblings) = all.split_at(chunk.len());
            prop_assert!(!proves(&root, shard_len, offset, wrong_chunk, wrong_siblings));
            let elsewhere = (offset + CHUNK_LEN as u64) % shard_len;
            if chunk_around(elsewhere, shard_len) != chunk_around(offset, shard_len) {
                prop_assert!(!proves(&root, shard_len, elsewhere, chunk, &siblings));
            }
            prop_assert!(!proves(&Digest::of(b"another"), shard_len, offset, chunk, &siblings));
            prop_assert!(!proves(&root, shard_len, shard_len, chunk, &siblings));
            prop_assert_eq!(prove(&tree, &block[1..], offset), None);
        }
    }
}
