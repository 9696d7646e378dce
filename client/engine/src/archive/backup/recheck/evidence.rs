//! Classifies a file as edited or damaged when its content has changed, but its size and modification time have not.
//!
//! The result is `Edited` (the new content is stored), `Damaged` (the snapshot keeps the stored version instead), or
//! `Altered` (undecided, so the new content is stored and the earlier version is kept too). The file system's metadata
//! counts most, then the position of the difference, and last the file's name. These are pure functions, and read no
//! file.
//!
//! A *metadata editor* is a program that changes the tags inside a file, such as a photo's rating.

use std::collections::BTreeSet;

use super::RecheckResult;
use crate::known_paths::{is_expendable, is_photo_or_document};
use crate::vault::path;

/// The number of bytes on each side of a difference that are tested for being compressed data.
pub(super) const WINDOW_LEN: usize = 256;

/// A window of compressed data has about 160 distinct byte values. Text and metadata tags have fewer than this.
const MIN_DISTINCT_BYTES: usize = 130;

/// What a file's metadata says about whether a program has written to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteEvidence {
    /// The change time is unchanged, on a file system where every write updates it.
    RuledOut,
    /// The file system would not show it, or a new mode, owner or name explains the new change time.
    Unknown,
    /// The change time is new, or the file was still being written when it was stored.
    Likely,
}

/// Classifies a difference in the file with the path `key`. It `looks_like_damage` if it is in a place where no
/// metadata editor writes.
pub(super) fn classify_difference(evidence: WriteEvidence, looks_like_damage: bool, key: &[u8]) -> RecheckResult {
    let file_system_root = b"";
    match evidence {
        WriteEvidence::RuledOut => RecheckResult::Damaged,
        WriteEvidence::Likely if !looks_like_damage => RecheckResult::Edited,
        // An encrypted container legitimately changes in this way, but a photo never does.
        _ if looks_like_damage && is_photo_or_document(path::name(key)) => RecheckResult::Damaged,
        // Nobody misses the earlier version of a file in a cache or the trash.
        _ if is_expendable(key, file_system_root) => RecheckResult::Edited,
        _ => RecheckResult::Altered,
    }
}

/// Returns whether compressed data surrounds this offset. A metadata editor changes text, numbers and padding, but
/// leaves the compressed picture alone.
pub(super) fn is_amid_compressed_data(bytes: &[u8], offset: usize) -> bool {
    let (before, after) = bytes.split_at(offset);
    let sides = [&before[offset.saturating_sub(WINDOW_LEN)..], &after[..WINDOW_LEN.min(after.len())]];
    sides.into_iter().all(|side| BTreeSet::from_iter(side).len() >= MIN_DISTINCT_BYTES)
}

/// Returns whether the `local` bytes may be a damaged copy of the `stored` ones: at most half of them differ. Zeros do
/// not count as differences, because a lost sector reads as zeros.
pub(super) fn is_mostly_same(stored: &[u8], local: &[u8]) -> bool {
    let differing = stored.iter().zip(local).filter(|(old, new)| old != new && **new != 0).count();
    2 * differing <= local.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_trace_of_a_write_makes_an_edit() {
        for key in [&b"a/wedding.mpg"[..], b"a/1.jpg", b"a/notes"] {
            for looks_like_damage in [false, true] {
                assert_eq!(
                    classify_difference(WriteEvidence::RuledOut, looks_like_damage, key),
                    RecheckResult::Damaged
                );
                assert_ne!(classify_difference(WriteEvidence::Unknown, looks_like_damage, key), RecheckResult::Edited);
                assert_eq!(
                    classify_difference(WriteEvidence::Likely, looks_like_damage, key) == RecheckResult::Edited,
                    !looks_like_damage
                );
            }
        }
        assert_eq!(
            classify_difference(WriteEvidence::Unknown, true, b"safe.hc"),
            RecheckResult::Altered,
            "a container must not freeze"
        );
    }

    #[test]
    fn a_flipped_bit_or_a_lost_sector_makes_no_other_file() {
        assert!(is_mostly_same(b"wedding", b"weddinf"));
        assert!(is_mostly_same(b"wedding", &[0; 7]));
        assert!(!is_mostly_same(b"wedding", b"holiday"));
    }

    #[test]
    fn a_tag_is_no_compressed_data_even_right_beside_the_picture() {
        let mut picture = [0; 4000];
        blake3::Hasher::new().finalize_xof().fill(&mut picture);
        let file = [&picture[..], &b"<xmp:Rating>3</xmp:Rating>".repeat(10), &picture].concat();
        assert!((WINDOW_LEN..4000 - WINDOW_LEN).all(|offset| is_amid_compressed_data(&file, offset)));
        assert!(!(4000..4260).any(|offset| is_amid_compressed_data(&file, offset)));
    }
}
