//! Three-way merge of two devices' concurrent changes, path by path.
//!
//! A change on one side applies, and a change beats a deletion. If both sides changed a path, the later version stays
//! and the other becomes a conflict copy. Without a common ancestor, everything counts as changed. If a file collides
//! with a directory, the file becomes a conflict copy. A removed directory stays, with its mode, if the other side has
//! changed something in it. Nothing that either side wrote is lost.
//!
//! A file group comes from one side as a whole. An edit of a file that the other side has renamed
//! stays under the old name, and is reported as a conflict with the new one.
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
pub(crate) use self::history::{History, UNKNOWN_WRITER};
use self::renames::OrphanedEdit;
pub(crate) use self::renames::RenameSearch;
use super::entry::Entry;
use super::keys::VaultKeys;
use super::path::{self, PATH_LIMIT};
use super::tree::{Change, Diff, Difference, Root, Scan, get};
use super::{NodeStore, VaultError};
use crate::dates::utc;
use crate::file_group::FileGroup;

/// Longest file name on common file systems, in bytes.
const NAME_LIMIT: usize = 255;

/// Longest device label in the name of a conflict copy, in bytes.
const LABEL_LIMIT: usize = 64;

/// What follows the stem in the name of a conflict copy.
const MARK: &str = " (conflict ";

/// One of the two states.
#[derive(Debug, Clone)]
pub struct Side {
    /// Its files.
    pub files: Root,
    /// The name of the device that wrote it.
    pub device: String,
    /// When it was committed, milliseconds since 1970.
    pub time_ms: u64,
}

/// What both sides descend from.
#[derive(Debug, Clone)]
pub enum Base {
    /// One commit's tree. The empty tree stands for no common ancestor.
    Tree(Root),
    /// Two common ancestors of which neither includes the other, and last their own base. Both sides have merged them,
    /// so either one alone would make the other's changes look new.
    Merged(Box<[Base; 3]>),
}

impl From<&Root> for Base {
    fn from(root: &Root) -> Self {
        Self::Tree(root.clone())
    }
}

impl Base {
    /// The entry at a key. Only the keys that a merge asks for are merged, and without conflict copies.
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
    /// How it came about.
    #[must_use]
    pub fn kind(&self) -> ConflictKind {
        ConflictKind::of(&self.path, &self.copy)
    }
}

/// How a conflict came about.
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
    /// The names tell it, so every computer knows.
    pub(crate) fn of(path: &[u8], copy: &[u8]) -> Self {
        let mark = format!("{MARK}{UNFINISHED_LABEL} ");
        let count_marks = |key| path::name(key).windows(mark.len()).filter(|part| *part == mark.as_bytes()).count();
        if original_of(copy).is_none() || path::name(path) == path::name(copy) {
            Self::Renamed
        } else if count_marks(copy) > count_marks(path) {
            Self::Unfinished
        } else {
            Self::BothChanged
        }
    }
}

/// A file in the result. A later key may still show that its name is also a directory's.
struct File<'s> {
    key: Bytes,
    entry: Entry,
    side: &'s Side,
}

/// The result of a merge.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Merged {
    /// Changes to apply to our files, sorted by path. Their number grows with the difference.
    pub changes: Vec<Change>,
    /// Conflicts for the user to review, sorted by path.
    pub conflicts: Vec<Conflict>,
}

/// Merges two descendants of `base`. Pass the empty tree if they have no common ancestor.
pub async fn merge<S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    base: impl Into<Base>,
    ours: &Side,
    theirs: &Side,
) -> Result<Merged, VaultError> {
    merge_by(store, keys, base.into(), [ours, theirs], None).await
}

/// Like [`merge`]. With the sides' commits, a conflict copy is named after its writer, and not after its side.
pub(crate) async fn merge_by<S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    base: Base,
    [ours, theirs]: [&Side; 2],
    history: Option<&History<'_>>,
) -> Result<Merged, VaultError> {
    let mut copies: Vec<(Bytes, Entry, &Side)> = Vec::new();
    let mut changes: Vec<Change> = Vec::new();
    // Result files whose keys are prefixes of the current key, shortest first. Neither side has a file and a directory
    // of one name, so both halves of such a clash appear in the diff.
    let mut files: Vec<File<'_>> = Vec::new();
    let mut displaced: BTreeSet<Bytes> = BTreeSet::new();
    // Directories above the current key that one side has removed, each with the side that still has it.
    let mut emptied: Vec<File<'_>> = Vec::new();
    let mut groups = GroupMerger::new(store, keys, &base, [ours, theirs]);
    let mut orphaned_edits = Vec::new();
    let mut diff = Diff::new(keys, &ours.files, &theirs.files);
    while let Some(difference) = diff.next(store).await? {
        let old = base.get(store, keys, &difference.key).await?;
        orphaned_edits.extend(OrphanedEdit::of(keys, old.as_ref(), &difference));
        let Difference { left: our, right: their, .. } = &difference;
        let verdict = decide(keys, old.as_ref(), (our.as_ref(), ours.time_ms), (their.as_ref(), theirs.time_ms));
        let verdict = groups.overrule(verdict, &difference).await?;
        let Difference { key, left: our, right: their } = difference;
        let ours_stays = verdict.is_ours();
        let (kept, lost) = if ours_stays { ((our, ours), (their, theirs)) } else { ((their, theirs), (our, ours)) };
        if let Verdict::Both { .. } = verdict {
            // In a conflict, both entries exist.
            copies.extend(lost.0.clone().map(|entry| (key.clone(), entry, lost.1)));
        }
        emptied.retain(|dir| key.starts_with(&dir.key));
        if let (None, (Some(entry), side), true) = (&kept.0, lost, key.ends_with(b"/")) {
            emptied.push(File { key: key.clone(), entry, side });
        }
        if !ours_stays {
            changes.push((key.clone(), kept.0.clone()));
        }
        let (Some(entry), side) = kept else { continue };
        for dir in emptied.extract_if(.., |dir| std::ptr::eq(dir.side, side)) {
            match changes.iter().rposition(|(key, _)| *key == dir.key) {
                Some(removal) => _ = changes.remove(removal),
                None => changes.push((dir.key, Some(dir.entry))),
            }
        }
        files.retain(|file| key.starts_with(&file.key));
        for file in files.extract_if(.., |file| key.get(file.key.len()) == Some(&b'/')) {
            displaced.insert(file.key.clone());
            copies.push((file.key, file.entry, file.side));
        }
        if !key.ends_with(b"/") {
            files.push(File { key, entry, side });
        }
    }
    changes.retain(|(key, _)| !displaced.contains(key));
    changes.extend(displaced.into_iter().map(|key| (key, None)));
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
    orphaned_edits.append(&mut groups.orphans);
    for displaced in groups.displaced {
        let (copy, members) = displaced.conflict_copy(store, keys, [&ours.files, &theirs.files], history).await?;
        conflicts.push(copy);
        changes.extend(members.into_iter().map(|(key, entry)| (key, Some(entry))));
    }
    conflicts.extend(renames::conflicts(store, keys, &base, [ours, theirs], orphaned_edits).await?);
    conflicts.sort_by(|a, b| (&a.path, &a.copy).cmp(&(&b.path, &b.copy)));
    changes.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(Merged { changes, conflicts })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Ours,
    Theirs,
    Both { ours_first: bool },
}

impl Verdict {
    fn is_ours(self) -> bool {
        matches!(self, Self::Ours | Self::Both { ours_first: true })
    }
}

/// Chooses between two differing entries for a path, each with the time of its commit.
fn decide(
    keys: &VaultKeys,
    old: Option<&Entry>,
    (our, ours): (Option<&Entry>, u64),
    (their, theirs): (Option<&Entry>, u64),
) -> Verdict {
    let same = |a: Option<&Entry>, b: Option<&Entry>| a.map(Entry::identity) == b.map(Entry::identity);
    let (our_entry, their_entry) = match (our, their) {
        _ if same(our, old) => return Verdict::Theirs,
        _ if same(their, old) => return Verdict::Ours,
        (None, _) => return Verdict::Theirs,
        (_, None) => return Verdict::Ours,
        (Some(our), Some(their)) => (our, their),
    };
    let our_content = our_entry.content_id(keys);
    let their_content = their_entry.content_id(keys);
    let rank = |entry: &Entry, content, time_ms| (entry.mtime_ns, time_ms, content, entry.identity());
    let ours_first = rank(our_entry, our_content, ours) > rank(their_entry, their_content, theirs);
    match (our_content == their_content, ours_first) {
        // Equal bytes: only times or permissions differ, and a copy would save nothing.
        (true, true) => Verdict::Ours,
        (true, false) => Verdict::Theirs,
        (false, ours_first) => Verdict::Both { ours_first },
    }
}

/// A name for a conflict copy that no file or directory on either side uses, and no other copy.
async fn free_name<S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    path: &[u8],
    entry: &Entry,
    side: &Side,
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

/// Whether a tree has no file and no directory of this name, and no journal that would belong to such a file.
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

/// `dir/name (conflict DEVICE DATE).ext`, numbered from the second copy on.
pub(crate) fn copy_name(path: &[u8], entry: &Entry, side: &Side, number: u64) -> Bytes {
    let changed_ms = if entry.mtime_ns > 0 { entry.mtime_ns as u64 / 1_000_000 } else { side.time_ms };
    let count = if number > 1 { format!(" {number}") } else { String::new() };
    let mark = format!("{MARK}{} {}{count})", label(&side.device), utc(changed_ms).date());
    marked_name(path, &mark)
}

/// The path with a mark before its extension.
pub(crate) fn marked_name(path: &[u8], mark: &str) -> Bytes {
    let dir = path::parent(path);
    let slash = if path.ends_with(b"/") { &b"/"[..] } else { b"" };
    let name = path::name(path);
    let (stem, extension) = name.split_at(stem_len(name));
    let room = NAME_LIMIT.saturating_sub(mark.len() + extension.len());
    let file = [clip(stem, room), mark.as_bytes(), extension, slash].concat();
    // If the path is still too long, put the copy in the root.
    let dir = if dir.len() + file.len() > PATH_LIMIT { b"" } else { dir };
    [dir, &file].concat().into()
}

/// A leading dot does not start an extension, and a very long suffix is not one either.
fn stem_len(name: &[u8]) -> usize {
    let dot = name.iter().rposition(|&byte| byte == b'.').filter(|&dot| dot > 0 && name.len() - dot <= 16);
    dot.unwrap_or(name.len())
}

/// How the names of a name's conflict copies begin, unless they had to be shortened.
pub(crate) fn copy_prefix(name: &[u8]) -> Vec<u8> {
    [&name[..stem_len(name)], MARK.as_bytes()].concat()
}

/// The path of which a key is a conflict copy, as far as its name tells.
pub(crate) fn original_of(copy: &[u8]) -> Option<Bytes> {
    let dir = path::parent(copy);
    let name = path::name(copy);
    let start = name.windows(MARK.len()).rposition(|part| part == MARK.as_bytes())?;
    let end = start + name[start..].iter().rposition(|&byte| byte == b')')?;
    let is_dated = name[start..end]
        .split(|&byte| byte == b' ')
        .any(|word| word.len() == "2000-01-01".len() && word.iter().all(|byte| byte.is_ascii_digit() || *byte == b'-'));
    let slash = if copy.ends_with(b"/") { &b"/"[..] } else { b"" };
    is_dated.then(|| [dir, &name[..start], &name[end + 1..], slash].concat().into())
}

/// The longest prefix of `bytes` within `limit` that does not split a UTF-8 character.
fn clip(bytes: &[u8], limit: usize) -> &[u8] {
    let mut end = bytes.len().min(limit);
    while end > 0 && end < bytes.len() && bytes[end] & 0xc0 == 0x80 {
        end -= 1;
    }
    &bytes[..end]
}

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
