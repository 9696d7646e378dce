//! Turns heads into one state: loads their commits and merges concurrent ones in a deterministic order.
//!
//! The `store` argument decides where the result goes: into memory for a reader, into stripes for a writer.
//!
//! An *owner* is any device that is not a guest. A state is *based on* the live set of the last prune that its writer
//! knew. A node *enforces* the live set by which it collects garbage. A *hold* makes the nodes keep a stripe that a
//! live set omits.
//!
//! A commit can lose a race against a prune: A starts a backup based on live set 4, B publishes live set 5 without A's
//! stripes, and then A's head arrives. Such a *late* head was never acknowledged, and its data may have been deleted.
//! So the other, *timely* heads are merged first. A late head is then merged only if enough of its data is left.
//! Finally, the snapshots are copied from the guests' heads.

mod guests;
mod late_heads;
mod offer;
pub(in crate::session) mod tombstones;
mod trees;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use potluck_proto::head::{Causality, SignedHead, VersionVector};
use potluck_proto::id::{ChunkId, DeviceId, HeadId, StripeId};
use potluck_proto::time_units::DAY_MS;

pub(in crate::session) use self::guests::{FormerHeads, fail_on_newer_format};
pub(in crate::session) use self::late_heads::LiveSetId;
use self::late_heads::{EnforcedLiveSets, StatePosition};
pub(in crate::session) use self::offer::{CommitLink, MAX_GUEST_ENTRIES, UnmergedCause, UnmergedCommit};
use crate::cluster::ReadError;
use crate::session::error::is_loss;
use crate::session::history::VaultHistory;
use crate::session::read::traversal::all_trees;
use crate::session::{Session, SessionError};
use crate::vault::commit::{Commit, CommitParent, RootPointer};
use crate::vault::merge::Conflict;
use crate::vault::tree::Root;
use crate::vault::{NodeStore, VaultError};

/// How long a pruned commit may stay readable, in milliseconds: the nodes' default trash time plus a day.
pub(in crate::session) const PRUNED_READABLE_MS: u64 = 8 * DAY_MS;
/// Key prefix of guests' snapshots in the snapshot tree.
const GUEST_PREFIX: &str = "by/";

/// The merged state of several heads. The default is an empty vault.
#[derive(Debug, Clone, Default)]
pub(in crate::session) struct MergedState {
    // The trees and the version vector of the result.
    pub(in crate::session) files: Root,
    pub(in crate::session) snapshots: Root,
    pub(in crate::session) vector: VersionVector,
    /// The merged commits, each with its vector.
    pub(in crate::session) parents: Vec<(CommitParent, VersionVector)>,
    /// The time and the host of the newest merged commit.
    pub(in crate::session) time_ms: u64,
    pub(in crate::session) host: String,
    /// The live set that this state is based on.
    pub(in crate::session) live_set: LiveSetId,
    /// Whether some files or snapshots come from states that are based on another live set, so that `live_set` may omit
    /// their stripes. A commit of this state must first place holds on those stripes.
    pub(in crate::session) needs_holds: bool,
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
    /// Merges these heads into `merged`: first the owners' timely heads, then their late heads, and the guests' last.
    ///
    /// Returns the tree ids of the owner's head that was merged last. If the result has the same ids, it adds nothing
    /// to that head, and a writer need not commit it.
    pub(in crate::session) fn merge<S: NodeStore + Send>(
        self,
        store: &'a mut S,
        merged: &'a mut MergedState,
        heads: &'a [SignedHead],
    ) -> BoxFuture<'a, Result<TreeIds, SessionError>> {
        Box::pin(self.merge_unboxed(store, merged, heads))
    }

    async fn merge_unboxed<S: NodeStore + Send>(
        self,
        store: &mut S,
        merged: &mut MergedState,
        heads: &[SignedHead],
    ) -> Result<TreeIds, SessionError> {
        let (mut guest_heads, mut owner_heads): (Vec<_>, Vec<_>) = heads.iter().partition(|head| head.is_from_guest());
        // Keep each guest's heads in the order written.
        guest_heads.sort_by_key(|head| (head.device.device(), head.vector.clone(), head.id()));
        owner_heads.sort_by_key(|head| (Reverse(head.live_set), head.id()));

        // A position is a state's live set and version vector. Together with the live sets that the nodes enforce, the
        // positions decide which heads are late.
        let mut positions: Vec<StatePosition<'_>> =
            owner_heads.iter().map(|head| StatePosition::from_head(head)).collect();
        let has_earlier_state = merged.live_set.number != 0 || !merged.parents.is_empty();
        if has_earlier_state {
            positions.push(StatePosition { live_set: merged.live_set, vector: &merged.vector });
        }
        let enforced_live_sets = EnforcedLiveSets::announce_and_fetch(self.session, &positions).await;
        let newest_live_set = enforced_live_sets.newest(&positions).unwrap_or(merged.live_set);
        let (late_heads, timely_heads): (Vec<_>, Vec<_>) = owner_heads
            .into_iter()
            .partition(|head| StatePosition::from_head(head).is_late(&positions, &enforced_live_sets));

        let TimelyMerge { mut last_tree_ids, first_loss } =
            self.merge_timely_heads(store, merged, timely_heads).await?;
        for head in late_heads {
            last_tree_ids = self.merge_late_head(store, merged, head, newest_live_set).await?.unwrap_or(last_tree_ids);
        }
        merged.live_set = newest_live_set;
        merged.owner_merge_error = first_loss.map(|error| error.to_string());

        merged.unmerged_guests.clear();
        for heads in guest_heads.chunk_by(|left, right| left.device.device() == right.device.device()) {
            self.merge_guest(store, merged, heads).await?;
        }
        Ok(last_tree_ids)
    }

    /// Merges the timely heads in order. A writer fails on any error. A reader skips heads whose data is lost, and
    /// fails only if that leaves it with no commit at all.
    async fn merge_timely_heads<S: NodeStore + Send>(
        self,
        store: &mut S,
        merged: &mut MergedState,
        heads: Vec<&SignedHead>,
    ) -> Result<TimelyMerge, SessionError> {
        let mut last_tree_ids = TreeIds::default();
        let mut first_loss = None;
        for head in heads {
            // A reader saves its state, so that it can undo a failed merge.
            let state_before = if merged.is_for_writer { None } else { Some(merged.clone()) };
            match (merged.merge_head(store, self.session, head).await, state_before) {
                (Ok(trees), _) => last_tree_ids = trees,
                (Err(error), Some(state_before)) if is_loss(&error) => {
                    *merged = state_before;
                    if let SessionError::Read(
                        ReadError::NotFound { stripe, .. } | ReadError::Unreadable { stripe, .. },
                    ) = error
                    {
                        merged.missing_stripes.push(stripe);
                    }
                    first_loss.get_or_insert(error);
                }
                (Err(error), _) => return Err(error),
            }
        }
        match first_loss {
            Some(error) if merged.parents.is_empty() => Err(error),
            first_loss => Ok(TimelyMerge { last_tree_ids, first_loss }),
        }
    }

    /// Returns the heads that this device must merge, because its next head replaces them. An owner's head replaces all
    /// heads, and a guest's only those of the same guest.
    pub(in crate::session) fn heads_to_merge(self, heads: &[SignedHead]) -> Vec<SignedHead> {
        let is_replaced =
            |head: &&SignedHead| !self.session.is_guest() || head.device.device() == self.session.device();
        heads.iter().filter(is_replaced).cloned().collect()
    }

    /// Bases a guest's next commit on the owners' newest live set. A guest merges no owner's head, so it would
    /// otherwise never learn of a prune. That live set may omit the guest's stripes, which then need holds.
    pub(in crate::session) async fn adopt_owners_live_set(self, merged: &mut MergedState, heads: &[SignedHead]) {
        let owners: Vec<StatePosition<'_>> =
            heads.iter().filter(|head| !head.is_from_guest()).map(StatePosition::from_head).collect();
        let enforced_live_sets = EnforcedLiveSets::announce_and_fetch(self.session, &owners).await;
        let newest = enforced_live_sets.newest(&owners).unwrap_or(merged.live_set);
        if newest != merged.live_set && newest.number >= merged.live_set.number {
            merged.live_set = newest;
            merged.needs_holds = true;
        }
    }

    /// Merges a late head and returns its tree ids, or skips it (`None`) if too little of its data is left. Skipping is
    /// safe, because the head's writer received an error for that commit.
    async fn merge_late_head<S: NodeStore + Send>(
        self,
        store: &mut S,
        merged: &mut MergedState,
        head: &SignedHead,
        newest_live_set: LiveSetId,
    ) -> Result<Option<TreeIds>, SessionError> {
        let state_before = merged.clone();
        let attempt = async {
            if merged.is_for_writer {
                self.hold_stripes_of_head(store, head, newest_live_set).await?;
            }
            merged.merge_head(store, self.session, head).await
        };
        let error = match attempt.await {
            Ok(trees) => return Ok(Some(trees)),
            Err(error) => error,
        };
        // Two concurrent prunes publish live sets with the same number, and the nodes then enforce one of them. A
        // recent head that names the other one looks late, but its data may still exist. So fail instead of skipping
        // that head, and let a later attempt merge it.
        let may_be_timely = head.live_set == newest_live_set.number
            && self.session.now_ms() < head.created_ms.saturating_add(PRUNED_READABLE_MS);
        let is_data_gone = matches!(
            error,
            SessionError::PrunedConcurrently { .. }
                | SessionError::Read(ReadError::NotFound { .. } | ReadError::Unreadable { .. })
        );
        if may_be_timely || !is_data_gone {
            return Err(error);
        }
        tracing::warn!(head = %head.id(), "skipping an unacknowledged commit that has been pruned");
        *merged = state_before;
        merged.vector.join(&head.vector);
        merged.skipped_heads.insert(head.id());
        Ok(None)
    }

    /// Places holds on the stripes that a head's commit needs and that `live_set` omits. Fails if they are already
    /// deleted.
    async fn hold_stripes_of_head<S: NodeStore + Send>(
        self,
        store: &mut S,
        head: &SignedHead,
        live_set: LiveSetId,
    ) -> Result<(), SessionError> {
        let keys = &self.session.inner.keys;
        let liveness = self.session.liveness();
        let commit = Commit::load(store, keys, &RootPointer::decrypt(keys, &head.root)?).await?;
        let reader = self.session.catalog_reader();
        let mut needed = liveness.survey_trees(&reader, all_trees(&commit.files, &commit.snapshots)).await;
        if !needed.unreadable.is_empty() {
            return Err(needed.unreadable.swap_remove(0).error);
        }
        let listed = liveness.load_live_set(live_set.hash).await?;
        liveness.hold(needed.footprint.stripes().filter(|stripe| !listed.contains(stripe)), live_set.number).await
    }
}

/// The outcome of merging the timely heads.
struct TimelyMerge {
    /// The tree ids of the head that was merged last.
    last_tree_ids: TreeIds,
    /// The error of the first head that a reader skipped.
    first_loss: Option<SessionError>,
}

/// The key prefix of one guest's snapshots.
pub(in crate::session) fn guest_key_prefix(device: &DeviceId) -> Bytes {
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
            UnmergedCause::NewerFormat(_) => first.to_string(),
            _ => format!("{first}; 'potluck check' tells whether they are lost"),
        })
    }

    /// Whether this state was made from the head, or from one that includes it.
    pub(in crate::session) fn includes(&self, head: &SignedHead) -> bool {
        // A guest's head never becomes a parent, so only the version vector shows whether it was merged.
        if head.is_from_guest() {
            return matches!(head.vector.compare(&self.vector), Causality::Before | Causality::Equal);
        }
        if self.skipped_heads.contains(&head.id()) || self.parents.iter().any(|(parent, _)| parent.head == head.id()) {
            return true;
        }
        // Otherwise the version vector decides, with one exception. A head that is no parent but has a parent's vector
        // is concurrent. It comes from a clone of that device: a second computer with a copy of its local folder.
        let is_from_clone = self.parents.iter().any(|(_, vector)| *vector == head.vector);
        let is_ancestor = matches!(head.vector.compare(&self.vector), Causality::Before | Causality::Equal);
        !is_from_clone && !self.parents.is_empty() && is_ancestor
    }

    /// Merges the state of an owner's head into this one, and returns the ids of that head's trees.
    async fn merge_head<S: NodeStore + Send>(
        &mut self,
        store: &mut S,
        session: &Session,
        head: &SignedHead,
    ) -> Result<TreeIds, SessionError> {
        let keys = &session.inner.keys;
        let root = RootPointer::decrypt(keys, &head.root)?;
        let live_set = LiveSetId::named_by(head);
        let mut commit = Commit::load(store, keys, &root).await?;
        if commit.vector != head.vector {
            return Err(SessionError::Vault(VaultError::WrongId("a commit")));
        }
        let parent = CommitParent { head: head.id(), commit: root };
        let trees = tree_ids(&commit.files, &commit.snapshots);
        if self.parents.is_empty() && self.files.is_none() && self.snapshots.is_none() {
            // This state is still empty, so there is nothing to merge with.
            self.files = commit.files;
            self.snapshots = commit.snapshots;
        } else {
            trees::merge_trees(store, session, self, &mut commit, root).await?;
        }
        self.vector.join(&commit.vector);
        // If the two sides are based on different live sets, each of those may omit the other side's stripes.
        self.needs_holds |= !self.parents.is_empty() && self.live_set != live_set;
        // A parent that the new commit already includes is redundant.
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
