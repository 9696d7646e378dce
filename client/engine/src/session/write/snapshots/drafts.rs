//! Creates, replaces and forgets snapshots.
//!
//! A new snapshot starts as a *draft*: an editable copy of the previous snapshot's tree. So unchanged files are not
//! read or stored again. A *key* is an entry's name in a tree: a file's path, or the name of a snapshot in the snapshot
//! tree.
//!
//! A *guest* is a device that may only add snapshots, and its commits hold only its own. The other devices later copy
//! those into the vault's snapshot tree, where their keys name the guest as the author.

use bytes::Bytes;
use potluck_proto::id::DeviceId;

use super::ListedSnapshot;
use crate::session::SessionError;
use crate::session::history::merging::{guest_of, tombstones};
use crate::session::write::resumable;
use crate::session::write::resumable::PackedFile;
use crate::session::write::writer::{MAX_BUFFERED_CHANGES, Writer};
use crate::vault::attributes::Attributes;
use crate::vault::content::ContentBuilder;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::gaps::Gaps;
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::{self, Root, TreeChange};
use crate::vault::{VaultError, unwritable};

/// Most chunk references that a draft holds before it stores their lists. They take 12 MB.
const MAX_PENDING_REFS: usize = 100_000;

/// The files of a snapshot that is being made.
#[derive(Debug, Default)]
pub struct SnapshotDraft {
    files: Root,
    /// Changes that are not in the tree yet.
    changes: Vec<TreeChange>,
    /// The chunks of the large files whose chunk lists are not stored yet, each with its index in `changes`.
    pending_lists: Vec<(usize, ContentBuilder)>,
    /// The number of chunk references in `pending_lists`.
    pending_refs: usize,
}

impl SnapshotDraft {
    /// Starts from the files of an earlier snapshot.
    #[must_use]
    pub fn based_on(parent: Option<&Snapshot>) -> Self {
        Self { files: parent.and_then(|parent| parent.files.clone()), ..Self::default() }
    }
}

fn check_attributes(key: &[u8], entry: &Entry) -> Result<(), VaultError> {
    Attributes::of(entry)
        .map(drop)
        .map_err(|source| VaultError::Entry { path: String::from_utf8_lossy(key).into(), source })
}

impl Writer {
    /// Sets or removes an entry in a draft. The last change of a key wins. Changes in key order are the cheapest.
    pub async fn set_in_draft(
        &mut self,
        draft: &mut SnapshotDraft,
        key: Bytes,
        entry: Option<Entry>,
    ) -> Result<(), SessionError> {
        if let Some(entry) = &entry {
            check_attributes(&key, entry)?;
        }
        draft.changes.push((key, entry));
        let is_full = draft.changes.len() >= MAX_BUFFERED_CHANGES || draft.pending_refs >= MAX_PENDING_REFS;
        if is_full { flush_draft(self, draft).await } else { Ok(()) }
    }

    /// Adds `entry` to a draft, with the content of `file`.
    ///
    /// A chunk list needs the ids of its chunks' stripes, and a stripe gets its id only when it is closed. To avoid
    /// many small stripes, lists are therefore deferred until the tree is written.
    pub(crate) async fn add_file_to_draft(
        &mut self,
        draft: &mut SnapshotDraft,
        key: Bytes,
        mut entry: Entry,
        file: PackedFile,
    ) -> Result<(), SessionError> {
        match file {
            PackedFile::NeedsChunkList(content) if content.pending_refs() > 0 => {
                check_attributes(&key, &entry)?;
                draft.pending_refs += content.pending_refs();
                // `set_in_draft` below pushes the entry at this index.
                let change_index = draft.changes.len();
                draft.pending_lists.push((change_index, content));
            }
            // The file is finished already or has no pending chunk references, so nothing needs to be deferred.
            file => resumable::set_content(self, &mut entry, file).await?,
        }
        self.set_in_draft(draft, key, Some(entry)).await
    }

    /// Records the gaps (the files that the backup should have but lacks) of a finished draft, whose snapshot will have
    /// this time. They are stored as attributes of the draft's first directory entry.
    pub(crate) async fn add_gaps_to_draft(
        &mut self,
        draft: &mut SnapshotDraft,
        gaps: &Gaps,
        time_ms: u64,
    ) -> Result<(), SessionError> {
        if gaps.all().is_empty() {
            return Ok(());
        }
        flush_draft(self, draft).await?;
        let mut scan = tree::Scan::new(&self.session.inner.keys, &draft.files, Bytes::new());
        while let Some((key, mut entry)) = scan.next(&self.upload).await? {
            if entry.kind == EntryKind::Dir {
                gaps.write_to(&mut entry, time_ms);
                draft.changes.push((key, Some(entry)));
                break;
            }
        }
        Ok(())
    }

    /// Saves a draft as a snapshot in the next commit. `snapshot_fields` supplies all fields but the files, and
    /// `replaced` is the key of a snapshot to replace. The draft remains usable.
    ///
    /// The result may point into a stripe that has no id yet: to read its files, list the snapshots after the commit.
    pub async fn save_snapshot(
        &mut self,
        draft: &mut SnapshotDraft,
        snapshot_fields: Snapshot,
        replaced: Option<Bytes>,
    ) -> Result<ListedSnapshot, SessionError> {
        self.save_snapshot_as(None, draft, snapshot_fields, replaced).await
    }

    /// Like `save_snapshot`, but attributes the snapshot to the guest `guest_author`, if there is one.
    pub(crate) async fn save_snapshot_as(
        &mut self,
        guest_author: Option<DeviceId>,
        draft: &mut SnapshotDraft,
        snapshot_fields: Snapshot,
        replaced: Option<Bytes>,
    ) -> Result<ListedSnapshot, SessionError> {
        flush_draft(self, draft).await?;
        // The caller may save this draft again in a later commit, and a prune in between may omit the old stripes that
        // the draft references. This flag makes each later commit ask the nodes to keep its stripes.
        self.references_old_chunks = true;
        self.insert_snapshot(guest_author, replaced, Snapshot { files: draft.files.clone(), ..snapshot_fields }).await
    }

    /// Puts `snapshot` in the place of `replaced`, and keeps the author. Fields that are too long are shortened.
    pub(crate) async fn replace_snapshot(
        &mut self,
        replaced: &ListedSnapshot,
        snapshot: Snapshot,
    ) -> Result<ListedSnapshot, SessionError> {
        self.session.require_prune_right()?;
        self.insert_snapshot(replaced.guest, Some(replaced.key.clone()), snapshot.clipped()).await
    }

    /// Inserts a snapshot, and removes the one with the key `replaced`, if given.
    pub(in crate::session) async fn insert_snapshot(
        &mut self,
        guest_author: Option<DeviceId>,
        replaced: Option<Bytes>,
        snapshot: Snapshot,
    ) -> Result<ListedSnapshot, SessionError> {
        snapshot.check().map_err(unwritable("the snapshot"))?;
        let keys = self.session.inner.keys.clone();
        let id = snapshot.id(&keys);
        let key = self.session.snapshot_list().snapshot_key(&snapshot, guest_author);
        let replaced = replaced.filter(|replaced| *replaced != key).map(|replaced| (replaced, None));
        self.change_snapshots(replaced.into_iter().chain([(key.clone(), Some(snapshot.entry()))]).collect()).await?;
        Ok(ListedSnapshot { id, guest: guest_of(&key), key, snapshot })
    }

    /// Forgets snapshots. Unknown keys are ignored.
    pub async fn forget_snapshots(&mut self, snapshots: impl IntoIterator<Item = Bytes>) -> Result<(), SessionError> {
        self.session.require_prune_right()?;
        self.change_snapshots(snapshots.into_iter().map(|key| (key, None)).collect()).await
    }

    /// Applies changes to the snapshot tree. Of several changes to one key, the first wins. Removing a guest's snapshot
    /// also adds a *tombstone*, which keeps it from being merged in again.
    pub(crate) async fn change_snapshots(&mut self, mut changes: Vec<TreeChange>) -> Result<(), SessionError> {
        let keys = self.session.inner.keys.clone();
        let is_guest = self.session.is_guest();
        if !is_guest {
            changes.extend(tombstones::changes_for(&self.upload, &keys, &self.working.snapshots, &changes).await?);
        }
        changes.sort_by(|left, right| left.0.cmp(&right.0));
        changes.dedup_by(|left, right| left.0 == right.0);
        for (_, entry) in &changes {
            if let Some(Err(source)) = entry.as_ref().map(Entry::check) {
                return Err(VaultError::Entry { path: "a snapshot".into(), source }.into());
            }
        }
        let root = tree::apply(&mut self.upload, &keys, &self.working.snapshots, changes.clone()).await?;
        // A guest remembers its uncommitted changes. Once the other devices have copied its earlier snapshots, it
        // rebuilds its tree from these changes alone (see `drop_adopted_snapshots`).
        if is_guest {
            self.guest_snapshot_changes.extend(changes);
        }
        let id = |root: &Root| root.as_ref().map(|root| root.id);
        self.needs_commit |= id(&root) != id(&self.working.snapshots);
        self.working.snapshots = root;
        Ok(())
    }
}

/// Stores a draft's pending chunk lists, and applies its buffered changes to its tree.
async fn flush_draft(writer: &mut Writer, draft: &mut SnapshotDraft) -> Result<(), SessionError> {
    let keys = writer.session.inner.keys.clone();
    let mut changes = std::mem::take(&mut draft.changes);
    draft.pending_refs = 0;
    for (position, content) in std::mem::take(&mut draft.pending_lists) {
        if let Some((_, Some(entry))) = changes.get_mut(position) {
            resumable::set_content(writer, entry, PackedFile::NeedsChunkList(content)).await?;
        }
    }
    // The sort is stable, so after reversing, `dedup_by` keeps the last change of each key.
    changes.reverse();
    changes.sort_by(|left, right| left.0.cmp(&right.0));
    changes.dedup_by(|left, right| left.0 == right.0);
    draft.files = tree::apply(&mut writer.upload, &keys, &draft.files, changes).await?;
    Ok(())
}
