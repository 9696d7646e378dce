//! Decides what it means that a file has other bytes, although its size and its modification time are as before.
//!
//! The file system's evidence comes first, then that of the bytes. The name only decides which of the two versions the
//! newest backup has. Nothing here reads a file.

use std::collections::BTreeSet;

use super::Finding;
use crate::known_paths::{comes_and_goes, is_precious};
use crate::vault::path;

/// So many bytes of compressed data have about 160 different values. Text and tags have fewer than `VARIED`.
pub(super) const WINDOW: usize = 256;
const VARIED: usize = 130;

/// Whether a program has written to a file, by its metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteTrace {
    /// The change time is as before, on a file system on which each write sets it.
    RuledOut,
    /// The file system would not show it, or a new mode, owner or name explains the new change time.
    Unknown,
    /// The change time is new, or the file was still being written when it was stored.
    Likely,
}

/// The difference `looks_like_damage` if it lies where no tag editor writes.
pub(super) fn weigh(trace: WriteTrace, looks_like_damage: bool, key: &[u8]) -> Finding {
    match trace {
        WriteTrace::RuledOut => Finding::Damaged,
        WriteTrace::Likely if !looks_like_damage => Finding::Edited,
        // An encrypted container changes in just this way, but a photo never does.
        _ if looks_like_damage && is_precious(path::name(key)) => Finding::Damaged,
        _ if comes_and_goes(key, b"") => Finding::Edited,
        _ => Finding::Altered,
    }
}

/// A tag editor changes text, numbers and padding, and leaves the picture alone.
pub(super) fn is_amid_compressed_data(bytes: &[u8], at: usize) -> bool {
    let (before, after) = bytes.split_at(at);
    let sides = [&before[at.saturating_sub(WINDOW)..], &after[..WINDOW.min(after.len())]];
    sides.into_iter().all(|side| BTreeSet::from_iter(side).len() >= VARIED)
}

/// Whether the `local` bytes may be a damaged copy of the `stored` ones. A lost sector reads as zeros.
pub(super) fn is_mostly_same(stored: &[u8], local: &[u8]) -> bool {
    let foreign = stored.iter().zip(local).filter(|(old, new)| old != new && **new != 0).count();
    2 * foreign <= local.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_trace_of_a_write_makes_an_edit() {
        for key in [&b"a/wedding.mpg"[..], b"a/1.jpg", b"a/notes"] {
            for looks_like_damage in [false, true] {
                assert_eq!(weigh(WriteTrace::RuledOut, looks_like_damage, key), Finding::Damaged);
                assert_ne!(weigh(WriteTrace::Unknown, looks_like_damage, key), Finding::Edited);
                assert_eq!(weigh(WriteTrace::Likely, looks_like_damage, key) == Finding::Edited, !looks_like_damage);
            }
        }
        assert_eq!(weigh(WriteTrace::Unknown, true, b"safe.hc"), Finding::Altered, "a container must not freeze");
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
        assert!((WINDOW..4000 - WINDOW).all(|at| is_amid_compressed_data(&file, at)));
        assert!(!(4000..4260).any(|at| is_amid_compressed_data(&file, at)));
    }
}
