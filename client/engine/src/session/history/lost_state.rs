//! Lets a vault continue after the commit that an owner's head points to is lost, or a part of a tree that is needed to
//! merge concurrent heads. The user must accept the loss, and the next commit then supersedes those heads.
//!
//! Only that commit references the files and snapshots of its state, so they are lost with it. Concurrent states are
//! kept, and so are the snapshots that guests' heads still reference. If states cannot be merged, all their readable
//! parts are kept.

use std::collections::HashMap;

use potluck_proto::head::SignedHead;

use crate::cluster::{ReadError, StaleReason};
use crate::session::SessionError;
use crate::session::history::VaultHistory;
use crate::session::history::merging::MergedState;
use crate::session::history::state::Heads;
use crate::vault::commit::{Commit, RootPointer};

/// The newest states of a vault whose commits cannot be read or cannot be merged.
#[derive(Debug, Clone)]
pub struct LostState {
    /// When the last of them was committed, milliseconds since 1970, by its writer's clock.
    pub committed_ms: u64,
    /// The number of nodes that may have the data: those that do not answer, and those that were declared lost.
    pub absent_nodes: usize,
    /// The heads whose commits are lost.
    heads: Vec<SignedHead>,
    /// A loss keeps the other heads from being merged.
    blocks_merge: bool,
}

impl VaultHistory<'_> {
    /// Looks for owners' heads whose commits cannot be fetched. Without a quorum it finds none. A commit that can be
    /// fetched but not decoded is not lost: a newer program may have written it.
    pub async fn lost_state(self) -> Result<Option<LostState>, SessionError> {
        let read = self.read_heads().await?;
        let keys = &self.session.inner.keys;
        if matches!(read.stale, Some(StaleReason::TooFew { .. })) {
            return Ok(None);
        }
        let store = self.merge_store();
        let mut heads = Vec::new();
        // The locations of the lost commits, for `probe_lost_objects`. The value `true` means unreachable, not damaged.
        let mut commits = HashMap::new();
        let mut others = Vec::new();
        for head in read.heads.into_iter().filter(|head| !head.is_from_guest()) {
            let root = RootPointer::open(keys, &head.root)?;
            match Commit::load(&store, keys, &root).await.map_err(SessionError::from) {
                Err(SessionError::Read(ReadError::NotFound { .. } | ReadError::Unreadable { .. })) => {
                    // Report the stripe to the nodes as needed. If all replicas were restored from older images, no
                    // inventory lists it.
                    self.session
                        .cluster()
                        .writer()
                        .enroll_lacking(self.session.vault_id(), [root.pointer.stripe].into_iter(), head.live_set)
                        .await;
                    commits.insert(root.pointer.into(), true);
                    heads.push(head);
                }
                other => others.push(other.map(|_| head)?),
            }
        }

        // Check whether the readable heads can be merged.
        let mut joined = MergedState::default();
        if others.len() > 1 {
            self.merge(&mut self.merge_store(), &mut joined, &others).await?;
        }
        let blocks_merge = !joined.missing_stripes.is_empty();
        let lacking = joined.missing_stripes;
        let blocked = if blocks_merge { &others[..] } else { &[] };
        let affected = heads.iter().chain(blocked);
        let Some(committed_ms) = affected.map(|head| head.created_ms).max() else { return Ok(None) };

        // Report no loss if the nodes turn out to have the data after all.
        let (absent_nodes, is_transient) = self.session.maintenance().probe_lost_objects(&commits).await;
        let missing = self.session.cluster().auditor().find_missing(&lacking).await;
        let is_transient = is_transient || lacking.iter().any(|stripe| !missing.stripes.contains_key(stripe));
        let absent_nodes = absent_nodes.max(self.session.maintenance().with_lost_nodes(missing.silent).len());
        Ok((!is_transient).then_some(LostState { committed_ms, absent_nodes, heads, blocks_merge }))
    }
}

impl LostState {
    /// Treats these heads as lost, whatever they reference.
    pub(crate) fn of(heads: Vec<SignedHead>) -> Self {
        Self { committed_ms: 0, absent_nodes: 0, heads, blocks_merge: false }
    }

    /// Whether the loss only keeps states from being merged, so that accepting it keeps all that can be read.
    #[must_use]
    pub fn is_partial(&self) -> bool {
        self.heads.is_empty()
    }

    /// Removes the lost heads from those to be merged.
    pub(in crate::session) fn remove_lost_heads(&self, read: &mut Heads) {
        read.heads.retain(|head| self.heads.iter().all(|lost| lost.id() != head.id()));
        read.drops_unreadable = self.blocks_merge;
    }

    /// Makes the next commit supersede the lost heads. This must follow all merges: a state that includes a head but
    /// lacks its files looks as if it had removed them.
    pub(in crate::session) fn supersede(&self, joined: &mut MergedState) {
        for head in &self.heads {
            joined.vector.join(&head.vector);
            joined.skipped_heads.insert(head.id());
            joined.live_set = joined.live_set.max((head.live_set, head.live_set_hash));
        }
        // Make the commit protect its stripes, because the last live set may not list them.
        joined.has_mixed_live_sets = true;
        joined.drops_unreadable = false;
    }
}
