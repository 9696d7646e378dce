//! Encrypts verified data in 4 KiB pages, for the cache on the local disk.
//!
//! A stored chunk can be decrypted only as a whole. A page can be decrypted alone, so a read of 4 KiB does not pay for
//! 2 MiB. The key derives from the data's hash, so a page with a valid tag belongs to that data. Pages never leave the
//! device. Layout: LOCAL-STATE.md, "Disk cache".

use std::ops::Range;

use bytes::Bytes;
use potluck_proto::id::{ChunkId, StripeId};
use zeroize::Zeroizing;

use super::cipher::{Cipher, NONCE_LEN, TAG_LEN};
use super::keys::{KEY_LEN, VaultKeys};

/// Bytes of plaintext in a page: the kernel's smallest read.
const PAGE_LEN: usize = 4 << 10;

const SEALED_PAGE_LEN: usize = PAGE_LEN + TAG_LEN;

/// Encrypts and decrypts the pages of one cached item.
#[derive(Clone)]
pub(crate) struct PageCipher {
    key: Zeroizing<[u8; KEY_LEN]>,
    /// Identifies the item in the cache's index, and reveals nothing about it.
    pub(crate) label: u64,
}

impl PageCipher {
    /// Derives the key for a chunk's plaintext.
    pub(crate) fn of_chunk(keys: &VaultKeys, id: &ChunkId) -> Self {
        Self::derive(keys, b"cached chunk", id.as_bytes())
    }

    /// Derives the key for an *area*: the `number`th mebibyte of a stripe's data, as the nodes store it.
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

    /// Returns the encrypted size of a plaintext of `len` bytes.
    pub(crate) fn sealed_len(len: usize) -> usize {
        len + len.div_ceil(PAGE_LEN) * TAG_LEN
    }

    /// Returns the range of encrypted bytes that holds `range` of a plaintext of `len` bytes. It covers whole pages
    /// with their tags: in a long plaintext, `5000..6000` lies in the second page, whose span is `4112..8224`.
    pub(crate) fn span(len: usize, range: &Range<usize>) -> Range<usize> {
        range.start / PAGE_LEN * SEALED_PAGE_LEN
            ..Self::sealed_len(len).min(range.end.div_ceil(PAGE_LEN) * SEALED_PAGE_LEN)
    }

    /// Encrypts `plain` into the start of `buffer`, if it fits. `plain` must be the data that the key was derived for:
    /// other bytes would reuse the nonces.
    pub(crate) fn seal<'b>(&self, plain: &[u8], buffer: &'b mut [u8]) -> Option<&'b [u8]> {
        let sealed = buffer.get_mut(..Self::sealed_len(plain.len()))?;
        let cipher = Cipher::new(&self.key).ok()?;
        for (number, (page, output)) in plain.chunks(PAGE_LEN).zip(sealed.chunks_mut(SEALED_PAGE_LEN)).enumerate() {
            // `encrypt_into` takes a message's last byte separately, for the form byte of a chunk. A page has none, so
            // split off its own last byte.
            let (last, most) = page.split_last()?;
            cipher.encrypt_into(nonce(plain.len(), number), most, *last, output).ok()?;
        }
        Some(sealed)
    }

    /// Decrypts `range` of a plaintext of `len` bytes, given its `span`. Returns `None` if the bytes or the length are
    /// wrong.
    pub(crate) fn open(&self, len: usize, range: &Range<usize>, sealed: &[u8]) -> Option<Bytes> {
        if range.is_empty() || range.end > len || sealed.len() != Self::span(len, range).len() {
            return None;
        }
        let mut plain = vec![0; sealed.len() - sealed.len().div_ceil(SEALED_PAGE_LEN) * TAG_LEN];
        let pages = sealed.chunks(SEALED_PAGE_LEN).zip(plain.chunks_mut(PAGE_LEN));
        let cipher = Cipher::new(&self.key).ok()?;
        for (number, (page, output)) in (range.start / PAGE_LEN..).zip(pages) {
            cipher.decrypt_into(nonce(len, number), &[], page, output).ok()?;
        }
        let from = range.start % PAGE_LEN;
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
        let pages = PageCipher::of_chunk(&keys, &ChunkId([1; 32]));
        let len = 2 * PAGE_LEN + 1;
        let mut buffer = [0; 3 * PAGE_LEN];
        let plain: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
        let sealed = pages.seal(&plain, &mut buffer).unwrap();
        assert_eq!(sealed.len(), 2 * 4112 + 17);
        for range in [0..1, 0..len, PAGE_LEN - 1..PAGE_LEN + 1, PAGE_LEN..2 * PAGE_LEN, len - 1..len] {
            assert_eq!(pages.open(len, &range, &sealed[PageCipher::span(len, &range)]).unwrap(), plain[range]);
        }
        let first = &sealed[..SEALED_PAGE_LEN];
        assert_eq!(pages.open(len, &(PAGE_LEN..PAGE_LEN + 1), first), None, "another page");
        assert_eq!(pages.open(PAGE_LEN, &(0..PAGE_LEN), first), None, "a shortened plaintext");
        assert_eq!(pages.open(0, &(0..0), &[]), None, "no tag vouches for an empty plaintext");
        for other in [PageCipher::of_chunk(&keys, &ChunkId([2; 32])), PageCipher::of_area(&keys, &StripeId([1; 32]), 0)]
        {
            assert_eq!(other.open(len, &(0..1), first), None);
        }
    }
}
