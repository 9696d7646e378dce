//! Distinguishes pictures that have only got new metadata ("tags") from pictures that ransomware has encrypted.
//!
//! Tagging an album rewrites every file in it, which would raise the alarm for a mass rewrite. So a sample of the
//! rewritten JPEG and PNG files is downloaded, and compared without its metadata.

use std::collections::BTreeMap;

use potluck_proto::id::Digest;

use crate::known_paths::is_picture;
use crate::session::{Reader, SessionError, is_loss};
use crate::vault::content::{FilePart, FileParts};
use crate::vault::entry::Entry;

/// The number of pictures in the sample.
const SAMPLE_SIZE: usize = 6;

/// The maximum number of bytes that are downloaded of one picture.
const MAX_FETCHED_BYTES: u64 = 6 << 20;

/// The maximum number of bytes by which new tags can change a picture's size.
const TAGS_LIMIT: u64 = 256 << 10;

/// A picture with more chunks than this is not examined.
const MAX_CHUNKS: usize = 1024;

const JPEG_MAGIC: &[u8] = b"\xff\xd8";
const PNG_MAGIC: &[u8] = b"\x89PNG\r\n\x1a\n";

/// A sample of the pictures that were rewritten, each with its old and its new entry.
#[derive(Debug, Clone, Default)]
pub(crate) struct RewrittenPictures {
    /// Keyed by a hash, so that keeping the smallest keys gives a pseudo-random sample.
    sample: BTreeMap<Digest, (Entry, Entry)>,
}

impl RewrittenPictures {
    /// Returns whether a rewritten file is a picture of about its old size, so that perhaps only its tags have changed.
    pub(crate) fn is_picture_of_similar_size(key: &[u8], old: &Entry, new: &Entry) -> bool {
        is_picture(key) && old.size.abs_diff(new.size) <= TAGS_LIMIT.min(old.size / 2)
    }

    /// Offers a rewritten file for the sample. Returns whether it is a picture of about its old size.
    pub(crate) fn add(&mut self, key: &[u8], old: &Entry, new: &Entry) -> bool {
        if !Self::is_picture_of_similar_size(key, old, new) {
            return false;
        }
        self.sample.insert(Digest::of(&[key, &old.identity()].concat()), (old.clone(), new.clone()));
        if self.sample.len() > SAMPLE_SIZE {
            self.sample.pop_last();
        }
        true
    }

    /// Returns whether the sample is not empty, and only its tags have changed. This downloads the chunks that differ.
    pub(crate) async fn have_only_new_tags(&self, older: &Reader, newer: &Reader) -> Result<bool, SessionError> {
        for (old, new) in self.sample.values() {
            match only_tags_changed((older, old), (newer, new)).await {
                Ok(true) => {}
                Err(error) if !is_loss(&error) => return Err(error),
                // More than the tags has changed, or a version is lost and cannot be compared.
                _ => return Ok(false),
            }
        }
        Ok(!self.sample.is_empty())
    }
}

/// Returns whether two versions of a picture differ only in their tags.
async fn only_tags_changed(old: (&Reader, &Entry), new: (&Reader, &Entry)) -> Result<bool, SessionError> {
    // List the id and the size of each chunk, for the old version and for the new one.
    let mut chunk_lists = [Vec::new(), Vec::new()];
    for ((reader, entry), list) in [old, new].into_iter().zip(&mut chunk_lists) {
        let mut file_parts = FileParts::whole(entry);
        while let Some(FilePart::Chunk { chunk, .. }) = file_parts.next(reader, reader.keys()).await? {
            list.push((chunk.id, chunk.size));
            if list.len() > MAX_CHUNKS {
                return Ok(false);
            }
        }
    }

    // Tags are near the start. Skip the chunks that both versions share at their end, and download what precedes them.
    let same_end = chunk_lists[0].iter().rev().zip(chunk_lists[1].iter().rev()).take_while(|(old, new)| old == new);
    let same_bytes = same_end.map(|((_, size), _)| *size).fold(0, u64::saturating_add);
    let mut starts = Vec::new();
    for (reader, entry) in [old, new] {
        let length = entry.size.saturating_sub(same_bytes);
        if length > MAX_FETCHED_BYTES {
            return Ok(false);
        }
        starts.push(reader.open(entry.clone()).read_at(0, length as usize).await?);
    }
    Ok(differ_only_in_tags(&starts[0], &starts[1]))
}

fn differ_only_in_tags(old: &[u8], new: &[u8]) -> bool {
    without_tags(old).is_some_and(|picture| Some(picture) == without_tags(new))
}

/// Returns the start of a JPEG or PNG file without its metadata.
fn without_tags(file: &[u8]) -> Option<Vec<u8>> {
    let is_jpeg = file.starts_with(JPEG_MAGIC);
    let mut rest = file.strip_prefix(if is_jpeg { JPEG_MAGIC } else { PNG_MAGIC })?;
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

/// Returns the length of the next JPEG segment, and whether it is metadata (APPn or COM). Returns `None` at the image
/// data.
fn jpeg_segment(bytes: &[u8]) -> Option<(usize, bool)> {
    let [0xff, marker, high, low] = *bytes.first_chunk()? else { return None };
    // The marker 0xda starts the image data. A segment's length does not include its two marker bytes.
    (marker != 0xda).then(|| (2 + usize::from(u16::from_be_bytes([high, low])), matches!(marker, 0xe0..=0xef | 0xfe)))
}

/// Returns the length of the next PNG chunk including its framing, and whether it is an ancillary (metadata) chunk.
fn png_chunk(bytes: &[u8]) -> Option<(usize, bool)> {
    let (length, name) = bytes.split_first_chunk()?;
    // The length, the name and the checksum take 12 bytes. The name of an ancillary chunk begins in lower case.
    Some(((u32::from_be_bytes(*length) as usize).checked_add(12)?, name.first()?.is_ascii_lowercase()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jpeg(tag: &[u8]) -> Vec<u8> {
        [JPEG_MAGIC, &[0xff, 0xe1, 0, tag.len() as u8 + 2], tag, b"\xff\xdb\0\x04QT\xff\xdapixels"].concat()
    }

    fn png(tag: &[u8]) -> Vec<u8> {
        [PNG_MAGIC, &[0, 0, 0, tag.len() as u8], b"tEXt", tag, b"CRC.\0\0\0\x04IDATdataCRC."].concat()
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
            for file in [[JPEG_MAGIC, b"\xff", &rest].concat(), [PNG_MAGIC, &[0; 3], &rest].concat()] {
                assert!(without_tags(&file).unwrap().len() < file.len());
            }
        }
    }
}
