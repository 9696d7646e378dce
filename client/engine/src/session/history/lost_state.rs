//! Lets a vault continue after its newest state is lost. There are two cases:
//!
//! - The commit that an owner's head points to cannot be fetched. (An *owner* is any device that is not a guest.) Only
//!   that commit references the files and snapshots of its state, so they are lost with it. Concurrent states are
//!   kept, and so are the snapshots that guests' heads still reference.
//! - All commits can be fetched, but merging them needs a part of a tree that is lost. Everything readable is kept.
//!
//! The user must accept the loss. The next commit then *supersedes* the affected heads: its version vector includes
//! theirs, so the replicas drop them.

use std::collections::HashMap;

use potluck_proto::head::SignedHead;
use potluck_proto::id::StripeId;

use super::merge_store::MergeStore;
use super::merging::LiveSetId;
use crate::cluster::{ReadError, StaleReason};
use crate::session::SessionError;
use crate::session::error::LossKind;
use crate::session::history::VaultHistory;
use crate::session::history::merging::MergedState;
use crate::session::history::state::Heads;
use crate::session::read::fetch::MetadataSource;
use crate::vault::commit::{Commit, RootPointer};
use crate::vault::pointer::PendingPointer;

/// The newest states of a vault whose commits cannot be read or cannot be merged.
#[derive(Debug, Clone)]
pub struct LostState {
    /// When the last of them was committed, milliseconds since 1970, by its writer's clock.
    pub committed_ms: u64,
    /// The number of nodes that may have the data: those that do not answer, and those that were declared lost.
    pub absent_nodes: usize,
    /// The heads whose commits are lost.
    heads: Vec<SignedHead>,
    /// Whether a lost part of a tree keeps the readable heads from being merged.
    blocks_merge: bool,
}

/// The owners' heads, split by whether their commits can be fetched.
#[derive(Default)]
struct OwnerHeads {
    readable: Vec<SignedHead>,
    lost: Vec<SignedHead>,
    /// The locations of the `lost` heads' commits.
    lost_commits: HashMap<PendingPointer, LossKind>,
}

impl VaultHistory<'_> {
    /// Looks for owners' heads whose commits cannot be fetched. Without a quorum it finds none. A commit that can be
    /// fetched but not decoded is not lost: a newer program may have written it.
    pub async fn lost_state(self) -> Result<Option<LostState>, SessionError> {
        let newest = self.read_heads().await?;
        if matches!(newest.stale, Some(StaleReason::TooFew { .. })) {
            return Ok(None);
        }
        let heads = OwnerHeads::fetch_commits(self, newest.heads).await?;

        let stripes_blocking_merge = heads.stripes_blocking_merge(self).await?;
        let blocks_merge = !stripes_blocking_merge.is_empty();
        let blocked_heads = if blocks_merge { &heads.readable[..] } else { &[] };
        let affected_heads = heads.lost.iter().chain(blocked_heads);
        let Some(committed_ms) = affected_heads.map(|head| head.created_ms).max() else { return Ok(None) };

        let Some(absent_nodes) = confirm_loss(self, &heads, &stripes_blocking_merge).await else { return Ok(None) };
        Ok(Some(LostState { committed_ms, absent_nodes, heads: heads.lost, blocks_merge }))
    }
}

/// Asks the nodes again for the lost commits and stripes. Returns the number of absent nodes that may have them, or
/// `None` if the nodes turn out to have some of the data after all.
async fn confirm_loss(history: VaultHistory<'_>, heads: &OwnerHeads, lost_stripes: &[StripeId]) -> Option<usize> {
    let maintenance = history.session.maintenance();
    let commit_probe = maintenance.probe_lost_objects(&heads.lost_commits).await;
    let still_missing = history.session.cluster().auditor().find_missing(lost_stripes).await;
    let is_commit_back = commit_probe.is_readable_again;
    let is_stripe_back = lost_stripes.iter().any(|stripe| !still_missing.stripes.contains_key(stripe));
    let silent_or_lost_nodes = maintenance.plus_declared_lost_nodes(still_missing.silent);
    if is_commit_back || is_stripe_back {
        return None;
    }
    Some(commit_probe.unavailable_nodes.max(silent_or_lost_nodes.len()))
}

impl OwnerHeads {
    /// Merges the readable heads in memory as a trial, and returns the stripes that the merge needs but cannot read.
    async fn stripes_blocking_merge(&self, history: VaultHistory<'_>) -> Result<Vec<StripeId>, SessionError> {
        let mut merged = MergedState::default();
        if self.readable.len() > 1 {
            let mut store = MergeStore::new(history.session, MetadataSource::default());
            history.merge(&mut store, &mut merged, &self.readable).await?;
        }
        Ok(merged.missing_stripes)
    }

    /// Tries to fetch the commit of each owner's head, and reports each unreadable commit's stripe to the nodes.
    /// Guests' heads are ignored.
    async fn fetch_commits(history: VaultHistory<'_>, heads: Vec<SignedHead>) -> Result<Self, SessionError> {
        let session = history.session;
        let keys = &session.inner.keys;
        let store = MergeStore::new(session, MetadataSource::default());
        let mut owner_heads = Self::default();
        for head in heads.into_iter().filter(|head| !head.is_from_guest()) {
            let root = RootPointer::decrypt(keys, &head.root)?;
            match Commit::load(&store, keys, &root).await.map_err(SessionError::from) {
                Ok(_) => owner_heads.readable.push(head),
                Err(SessionError::Read(ReadError::NotFound { .. } | ReadError::Unreadable { .. })) => {
                    // Notify the nodes that the stripe is needed and lacks shards. They may not notice that themselves:
                    // if all replicas were restored from older disk images, no inventory lists the stripe.
                    let commit_stripe = [root.pointer.stripe].into_iter();
                    session
                        .cluster()
                        .writer()
                        .report_needed_but_incomplete(session.vault_id(), commit_stripe, head.live_set)
                        .await;
                    owner_heads.lost_commits.insert(root.pointer.into(), LossKind::Unreachable);
                    owner_heads.lost.push(head);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(owner_heads)
    }
}

impl LostState {
    /// Treats these heads as lost, whatever they reference.
    pub(crate) fn from_heads(heads: Vec<SignedHead>) -> Self {
        Self { committed_ms: 0, absent_nodes: 0, heads, blocks_merge: false }
    }

    /// Whether the loss only keeps states from being merged, so that accepting it keeps all that can be read.
    #[must_use]
    pub fn only_blocks_merge(&self) -> bool {
        // If no commit is lost, a blocked merge is the only other reason for a `LostState`.
        self.heads.is_empty()
    }

    /// Removes the lost heads from those to be merged, and lets that merge drop lost parts of trees if it needs to.
    pub(in crate::session) fn remove_lost_heads(&self, to_merge: &mut Heads) {
        to_merge.heads.retain(|head| self.heads.iter().all(|lost| lost.id() != head.id()));
        to_merge.drops_unreadable = self.blocks_merge;
    }

    /// Makes the next commit supersede the lost heads, by adding their version vectors to the state's.
    ///
    /// Call this after all merges. Suppose that a lost head and a surviving head both have a file. If the state already
    /// claimed the lost head's history, the merge would conclude that the state has deleted that file.
    pub(in crate::session) fn supersede(&self, merged: &mut MergedState) {
        for head in &self.heads {
            merged.vector.join(&head.vector);
            merged.skipped_heads.insert(head.id());
            merged.live_set = merged.live_set.max(LiveSetId::named_by(head));
        }
        // A lost head may name a newer live set, which was just adopted and may omit the stripes of the surviving
        // heads. So the commit must place holds on those stripes, which make the nodes keep them.
        merged.needs_holds = true;
        // The user has accepted only this loss, so later merges must fail on unreadable data again.
        merged.drops_unreadable = false;
    }
}
