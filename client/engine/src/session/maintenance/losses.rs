//! Works out which snapshots and files are affected by unreadable tree parts, and drops those parts on request.
//!
//! A lost tree node hides everything below it, even if the data survives. Readers continue with the rest. A prune must
//! not: its live set would omit the hidden stripes, and nodes would delete them. So it first drops the lost parts, and
//! only with the owner's consent. Even an answer from every node does not prove a loss: a disk may be unplugged, or a
//! newer program may have written a format that this one cannot read.

use std::collections::{BTreeSet, HashMap, HashSet};

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::member::Standing;

use super::Maintenance;
use crate::session::error::is_loss;
use crate::session::history::merging::{Cause, Unheard};
use crate::session::read::traversal::{Broken, Traversal, Visit, Whose};
use crate::session::write::writer::Writer;
use crate::session::{ListedSnapshot, Progress, Session, SessionError, State};
use crate::vault::pointer::PendingPointer;
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::{Missing, without};

/// Returns the error's message without the advice.
fn message_without_advice(why: &SessionError) -> String {
    match why {
        SessionError::Read(why) => why.to_string(),
        other => other.to_string(),
    }
}

/// The unreadable entries of one tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// The affected tree.
    pub whose: Whose,
    /// The number of files, folders and links that cannot be read.
    pub entries: u64,
    /// The total size of those files in bytes.
    pub bytes: u64,
    /// The message of one of the read errors.
    pub why: String,
    /// The parts to remove from the tree.
    missing: Missing,
    /// The snapshot that owns the tree, if there is one.
    kept: Option<ListedSnapshot>,
    /// Set if the loss is a guest's commit whose entries were never merged into the snapshot list.
    commit: Option<Unheard>,
}

impl Loss {
    /// Returns whether the loss is a commit of a backup-only device, rather than a part of one of the vault's trees.
    #[must_use]
    pub fn is_commit(&self) -> bool {
        self.commit.is_some()
    }

    fn of_commit(unheard: &Unheard) -> Self {
        let entries = unheard.entries;
        let why = unheard.to_string();
        let commit = Some(unheard.clone());
        Self { whose: Whose::Snapshots, entries, bytes: 0, why, missing: Missing::default(), kept: None, commit }
    }
}

/// The unreadable entries of a state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Losses {
    /// One item per affected tree.
    pub all: Vec<Loss>,
    /// The number of nodes that do not answer and may hold the missing data.
    pub away: usize,
    /// Some of the data is readable again, so another check would find fewer losses.
    pub passing: bool,
}

impl Losses {
    /// Whether the losses appear permanent: the data is unreadable, and no absent node may hold it.
    #[must_use]
    pub fn are_final(&self) -> bool {
        !self.all.is_empty() && self.away == 0 && !self.passing
    }
}

/// The unavailable nodes that may hold the unreadable data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Absent {
    /// All nodes answer.
    Nobody,
    /// This many nodes do not answer.
    Silent(usize),
    /// All current members answer, but this many former nodes were declared lost.
    Lost(usize),
}

impl Absent {
    /// Classifies the `away` nodes that a check has counted.
    #[must_use]
    pub fn of(session: &Session, away: usize) -> Self {
        if away == 0 {
            return Self::Nobody;
        }
        match away.saturating_sub(session.maintenance().called_lost()) {
            0 => Self::Lost(away),
            silent => Self::Silent(silent),
        }
    }
}

impl Maintenance<'_> {
    /// Returns the commits of backup-only devices that could not be merged into `state`. Reads no trees.
    pub async fn lost_commits(self, state: &State) -> Result<Losses, SessionError> {
        self.losses(state, &[]).await
    }

    /// Computes the losses that the `broken` parts cause, plus the guests' commits that `state` lacks. Errors that do
    /// not indicate a loss are ignored.
    pub(crate) async fn losses(self, state: &State, broken: &[Broken]) -> Result<Losses, SessionError> {
        // In the snapshot list, even a single entry leads to a whole tree.
        let hides_subtree = |part: &&Broken| part.object.is_some() || part.whose == Whose::Snapshots;
        let parts: Vec<&Broken> = broken.iter().filter(hides_subtree).filter(|part| is_loss(&part.why)).collect();
        let all: Vec<Loss> = state.unheard.iter().filter(|unheard| unheard.is_loss()).map(Loss::of_commit).collect();
        if parts.is_empty() && all.is_empty() {
            return Ok(Losses::default());
        }

        let is_unreachable = |part: &Broken| matches!(part.why, SessionError::Read(_));
        let mut lost: HashMap<PendingPointer, bool> =
            parts.iter().filter_map(|part| Some((part.object?, is_unreachable(part)))).collect();
        let objects = lost.keys().copied().collect::<HashSet<_>>();
        let mut intact = HashSet::new();
        lost.extend(state.unheard.iter().filter_map(|unheard| match unheard.cause {
            Cause::Unreachable(object, _) => Some((object, true)),
            _ => None,
        }));
        let (away, passing) = self.who_may_have(&lost).await;
        let mut losses = Losses { all, away, passing };
        let Some(why) = parts.first().map(|part| message_without_advice(&part.why)) else { return Ok(losses) };

        let reader = self.session.reader(state).with_catalog();
        let keys = &self.session.inner.keys;
        let trees = [(Whose::Files, state.root.clone(), None), (Whose::Snapshots, state.snapshots.clone(), None)];
        let kept = self.session.snapshot_list().readable(state).await?.0.into_iter().map(|kept| {
            let id = Whose::Snapshot(kept.id.clone().into());
            let root = kept.snapshot.files.clone();
            (id, root, Some(kept))
        });
        for (whose, root, kept) in trees.into_iter().chain(kept) {
            let missing = Missing::of(&reader, keys, &root, &objects, &mut intact).await?;
            if !missing.is_empty() {
                let entries = missing.entries;
                let bytes = missing.bytes;
                let why = why.clone();
                losses.all.push(Loss { whose, entries, bytes, why, missing, kept, commit: None });
            }
        }
        Ok(losses)
    }

    /// Returns how many unavailable nodes may hold the lost objects, and whether any of the objects is available again.
    ///
    /// The value in `lost` is true if the object was unreachable, and false if it was damaged.
    pub(in crate::session) async fn who_may_have(self, lost: &HashMap<PendingPointer, bool>) -> (usize, bool) {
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
        (self.with_those_called_lost(silent).len(), passing)
    }

    /// Returns how many nodes were declared lost. `Losses::away` includes them.
    pub(crate) fn called_lost(self) -> usize {
        self.with_those_called_lost(BTreeSet::new()).len()
    }

    /// Adds the nodes that were declared lost, since they may come back.
    pub(in crate::session) fn with_those_called_lost(self, mut silent: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let table = self.session.inner.cluster.members().view().table;
        let records = table.records().map(|record| record.node());
        silent.extend(records.filter(|node| table.standing(node) == Some(Standing::Lost)));
        silent
    }
}

/// Returns a private copy of a snapshot without its unreadable parts, as a base for the next one, and the number of
/// entries dropped.
pub async fn readable(writer: &mut Writer, snapshot: &Snapshot) -> Result<(Snapshot, u64), SessionError> {
    let keys = writer.session.inner.keys.clone();
    let mut lost = HashSet::new();
    let mut traversal = Traversal::of(&keys, None, None);
    traversal.add(snapshot);
    while let Some(visit) = traversal.next(&writer.upload).await {
        let Visit::Wrong(part) = visit else { continue };
        match part.object.filter(|_| is_loss(&part.why)) {
            Some(object) => _ = lost.insert(object),
            None => return Err(part.why),
        }
    }
    let missing = Missing::of(&writer.upload, &keys, &snapshot.files, &lost, &mut HashSet::new()).await?;
    let files = without(&mut writer.upload, &keys, &snapshot.files, &missing).await?;
    writer.upload.flush(&Progress::default()).await?;
    Ok((Snapshot { files: writer.settled(&files)?, ..snapshot.clone() }, missing.entries))
}

/// Drops the lost parts in the next commit and keeps the rest of each tree. Each snapshot adds the dropped entries
/// to its count of unreadable files.
pub async fn let_go(writer: &mut Writer, losses: &Losses) -> Result<(), SessionError> {
    writer.session.may_remove()?;
    writer.fold().await?;
    let keys = writer.session.inner.keys.clone();
    for Loss { whose, entries, missing, kept, .. } in losses.all.iter().filter(|loss| !loss.is_commit()) {
        match (whose, kept) {
            (Whose::Files, _) => {
                writer.joined.files = without(&mut writer.upload, &keys, &writer.joined.files, missing).await?;
            }
            (_, None) => {
                writer.joined.snapshots = without(&mut writer.upload, &keys, &writer.joined.snapshots, missing).await?;
            }
            (_, Some(kept)) => {
                let files = without(&mut writer.upload, &keys, &kept.snapshot.files, missing).await?;
                let left_out = kept.snapshot.left_out + entries;
                writer.replace(kept, Snapshot { files, left_out, ..kept.snapshot.clone() }).await?;
            }
        }
    }
    let commits: Vec<&Unheard> = losses.all.iter().filter_map(|loss| loss.commit.as_ref()).collect();
    let mut changes = writer.joined.give_up(&commits);
    changes.extend(writer.joined.unblock());
    writer.change_snapshots(changes).await?;
    writer.count_given_up();
    writer.dirty = true;
    writer.moved = true;
    Ok(())
}
