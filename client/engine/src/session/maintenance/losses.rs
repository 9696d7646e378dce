//! Works out which snapshots and files are affected by lost *objects* (tree nodes and chunk lists), and drops those
//! objects on request. A guest's commit that cannot be read is a loss too, because its snapshots are then missing. The
//! entry points are `Maintenance::losses` and `drop_lost_parts`.
//!
//! A lost tree node hides everything below it, even if the data survives. Readers continue with the rest. A prune must
//! not: its live set would omit the hidden stripes, and they would be deleted. So it first drops the lost objects, and
//! only with the owner's consent.
//!
//! A storage node is *unavailable* if it does not answer or was declared lost. Even an answer from every storage node
//! does not prove a loss: a disk may be unplugged, or a newer program may have written a format that this one cannot
//! read.

use std::collections::{BTreeSet, HashMap, HashSet};

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::member::MemberStatus;

use super::Maintenance;
use crate::session::error::{LossKind, is_loss};
use crate::session::history::merging::{UnmergedCause, UnmergedCommit};
use crate::session::read::traversal::{Traversal, TreeLabel, UnreadableItem, Visit};
use crate::session::write::writer::Writer;
use crate::session::{ListedSnapshot, Progress, Session, SessionError, State};
use crate::vault::pointer::PendingPointer;
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::{LostEntries, without_lost};

/// The result of asking the storage nodes about lost objects again.
pub(in crate::session) struct LossProbe {
    /// The number of unavailable nodes, which may hold the objects.
    pub(in crate::session) unavailable_nodes: usize,
    /// Whether an unreachable object is available again.
    pub(in crate::session) is_readable_again: bool,
}

/// Returns the error's message, without the advice that `SessionError` adds to a read error.
fn message_without_advice(why: &SessionError) -> String {
    match why {
        SessionError::Read(why) => why.to_string(),
        other => other.to_string(),
    }
}

/// The unreadable entries of one tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TreeLoss {
    /// The affected tree.
    pub tree: TreeLabel,
    /// The number of files, folders and links that cannot be read.
    pub entries: u64,
    /// The total size of those files in bytes.
    pub bytes: u64,
    /// The message of one of the read errors.
    pub why: String,
    /// The parts to remove from the tree.
    missing: LostEntries,
    location: LossLocation,
}

/// Where a loss is.
#[derive(Debug, Clone, PartialEq, Eq)]
enum LossLocation {
    LiveFiles,
    /// The tree that lists the snapshots.
    SnapshotTree,
    /// The files of this snapshot.
    Snapshot(Box<ListedSnapshot>),
    /// A guest's commit, whose snapshots were never copied into the snapshot tree.
    GuestCommit(Box<UnmergedCommit>),
}

impl TreeLoss {
    /// Returns whether the loss is a guest's commit, rather than a part of one of the vault's trees.
    #[must_use]
    pub fn is_commit(&self) -> bool {
        matches!(self.location, LossLocation::GuestCommit(_))
    }

    fn of_commit(commit: &UnmergedCommit) -> Self {
        Self {
            tree: TreeLabel::Snapshots,
            entries: commit.missing_entry_count,
            bytes: 0,
            why: commit.to_string(),
            missing: LostEntries::default(),
            location: LossLocation::GuestCommit(Box::new(commit.clone())),
        }
    }
}

/// The unreadable entries of a state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VaultLosses {
    /// One item per affected tree.
    pub all: Vec<TreeLoss>,
    /// The number of nodes that may hold the missing data: those that do not answer, and those that were declared lost.
    pub unavailable_nodes: usize,
    /// Some of the data is readable again, so another check would find fewer losses.
    pub is_transient: bool,
}

impl VaultLosses {
    /// Whether the losses appear permanent: the data is unreadable, and no absent node may hold it.
    #[must_use]
    pub fn appear_permanent(&self) -> bool {
        !self.all.is_empty() && self.unavailable_nodes == 0 && !self.is_transient
    }
}

/// Whether any nodes that may hold the unreadable data are unavailable, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnavailableNodes {
    /// All nodes answer.
    NoneUnavailable,
    /// This many nodes do not answer.
    Unreachable(usize),
    /// All current members answer, but this many former nodes were declared lost.
    DeclaredLost(usize),
}

impl UnavailableNodes {
    /// Classifies the nodes that a check has counted as unavailable.
    #[must_use]
    pub fn classify(session: &Session, unavailable_count: usize) -> Self {
        if unavailable_count == 0 {
            return Self::NoneUnavailable;
        }
        match unavailable_count.saturating_sub(session.maintenance().lost_node_count()) {
            0 => Self::DeclaredLost(unavailable_count),
            silent => Self::Unreachable(silent),
        }
    }
}

impl Maintenance<'_> {
    /// Returns the commits of guests that could not be merged into `state` because they are unreachable or damaged.
    /// Reads no trees.
    pub(crate) async fn lost_commits(self, state: &State) -> Result<VaultLosses, SessionError> {
        self.losses(state, &[]).await
    }

    /// Computes the losses that the `unreadable` parts cause, plus the guests' commits that `state` lacks. Errors that
    /// do not indicate a loss are ignored.
    pub(crate) async fn losses(
        self,
        state: &State,
        unreadable: &[UnreadableItem],
    ) -> Result<VaultLosses, SessionError> {
        // Only an item that hides others counts: an object, or an entry of the snapshot tree, which leads to a whole
        // tree. Any other item is a single entry or chunk.
        let hides_subtree = |item: &UnreadableItem| item.object.is_some() || item.tree == TreeLabel::Snapshots;
        let lost_items: Vec<&UnreadableItem> =
            unreadable.iter().filter(|item| hides_subtree(item) && is_loss(&item.error)).collect();
        let lost_commits: Vec<TreeLoss> =
            state.unmerged_guests.iter().filter(|commit| commit.may_be_abandoned()).map(TreeLoss::of_commit).collect();
        if lost_items.is_empty() && lost_commits.is_empty() {
            return Ok(VaultLosses::default());
        }

        // Ask the storage nodes whether the loss may be temporary.
        let mut to_probe: HashMap<PendingPointer, LossKind> =
            lost_items.iter().filter_map(|item| Some((item.object?, LossKind::from_error(&item.error)))).collect();
        let lost_tree_objects = to_probe.keys().copied().collect::<HashSet<_>>();
        for commit in &state.unmerged_guests {
            if let UnmergedCause::Unreachable(object, _) = commit.cause {
                to_probe.insert(object, LossKind::Unreachable);
            }
        }
        let LossProbe { unavailable_nodes, is_readable_again: is_transient } = self.probe_lost_objects(&to_probe).await;

        let mut losses = VaultLosses { all: lost_commits, unavailable_nodes, is_transient };
        if let Some(first_item) = lost_items.first() {
            let why = message_without_advice(&first_item.error);
            losses.all.extend(losses_per_tree(self.session, state, &lost_tree_objects, &why).await?);
        }
        Ok(losses)
    }

    /// Audits the stripes of these objects (the storage nodes must prove that they hold their shards), to learn whether
    /// the loss may be temporary.
    pub(in crate::session) async fn probe_lost_objects(self, lost: &HashMap<PendingPointer, LossKind>) -> LossProbe {
        let stripe_of = |object: &PendingPointer| object.sealed().ok().map(|location| location.stripe);
        let stripes: BTreeSet<StripeId> = lost.keys().filter_map(stripe_of).collect();
        let stripes = stripes.into_iter().collect::<Vec<_>>();
        let mut silent_nodes = BTreeSet::new();
        let audits = self.session.inner.cluster.auditor().prove(&stripes, &mut silent_nodes).await;
        let is_available = |object: &PendingPointer| {
            let audit = stripe_of(object).and_then(|stripe| audits.get(&stripe));
            audit.is_some_and(|audit| audit.scheme.is_some_and(|scheme| audit.shards.len() >= scheme.k()))
        };
        // Only an unreachable object can become readable again. A damaged one stays damaged, although it is available.
        let is_readable_again =
            lost.iter().any(|(object, kind)| *kind == LossKind::Unreachable && is_available(object));
        LossProbe { unavailable_nodes: self.plus_declared_lost_nodes(silent_nodes).len(), is_readable_again }
    }

    /// Returns how many nodes were declared lost. `VaultLosses::unavailable_nodes` includes them.
    pub(crate) fn lost_node_count(self) -> usize {
        self.declared_lost_nodes().len()
    }

    /// Adds the nodes that were declared lost to the `silent` ones, which did not answer. They too may come back.
    pub(in crate::session) fn plus_declared_lost_nodes(self, mut silent: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        silent.extend(self.declared_lost_nodes());
        silent
    }

    fn declared_lost_nodes(self) -> BTreeSet<NodeId> {
        let table = self.session.inner.cluster.members().view().table;
        let nodes = table.records().map(|record| record.node());
        nodes.filter(|node| table.status(node) == Some(MemberStatus::Lost)).collect()
    }
}

/// Counts the entries below `lost_objects` in the live files, in the snapshot tree and in each snapshot. Returns one
/// loss for each affected tree, with the message `why`.
async fn losses_per_tree(
    session: &Session,
    state: &State,
    lost_objects: &HashSet<PendingPointer>,
    why: &str,
) -> Result<Vec<TreeLoss>, SessionError> {
    let reader = session.reader(state).with_catalog();
    let (snapshots, _) = session.snapshot_list().readable(state).await?;
    let top_trees = [
        (TreeLabel::Files, state.root.clone(), LossLocation::LiveFiles),
        (TreeLabel::Snapshots, state.snapshots.clone(), LossLocation::SnapshotTree),
    ];
    let snapshot_trees = snapshots.into_iter().map(|listed| {
        let label = TreeLabel::Snapshot(listed.id.clone().into());
        (label, listed.snapshot.files.clone(), LossLocation::Snapshot(Box::new(listed)))
    });
    // Snapshots share most of their subtrees, so those that were found intact are not read again.
    let mut intact_subtrees = HashSet::new();
    let mut losses = Vec::new();
    for (label, root, location) in top_trees.into_iter().chain(snapshot_trees) {
        let missing = LostEntries::of(&reader, &session.inner.keys, &root, lost_objects, &mut intact_subtrees).await?;
        if !missing.is_empty() {
            losses.push(TreeLoss {
                tree: label,
                entries: missing.entries,
                bytes: missing.bytes,
                why: why.to_string(),
                missing,
                location,
            });
        }
    }
    Ok(losses)
}

/// Returns an uncommitted copy of a snapshot without its unreadable parts, as a base for the next one, and the number
/// of entries dropped.
pub(crate) async fn without_unreadable_parts(
    writer: &mut Writer,
    snapshot: &Snapshot,
) -> Result<(Snapshot, u64), SessionError> {
    let keys = writer.session.inner.keys.clone();
    let mut lost = HashSet::new();
    // Start without the live files and the snapshot tree, so that only this snapshot is traversed.
    let mut traversal = Traversal::of_all_trees(&keys, None, None);
    traversal.add_snapshot(snapshot);
    while let Some(visit) = traversal.next(&writer.upload).await {
        let Visit::Unreadable(item) = visit else { continue };
        match item.object {
            Some(object) if is_loss(&item.error) => _ = lost.insert(object),
            _ => return Err(item.error),
        }
    }
    let missing = LostEntries::of(&writer.upload, &keys, &snapshot.files, &lost, &mut HashSet::new()).await?;
    let files = without_lost(&mut writer.upload, &keys, &snapshot.files, &missing).await?;
    writer.upload.flush(&Progress::default()).await?;
    Ok((Snapshot { files: writer.resolved_root(&files)?, ..snapshot.clone() }, missing.entries))
}

/// Drops the lost parts in the next commit and keeps the rest of each tree. Each snapshot adds the dropped entries
/// to its count of unreadable files.
pub(crate) async fn drop_lost_parts(writer: &mut Writer, losses: &VaultLosses) -> Result<(), SessionError> {
    writer.session.require_prune_right()?;
    writer.apply_changes().await?;
    let keys = writer.session.inner.keys.clone();
    for TreeLoss { entries, missing, location, .. } in &losses.all {
        match location {
            LossLocation::GuestCommit(_) => {}
            LossLocation::LiveFiles => {
                writer.working.files = without_lost(&mut writer.upload, &keys, &writer.working.files, missing).await?;
            }
            LossLocation::SnapshotTree => {
                writer.working.snapshots =
                    without_lost(&mut writer.upload, &keys, &writer.working.snapshots, missing).await?;
            }
            LossLocation::Snapshot(listed) => {
                let files = without_lost(&mut writer.upload, &keys, &listed.snapshot.files, missing).await?;
                let left_out = listed.snapshot.left_out + entries;
                writer.replace_snapshot(listed, Snapshot { files, left_out, ..listed.snapshot.clone() }).await?;
            }
        }
    }
    abandon_lost_guest_commits(writer, losses).await?;
    // A local copy of the vault may still have the dropped data, and must learn that the loss was accepted.
    writer.record_abandoned_data();
    writer.needs_commit = true;
    // A commit is normally skipped if a concurrent commit has the same tree ids. This flag prevents that, because
    // dropping data, like moving it, can leave the tree ids unchanged.
    writer.has_moved_data = true;
    Ok(())
}

/// Stops waiting for the guests' commits among the `losses`, so that they no longer block prunes.
async fn abandon_lost_guest_commits(writer: &mut Writer, losses: &VaultLosses) -> Result<(), SessionError> {
    let mut commits: Vec<&UnmergedCommit> = Vec::new();
    for loss in &losses.all {
        if let LossLocation::GuestCommit(commit) = &loss.location {
            commits.push(commit);
        }
    }
    let mut changes = writer.working.abandon_guest_commits(&commits);
    // An intact commit of a guest may have been unmerged only because its snapshots belong in the dropped part of the
    // snapshot tree. It can be merged now, and this reset lets its snapshots keep their own times.
    changes.extend(writer.working.reset_waiting_records());
    writer.change_snapshots(changes).await?;
    Ok(())
}
