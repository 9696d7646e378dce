//! Three-way merge of two devices' concurrent changes, path by path.
//!
//! The two states are the *sides*, ours and theirs, and the *base* is their common ancestor. A *key* is a path; a
//! directory's ends in `/`.
//!
//! The entry point is `merge_with_history`. Nothing that either side wrote is lost:
//!
//! - A change on one side applies, and a change beats a deletion. Without a base, everything counts as changed.
//! - If both sides changed a path, the later version stays and the other is renamed to a *conflict copy*.
//! - If a file collides with a directory, the file becomes a conflict copy.
//! - A removed directory stays, with its mode, if the other side has changed something in it.
//! - A file group, such as a SQLite database with its journals, comes from one side as a whole.
//! - If one side has renamed `a` to `b` and the other has edited `a`, both files stay, and are reported as a conflict.
//!
//! The result does not depend on which side is ours. Without conflicts it does not depend on the order of merges
//! either; with conflicts, the names may differ. Merging a state with itself, or with a side that equals the base,
//! changes nothing.

mod copy_names;
mod groups;
mod history;
mod renames;

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use self::copy_names::{CONFLICT_MARKER, free_name};
pub(crate) use self::copy_names::{copy_name, copy_prefix, is_free, name_with_suffix, original_of};
use self::groups::GroupMerger;
pub(crate) use self::history::{CommitHistory, UNKNOWN_WRITER};
use self::renames::OrphanedEdit;
pub(crate) use self::renames::RenameSearch;
use super::entry::Entry;
use super::keys::VaultKeys;
use super::tree::{Diff, Difference, Root, TreeChange, get};
use super::{NodeStore, VaultError, path};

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
    /// After a criss-cross merge: two common ancestors of which neither includes the other, and their own base, as
    /// `[left, right, base]`. Both sides have merged the two, so either one alone would make the other's changes look
    /// new.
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
        vault_keys: &'a VaultKeys,
        key: &'a [u8],
    ) -> BoxFuture<'a, Result<Option<Entry>, VaultError>> {
        Box::pin(async move {
            let [left, right, base] = match self {
                Self::Tree(root) => return get(store, vault_keys, root, key).await,
                Self::Merged(parts) => &**parts,
            };
            let left = left.get(store, vault_keys, key).await?;
            let right = right.get(store, vault_keys, key).await?;
            if left == right {
                return Ok(left);
            }
            let base_entry = base.get(store, vault_keys, key).await?;
            // The two ancestors have no commit times here, so the files' own times and contents break a tie.
            let left_version = Version { entry: left.as_ref(), commit_ms: 0 };
            let right_version = Version { entry: right.as_ref(), commit_ms: 0 };
            let left_wins = choose_winner(vault_keys, base_entry.as_ref(), left_version, right_version).is_ours();
            Ok(if left_wins { left } else { right })
        })
    }
}

/// A path that both sides changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// The name that has stayed. It has the later version, or is a directory now. After a rename, it is the new name.
    pub path: Bytes,
    /// The conflict copy, with the earlier version or the file that was in the directory's place. After a rename, it is
    /// the old name, which has the other side's edit.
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
    /// The copy is a file that a program was still writing when its mount ended. The mount makes such copies, and no
    /// merge does.
    Unfinished,
}

/// Marks the name of a copy of the kind [`ConflictKind::Unfinished`], where it precedes the writer's name.
pub(crate) const UNFINISHED_LABEL: &str = "unfinished";

impl ConflictKind {
    /// Infers the kind from the names alone, so that every device gets the same result.
    pub(crate) fn of(path: &[u8], copy: &[u8]) -> Self {
        // A conflict copy is named like its original, plus a suffix with `CONFLICT_MARKER` and the writer, as in
        // `a (conflict laptop 2026-01-31).txt`. The old name of a renamed file has no such suffix, or is the same name
        // in another folder.
        let is_conflict_copy = original_of(copy).is_some() && path::name(path) != path::name(copy);
        // The original may itself be an unfinished copy, so compare the numbers of such suffixes.
        let unfinished_suffix = format!("{CONFLICT_MARKER}{UNFINISHED_LABEL} ");
        let count_unfinished_suffixes = |key| {
            path::name(key)
                .windows(unfinished_suffix.len())
                .filter(|part| *part == unfinished_suffix.as_bytes())
                .count()
        };
        if !is_conflict_copy {
            Self::Renamed
        } else if count_unfinished_suffixes(copy) > count_unfinished_suffixes(path) {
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
    vault_keys: &VaultKeys,
    base: impl Into<MergeBase>,
    ours: &MergeSide,
    theirs: &MergeSide,
) -> Result<MergeResult, VaultError> {
    merge_with_history(store, vault_keys, base.into(), [ours, theirs], None).await
}

/// Merges two descendants of `base`. Pass the empty tree if they have no common ancestor.
///
/// Given the sides' `history`, a conflict copy is named after the file's writer instead of its side.
pub(crate) async fn merge_with_history<S: NodeStore>(
    store: &S,
    vault_keys: &VaultKeys,
    base: MergeBase,
    [ours, theirs]: [&MergeSide; 2],
    history: Option<&CommitHistory<'_>>,
) -> Result<MergeResult, VaultError> {
    let mut plan = MergePlan::default();
    let mut groups = GroupMerger::new(store, vault_keys, &base, [ours, theirs]);
    // Files that one side has edited and the other no longer has. They may have been renamed there.
    let mut orphaned_edits = Vec::new();
    let mut diff = Diff::new(vault_keys, &ours.files, &theirs.files);
    while let Some(difference) = diff.next(store).await? {
        let base_entry = base.get(store, vault_keys, &difference.key).await?;
        orphaned_edits.extend(OrphanedEdit::of(vault_keys, base_entry.as_ref(), &difference));
        let our_version = Version { entry: difference.left.as_ref(), commit_ms: ours.time_ms };
        let their_version = Version { entry: difference.right.as_ref(), commit_ms: theirs.time_ms };
        let winner_as_single_file = choose_winner(vault_keys, base_entry.as_ref(), our_version, their_version);
        let winner = groups.winner_for(winner_as_single_file, &difference).await?;
        plan.add(difference, winner, [ours, theirs]);
    }
    let trees = [&ours.files, &theirs.files];
    let MergeResult { mut changes, mut conflicts } = plan.finish(store, vault_keys, trees, history).await?;

    // Add the conflicts of file groups and of renames.
    orphaned_edits.append(&mut groups.orphaned_edits);
    for losing_group in groups.losing_groups {
        let (conflict, members) = losing_group.conflict_copy(store, vault_keys, trees, history).await?;
        conflicts.push(conflict);
        changes.extend(members.into_iter().map(|(key, entry)| (key, Some(entry))));
    }
    conflicts.extend(renames::conflicts(store, vault_keys, &base, [ours, theirs], orphaned_edits).await?);

    conflicts.sort_by(|a, b| (&a.path, &a.copy).cmp(&(&b.path, &b.copy)));
    changes.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(MergeResult { changes, conflicts })
}

/// Collects the changes to our tree, while the differences between the sides are added in key order.
#[derive(Default)]
struct MergePlan<'s> {
    changes: Vec<TreeChange>,
    /// The entries that become conflict copies, still under their original keys.
    copies: Vec<ResultEntry<'s>>,
    /// The files of the result that may yet turn out to have the name of a directory. Keys arrive in the order `a`,
    /// `a.txt`, `a/`, so the file `a` must be remembered for as long as it is a prefix of the current key.
    prefix_files: Vec<ResultEntry<'s>>,
    /// The files that must give their name up to a directory.
    clashing_files: BTreeSet<Bytes>,
    /// The directories above the current key that one side has removed, each with the side that still has it.
    removed_dirs: Vec<ResultEntry<'s>>,
}

impl<'s> MergePlan<'s> {
    /// Plans the outcome for one key at which the sides differ.
    fn add(&mut self, difference: Difference, winner: Winner, [ours, theirs]: [&'s MergeSide; 2]) {
        let Difference { key, left: our_entry, right: their_entry } = difference;
        let (winning_entry, losing_entry) =
            if winner.is_ours() { (our_entry, their_entry) } else { (their_entry, our_entry) };
        let (winning_side, losing_side) = if winner.is_ours() { (ours, theirs) } else { (theirs, ours) };
        // The loser of a conflict becomes a conflict copy. In a conflict, both entries exist.
        if let (Winner::Conflict { .. }, Some(entry)) = (winner, &losing_entry) {
            self.copies.push(ResultEntry { key: key.clone(), entry: entry.clone(), side: losing_side });
        }
        let removed_entry = if winning_entry.is_none() { losing_entry } else { None };
        self.track_removed_dirs(&key, removed_entry, losing_side);
        // The changes apply to our tree, so our own entry needs none.
        if !winner.is_ours() {
            self.changes.push((key.clone(), winning_entry.clone()));
        }
        // An entry that stays needs its parent directories, and no file in their place.
        if let Some(entry) = winning_entry {
            self.keep_removed_parents(winning_side);
            self.displace_clashing_file(&key);
            if !key.ends_with(b"/") {
                self.prefix_files.push(ResultEntry { key, entry, side: winning_side });
            }
        }
    }

    /// Updates `removed_dirs` for the next key. `removed_entry` is set if the merge removes that key, which `side`
    /// still has.
    fn track_removed_dirs(&mut self, key: &Bytes, removed_entry: Option<Entry>, side: &'s MergeSide) {
        // The keys are sorted, so a directory that does not contain this key contains no later one either.
        self.removed_dirs.retain(|dir| key.starts_with(&dir.key));
        if key.ends_with(b"/")
            && let Some(entry) = removed_entry
        {
            self.removed_dirs.push(ResultEntry { key: key.clone(), entry, side });
        }
    }

    /// Keeps the removed directories above the current key, because an entry of `side` stays in them.
    fn keep_removed_parents(&mut self, side: &MergeSide) {
        for dir in self.removed_dirs.extract_if(.., |dir| std::ptr::eq(dir.side, side)) {
            // If their side has removed the directory, undo the planned removal. If ours has, there is no such change,
            // so restore the directory.
            match self.changes.iter().rposition(|(key, _)| *key == dir.key) {
                Some(removal) => _ = self.changes.remove(removal),
                None => self.changes.push((dir.key, Some(dir.entry))),
            }
        }
    }

    /// Turns a file into a conflict copy if `key` needs a directory of that name, as `a/b` does with the file `a`.
    /// Neither side has a file and a directory of one name, so both appear among the differences.
    fn displace_clashing_file(&mut self, key: &[u8]) {
        self.prefix_files.retain(|file| key.starts_with(&file.key));
        for file in self.prefix_files.extract_if(.., |file| key.get(file.key.len()) == Some(&b'/')) {
            self.clashing_files.insert(file.key.clone());
            self.copies.push(file);
        }
    }

    /// Removes the clashing files, and gives each conflict copy a name that neither of the `trees` uses. The result is
    /// not sorted yet.
    async fn finish<S: NodeStore>(
        self,
        store: &S,
        vault_keys: &VaultKeys,
        trees: [&Root; 2],
        history: Option<&CommitHistory<'_>>,
    ) -> Result<MergeResult, VaultError> {
        let Self { mut changes, mut copies, clashing_files, .. } = self;
        changes.retain(|(key, _)| !clashing_files.contains(key));
        changes.extend(clashing_files.into_iter().map(|key| (key, None)));

        copies.sort_by(|a, b| a.key.cmp(&b.key));
        let mut conflicts = Vec::new();
        let mut taken_names = BTreeSet::new();
        for ResultEntry { key: path, entry, side } in copies {
            let mut side = side.clone();
            if let Some(history) = history {
                side.device = history.writer_of(store, vault_keys, &path, &entry).await;
            }
            let copy = free_name(store, vault_keys, &path, &entry, &side, trees, &taken_names).await?;
            taken_names.insert(copy.clone());
            changes.push((copy.clone(), Some(entry)));
            conflicts.push(Conflict { path, copy });
        }
        Ok(MergeResult { changes, conflicts })
    }
}

/// Which side's entry keeps a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Winner {
    Ours,
    Theirs,
    /// Both sides have changed the contents. The losing entry becomes a conflict copy.
    Conflict {
        ours_keeps_path: bool,
    },
}

impl Winner {
    fn is_ours(self) -> bool {
        matches!(self, Self::Ours | Self::Conflict { ours_keeps_path: true })
    }

    /// Returns the same winner, but without a conflict copy of the losing entry.
    fn without_conflict_copy(self) -> Self {
        if self.is_ours() { Self::Ours } else { Self::Theirs }
    }
}

/// What one side has at a path, and when that side was committed.
#[derive(Clone, Copy)]
struct Version<'a> {
    entry: Option<&'a Entry>,
    commit_ms: u64,
}

/// Chooses between the two sides' differing versions of a path.
fn choose_winner(vault_keys: &VaultKeys, base_entry: Option<&Entry>, ours: Version<'_>, theirs: Version<'_>) -> Winner {
    // An entry's identity includes its metadata, whereas its content id depends only on the bytes.
    let is_unchanged = |entry: Option<&Entry>| entry.map(Entry::identity) == base_entry.map(Entry::identity);
    if is_unchanged(ours.entry) {
        return Winner::Theirs;
    }
    if is_unchanged(theirs.entry) {
        return Winner::Ours;
    }
    // Both sides have changed the path. A change beats a deletion.
    let Some(our_entry) = ours.entry else { return Winner::Theirs };
    let Some(their_entry) = theirs.entry else { return Winner::Ours };
    let our_content = our_entry.content_id(vault_keys);
    let their_content = their_entry.content_id(vault_keys);
    let rank = |entry: &Entry, content, commit_ms| (entry.mtime_ns, commit_ms, content, entry.identity());
    // The later change wins. The other fields break ties, so that both sides get the same result.
    let ours_keeps_path =
        rank(our_entry, our_content, ours.commit_ms) > rank(their_entry, their_content, theirs.commit_ms);
    if our_content != their_content {
        Winner::Conflict { ours_keeps_path }
    } else if ours_keeps_path {
        // The bytes are equal. Only times or permissions differ, and a copy would save nothing.
        Winner::Ours
    } else {
        Winner::Theirs
    }
}

#[cfg(test)]
mod tests;
