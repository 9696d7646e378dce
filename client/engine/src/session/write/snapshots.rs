//! Lists, creates and forgets snapshots. They are entries of the *snapshot tree*, which each commit has beside the tree
//! of live files.
//!
//! A new snapshot starts as a *draft*: an editable copy of the previous snapshot's tree. So unchanged files are not
//! read or stored again. A *key* is an entry's name in a tree: a file's path, or the name of a snapshot. A guest's
//! snapshots have keys below a folder of its own.

use std::collections::BTreeSet;
use std::io::Read;

use bytes::Bytes;
use potluck_proto::encoding::DecodeError;
use potluck_proto::id::{DeviceId, Digest};

use super::outcome::UploadStats;
use super::resumable;
use super::resumable::PackedFile;
use super::writer::{MAX_BUFFERED_CHANGES, PendingSource, Writer};
use crate::session::history::merging::{guest_folder, guest_of, tombstones};
use crate::session::read::holes::{SparseRead, ZerosId};
use crate::session::{Progress, Reader, Session, SessionError, State};
use crate::vault::attributes::Attributes;
use crate::vault::content::{ContentBuilder, FilePart, FileParts};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::gaps::Gaps;
use crate::vault::snapshot::{Snapshot, SnapshotIdentity};
use crate::vault::tree::{self, Root, TreeChange};
use crate::vault::{VaultError, seal, unwritable};

/// Most chunk references that a draft holds before it stores their lists. They take 12 MB.
const MAX_PENDING_REFS: usize = 100_000;

/// Reads the vault's snapshots, and decides which of them this device trusts.
#[derive(Clone, Copy)]
pub struct SnapshotList<'a> {
    pub(in crate::session) session: &'a Session,
}

impl Session {
    /// Returns the handle for listing the vault's snapshots.
    #[must_use]
    pub fn snapshot_list(&self) -> SnapshotList<'_> {
        SnapshotList { session: self }
    }
}

/// A snapshot of a vault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedSnapshot {
    /// Its id: 64 hexadecimal digits.
    pub id: String,
    /// Its key in the snapshot tree.
    pub key: Bytes,
    /// The snapshot itself.
    pub snapshot: Snapshot,
    /// The guest that made it; `None` if one of the owner's devices did.
    pub by: Option<DeviceId>,
}

/// Entries missing from a list of snapshots or devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnreadableRecords {
    /// Entries in parts of the list that cannot be read.
    pub lost: u64,
    /// Keys of entries that exist but that this program cannot decode.
    pub(crate) unreadable: Vec<Bytes>,
}

/// Returns the newest snapshot. It prefers a backup to a snapshot of the live files, then a trusted device, then a time
/// that is not in the future, then a complete backup.
#[must_use]
pub fn latest(
    listed: &[ListedSnapshot],
    is_trusted: impl Fn(&ListedSnapshot) -> bool,
    now_ms: u64,
) -> Option<&ListedSnapshot> {
    // Among equals, `max_by_key` returns the last, and `listed` is sorted by time.
    listed.iter().max_by_key(|listed| {
        (
            !listed.snapshot.is_of_live_files(),
            is_trusted(listed),
            !listed.snapshot.is_ahead(now_ms),
            listed.snapshot.complete,
        )
    })
}

impl State {
    /// This state with a snapshot's files as its current files.
    #[must_use]
    pub fn at(&self, snapshot: &Snapshot) -> Self {
        let root = snapshot.files.clone();
        let (files, bytes) = root.as_ref().map_or((0, 0), |root| (root.count, root.size));
        let host = snapshot.host.clone();
        Self { root, files, bytes, host, committed_ms: snapshot.time_ms, conflicts: Vec::new(), ..self.clone() }
    }
}

/// Lists all snapshots, oldest first. Fails if a part of the snapshot tree cannot be read.
pub(in crate::session) async fn snapshots(
    session: &Session,
    state: &State,
) -> Result<Vec<ListedSnapshot>, SessionError> {
    Ok(session.snapshot_list().list_snapshots(state, false).await?.0)
}

impl SnapshotList<'_> {
    /// Like [`Session::snapshots`], but skips and reports unreadable parts of the list.
    pub(crate) async fn readable(
        self,
        state: &State,
    ) -> Result<(Vec<ListedSnapshot>, UnreadableRecords), SessionError> {
        self.list_snapshots(state, true).await
    }

    /// Whether this device may build on a snapshot. The owner's devices trust each other's snapshots, and a guest
    /// trusts only its own.
    #[must_use]
    pub(crate) fn trusts(self, listed: &ListedSnapshot) -> bool {
        listed.by == self.session.is_guest().then(|| self.session.device())
    }

    /// Returns the files that a snapshot lacks or may hold inconsistently. If that record is unreadable, the gaps have
    /// no paths.
    pub async fn gaps(self, state: &State, snapshot: &Snapshot) -> Gaps {
        let recorded = self.recorded_gaps(state, snapshot).await;
        recorded.ok().flatten().unwrap_or_else(|| Gaps::from_count(snapshot.left_out))
    }

    /// Reads the record of a snapshot's gaps, which is stored in the entry of its first directory.
    pub(crate) async fn recorded_gaps(self, state: &State, snapshot: &Snapshot) -> Result<Option<Gaps>, SessionError> {
        let reader = self.session.reader(&state.at(snapshot));
        let mut scan = reader.scan(Bytes::new());
        while let Some((_, entry)) = scan.next().await? {
            if entry.kind == EntryKind::Dir {
                return Ok(Gaps::of(&entry, snapshot.time_ms));
            }
        }
        Ok(None)
    }

    /// Returns a hash that is equal for all entries with the same kind and content.
    pub(crate) fn content_id(self, entry: &Entry) -> Digest {
        entry.content_id(&self.session.inner.keys)
    }

    /// Lists the snapshots, oldest first. With `skip`, unreadable parts of the tree are counted instead of causing an
    /// error.
    async fn list_snapshots(
        self,
        state: &State,
        skip: bool,
    ) -> Result<(Vec<ListedSnapshot>, UnreadableRecords), SessionError> {
        let read = |key: &Bytes, entry: &Entry| Ok(snapshot_in(entry)?.map(|snapshot| self.listed(key, snapshot)));
        let (mut listed, unlisted) = self.list_records(state, "", skip, read).await?;
        // Key order is not time order: guests have their own folders, and a clock may have been set back.
        let now_ms = self.session.now_ms();
        listed.sort_by_key(|listed| listed.snapshot.made_ms(now_ms));
        // After an undone erase, a backup is listed in several versions with the same time. Among those, the one with
        // the most entries counts as the newest.
        for versions in
            listed.chunk_by_mut(|one, other| one.snapshot.time_ms == other.snapshot.time_ms && one.by == other.by)
        {
            versions.sort_by_key(|listed| {
                (listed.snapshot.made_ms(now_ms), listed.snapshot.files.as_ref().map(|root| root.count))
            });
        }
        Ok((listed, unlisted))
    }

    fn listed(self, key: &Bytes, snapshot: Snapshot) -> ListedSnapshot {
        ListedSnapshot { id: snapshot.id(&self.session.inner.keys), by: guest_of(key), key: key.clone(), snapshot }
    }

    /// Returns the identities of the readable, complete snapshots. It computes no ids, as a history search lists many
    /// states.
    pub(crate) async fn complete_snapshots(self, state: &State) -> Result<BTreeSet<SnapshotIdentity>, SessionError> {
        let read = |_: &Bytes, entry: &Entry| Ok(snapshot_in(entry)?.filter(|it| it.complete).map(|it| it.identity()));
        Ok(self.list_records(state, "", true, read).await?.0.into_iter().collect())
    }

    /// Returns the readable snapshots that are not among the `known` ones.
    pub(in crate::session) async fn snapshots_except(
        self,
        state: &State,
        known: &BTreeSet<SnapshotIdentity>,
    ) -> Result<Vec<ListedSnapshot>, SessionError> {
        let read = |key: &Bytes, entry: &Entry| {
            Ok(snapshot_in(entry)?.filter(|it| !known.contains(&it.identity())).map(|it| self.listed(key, it)))
        };
        Ok(self.list_records(state, "", true, read).await?.0)
    }

    /// Decodes the snapshot tree's entries under `prefix` with `read`. Skips the entries that it rejects and, with
    /// `skip`, unreadable parts of the tree.
    pub(crate) async fn list_records<T>(
        self,
        state: &State,
        prefix: &'static str,
        skip: bool,
        read: impl Fn(&Bytes, &Entry) -> Result<Option<T>, DecodeError>,
    ) -> Result<(Vec<T>, UnreadableRecords), SessionError> {
        let reader = self.session.reader(state);
        let mut scan = tree::Scan::new(&self.session.inner.keys, &state.snapshots, prefix.into());
        let mut records = Vec::new();
        let mut unlisted = UnreadableRecords::default();
        loop {
            match scan.next(&reader).await.map_err(SessionError::from) {
                // Jump over the markers of guests' forgotten snapshots, of which there may be thousands.
                Ok(Some((key, _))) if tombstones::is_tombstone(&key) => scan.seek(tombstones::END_KEY.into()),
                Ok(Some((key, entry))) => match read(&key, &entry) {
                    Ok(record) => records.extend(record),
                    Err(_) => unlisted.unreadable.push(key),
                },
                Ok(None) => return Ok((records, unlisted)),
                Err(error) => unlisted.lost += scan.skip().filter(|_| skip).ok_or(error)?.entries,
            }
        }
    }

    /// The key of a snapshot made by the guest `by`, or by the owner. A guest always writes to its own folder.
    pub(in crate::session) fn snapshot_key(self, snapshot: &Snapshot, by: Option<DeviceId>) -> Bytes {
        let key = snapshot.key(&self.session.inner.keys);
        match if self.session.is_guest() { Some(self.session.device()) } else { by } {
            Some(guest) => [guest_folder(&guest), key].concat().into(),
            None => key,
        }
    }

    /// Whether two entries have the same kind and bytes, ignoring metadata.
    #[must_use]
    pub fn same_content(self, left: &Entry, right: &Entry) -> bool {
        left.content_id(&self.session.inner.keys) == right.content_id(&self.session.inner.keys)
    }
}

fn snapshot_in(entry: &Entry) -> Result<Option<Snapshot>, DecodeError> {
    (entry.kind == EntryKind::Snapshot).then(|| Snapshot::of(entry)).transpose()
}

impl Reader {
    /// Whether a local file has exactly an entry's bytes. Compares chunk hashes and fetches no file data.
    pub(crate) async fn matches(&self, entry: &Entry, mut file: impl SparseRead) -> Result<bool, SessionError> {
        let keys = self.keys();
        let mut pieces = FileParts::whole(entry);
        let mut buffer = Vec::new();
        let zeros = ZerosId::default();
        while let Some(piece) = pieces.next(self, keys).await? {
            if zeros.matches(keys, &piece) && file.skip_zeros(piece.size(), 1).map_err(SessionError::Source)? == 1 {
                continue;
            }
            buffer.resize(piece.size(), 0);
            match file.read_exact(&mut buffer) {
                Ok(()) => {}
                Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(false),
                Err(error) => return Err(SessionError::Source(error)),
            }
            let same = match piece {
                FilePart::Inline(bytes) => bytes == buffer,
                FilePart::Chunk { chunk, .. } => seal::chunk_id(keys, &buffer) == chunk.id,
            };
            if !same {
                return Ok(false);
            }
        }
        Ok(file.read(&mut [0]).map_err(SessionError::Source)? == 0)
    }
}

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
    /// Uploads a file from [`Writer::prepare`] and returns its entry without adding it to a tree. Known chunks of the
    /// `old` version are not uploaded again.
    pub async fn upload_prepared<R: Read + Send + 'static>(
        &mut self,
        source: PendingSource<R>,
        old: Option<&Entry>,
        progress: &Progress,
    ) -> Result<(Entry, UploadStats), SessionError> {
        let source = source.ready().await?;
        self.upload.upload_file(source, old, progress).await
    }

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
    /// A chunk list needs the ids of its chunks' stripes, so storing it closes the open stripe. Lists are therefore
    /// deferred until the tree is written.
    pub(crate) async fn add_file_to_draft(
        &mut self,
        draft: &mut SnapshotDraft,
        key: Bytes,
        mut entry: Entry,
        file: PackedFile,
    ) -> Result<(), SessionError> {
        match file {
            PackedFile::Chunks(content) if content.pending_refs() > 0 => {
                check_attributes(&key, &entry)?;
                draft.pending_refs += content.pending_refs();
                draft.pending_lists.push((draft.changes.len(), content));
            }
            file => resumable::set_content(self, &mut entry, file).await?,
        }
        self.set_in_draft(draft, key, Some(entry)).await
    }

    /// Records the gaps of a finished draft, whose snapshot will have this time.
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

    /// Saves a draft as a snapshot in the next commit. `description` supplies all fields but the files, and `former` is
    /// the key of a snapshot to replace. The draft remains usable.
    ///
    /// The result may point into a stripe that has no id yet: to read its files, list the snapshots after the commit.
    pub async fn save_snapshot(
        &mut self,
        draft: &mut SnapshotDraft,
        description: Snapshot,
        former: Option<Bytes>,
    ) -> Result<ListedSnapshot, SessionError> {
        self.save_snapshot_as(None, draft, description, former).await
    }

    /// Saves a draft as a snapshot that is attributed to the guest `by`.
    pub(crate) async fn save_snapshot_as(
        &mut self,
        by: Option<DeviceId>,
        draft: &mut SnapshotDraft,
        description: Snapshot,
        former: Option<Bytes>,
    ) -> Result<ListedSnapshot, SessionError> {
        flush_draft(self, draft).await?;
        // The draft stays in use, so each later commit must protect its old stripes from a concurrent prune.
        self.references_old_chunks = true;
        self.insert_snapshot(by, former, Snapshot { files: draft.files.clone(), ..description }).await
    }

    /// Replaces the snapshot `former`, keeping its author.
    pub(crate) async fn replace_snapshot(
        &mut self,
        former: &ListedSnapshot,
        snapshot: Snapshot,
    ) -> Result<ListedSnapshot, SessionError> {
        self.session.may_remove()?;
        self.insert_snapshot(former.by, Some(former.key.clone()), snapshot.clipped()).await
    }

    /// Inserts a snapshot, replacing `former` if given. `by` is the guest that made it.
    pub(in crate::session) async fn insert_snapshot(
        &mut self,
        by: Option<DeviceId>,
        former: Option<Bytes>,
        snapshot: Snapshot,
    ) -> Result<ListedSnapshot, SessionError> {
        snapshot.check().map_err(unwritable("the snapshot"))?;
        let keys = self.session.inner.keys.clone();
        let id = snapshot.id(&keys);
        let key = self.session.snapshot_list().snapshot_key(&snapshot, by);
        let former = former.filter(|former| *former != key).map(|former| (former, None));
        self.change_snapshots(former.into_iter().chain([(key.clone(), Some(snapshot.entry()))]).collect()).await?;
        Ok(ListedSnapshot { id, by: guest_of(&key), key, snapshot })
    }

    /// Forgets snapshots. Unknown keys are ignored.
    pub async fn forget_snapshots(&mut self, snapshots: impl IntoIterator<Item = Bytes>) -> Result<(), SessionError> {
        self.session.may_remove()?;
        self.change_snapshots(snapshots.into_iter().map(|key| (key, None)).collect()).await
    }

    /// Applies changes to the snapshot tree. Removing a guest's snapshot also adds a *tombstone*, which keeps it from
    /// being merged in again.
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
        if is_guest {
            self.uncommitted.extend(changes);
        }
        let id = |root: &Root| root.as_ref().map(|root| root.id);
        self.dirty |= id(&root) != id(&self.working.snapshots);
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
            resumable::set_content(writer, entry, PackedFile::Chunks(content)).await?;
        }
    }
    // The sort is stable, so after reversing, `dedup_by` keeps the last change of each key.
    changes.reverse();
    changes.sort_by(|left, right| left.0.cmp(&right.0));
    changes.dedup_by(|left, right| left.0 == right.0);
    draft.files = tree::apply(&mut writer.upload, &keys, &draft.files, changes).await?;
    Ok(())
}
