//! Works out which snapshots and files are affected by unreadable *parts* (tree nodes and chunk lists), and drops those
//! parts on request.
//!
//! A lost tree node hides everything below it, even if the data survives. Readers continue with the rest. A prune must
//! not: its live set would omit the hidden stripes, and nodes would delete them. So it first drops the lost parts, and
//! only with the owner's consent. Even an answer from every node does not prove a loss: a disk may be unplugged, or a
//! newer program may have written a format that this one cannot read.
//!
//! A part is *unreachable* if too few of its shards can be fetched, and *damaged* if its bytes are invalid. Both count
//! as a *loss*. A node is *unavailable* if it does not answer or was declared lost.

use std::collections::{BTreeSet, HashMap, HashSet};

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::member::MemberStatus;

use super::Maintenance;
use crate::session::error::is_loss;
use crate::session::history::merging::{UnmergedCause, UnmergedCommit};
use crate::session::read::traversal::{Traversal, TreeLabel, UnreadablePart, Visit};
use crate::session::write::writer::Writer;
use crate::session::{ListedSnapshot, Progress, Session, SessionError, State};
use crate::vault::pointer::PendingPointer;
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::{LostEntries, without_lost};

/// Returns the error's message without the advice.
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
    pub whose: TreeLabel,
    /// The number of files, folders and links that cannot be read.
    pub entries: u64,
    /// The total size of those files in bytes.
    pub bytes: u64,
    /// The message of one of the read errors.
    pub why: String,
    /// The parts to remove from the tree.
    missing: LostEntries,
    /// The snapshot that owns the tree, if there is one.
    snapshot: Option<ListedSnapshot>,
    /// Set if the loss is a guest's commit whose entries were never merged into the snapshot list.
    commit: Option<UnmergedCommit>,
}

impl TreeLoss {
    /// Returns whether the loss is a commit of a backup-only device, rather than a part of one of the vault's trees.
    #[must_use]
    pub fn is_commit(&self) -> bool {
        self.commit.is_some()
    }

    fn of_commit(unheard: &UnmergedCommit) -> Self {
        let entries = unheard.entries;
        let why = unheard.to_string();
        let commit = Some(unheard.clone());
        Self {
            whose: TreeLabel::Snapshots,
            entries,
            bytes: 0,
            why,
            missing: LostEntries::default(),
            snapshot: None,
            commit,
        }
    }
}

/// The unreadable entries of a state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VaultLosses {
    /// One item per affected tree.
    pub all: Vec<TreeLoss>,
    /// The number of nodes that do not answer and may hold the missing data.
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

/// The unavailable nodes that may hold the unreadable data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnavailableNodes {
    /// All nodes answer.
    AllAvailable,
    /// This many nodes do not answer.
    Unreachable(usize),
    /// All current members answer, but this many former nodes were declared lost.
    DeclaredLost(usize),
}

impl UnavailableNodes {
    /// Classifies the `away` nodes that a check has counted as unavailable.
    #[must_use]
    pub fn of(session: &Session, away: usize) -> Self {
        if away == 0 {
            return Self::AllAvailable;
        }
        match away.saturating_sub(session.maintenance().lost_node_count()) {
            0 => Self::DeclaredLost(away),
            silent => Self::Unreachable(silent),
        }
    }
}

impl Maintenance<'_> {
    /// Returns the commits of backup-only devices that could not be merged into `state`. Reads no trees.
    pub(crate) async fn lost_commits(self, state: &State) -> Result<VaultLosses, SessionError> {
        self.losses(state, &[]).await
    }

    /// Computes the losses that the `broken` parts cause, plus the guests' commits that `state` lacks. Errors that do
    /// not indicate a loss are ignored.
    pub(crate) async fn losses(self, state: &State, broken: &[UnreadablePart]) -> Result<VaultLosses, SessionError> {
        // In the snapshot list, even a single entry leads to a whole tree.
        let hides_subtree = |part: &&UnreadablePart| part.object.is_some() || part.tree == TreeLabel::Snapshots;
        let parts: Vec<&UnreadablePart> =
            broken.iter().filter(hides_subtree).filter(|part| is_loss(&part.error)).collect();
        let all: Vec<TreeLoss> =
            state.unmerged_guests.iter().filter(|unheard| unheard.is_loss()).map(TreeLoss::of_commit).collect();
        if parts.is_empty() && all.is_empty() {
            return Ok(VaultLosses::default());
        }

        let is_unreachable = |part: &UnreadablePart| matches!(part.error, SessionError::Read(_));
        let mut lost: HashMap<PendingPointer, bool> =
            parts.iter().filter_map(|part| Some((part.object?, is_unreachable(part)))).collect();
        let objects = lost.keys().copied().collect::<HashSet<_>>();
        let mut intact = HashSet::new();
        lost.extend(state.unmerged_guests.iter().filter_map(|unheard| match unheard.cause {
            UnmergedCause::Unreachable(object, _) => Some((object, true)),
            _ => None,
        }));
        let (unavailable_nodes, is_transient) = self.probe_lost_objects(&lost).await;
        let mut losses = VaultLosses { all, unavailable_nodes, is_transient };
        let Some(why) = parts.first().map(|part| message_without_advice(&part.error)) else { return Ok(losses) };

        let reader = self.session.reader(state).with_catalog();
        let keys = &self.session.inner.keys;
        let trees =
            [(TreeLabel::Files, state.root.clone(), None), (TreeLabel::Snapshots, state.snapshots.clone(), None)];
        let snapshot = self.session.snapshot_list().readable(state).await?.0.into_iter().map(|snapshot| {
            let id = TreeLabel::Snapshot(snapshot.id.clone().into());
            let root = snapshot.snapshot.files.clone();
            (id, root, Some(snapshot))
        });
        for (whose, root, snapshot) in trees.into_iter().chain(snapshot) {
            let missing = LostEntries::of(&reader, keys, &root, &objects, &mut intact).await?;
            if !missing.is_empty() {
                let entries = missing.entries;
                let bytes = missing.bytes;
                let why = why.clone();
                losses.all.push(TreeLoss { whose, entries, bytes, why, missing, snapshot, commit: None });
            }
        }
        Ok(losses)
    }

    /// Returns how many unavailable nodes may hold the lost objects, and whether any of the objects is available again.
    ///
    /// The value in `lost` is true if the object was unreachable, and false if it was damaged.
    pub(in crate::session) async fn probe_lost_objects(self, lost: &HashMap<PendingPointer, bool>) -> (usize, bool) {
        let stripe = |object: &PendingPointer| object.sealed().ok().map(|object| object.stripe);
        let stripes: BTreeSet<StripeId> = lost.keys().filter_map(stripe).collect();
        let stripes = stripes.into_iter().collect::<Vec<_>>();
        let mut silent = BTreeSet::new();
        let proved = self.session.inner.cluster.auditor().prove(&stripes, &mut silent).await;
        let is_available = |object: &PendingPointer| {
            let proved = stripe(object).and_then(|stripe| proved.get(&stripe));
            proved.is_some_and(|proved| proved.scheme.is_some_and(|scheme| proved.shards.len() >= scheme.k()))
        };
        // Only a read error can be temporary. A damaged object is available but stays damaged.
        let passing = lost.iter().any(|(object, was_unreachable)| *was_unreachable && is_available(object));
        (self.with_lost_nodes(silent).len(), passing)
    }

    /// Returns how many nodes were declared lost. `VaultLosses::unavailable_nodes` includes them.
    pub(crate) fn lost_node_count(self) -> usize {
        self.with_lost_nodes(BTreeSet::new()).len()
    }

    /// Adds the nodes that were declared lost to the `silent` ones, which did not answer. They too may come back.
    pub(in crate::session) fn with_lost_nodes(self, mut silent: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let table = self.session.inner.cluster.members().view().table;
        let records = table.records().map(|record| record.node());
        silent.extend(records.filter(|node| table.status(node) == Some(MemberStatus::Lost)));
        silent
    }
}

/// Returns an uncommitted copy of a snapshot without its unreadable parts, as a base for the next one, and the number
/// of entries dropped.
pub(crate) async fn without_unreadable_parts(
    writer: &mut Writer,
    snapshot: &Snapshot,
) -> Result<(Snapshot, u64), SessionError> {
    let keys = writer.session.inner.keys.clone();
    let mut lost = HashSet::new();
    let mut traversal = Traversal::of(&keys, None, None);
    traversal.add(snapshot);
    while let Some(visit) = traversal.next(&writer.upload).await {
        let Visit::Unreadable(part) = visit else { continue };
        match part.object.filter(|_| is_loss(&part.error)) {
            Some(object) => _ = lost.insert(object),
            None => return Err(part.error),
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
    writer.session.may_remove()?;
    writer.apply_changes().await?;
    let keys = writer.session.inner.keys.clone();
    for TreeLoss { whose, entries, missing, snapshot, .. } in losses.all.iter().filter(|loss| !loss.is_commit()) {
        match (whose, snapshot) {
            (TreeLabel::Files, _) => {
                writer.working.files = without_lost(&mut writer.upload, &keys, &writer.working.files, missing).await?;
            }
            // The loss is in the tree of snapshots itself.
            (_, None) => {
                writer.working.snapshots =
                    without_lost(&mut writer.upload, &keys, &writer.working.snapshots, missing).await?;
            }
            (_, Some(snapshot)) => {
                let files = without_lost(&mut writer.upload, &keys, &snapshot.snapshot.files, missing).await?;
                let left_out = snapshot.snapshot.left_out + entries;
                writer.replace_snapshot(snapshot, Snapshot { files, left_out, ..snapshot.snapshot.clone() }).await?;
            }
        }
    }
    let commits: Vec<&UnmergedCommit> = losses.all.iter().filter_map(|loss| loss.commit.as_ref()).collect();
    let mut changes = writer.working.abandon_guest_commits(&commits);
    changes.extend(writer.working.unblock());
    writer.change_snapshots(changes).await?;
    writer.record_abandoned_data();
    writer.dirty = true;
    writer.has_moved_data = true;
    Ok(())
}
