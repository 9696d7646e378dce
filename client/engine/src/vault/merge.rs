//! Three-way merge of two devices' concurrent changes, path by path.
//!
//! The two states are the *sides*, ours and theirs, and the *base* is their common ancestor. A *key* is a path; a
//! directory's ends in `/`. `keys` are the vault's secret keys.
//!
//! A change on one side applies, and a change beats a deletion. If both sides changed a path, the later version stays
//! and the other is renamed to a *conflict copy*. Without a common ancestor, everything counts as changed. If a file
//! collides with a directory, the file becomes a conflict copy. A removed directory stays, with its mode, if the other
//! side has changed something in it. Nothing that either side wrote is lost.
//!
//! A file group, such as a SQLite database with its journals, comes from one side as a whole. An edit of a file that
//! the other side has renamed stays under the old name, and is reported as a conflict with the new one.
//!
//! The result does not depend on which side is ours. Without conflicts it does not depend on the order of merges
//! either; with conflicts, the names may differ. Merging a state with itself, or with its own ancestor as both side and
//! base, changes nothing.

mod groups;
mod history;
mod renames;

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use self::groups::GroupMerger;
pub(crate) use self::history::{CommitHistory, UNKNOWN_WRITER};
use self::renames::OrphanedEdit;
pub(crate) use self::renames::RenameSearch;
use super::entry::Entry;
use super::keys::VaultKeys;
use super::path::{self, PATH_LIMIT};
use super::tree::{Diff, Difference, Root, Scan, TreeChange, get};
use super::{NodeStore, VaultError};
use crate::dates::utc;
use crate::file_group::FileGroup;

/// Longest file name on common file systems, in bytes.
const NAME_LIMIT: usize = 255;

/// Longest device label in the name of a conflict copy, in bytes.
const LABEL_LIMIT: usize = 64;

/// What follows the stem in the name of a conflict copy.
const CONFLICT_MARKER: &str = " (conflict ";

/// One of the two states that are merged.
#[derive(Debug, Clone)]
pub(crate) struct MergeSide {
    /// Its files.
    pub(crate) files: Root,
    /// The name of the device that wrote it.
    pub(crate) device: String,
    /// When it was committed, milliseconds since 1970.
    pub(crate) time_ms: u64,
}

/// The common ancestor of both sides.
#[derive(Debug, Clone)]
pub(crate) enum MergeBase {
    /// One commit's tree. The empty tree stands for no common ancestor.
    Tree(Root),
    /// Two common ancestors of which neither includes the other, followed by their own base. Both sides have merged
    /// them, so either one alone would make the other's changes look new.
    Merged(Box<[MergeBase; 3]>),
}

impl From<&Root> for MergeBase {
    fn from(root: &Root) -> Self {
        Self::Tree(root.clone())
    }
}

impl MergeBase {
    /// Returns the entry at a key. A merged base is computed only for the keys that are asked for, without conflict
    /// copies.
    fn get<'a, S: NodeStore>(
        &'a self,
        store: &'a S,
        keys: &'a VaultKeys,
        key: &'a [u8],
    ) -> BoxFuture<'a, Result<Option<Entry>, VaultError>> {
        Box::pin(async move {
            let [left, right, base] = match self {
                Self::Tree(root) => return get(store, keys, root, key).await,
                Self::Merged(parts) => &**parts,
            };
            let left = left.get(store, keys, key).await?;
            let right = right.get(store, keys, key).await?;
            if left == right {
                return Ok(left);
            }
            let old = base.get(store, keys, key).await?;
            Ok(if decide(keys, old.as_ref(), (left.as_ref(), 0), (right.as_ref(), 0)).is_ours() { left } else { right })
        })
    }
}

/// A path that both sides changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// The path; it has the later version, or is a directory now.
    pub path: Bytes,
    /// Where the earlier version, or the file in the directory's place, was saved. If one side has renamed a file to
    /// `path` while the other has edited it, this is the old name, which has the edit.
    pub copy: Bytes,
}

impl Conflict {
    /// Returns the cause of the conflict.
    #[must_use]
    pub fn kind(&self) -> ConflictKind {
        ConflictKind::of(&self.path, &self.copy)
    }
}

/// The cause of a conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConflictKind {
    /// Both sides have changed the file.
    BothChanged,
    /// One side has renamed the file from `copy` to `path`, while the other has edited it under the old name.
    Renamed,
    /// The copy is a file that a program was still writing when its mount ended.
    Unfinished,
}

/// Comes before the writer in the name of a copy of the kind [`ConflictKind::Unfinished`].
pub(crate) const UNFINISHED_LABEL: &str = "unfinished";

impl ConflictKind {
    /// Infers the kind from the names alone, so that every device gets the same result.
    pub(crate) fn of(path: &[u8], copy: &[u8]) -> Self {
        let suffix = format!("{CONFLICT_MARKER}{UNFINISHED_LABEL} ");
        let count_suffixes =
            |key| path::name(key).windows(suffix.len()).filter(|part| *part == suffix.as_bytes()).count();
        if original_of(copy).is_none() || path::name(path) == path::name(copy) {
            Self::Renamed
        } else if count_suffixes(copy) > count_suffixes(path) {
            Self::Unfinished
        } else {
            Self::BothChanged
        }
    }
}

/// An entry of the result, with the side that it comes from.
struct ResultEntry<'s> {
    key: Bytes,
    entry: Entry,
    side: &'s MergeSide,
}

/// The result of a merge.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MergeResult {
    /// Changes to apply to our files, sorted by path. Their number grows with the difference.
    pub(crate) changes: Vec<TreeChange>,
    /// Conflicts for the user to review, sorted by path.
    pub(crate) conflicts: Vec<Conflict>,
}

/// Merges two sides whose history is unknown.
#[cfg(test)]
pub(crate) async fn merge<S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    base: impl Into<MergeBase>,
    ours: &MergeSide,
    theirs: &MergeSide,
) -> Result<MergeResult, VaultError> {
    merge_with_history(store, keys, base.into(), [ours, theirs], None).await
}

/// Merges two descendants of `base`. Pass the empty tree if they have no common ancestor.
///
/// Given the sides' `history`, a conflict copy is named after the file's writer instead of its side.
pub(crate) async fn merge_with_history<S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    base: MergeBase,
    [ours, theirs]: [&MergeSide; 2],
    history: Option<&CommitHistory<'_>>,
) -> Result<MergeResult, VaultError> {
    let mut copies: Vec<(Bytes, Entry, &MergeSide)> = Vec::new();
    let mut changes: Vec<TreeChange> = Vec::new();
    // Result files whose keys are prefixes of the current key, shortest first. Neither side has a file and a directory
    // of one name, so both halves of such a clash appear in the diff.
    let mut files: Vec<ResultEntry<'_>> = Vec::new();
    let mut displaced: BTreeSet<Bytes> = BTreeSet::new();
    // Directories above the current key that one side has removed, each with the side that still has it.
    let mut removed_dirs: Vec<ResultEntry<'_>> = Vec::new();
    let mut groups = GroupMerger::new(store, keys, &base, [ours, theirs]);
    // Files that one side has edited and the other no longer has. They may have been renamed there.
    let mut orphaned_edits = Vec::new();
    let mut diff = Diff::new(keys, &ours.files, &theirs.files);
    while let Some(difference) = diff.next(store).await? {
        let old = base.get(store, keys, &difference.key).await?;
        orphaned_edits.extend(OrphanedEdit::of(keys, old.as_ref(), &difference));
        let Difference { left: our, right: their, .. } = &difference;
        let winner = decide(keys, old.as_ref(), (our.as_ref(), ours.time_ms), (their.as_ref(), theirs.time_ms));
        let winner = groups.overrule(winner, &difference).await?;

        let Difference { key, left: our, right: their } = difference;
        let ours_stays = winner.is_ours();
        let ((kept_entry, kept_side), (lost_entry, lost_side)) =
            if ours_stays { ((our, ours), (their, theirs)) } else { ((their, theirs), (our, ours)) };
        // In a conflict, both entries exist.
        if let (Winner::Both { .. }, Some(entry)) = (winner, &lost_entry) {
            copies.push((key.clone(), entry.clone(), lost_side));
        }
        removed_dirs.retain(|dir| key.starts_with(&dir.key));
        if kept_entry.is_none()
            && key.ends_with(b"/")
            && let Some(entry) = lost_entry
        {
            removed_dirs.push(ResultEntry { key: key.clone(), entry, side: lost_side });
        }
        if !ours_stays {
            changes.push((key.clone(), kept_entry.clone()));
        }
        let Some(entry) = kept_entry else { continue };

        // This entry stays, so the removed directories above it must stay too.
        for dir in removed_dirs.extract_if(.., |dir| std::ptr::eq(dir.side, kept_side)) {
            // Undo the planned removal, or restore the directory if it is our side that has removed it.
            match changes.iter().rposition(|(key, _)| *key == dir.key) {
                Some(removal) => _ = changes.remove(removal),
                None => changes.push((dir.key, Some(dir.entry))),
            }
        }

        // A file whose name is also a directory's becomes a conflict copy.
        files.retain(|file| key.starts_with(&file.key));
        for file in files.extract_if(.., |file| key.get(file.key.len()) == Some(&b'/')) {
            displaced.insert(file.key.clone());
            copies.push((file.key, file.entry, file.side));
        }
        if !key.ends_with(b"/") {
            files.push(ResultEntry { key, entry, side: kept_side });
        }
    }
    changes.retain(|(key, _)| !displaced.contains(key));
    changes.extend(displaced.into_iter().map(|key| (key, None)));

    // Give each conflict copy a free name.
    copies.sort_by(|a, b| a.0.cmp(&b.0));
    let mut conflicts = Vec::new();
    let mut taken = BTreeSet::new();
    for (path, entry, side) in copies {
        let mut side = side.clone();
        if let Some(history) = history {
            side.device = history.writer_of(store, keys, &path, &entry).await;
        }
        let copy = free_name(store, keys, &path, &entry, &side, [&ours.files, &theirs.files], &taken).await?;
        taken.insert(copy.clone());
        changes.push((copy.clone(), Some(entry)));
        conflicts.push(Conflict { path, copy });
    }

    // Add the conflicts of file groups and of renames.
    orphaned_edits.append(&mut groups.orphans);
    for displaced in groups.displaced {
        let (copy, members) = displaced.conflict_copy(store, keys, [&ours.files, &theirs.files], history).await?;
        conflicts.push(copy);
        changes.extend(members.into_iter().map(|(key, entry)| (key, Some(entry))));
    }
    conflicts.extend(renames::conflicts(store, keys, &base, [ours, theirs], orphaned_edits).await?);

    conflicts.sort_by(|a, b| (&a.path, &a.copy).cmp(&(&b.path, &b.copy)));
    changes.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(MergeResult { changes, conflicts })
}

/// Which side's entry keeps a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Winner {
    Ours,
    Theirs,
    /// The sides conflict. Ours keeps the path if `ours_first`, and the loser becomes a conflict copy.
    Both {
        ours_first: bool,
    },
}

impl Winner {
    fn is_ours(self) -> bool {
        matches!(self, Self::Ours | Self::Both { ours_first: true })
    }
}

/// Chooses between two differing entries for a path, each with the time of its commit. `old` is the base's entry.
fn decide(
    keys: &VaultKeys,
    old: Option<&Entry>,
    (our, ours): (Option<&Entry>, u64),
    (their, theirs): (Option<&Entry>, u64),
) -> Winner {
    let same = |a: Option<&Entry>, b: Option<&Entry>| a.map(Entry::identity) == b.map(Entry::identity);
    let (our_entry, their_entry) = match (our, their) {
        _ if same(our, old) => return Winner::Theirs,
        _ if same(their, old) => return Winner::Ours,
        (None, _) => return Winner::Theirs,
        (_, None) => return Winner::Ours,
        (Some(our), Some(their)) => (our, their),
    };
    let our_content = our_entry.content_id(keys);
    let their_content = their_entry.content_id(keys);
    let rank = |entry: &Entry, content, time_ms| (entry.mtime_ns, time_ms, content, entry.identity());
    // The later change wins. The other fields break ties, so that both sides get the same result.
    let ours_first = rank(our_entry, our_content, ours) > rank(their_entry, their_content, theirs);
    if our_content != their_content {
        Winner::Both { ours_first }
    } else if ours_first {
        // The bytes are equal. Only times or permissions differ, and a copy would save nothing.
        Winner::Ours
    } else {
        Winner::Theirs
    }
}

/// Finds a name for a conflict copy that no file or directory on either side uses, and no other copy.
async fn free_name<S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    path: &[u8],
    entry: &Entry,
    side: &MergeSide,
    sides: [&Root; 2],
    taken: &BTreeSet<Bytes>,
) -> Result<Bytes, VaultError> {
    let mut number = 1u64;
    loop {
        let name = copy_name(path, entry, side, number);
        let mut free = !taken.contains(&name);
        for root in sides {
            free = free && is_free(store, keys, root, &name).await?;
        }
        if free {
            return Ok(name);
        }
        number += 1;
    }
}

/// Whether a tree has no file and no directory of this name, and no SQLite journal that would belong to such a file.
pub(crate) async fn is_free<S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    root: &Root,
    key: &Bytes,
) -> Result<bool, VaultError> {
    let name = key.slice(..key.len() - usize::from(key.ends_with(b"/")));
    for file in FileGroup::Database(name.clone()).companions().chain([name.clone()]) {
        if get(store, keys, root, &file).await?.is_some() {
            return Ok(false);
        }
    }
    Ok(Scan::new(keys, root, path::dir_of(&name)).next(store).await?.is_none())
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
    let dot = name.iter().rposition(|&byte| byte == b'.').filter(|&dot| dot > 0 && name.len() - dot <= 16);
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

#[cfg(test)]
mod tests;
