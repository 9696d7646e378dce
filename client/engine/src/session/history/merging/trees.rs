//! Merges the two trees of one commit, its live files and its snapshots, into a `MergedState`. That state accumulates
//! the concurrent commits, which are merged into it one by one.
//!
//! Each is a three-way merge of *our* tree (the state's) and *their* tree (the commit's) against a *base*, the tree of
//! their common ancestor. If a prune has deleted the ancestor, the trees are merged without a base. Paths that differ
//! then become conflict copies, so nothing is lost.
//!
//! If the user has accepted that parts of the trees are lost, the state has `drops_unreadable` set. Those parts are
//! then cut from both sides, and no base is used, because against a base they would look like deletions.

use std::collections::HashSet;

use super::{MergedState, tombstones};
use crate::cluster::ReadError;
use crate::session::error::is_loss;
use crate::session::history::ancestry;
use crate::session::{Session, SessionError};
use crate::vault::NodeStore;
use crate::vault::commit::{Commit, RootPointer};
use crate::vault::keys::VaultKeys;
use crate::vault::merge::{self, Conflict, MergeBase, MergeSide};
use crate::vault::tree::{self, Root};

/// Whether the vault has ever been pruned, which decides how an unreadable ancestor is interpreted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PruneHistory {
    NeverPruned,
    Pruned,
}

impl PruneHistory {
    /// Turns the error of reading a pruned ancestor into `None`. A stripe that no node has always counts as pruned.
    /// After a prune, so does a stripe with too few shards, because its deletion may be half done.
    fn none_if_pruned<T>(self, result: Result<T, SessionError>) -> Result<Option<T>, SessionError> {
        match result {
            Err(SessionError::Read(ReadError::NotFound { .. })) => Ok(None),
            Err(SessionError::Read(ReadError::Unreadable { .. })) if self == Self::Pruned => Ok(None),
            result => result.map(Some),
        }
    }
}

/// The inputs of the three-way merge of one tree.
struct TreeMerge {
    base: MergeBase,
    ours: MergeSide,
    theirs: MergeSide,
    prune_history: PruneHistory,
}

/// Merges the trees of `commit`, which is stored at `commit_pointer`, into those of `state`.
pub(super) async fn merge_trees<S: NodeStore + Send>(
    store: &mut S,
    session: &Session,
    state: &mut MergedState,
    commit: &mut Commit,
    commit_pointer: RootPointer,
) -> Result<(), SessionError> {
    let keys = &session.inner.keys;
    let prune_history = if state.live_set.number > 0 { PruneHistory::Pruned } else { PruneHistory::NeverPruned };
    let bases = if state.drops_unreadable {
        for tree in [&mut state.files, &mut state.snapshots, &mut commit.files, &mut commit.snapshots] {
            *tree = without_lost_subtrees(store, keys, tree).await?;
        }
        None
    } else {
        prune_history.none_if_pruned(ancestry::merge_bases(&*store, keys, &state.vector, commit).await)?
    };
    let [files_base, snapshots_base] = bases.unwrap_or(ancestry::NO_BASES);
    // A `MergeSide` takes either kind of tree as `files`. Its `device` is the host name, which labels conflict copies.
    let tree_merge = |base, our_tree: &Root, their_tree: &Root| TreeMerge {
        base,
        ours: MergeSide { files: our_tree.clone(), device: state.host.as_str().into(), time_ms: state.time_ms },
        theirs: MergeSide { files: their_tree.clone(), device: commit.host.as_str().into(), time_ms: commit.time_ms },
        prune_history,
    };
    let files_merge = tree_merge(files_base, &state.files, &commit.files);
    let snapshots_merge = tree_merge(snapshots_base, &state.snapshots, &commit.snapshots);

    // The merge searches back from these commits for the host that wrote a conflicting file. A writer's own changes
    // are in no commit yet.
    let latest_commits = state.parents.iter().map(|(parent, _)| parent.commit).chain([commit_pointer]).collect();
    let uncommitted_host = if state.is_for_writer { Some(session.host()) } else { None };
    let history = merge::CommitHistory { tips: latest_commits, uncommitted_host };
    state.files = files_merge.run(store, keys, Some(&history), &mut state.conflicts).await?;

    // Snapshot keys are unique. If two collide, both are kept and no conflict is reported.
    let snapshots = snapshots_merge.run(store, keys, None, &mut Vec::new()).await?;
    // Two owners may have copied the same snapshot from a guest's head, and one of them forgotten it since. The merge
    // keeps the other's entry, so remove the snapshots that have a tombstone on only one side.
    state.snapshots =
        tombstones::remove_forgotten(store, keys, [&state.snapshots, &commit.snapshots], &snapshots).await?;
    Ok(())
}

impl TreeMerge {
    /// Returns the merged tree, and appends the paths that both sides changed to `conflicts`.
    async fn run<S: NodeStore + Send>(
        self,
        store: &mut S,
        keys: &VaultKeys,
        history: Option<&merge::CommitHistory<'_>>,
        conflicts: &mut Vec<Conflict>,
    ) -> Result<Root, SessionError> {
        let sides = [&self.ours, &self.theirs];
        let with_base =
            merge::merge_with_history(&*store, keys, self.base, sides, history).await.map_err(SessionError::from);
        let merged = match self.prune_history.none_if_pruned(with_base)? {
            Some(merged) => merged,
            None => merge::merge_with_history(&*store, keys, MergeBase::Tree(None), sides, history).await?,
        };
        conflicts.extend(merged.conflicts);
        Ok(tree::apply(store, keys, &self.ours.files, merged.changes).await?)
    }
}

/// Returns a tree without its lost tree nodes and the entries below them. A walk first finds the lost nodes. Then their
/// entries are located (`LostEntries`), and the tree is rewritten without them.
async fn without_lost_subtrees<S: NodeStore + Send>(
    store: &mut S,
    keys: &VaultKeys,
    root: &Root,
) -> Result<Root, SessionError> {
    let mut walk = tree::Walk::new(keys, root);
    let mut lost_subtrees = HashSet::new();
    loop {
        let error = match walk.next(&*store).await {
            Ok(Some(_)) => continue,
            Ok(None) => break,
            Err(error) => SessionError::from(error),
        };
        let Some(unreadable_subtree) = walk.skip() else { return Err(error) };
        if !is_loss(&error) {
            return Err(error);
        }
        lost_subtrees.insert(unreadable_subtree.pointer);
    }
    let mut visited_tree_nodes = HashSet::new();
    let missing = tree::LostEntries::of(&*store, keys, root, &lost_subtrees, &mut visited_tree_nodes).await?;
    Ok(tree::without_lost(store, keys, root, &missing).await?)
}
