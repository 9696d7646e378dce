//! Finds the common ancestor of two concurrent states of a vault, as the *base* for their three-way merge. Version
//! vectors show which commits a state includes.
//!
//! Devices that commit at the same moment twice in a row have several newest common ancestors. For example, A1 and B1
//! are concurrent, and A2 and B2 each merge both. Then A1 and B1 are both newest common ancestors of A2 and B2. The
//! base is their merge, which has a base of its own, as in Git's recursive merge.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::BoxFuture;
use potluck_proto::head::{Causality, VersionVector};

use crate::session::error::{SessionError, is_loss, unless_lost};
use crate::vault::NodeStore;
use crate::vault::commit::Commit;
use crate::vault::keys::VaultKeys;
use crate::vault::merge::MergeBase;

/// Most commits searched for a common ancestor. If it is older or pruned, the states are merged without one: differing
/// paths become conflict copies, and nothing is lost.
pub(in crate::session) const MAX_ANCESTORS: usize = 256;

/// Limits the recursion over bases of bases. Each level divides the budget by its number of common ancestors, so about
/// six levels are searched for two devices, and three for four.
///
/// Once the budget is used up, the common ancestors are merged without a base, and the later version of a file wins.
/// That matters only for a file which changed at every level.
const RECURSION_BUDGET: usize = 64;

/// The bases of the files and of the snapshots.
type Bases = [MergeBase; 2];

pub(super) const NO_BASES: Bases = [MergeBase::Tree(None), MergeBase::Tree(None)];

/// Returns the merge bases between our state, given by its version vector, and their commit.
pub(super) async fn merge_bases<S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    ours: &VersionVector,
    theirs: &Commit,
) -> Result<Bases, SessionError> {
    bases_within(RECURSION_BUDGET, store, keys, ours, theirs).await
}

/// Like `merge_bases`. Each level of recursion divides `budget` by its number of ancestors, and there is no base at 0.
fn bases_within<'a, S: NodeStore>(
    budget: usize,
    store: &'a S,
    keys: &'a VaultKeys,
    ours: &'a VersionVector,
    theirs: &'a Commit,
) -> BoxFuture<'a, Result<Bases, SessionError>> {
    Box::pin(async move {
        let common = if budget == 0 { Vec::new() } else { newest_common(store, keys, ours, theirs).await? };
        let Some((first, further_ancestors)) = common.split_first() else { return Ok(NO_BASES) };
        let mut files = MergeBase::from(&first.files);
        let mut snapshots = MergeBase::from(&first.snapshots);
        let mut vector = first.vector.clone();
        for ancestor in further_ancestors {
            let older_bases = bases_within(budget / common.len(), store, keys, &vector, ancestor).await;
            let [files_base, snapshots_base] = unless_lost(older_bases)?.unwrap_or(NO_BASES);
            // `Merged` only records the two sides and their base. They are merged when the base is read.
            files = MergeBase::Merged(Box::new([files, (&ancestor.files).into(), files_base]));
            snapshots = MergeBase::Merged(Box::new([snapshots, (&ancestor.snapshots).into(), snapshots_base]));
            vector.join(&ancestor.vector);
        }
        Ok([files, snapshots])
    })
}

/// Returns whether the state with this version vector includes `commit`.
fn includes(vector: &VersionVector, commit: &Commit) -> bool {
    matches!(commit.vector.compare(vector), Causality::Before | Causality::Equal)
}

/// Returns the newest common ancestors: the ancestors of `theirs` that our state includes, except for those that are
/// themselves ancestors of another such commit.
async fn newest_common<S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    ours: &VersionVector,
    theirs: &Commit,
) -> Result<Vec<Commit>, SessionError> {
    let is_theirs_our_ancestor = includes(ours, theirs) && theirs.vector != *ours;
    if is_theirs_our_ancestor {
        return Ok(vec![theirs.clone()]);
    }
    // Walk back from `theirs`, and stop each path at the first commit that our state includes. The queue is ordered by
    // how many commits a commit includes, so that children are visited before their parents.
    let included_commit_count =
        |vector: &VersionVector| vector.entries().map(|(_, counter)| u128::from(counter)).sum::<u128>();
    let mut queue = BTreeMap::new();
    let mut visited = BTreeSet::new();
    let mut common = Vec::<Commit>::new();
    let mut parents_to_load = theirs.parents.clone();
    loop {
        for parent in std::mem::take(&mut parents_to_load) {
            if visited.len() < MAX_ANCESTORS && visited.insert(parent.commit.id) {
                match Commit::load(store, keys, &parent.commit).await.map_err(SessionError::from) {
                    Ok(commit) => _ = queue.insert((included_commit_count(&commit.vector), parent.commit.id), commit),
                    // An unreadable commit is ignored once a common ancestor has been found.
                    Err(error) if is_loss(&error) && !common.is_empty() => {}
                    Err(error) => return Err(error),
                }
            }
        }
        let Some((_, commit)) = queue.pop_last() else { return Ok(common) };
        if !includes(ours, &commit) {
            parents_to_load = commit.parents;
            continue;
        }
        let has_newer_common_ancestor = common.iter().any(|newer| includes(&newer.vector, &commit));
        if !has_newer_common_ancestor {
            common.push(commit);
        }
    }
}
