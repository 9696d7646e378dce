//! Names *conflict copies*. When two devices have changed the same file, a merge keeps the earlier version under a name
//! such as `notes (conflict laptop 2026-01-31).txt`.
//!
//! A *key* is a path in the vault's tree; a directory's ends in `/`. A *side* is one of the two states that are merged.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::MergeSide;
use crate::dates::utc;
use crate::file_group::FileGroup;
use crate::vault::entry::Entry;
use crate::vault::keys::VaultKeys;
use crate::vault::path::{self, PATH_LIMIT};
use crate::vault::tree::{Root, Scan, get};
use crate::vault::{NodeStore, VaultError};

/// Longest file name on common file systems, in bytes.
const NAME_LIMIT: usize = 255;

/// Longest device label in the name of a conflict copy, in bytes.
const LABEL_LIMIT: usize = 64;

/// What follows the stem in the name of a conflict copy.
pub(super) const CONFLICT_MARKER: &str = " (conflict ";

/// Longest suffix that counts as a file name's extension, in bytes and with its dot.
const EXTENSION_LIMIT: usize = 16;

/// Finds a name for the conflict copy of `entry` that neither of the `trees` uses, and that is not in `taken`.
pub(super) async fn free_name<S: NodeStore>(
    store: &S,
    vault_keys: &VaultKeys,
    path: &[u8],
    entry: &Entry,
    side: &MergeSide,
    trees: [&Root; 2],
    taken: &BTreeSet<Bytes>,
) -> Result<Bytes, VaultError> {
    let mut number = 1u64;
    loop {
        let name = copy_name(path, entry, side, number);
        let mut is_unused = !taken.contains(&name);
        for root in trees {
            is_unused = is_unused && is_free(store, vault_keys, root, &name).await?;
        }
        if is_unused {
            return Ok(name);
        }
        number += 1;
    }
}

/// Whether a tree has no file and no directory of this name, and no SQLite journal that would belong to such a file.
pub(crate) async fn is_free<S: NodeStore>(
    store: &S,
    vault_keys: &VaultKeys,
    root: &Root,
    key: &Bytes,
) -> Result<bool, VaultError> {
    let name = key.slice(..key.len() - usize::from(key.ends_with(b"/")));
    for file in FileGroup::Database(name.clone()).companions().chain([name.clone()]) {
        if get(store, vault_keys, root, &file).await?.is_some() {
            return Ok(false);
        }
    }
    Ok(Scan::new(vault_keys, root, path::dir_of(&name)).next(store).await?.is_none())
}

/// Returns `dir/name (conflict DEVICE DATE).ext`, numbered from the second copy on.
pub(crate) fn copy_name(path: &[u8], entry: &Entry, side: &MergeSide, number: u64) -> Bytes {
    let changed_ms = if entry.mtime_ns > 0 { entry.mtime_ns as u64 / 1_000_000 } else { side.time_ms };
    let count = if number > 1 { format!(" {number}") } else { String::new() };
    let suffix = format!("{CONFLICT_MARKER}{} {}{count})", label(&side.device), utc(changed_ms).date());
    name_with_suffix(path, &suffix)
}

/// Inserts a suffix before a path's extension, and shortens the name if necessary.
pub(crate) fn name_with_suffix(path: &[u8], suffix: &str) -> Bytes {
    let dir = path::parent(path);
    let slash = if path.ends_with(b"/") { &b"/"[..] } else { b"" };
    let name = path::name(path);
    let (stem, extension) = name.split_at(stem_len(name));
    let max_stem_len = NAME_LIMIT.saturating_sub(suffix.len() + extension.len());
    let file = [clip(stem, max_stem_len), suffix.as_bytes(), extension, slash].concat();
    // If the path is still too long, put the copy in the root.
    let dir = if dir.len() + file.len() > PATH_LIMIT { b"" } else { dir };
    [dir, &file].concat().into()
}

/// Returns the length of a name without its extension. A leading dot or a very long suffix is no extension.
fn stem_len(name: &[u8]) -> usize {
    let dot = name.iter().rposition(|&byte| byte == b'.').filter(|&dot| dot > 0 && name.len() - dot <= EXTENSION_LIMIT);
    dot.unwrap_or(name.len())
}

/// Returns how the names of a file's conflict copies begin, unless they had to be shortened.
pub(crate) fn copy_prefix(name: &[u8]) -> Vec<u8> {
    [&name[..stem_len(name)], CONFLICT_MARKER.as_bytes()].concat()
}

/// Returns the path of which a key is a conflict copy, judging by its name.
pub(crate) fn original_of(copy: &[u8]) -> Option<Bytes> {
    let dir = path::parent(copy);
    let name = path::name(copy);
    // `start..=end` is the last suffix, such as ` (conflict laptop 2026-01-31)`.
    let start = name.windows(CONFLICT_MARKER.len()).rposition(|part| part == CONFLICT_MARKER.as_bytes())?;
    let end = start + name[start..].iter().rposition(|&byte| byte == b')')?;
    let is_dated = name[start..end]
        .split(|&byte| byte == b' ')
        .any(|word| word.len() == "2000-01-01".len() && word.iter().all(|byte| byte.is_ascii_digit() || *byte == b'-'));
    let slash = if copy.ends_with(b"/") { &b"/"[..] } else { b"" };
    is_dated.then(|| [dir, &name[..start], &name[end + 1..], slash].concat().into())
}

/// Returns the longest prefix of `bytes` within `limit` that does not split a UTF-8 character.
fn clip(bytes: &[u8], limit: usize) -> &[u8] {
    let mut end = bytes.len().min(limit);
    // The bytes that continue a UTF-8 character begin with the bits 10.
    while end > 0 && end < bytes.len() && bytes[end] & 0xc0 == 0x80 {
        end -= 1;
    }
    &bytes[..end]
}

/// Makes a device's name safe for use in a file name.
fn label(device: &str) -> String {
    let clean = |letter: char| if letter.is_control() || matches!(letter, '/' | '\\' | ':') { '-' } else { letter };
    let mut label = String::new();
    for letter in device.chars().map(clean) {
        if label.len() + letter.len_utf8() > LABEL_LIMIT {
            break;
        }
        label.push(letter);
    }
    label
}
