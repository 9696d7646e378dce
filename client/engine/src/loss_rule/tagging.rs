//! Tells pictures that have got new tags from pictures that malware has scrambled.

use std::collections::BTreeMap;

use potluck_proto::id::Digest;

use crate::known_paths::is_picture;
use crate::session::{Reader, SessionError, is_loss};
use crate::vault::content::{Piece, Pieces};
use crate::vault::entry::Entry;

/// So many pictures stand for all.
const SAMPLE: usize = 6;

/// Most bytes of a picture that are fetched, and most bytes that tags add or remove.
const FETCHED: u64 = 6 << 20;
const TAGS_LIMIT: u64 = 256 << 10;

/// Most chunks of a picture.
const CHUNKS: usize = 1024;

const JPEG: &[u8] = b"\xff\xd8";
const PNG: &[u8] = b"\x89PNG\r\n\x1a\n";

/// A sample of the pictures that were rewritten, each with its old and its new entry.
#[derive(Debug, Clone, Default)]
pub(crate) struct RewrittenPictures {
    sample: BTreeMap<Digest, (Entry, Entry)>,
}

impl RewrittenPictures {
    /// Returns whether the file is a picture that has about its old size.
    pub(crate) fn add(&mut self, key: &[u8], old: &Entry, new: &Entry) -> bool {
        if !is_picture(key) || old.size.abs_diff(new.size) > TAGS_LIMIT.min(old.size / 2) {
            return false;
        }
        self.sample.insert(Digest::of(&[key, &old.identity()].concat()), (old.clone(), new.clone()));
        if self.sample.len() > SAMPLE {
            self.sample.pop_last();
        }
        true
    }

    /// Whether there are some, and only their tags have changed. It fetches the chunks in which they differ.
    pub(crate) async fn are_tagged(&self, older: &Reader, newer: &Reader) -> Result<bool, SessionError> {
        for (old, new) in self.sample.values() {
            match is_tagged((older, old), (newer, new)).await {
                Ok(true) => {}
                Err(error) if !is_loss(&error) => return Err(error),
                _ => return Ok(false),
            }
        }
        Ok(!self.sample.is_empty())
    }
}

async fn is_tagged(old: (&Reader, &Entry), new: (&Reader, &Entry)) -> Result<bool, SessionError> {
    let mut lists = [Vec::new(), Vec::new()];
    for ((reader, entry), list) in [old, new].into_iter().zip(&mut lists) {
        let mut pieces = Pieces::whole(entry);
        while let Some(Piece::Chunk { chunk, .. }) = pieces.next(reader, reader.keys()).await? {
            list.push((chunk.id, chunk.size));
            if list.len() > CHUNKS {
                return Ok(false);
            }
        }
    }
    let same_end = lists[0].iter().rev().zip(lists[1].iter().rev()).take_while(|(old, new)| old == new);
    let same_bytes = same_end.map(|((_, size), _)| *size).fold(0, u64::saturating_add);
    let mut starts = Vec::new();
    for (reader, entry) in [old, new] {
        let length @ ..=FETCHED = entry.size.saturating_sub(same_bytes) else { return Ok(false) };
        starts.push(reader.open(entry.clone()).read_at(0, length as usize).await?);
    }
    Ok(differ_only_in_tags(&starts[0], &starts[1]))
}

fn differ_only_in_tags(old: &[u8], new: &[u8]) -> bool {
    without_tags(old).is_some_and(|picture| Some(picture) == without_tags(new))
}

/// The start of a JPEG or a PNG file, without its metadata.
fn without_tags(file: &[u8]) -> Option<Vec<u8>> {
    let is_jpeg = file.starts_with(JPEG);
    let mut rest = file.strip_prefix(if is_jpeg { JPEG } else { PNG })?;
    let mut picture = Vec::new();
    while let Some((length, is_tag)) = if is_jpeg { jpeg_segment(rest) } else { png_chunk(rest) }
        && let Some((part, next)) = rest.split_at_checked(length)
    {
        picture.extend_from_slice(if is_tag { &[] } else { part });
        rest = next;
    }
    picture.extend_from_slice(rest);
    Some(picture)
}

/// The length of the next segment, and whether it is an application's or a comment. `None` at the start of the scan.
fn jpeg_segment(bytes: &[u8]) -> Option<(usize, bool)> {
    let [0xff, marker, high, low] = *bytes.first_chunk()? else { return None };
    (marker != 0xda).then(|| (2 + usize::from(u16::from_be_bytes([high, low])), matches!(marker, 0xe0..=0xef | 0xfe)))
}

/// The length of the next chunk with its frame, and whether it is an ancillary one.
fn png_chunk(bytes: &[u8]) -> Option<(usize, bool)> {
    let (length, name) = bytes.split_first_chunk()?;
    Some(((u32::from_be_bytes(*length) as usize).checked_add(12)?, name.first()?.is_ascii_lowercase()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jpeg(tag: &[u8]) -> Vec<u8> {
        [JPEG, &[0xff, 0xe1, 0, tag.len() as u8 + 2], tag, b"\xff\xdb\0\x04QT\xff\xdapixels"].concat()
    }

    fn png(tag: &[u8]) -> Vec<u8> {
        [PNG, &[0, 0, 0, tag.len() as u8], b"tEXt", tag, b"CRC.\0\0\0\x04IDATdataCRC."].concat()
    }

    #[test]
    fn only_the_tags_may_differ() {
        for picture in [jpeg, png] {
            let old = picture(b"");
            assert!(differ_only_in_tags(&old, &picture(b"Holiday")));
            for at in (0..6).chain(old.len() - 14..old.len()) {
                let mut new = old.clone();
                new[at] ^= 0x40;
                assert!(!differ_only_in_tags(&old, &new) && !differ_only_in_tags(&old, &old[..at]), "at {at}");
            }
        }
    }

    proptest::proptest! {
        #[test]
        fn no_bytes_make_a_picture_longer(rest: Vec<u8>) {
            for file in [[JPEG, b"\xff", &rest].concat(), [PNG, &[0; 3], &rest].concat()] {
                assert!(without_tags(&file).unwrap().len() < file.len());
            }
        }
    }
}
