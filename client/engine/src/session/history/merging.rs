//! Turns heads into one state: loads their commits and merges concurrent ones in a deterministic order.
//!
//! The `store` argument decides where the result goes: into memory for a reader, into stripes for a writer.
//!
//! Every head names the live set of the last prune that its writer knew, by its number and the id of the stripe that
//! holds it. The head's state *follows* that live set. A node follows the live set by which it collects garbage.
//!
//! A head is *late* if a newer prune had already made the replicas refuse it. It was then never acknowledged, and its
//! data may have been deleted. Other heads are *timely*.

mod guests;
mod offer;
pub(in crate::session) mod tombstones;

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use potluck_proto::head::{Causality, SignedHead, VersionVector};
use potluck_proto::id::{ChunkId, DeviceId, Digest, HeadId, StripeId};
use potluck_proto::time_units::DAY_MS;
use potluck_proto::wire;

pub(in crate::session) use self::guests::{FormerHeads, refuse_newer};
pub(in crate::session) use self::offer::{CommitLink, GUEST_LIMIT, UnmergedCause, UnmergedCommit};
use super::ancestry;
use crate::cluster::ReadError;
use crate::session::error::is_loss;
use crate::session::history::VaultHistory;
use crate::session::read::traversal::all_trees;
use crate::session::{Session, SessionError};
use crate::vault::commit::{Commit, CommitParent, RootPointer};
use crate::vault::keys::VaultKeys;
use crate::vault::merge::{self, Conflict, MergeBase, MergeSide};
use crate::vault::tree::{self, Root};
use crate::vault::{NodeStore, VaultError};

/// How long a pruned commit may stay readable, in milliseconds: the nodes' default trash time plus a day.
pub(in crate::session) const PRUNED_READABLE_MS: u64 = 8 * DAY_MS;
/// Key prefix of guests' snapshots in the snapshot tree.
const GUEST_PREFIX: &str = "by/";

/// The merged state of several heads. The default is an empty vault.
#[derive(Debug, Clone, Default)]
pub(in crate::session) struct MergedState {
    pub(in crate::session) files: Root,
    pub(in crate::session) snapshots: Root,
    pub(in crate::session) vector: VersionVector,
    /// The merged commits, each with its vector.
    pub(in crate::session) parents: Vec<(CommitParent, VersionVector)>,
    /// The time and the host of the newest merged commit.
    pub(in crate::session) time_ms: u64,
    pub(in crate::session) host: String,
    /// The number of the live set that this state follows, and the id of the stripe that holds its list.
    pub(in crate::session) live_set: (u64, Digest),
    /// Some parts come from states that follow another live set, so `live_set` may not list their stripes.
    pub(in crate::session) has_mixed_live_sets: bool,
    /// Whether a writer will commit on top of this state. A reader's merge tolerates more failures.
    pub(in crate::session) is_for_writer: bool,
    /// Late heads that were skipped because too little of their data is left, and heads whose loss the user has
    /// accepted.
    pub(in crate::session) skipped_heads: BTreeSet<HeadId>,
    /// Why a reader could not merge the head of an owner's device.
    pub(in crate::session) owner_merge_error: Option<String>,
    /// The stripes that those failed merges could not read.
    pub(in crate::session) missing_stripes: Vec<StripeId>,
    /// The user has accepted the loss: merges drop what they cannot read, and use no common ancestor.
    pub(in crate::session) drops_unreadable: bool,
    /// The commits of guests that could not be merged.
    pub(in crate::session) unmerged_guests: Vec<UnmergedCommit>,
    pub(in crate::session) conflicts: Vec<Conflict>,
}

/// The ids of a commit's two trees.
pub(super) type TreeIds = [Option<ChunkId>; 2];

pub(in crate::session) fn tree_ids(files: &Root, snapshots: &Root) -> TreeIds {
    [files, snapshots].map(|root| root.as_ref().map(|root| root.id))
}

impl<'a> VaultHistory<'a> {
    /// Merges these heads into `joined`: first those that follow the newest live set, and guests' snapshots last.
    /// Returns the tree ids of the owner's head that was merged last, so that a writer can see whether it adds anything
    /// to them.
    pub(in crate::session) fn merge<S: NodeStore + Send>(
        self,
        store: &'a mut S,
        joined: &'a mut MergedState,
        heads: &'a [SignedHead],
    ) -> BoxFuture<'a, Result<TreeIds, SessionError>> {
        Box::pin(self.merge_unboxed(store, joined, heads))
    }

    async fn merge_unboxed<S: NodeStore + Send>(
        self,
        store: &mut S,
        joined: &mut MergedState,
        heads: &[SignedHead],
    ) -> Result<TreeIds, SessionError> {
        let (mut guests, mut heads): (Vec<_>, Vec<_>) = heads.iter().partition(|head| head.is_from_guest());
        // Keep each guest's heads in the order written.
        guests.sort_by_key(|head| (head.device.device(), head.vector.clone(), head.id()));
        heads.sort_by_key(|head| (Reverse(head.live_set), head.id()));
        let mut states: Vec<LiveSetPosition<'_>> = heads.iter().map(|head| LiveSetPosition::of(head)).collect();
        if joined.live_set.0 > 0 || !joined.parents.is_empty() {
            states.push(LiveSetPosition { live_set: joined.live_set, vector: &joined.vector });
        }

        // Determine the live set of the result, and which heads are late.
        let followed = self.followed(&states).await;
        let newest = followed.newest(&states).unwrap_or(joined.live_set);
        let (late, timely): (Vec<_>, Vec<_>) =
            heads.into_iter().partition(|head| LiveSetPosition::of(head).is_late(&states, &followed));

        let mut last = TreeIds::default();
        let mut unread = None;
        for head in timely {
            let before = if joined.is_for_writer { None } else { Some(joined.clone()) };
            match (joined.include(store, self.session, head).await, before) {
                (Ok(trees), _) => last = trees,
                // A reader continues with the other heads.
                (Err(error), Some(before)) if is_loss(&error) => {
                    *joined = before;
                    if let SessionError::Read(
                        ReadError::NotFound { stripe, .. } | ReadError::Unreadable { stripe, .. },
                    ) = error
                    {
                        joined.missing_stripes.push(stripe);
                    }
                    unread.get_or_insert(error);
                }
                (Err(error), _) => return Err(error),
            }
        }
        if joined.parents.is_empty()
            && let Some(error) = unread.take()
        {
            return Err(error);
        }
        for head in late {
            last = self.include_late(store, joined, head, newest).await?.unwrap_or(last);
        }
        joined.live_set = newest;
        joined.owner_merge_error = unread.map(|error| error.to_string());

        // Adopt the guests' snapshots.
        joined.unmerged_guests.clear();
        for heads in guests.chunk_by(|left, right| left.device.device() == right.device.device()) {
            self.merge_guest(store, joined, heads).await?;
        }
        Ok(last)
    }

    /// Returns the heads that this device's next head supersedes. A guest supersedes only its own.
    pub(in crate::session) fn superseded_heads(self, heads: &[SignedHead]) -> Vec<SignedHead> {
        let own = |head: &&SignedHead| !self.session.is_guest() || head.device.device() == self.session.device();
        heads.iter().filter(own).cloned().collect()
    }

    /// Moves a guest's state to the owner's newest live set, which may not list the guest's stripes.
    pub(in crate::session) async fn follow_owners(self, joined: &mut MergedState, heads: &[SignedHead]) {
        let owners: Vec<LiveSetPosition<'_>> =
            heads.iter().filter(|head| !head.is_from_guest()).map(LiveSetPosition::of).collect();
        let newest = self.followed(&owners).await.newest(&owners).unwrap_or(joined.live_set);
        if newest != joined.live_set && newest.0 >= joined.live_set.0 {
            joined.live_set = newest;
            joined.has_mixed_live_sets = true;
        }
    }

    /// Asks the nodes which live sets they follow, unless all these states name the same one.
    async fn followed(self, states: &[LiveSetPosition<'_>]) -> FollowedLiveSets {
        let named: BTreeSet<(u64, Digest)> = states.iter().map(|state| state.live_set).collect();
        let newest = match named.last() {
            Some(newest) if named.len() > 1 => newest,
            _ => return FollowedLiveSets::default(),
        };
        let replies = self.session.liveness().follow_live_set(newest.0).await;
        let live_set =
            |reply: &wire::FollowLiveSetReply| (reply.live_set, Digest::from_slice(&reply.list).unwrap_or_default());
        FollowedLiveSets {
            live_sets: replies.iter().map(live_set).collect(),
            nodes: self.session.inner.cluster.members().ring().len(),
        }
    }

    /// Merges a head that was never acknowledged. Its writer received an error for that commit, so the head is skipped
    /// (`None`) if too little of its data is left.
    async fn include_late<S: NodeStore + Send>(
        self,
        store: &mut S,
        joined: &mut MergedState,
        head: &SignedHead,
        newest: (u64, Digest),
    ) -> Result<Option<TreeIds>, SessionError> {
        let keys = &self.session.inner.keys;
        let before = joined.clone();
        let included = async {
            if joined.is_for_writer {
                // Have the nodes keep the commit's stripes that the newest live set omits. This fails if they are
                // already deleted.
                let commit = Commit::load(store, keys, &RootPointer::open(keys, &head.root)?).await?;
                let reader = self.session.catalog_reader();
                let mut needed =
                    self.session.liveness().needed_by(&reader, all_trees(&commit.files, &commit.snapshots)).await;
                if !needed.broken.is_empty() {
                    return Err(needed.broken.swap_remove(0).error);
                }
                let live_set = self.session.liveness().live_set_of(newest).await?;
                self.session
                    .liveness()
                    .hold(needed.footprint.stripes().filter(|stripe| !live_set.contains(stripe)), newest.0)
                    .await?;
            }
            joined.include(store, self.session, head).await
        };
        match included.await {
            Ok(trees) => Ok(Some(trees)),
            // Fail instead of skipping a recent head with the newest live set number. It may only look late, because it
            // merged two concurrent prunes before the nodes had chosen between them. Its data then still exists, and
            // the error is temporary.
            Err(error)
                if head.live_set == newest.0
                    && self.session.now_ms() < head.created_ms.saturating_add(PRUNED_READABLE_MS) =>
            {
                Err(error)
            }
            Err(
                SessionError::PrunedConcurrently { .. }
                | SessionError::Read(ReadError::NotFound { .. } | ReadError::Unreadable { .. }),
            ) => {
                tracing::warn!(head = %head.id(), "skipping an unacknowledged commit that has been pruned");
                *joined = before;
                joined.vector.join(&head.vector);
                joined.skipped_heads.insert(head.id());
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

/// A state's live set and version vector.
struct LiveSetPosition<'a> {
    live_set: (u64, Digest),
    vector: &'a VersionVector,
}

/// The live sets that nodes follow, one for each node that has answered.
#[derive(Default)]
struct FollowedLiveSets {
    live_sets: Vec<(u64, Digest)>,
    /// The number of nodes in the ring.
    nodes: usize,
}

impl FollowedLiveSets {
    fn has_majority(&self, wanted: impl Fn(&(u64, Digest)) -> bool) -> bool {
        2 * self.live_sets.iter().filter(|live_set| wanted(live_set)).count() > self.nodes
    }

    /// Returns the live set for the merge of these states. Between two with the same number, the one that most nodes
    /// follow wins. Until there is such a majority, the greater hash wins.
    fn newest(&self, states: &[LiveSetPosition<'_>]) -> Option<(u64, Digest)> {
        let timely = states.iter().filter(|state| !state.is_late(states, self)).map(|state| state.live_set);
        timely.max_by_key(|live_set| (live_set.0, self.has_majority(|followed| followed == live_set), live_set.1))
    }
}

impl<'a> LiveSetPosition<'a> {
    fn of(head: &'a SignedHead) -> Self {
        Self { live_set: (head.live_set, head.live_set_hash), vector: &head.vector }
    }

    /// Returns whether this state is late, given the `others` that are being merged. It is if most nodes follow a live
    /// set with a higher number. It also is if most follow another state's live set of the same number, and this state
    /// does not include that one.
    ///
    /// Most nodes follow a live set only after a quorum of replicas agrees on it, and that quorum refuses all such
    /// heads.
    fn is_late(&self, others: &[LiveSetPosition<'_>], followed: &FollowedLiveSets) -> bool {
        let (number, list) = self.live_set;
        others.iter().any(|other| match other.live_set.0.cmp(&number) {
            Ordering::Less => false,
            Ordering::Equal => {
                let includes = matches!(other.vector.compare(self.vector), Causality::Before | Causality::Equal);
                other.live_set.1 != list && !includes && followed.has_majority(|live_set| *live_set == other.live_set)
            }
            Ordering::Greater => followed.has_majority(|live_set| live_set.0 > number),
        })
    }
}

/// The key prefix of one guest's snapshots.
pub(in crate::session) fn guest_folder(device: &DeviceId) -> Bytes {
    format!("{GUEST_PREFIX}{device}/").into()
}

/// The guest whose snapshot has this key; `None` for the owner's.
pub(in crate::session) fn guest_of(key: &[u8]) -> Option<DeviceId> {
    let rest = key.strip_prefix(GUEST_PREFIX.as_bytes())?;
    std::str::from_utf8(rest.split(|&byte| byte == b'/').next()?).ok()?.parse().ok()
}

impl MergedState {
    /// Describes the acknowledged commits that this state lacks, if any, and what the user can do about it.
    pub(in crate::session) fn describe_missing(&self) -> Option<String> {
        if let Some(why) = &self.owner_merge_error {
            return Some(format!("another device's last commit cannot be read: {why}"));
        }
        let first = self.unmerged_guests.first()?;
        Some(match first.cause {
            UnmergedCause::Newer(_) => first.to_string(),
            _ => format!("{first}; 'potluck check' tells whether they are lost"),
        })
    }

    /// Whether this state was made from the head, or from one that includes it.
    pub(in crate::session) fn includes(&self, head: &SignedHead) -> bool {
        if head.is_from_guest() {
            return matches!(head.vector.compare(&self.vector), Causality::Before | Causality::Equal);
        }
        if self.skipped_heads.contains(&head.id()) || self.parents.iter().any(|(parent, _)| parent.head == head.id()) {
            return true;
        }
        // A different head with the same vector as a parent comes from a clone of that device, and is concurrent.
        let twin = self.parents.iter().any(|(_, vector)| *vector == head.vector);
        !twin
            && !self.parents.is_empty()
            && !matches!(head.vector.compare(&self.vector), Causality::After | Causality::Concurrent)
    }

    /// Merges another head's state and returns its trees.
    async fn include<S: NodeStore + Send>(
        &mut self,
        store: &mut S,
        session: &Session,
        head: &SignedHead,
    ) -> Result<TreeIds, SessionError> {
        let keys = &session.inner.keys;
        let root = RootPointer::open(keys, &head.root)?;
        let live_set = (head.live_set, head.live_set_hash);
        let mut commit = Commit::load(store, keys, &root).await?;
        if commit.vector != head.vector {
            return Err(SessionError::Vault(VaultError::WrongId("a commit")));
        }
        let parent = CommitParent { head: head.id(), commit: root };
        let trees = tree_ids(&commit.files, &commit.snapshots);
        if self.parents.is_empty() && self.files.is_none() && self.snapshots.is_none() {
            // Nothing of our own yet.
            self.files = commit.files;
            self.snapshots = commit.snapshots;
        } else {
            // An ancestor that was pruned may be half deleted.
            let was_pruned = self.live_set.0 > 0;
            let bases = if self.drops_unreadable {
                for tree in [&mut self.files, &mut self.snapshots, &mut commit.files, &mut commit.snapshots] {
                    *tree = without_lost_nodes(store, keys, tree).await?;
                }
                None
            } else {
                unless_pruned(ancestry::merge_bases(&*store, keys, &self.vector, &commit).await, was_pruned)?
            };
            let [files, snapshots] = bases.unwrap_or(ancestry::NO_BASES);
            // The merge searches the earlier commits for the host that wrote a conflicting file.
            let tips = self.parents.iter().map(|(parent, _)| parent.commit).chain([root]).collect();
            let history = merge::CommitHistory { tips, uncommitted_host: self.is_for_writer.then(|| session.host()) };
            let conflicts = Some((&history, &mut self.conflicts));
            let ours = (&self.files, &*self.host, self.time_ms);
            self.files = three_way_merge(
                store,
                keys,
                (files, was_pruned),
                ours,
                (&commit.files, &commit.host, commit.time_ms),
                conflicts,
            )
            .await?;
            let ours = (&self.snapshots, &*self.host, self.time_ms);
            let theirs = (&commit.snapshots, &*commit.host, commit.time_ms);
            // Snapshot keys are unique. If two collide, both are kept and no conflict is reported.
            let merged = three_way_merge(store, keys, (snapshots, was_pruned), ours, theirs, None).await?;
            // Remove guests' snapshots that one side has forgotten while the other has added them.
            self.snapshots = tombstones::enforce(store, keys, [ours.0, theirs.0], &merged).await?;
        }
        self.vector.join(&commit.vector);
        self.has_mixed_live_sets |= !self.parents.is_empty() && self.live_set != live_set;
        self.parents.retain(|(_, vector)| vector.compare(&commit.vector) != Causality::Before);
        self.parents.push((parent, commit.vector));
        self.live_set = self.live_set.max(live_set);
        if commit.time_ms >= self.time_ms {
            self.time_ms = commit.time_ms;
            self.host = commit.host;
        }
        Ok(trees)
    }
}

/// Returns a tree without its lost tree nodes and the entries below them.
async fn without_lost_nodes<S: NodeStore + Send>(
    store: &mut S,
    keys: &VaultKeys,
    root: &Root,
) -> Result<Root, SessionError> {
    let mut walk = tree::Walk::new(keys, root);
    let mut lost = HashSet::new();
    while let Some(part) = walk.next(&*store).await.map_err(SessionError::from).transpose() {
        if let Err(error) = part {
            lost.insert(walk.skip().filter(|_| is_loss(&error)).ok_or(error)?.pointer);
        }
    }
    let missing = tree::LostEntries::of(&*store, keys, root, &lost, &mut HashSet::new()).await?;
    Ok(tree::without_lost(store, keys, root, &missing).await?)
}

/// One side of a merge: its tree, and the host and time of its commit.
type MergeInput<'a> = (&'a Root, &'a str, u64);

/// Merges two trees. If their base turns out to have been pruned, merges them without one. Conflicts are reported only
/// if `conflicts` is given.
async fn three_way_merge<S: NodeStore + Send>(
    store: &mut S,
    keys: &VaultKeys,
    (base, was_pruned): (MergeBase, bool),
    ours: MergeInput<'_>,
    theirs: MergeInput<'_>,
    conflicts: Option<(&merge::CommitHistory<'_>, &mut Vec<Conflict>)>,
) -> Result<Root, SessionError> {
    let side =
        |(files, device, time_ms): MergeInput<'_>| MergeSide { files: files.clone(), device: device.into(), time_ms };
    let (history, conflicts) = conflicts.unzip();
    let sides = [&side(ours), &side(theirs)];
    let merged = merge::merge_with_history(&*store, keys, base, sides, history).await.map_err(SessionError::from);
    let merged = match unless_pruned(merged, was_pruned)? {
        Some(merged) => merged,
        None => merge::merge_with_history(&*store, keys, MergeBase::Tree(None), sides, history).await?,
    };
    if let Some(conflicts) = conflicts {
        conflicts.extend(merged.conflicts);
    }
    Ok(tree::apply(store, keys, ours.0, merged.changes).await?)
}

/// Maps a pruned ancestor's read error to `None`. If the vault `was_pruned`, a partly deleted stripe counts as pruned
/// too.
fn unless_pruned<T>(found: Result<T, SessionError>, was_pruned: bool) -> Result<Option<T>, SessionError> {
    match found {
        Err(SessionError::Read(ReadError::NotFound { .. })) => Ok(None),
        Err(SessionError::Read(ReadError::Unreadable { .. })) if was_pruned => Ok(None),
        found => found.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two prunes of one number: the first was acknowledged, and most nodes follow it.
    #[test]
    fn a_head_that_includes_the_first_of_two_prunes_is_not_late() {
        let vector = |entries: &[(u64, u64)]| {
            let mut vector = VersionVector::default();
            entries.iter().for_each(|&(number, counter)| vector.set(number, counter));
            vector
        };
        let [first, second, merged] = [&[(1, 1)][..], &[(2, 1)], &[(1, 1), (2, 2)]].map(vector);
        let ours = (1, Digest([1; 32]));
        let theirs = (1, Digest([2; 32]));
        let state = |live_set, vector| LiveSetPosition { live_set, vector };
        let states = [state(ours, &first), state(theirs, &second)];
        let followed = FollowedLiveSets { live_sets: vec![ours; 3], nodes: 5 };
        assert_eq!(states.each_ref().map(|state| state.is_late(&states, &followed)), [false, true]);
        assert_eq!(followed.newest(&states), Some(ours));
        let early = FollowedLiveSets { live_sets: vec![ours; 2], nodes: 5 };
        assert_eq!(states.each_ref().map(|state| state.is_late(&states, &early)), [false, false]);
        assert_eq!(early.newest(&states), Some(theirs));
        // A writer that merged them that early follows the other list, and nodes switch to it later.
        let states = [state(ours, &first), state(theirs, &merged)];
        assert!(!states[1].is_late(&states, &followed));
        let older = state((0, Digest([0; 32])), &merged);
        assert!(older.is_late(&states, &followed), "no replica takes what does not know of the sweep");
    }
}
