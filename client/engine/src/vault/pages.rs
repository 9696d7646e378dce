//! Encrypts a verified plaintext in small pages, for the cache on the local disk.
//!
//! A stored chunk opens only as a whole. A page opens alone, so a read of 4 KiB does not pay for 2 MiB. The key follows
//! from the plaintext's hash, so a page with a good tag belongs to that plaintext. Pages never leave the machine.
//! Layout: LOCAL-STATE.md, "Disk cache".

use std::ops::Range;

use bytes::Bytes;
use potluck_proto::id::{ChunkId, StripeId};
use zeroize::Zeroizing;

use super::cipher::{Cipher, NONCE_LEN, TAG_LEN};
use super::keys::{KEY_LEN, VaultKeys};

/// Bytes of plaintext in a page: the kernel's smallest read.
const PAGE: usize = 4 << 10;

const SEALED_PAGE: usize = PAGE + TAG_LEN;

/// The key to the pages of one plaintext.
#[derive(Clone)]
pub(crate) struct Pages {
    key: Zeroizing<[u8; KEY_LEN]>,
    /// Names the plaintext in an index, and reveals nothing about it.
    pub(crate) label: u64,
}

impl Pages {
    pub(crate) fn of_chunk(keys: &VaultKeys, id: &ChunkId) -> Self {
        Self::derive(keys, b"cached chunk", id.as_bytes())
    }

    /// For the stored bytes of a stripe's mebibyte with this number.
    pub(crate) fn of_area(keys: &VaultKeys, stripe: &StripeId, number: u64) -> Self {
        Self::derive(keys, b"cached area", &[&stripe.as_bytes()[..], &number.to_le_bytes()].concat())
    }

    fn derive(keys: &VaultKeys, kind: &[u8], hash: &[u8]) -> Self {
        let mut stream = blake3::Hasher::new_keyed(&keys.content).update(kind).update(hash).finalize_xof();
        let mut key = Zeroizing::new([0; KEY_LEN]);
        let mut label = [0; 8];
        stream.fill(&mut *key);
        stream.fill(&mut label);
        Self { key, label: u64::from_le_bytes(label) }
    }

    /// Bytes in all pages of a plaintext of `len` bytes.
    pub(crate) fn sealed_len(len: usize) -> usize {
        len + len.div_ceil(PAGE) * TAG_LEN
    }

    /// The sealed bytes that hold `range` of a plaintext of `len` bytes.
    pub(crate) fn span(len: usize, range: &Range<usize>) -> Range<usize> {
        range.start / PAGE * SEALED_PAGE..Self::sealed_len(len).min(range.end.div_ceil(PAGE) * SEALED_PAGE)
    }

    /// Seals `plain` into the start of `buffer`, if it fits. It must have the key's hash: other bytes would use the
    /// same nonces again.
    pub(crate) fn seal<'b>(&self, plain: &[u8], buffer: &'b mut [u8]) -> Option<&'b [u8]> {
        let sealed = buffer.get_mut(..Self::sealed_len(plain.len()))?;
        let cipher = Cipher::new(&self.key).ok()?;
        for (number, (page, place)) in plain.chunks(PAGE).zip(sealed.chunks_mut(SEALED_PAGE)).enumerate() {
            let (last, most) = page.split_last()?;
            cipher.encrypt_into(nonce(plain.len(), number), most, *last, place).ok()?;
        }
        Some(sealed)
    }

    /// Opens `range` of a plaintext of `len` bytes, given its [`Pages::span`]. `None` if bytes or length are wrong.
    pub(crate) fn open(&self, len: usize, range: &Range<usize>, sealed: &[u8]) -> Option<Bytes> {
        if range.is_empty() || range.end > len || sealed.len() != Self::span(len, range).len() {
            return None;
        }
        let mut plain = vec![0; sealed.len() - sealed.len().div_ceil(SEALED_PAGE) * TAG_LEN];
        let pages = sealed.chunks(SEALED_PAGE).zip(plain.chunks_mut(PAGE));
        let cipher = Cipher::new(&self.key).ok()?;
        for (number, (page, place)) in (range.start / PAGE..).zip(pages) {
            cipher.decrypt_into(nonce(len, number), &[], page, place).ok()?;
        }
        let from = range.start % PAGE;
        Some(Bytes::from(plain).slice(from..from + range.len()))
    }
}

fn nonce(len: usize, page: usize) -> [u8; NONCE_LEN] {
    let mut nonce = [0; NONCE_LEN];
    nonce[..8].copy_from_slice(&(len as u64).to_le_bytes());
    nonce[8..].copy_from_slice(&(page as u32).to_le_bytes());
    nonce
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vault::keys::VaultSecret;

    #[test]
    fn a_page_opens_alone_and_only_in_its_place() {
        let keys = VaultSecret::from_bytes([7; 32]).keys();
        let pages = Pages::of_chunk(&keys, &ChunkId([1; 32]));
        let len = 2 * PAGE + 1;
        let mut buffer = [0; 3 * PAGE];
        let plain: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
        let sealed = pages.seal(&plain, &mut buffer).unwrap();
        assert_eq!(sealed.len(), 2 * 4112 + 17);
        for range in [0..1, 0..len, PAGE - 1..PAGE + 1, PAGE..2 * PAGE, len - 1..len] {
            assert_eq!(pages.open(len, &range, &sealed[Pages::span(len, &range)]).unwrap(), plain[range]);
        }
        let first = &sealed[..SEALED_PAGE];
        assert_eq!(pages.open(len, &(PAGE..PAGE + 1), first), None, "another page");
        assert_eq!(pages.open(PAGE, &(0..PAGE), first), None, "a shortened plaintext");
        assert_eq!(pages.open(0, &(0..0), &[]), None, "no tag vouches for an empty plaintext");
        for other in [Pages::of_chunk(&keys, &ChunkId([2; 32])), Pages::of_area(&keys, &StripeId([1; 32]), 0)] {
            assert_eq!(other.open(len, &(0..1), first), None);
        }
    }
}
