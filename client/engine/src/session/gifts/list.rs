//! The encoding of the *list* of a gift (a file or folder that one member shares with another): its paths, and the
//! location and decryption key of each chunk. An item's `key` is its path.
//!
//! A list is untrusted input for the recipient, so the format cannot express anything dangerous. It has no links,
//! owners or modes, and the decoder accepts only paths below the first one.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use potluck_proto::cert::ZONE_LIMIT;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::DATA_LIMIT;

use crate::vault::chunker::CHUNK_MAX;
use crate::vault::cipher::TAG_LEN;
use crate::vault::entry::INLINE_LIMIT;
use crate::vault::path::{self, PATH_LIMIT};
use crate::vault::seal::{ChunkKey, OVERHEAD};

const VERSION: u16 = 1;

/// Longest encoded list, in bytes. It fills one stripe.
pub(super) const LIST_LIMIT: usize = DATA_LIMIT - size_of::<u32>() - TAG_LEN;

/// The most files and folders in a gift.
pub(super) const ITEM_LIMIT: usize = 120_000;

/// The most chunks of all its files together.
pub(super) const CHUNK_LIMIT: usize = 300_000;

/// The decrypted contents of a gift's stripe.
#[derive(Clone, PartialEq, Eq)]
pub struct GiftList {
    /// The zone of the recipient's nodes, which identifies that member.
    pub(super) to: String,
    /// Sorted by key. The first is the file or folder that was given.
    pub(super) items: Vec<GiftItem>,
}

/// A file, or a folder if its key ends in a slash. A folder has only its key.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct GiftItem {
    pub(super) key: Bytes,
    pub(super) mtime_ns: i64,
    pub(super) chunks: Vec<GiftChunk>,
    /// The bytes of a file without chunks.
    pub(super) inline: Bytes,
}

/// The location and the key of one chunk in the giver's stripes.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct GiftChunk {
    pub(super) stripe: StripeId,
    pub(super) offset: u32,
    pub(super) len: u32,
    pub(super) key: ChunkKey,
}

impl GiftItem {
    pub(super) fn is_folder(&self) -> bool {
        self.key.ends_with(b"/")
    }
}

fn ensure(holds: bool, field: &'static str, why: &'static str) -> Result<(), DecodeError> {
    if holds { Ok(()) } else { Err(DecodeError::Invalid { field, why }) }
}

impl GiftList {
    fn chunks(&self) -> impl Iterator<Item = &GiftChunk> {
        self.items.iter().flat_map(|item| &item.chunks)
    }

    pub(super) fn stripes(&self) -> BTreeSet<StripeId> {
        self.chunks().map(|chunk| chunk.stripe).collect()
    }

    /// Returns the paths in the gift, sorted. Those of folders end in a slash.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.items.iter().map(|item| &item.key)
    }

    pub(super) fn files(&self) -> u64 {
        self.items.iter().filter(|item| !item.is_folder()).count() as u64
    }

    pub(super) fn bytes(&self) -> u64 {
        let inline = self.items.iter().map(|item| item.inline.len() as u64);
        self.chunks().map(|chunk| u64::from(chunk.key.size)).chain(inline).sum()
    }

    /// Encodes the list. Each stripe id is written once, and referred to by its number afterwards.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        let mut numbers = HashMap::new();
        encoder.u16(VERSION).bytes(self.to.as_bytes()).varint(self.items.len() as u64);
        for item in &self.items {
            encoder.bytes(&item.key);
            if item.is_folder() {
                continue;
            }
            encoder.u64(item.mtime_ns.cast_unsigned()).varint(item.chunks.len() as u64);
            if item.chunks.is_empty() {
                encoder.bytes(&item.inline);
            }
            for GiftChunk { stripe, offset, len, key } in &item.chunks {
                let next_unused = numbers.len() as u64;
                let number = *numbers.entry(stripe).or_insert(next_unused);
                encoder.varint(number);
                // The next unused number introduces a new stripe, whose id follows.
                if number == next_unused {
                    encoder.raw(stripe.as_bytes());
                }
                encoder.u32(*offset).u32(*len).u32(key.size).raw(&*key.key).raw(&key.nonce);
            }
        }
        encoder.into_bytes()
    }

    /// Decodes a list, and validates its paths and limits.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        ensure(bytes.len() <= LIST_LIMIT, "gift", "longer than its limit")?;
        let mut decoder = Decoder::new(bytes);
        decoder.version("gift", VERSION)?;
        let mut list = Self { to: decoder.text("recipient", ZONE_LIMIT)?.into(), items: Vec::new() };
        let mut stripes = Vec::new();
        let mut chunks_left = CHUNK_LIMIT;
        for _ in 0..decoder.count("files", ITEM_LIMIT)? {
            let key = Bytes::copy_from_slice(decoder.bytes("path", PATH_LIMIT)?);
            let mut item = GiftItem { key, ..GiftItem::default() };
            list.check_next(&item)?;
            if !item.is_folder() {
                item.mtime_ns = decoder.u64("time")?.cast_signed();
                let chunks = 0..decoder.count("chunks", chunks_left)?;
                item.chunks = chunks.map(|_| decode_chunk(&mut decoder, &mut stripes)).collect::<Result<_, _>>()?;
                chunks_left -= item.chunks.len();
                if item.chunks.is_empty() {
                    item.inline = Bytes::copy_from_slice(decoder.bytes("contents", INLINE_LIMIT)?);
                }
            }
            list.items.push(item);
        }
        ensure(!list.items.is_empty(), "gift", "empty")?;
        decoder.finish().map(|()| list)
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.items.binary_search_by(|item| item.key[..].cmp(key)).is_ok()
    }

    /// Checks that `item` may follow the items so far.
    fn check_next(&self, item: &GiftItem) -> Result<(), DecodeError> {
        ensure(is_plain(&item.key), "path", "not a plain relative path")?;
        let parent = path::parent(&item.key);
        // The first item has no parent. Every other item follows in sorted order, inside a listed folder. Since every
        // folder must be listed, `ITEM_LIMIT` also bounds the folders that the recipient creates.
        let fits = self.items.last().map_or(parent.is_empty(), |last| last.key < item.key && self.has(parent));
        ensure(fits, "path", "out of order, or not in a folder of the gift")
    }
}

/// Returns whether a key is a relative path without components that a file system would misinterpret.
pub(super) fn is_plain(key: &[u8]) -> bool {
    path::file(key).is_ok_and(|normal| normal == key.strip_suffix(b"/").unwrap_or(key))
}

/// Decodes one chunk. `stripes` has the stripe ids so far, by their numbers, and a new one is appended.
fn decode_chunk(decoder: &mut Decoder<'_>, stripes: &mut Vec<StripeId>) -> Result<GiftChunk, DecodeError> {
    let number = decoder.varint("stripe number")?;
    ensure(number <= stripes.len() as u64, "stripe number", "not known yet")?;
    if number == stripes.len() as u64 {
        stripes.push(decoder.id("stripe")?);
    }
    let offset = decoder.u32("offset")?;
    let len = decoder.u32("length")?;
    let size = decoder.u32("size")?;
    ensure((1..=CHUNK_MAX).contains(&(size as usize)), "size", "not that of a chunk")?;
    ensure((OVERHEAD..=size as usize + OVERHEAD).contains(&(len as usize)), "length", "does not fit the size")?;
    ensure(u64::from(offset) + u64::from(len) <= DATA_LIMIT as u64, "offset", "beyond any stripe")?;
    let key = ChunkKey { key: decoder.array("key")?.into(), nonce: decoder.array("nonce")?, size };
    Ok(GiftChunk { stripe: stripes[number as usize], offset, len, key })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(keys: &[&'static str]) -> GiftList {
        let items = keys.iter().map(|key| GiftItem { key: (*key).into(), ..GiftItem::default() });
        GiftList { to: "bo".into(), items: items.collect() }
    }

    /// Golden: FORMAT.md, "Gifts".
    #[test]
    fn encoding_matches_the_documented_layout() {
        let mut gift = list(&["a/", "a/b", "a/c"]);
        let key = ChunkKey { key: [4; 32].into(), nonce: [5; 12], size: 3 };
        gift.items[1].chunks = vec![GiftChunk { stripe: StripeId([9; 32]), offset: 1, len: 20, key }; 2];
        gift.items[2].inline = "hi".into();
        let chunk = [&b"\x01\0\0\0\x14\0\0\0\x03\0\0\0"[..], &[4; 32], &[5; 12]].concat();
        let first = [&b"\x01\0\x02bo\x03\x02a/\x03a/b"[..], &[0; 8], b"\x02\0", &[9; 32], &chunk, b"\0", &chunk];
        let bytes = [&first.concat()[..], b"\x03a/c", &[0; 8], b"\0\x02hi"].concat();
        assert_eq!(gift.encode(), bytes);
        assert!(GiftList::decode(&bytes).unwrap() == gift);
    }

    #[test]
    fn no_path_leads_out_of_the_first_folder() {
        let alone = ["", "/", "/a", "..", "../", "./", "a/b", "a//", "a\0"].map(|key| list(&[key]));
        let second = ["a/", "b", "a/../", "a/../b", "a//b", "a/b/c"].map(|key| list(&["a/", key]));
        for gift in alone.into_iter().chain(second).chain([list(&[]), list(&["a", "a/b"])]) {
            assert!(GiftList::decode(&gift.encode()).is_err(), "{:?}", Vec::from_iter(gift.keys()));
        }
    }
}
