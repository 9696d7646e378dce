//! The steps of a commit that only a guest takes.
//!
//! A guest's commit holds only its own snapshots. An *owner* (a device that is not a guest) later *adopts* them, by
//! copying them into the vault's snapshot tree.
//!
//! A guest has a fixed entry in the version vector. If two computers share its key and commit at the same instant,
//! their heads are *twins*: they differ, but have equal vectors. Replicas keep one twin as the guest's current head,
//! and the other as a *former* head.

use potluck_proto::head::{Causality, SignedHead, VersionVector};

use crate::session::SessionError;
use crate::session::history::merging::tree_ids;
use crate::session::history::state::Heads;
use crate::session::write::writer::Writer;
use crate::vault::tree;

/// Merges the snapshots of any twin of the head that this guest has just committed. Returns whether to commit again.
pub(super) async fn merge_twin_heads(writer: &mut Writer) -> bool {
    if !writer.session.is_guest() {
        return false;
    }
    let Some((our_commit, our_vector)) = writer.working.parents.first().cloned() else { return false };
    let session = writer.session.clone();
    let mut twins = session.inner.cluster.heads().unmerged_guest_heads(session.vault_id()).await;
    twins.retain(|head| head.device.device() == session.device() && head.vector == our_vector);
    if twins.is_empty() {
        return false;
    }
    writer.key_used_elsewhere = true;
    // The former head may be ours, and then its twin is among the current heads.
    if let Ok(newest) = session.history().read_heads().await {
        let is_new = |head: &SignedHead| head.vector == our_vector || !writer.working.includes(head);
        twins.extend(session.history().heads_to_merge(&newest.heads).into_iter().filter(is_new));
    }
    twins.retain(|head| head.id() != our_commit.head);
    let trees_before = tree_ids(&writer.working.files, &writer.working.snapshots);
    if let Err(error) = session.history().merge(&mut writer.upload, &mut writer.working, &twins).await {
        // Ours is still acknowledged, and replicas keep the other for the owner's next commit.
        tracing::warn!(%error, "cannot merge the commit of another machine with this device's key");
    }
    writer.needs_commit |= tree_ids(&writer.working.files, &writer.working.snapshots) != trees_before;
    writer.needs_commit
}

/// Resets a guest's snapshot tree to its uncommitted changes, once an owner's head includes its last head. The owner
/// has then copied the earlier snapshots, and may have forgotten and pruned them since.
pub(super) async fn drop_adopted_snapshots(writer: &mut Writer, newest: &Heads) -> Result<(), SessionError> {
    let our_vector = &writer.working.vector;
    let has_adopted = |head: &SignedHead| !head.is_from_guest() && head.vector.compare(our_vector) == Causality::After;
    if newest.stale.is_none() && *our_vector != VersionVector::default() && newest.heads.iter().any(has_adopted) {
        let keys = writer.session.inner.keys.clone();
        let changes = writer.guest_snapshot_changes.clone();
        writer.working.snapshots = tree::apply(&mut writer.upload, &keys, &None, changes).await?;
    }
    Ok(())
}
