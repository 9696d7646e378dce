//! Lists a vault's snapshots. They are entries of the *snapshot tree*, which each commit has beside the tree of live
//! files. That tree also holds other records, such as devices and gifts. A *key* is an entry's name in it. A guest's
//! snapshots have keys below a folder of its own.
//!
//! `drafts` creates and forgets snapshots, and `compare` checks a local file against a stored one.

mod compare;
mod drafts;

use std::collections::BTreeSet;

use bytes::Bytes;
use potluck_proto::encoding::DecodeError;
use potluck_proto::id::{DeviceId, Digest};

pub use self::drafts::SnapshotDraft;
use crate::session::history::merging::{guest_key_prefix, guest_of, tombstones};
use crate::session::{Session, SessionError, State};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::gaps::Gaps;
use crate::vault::snapshot::{Snapshot, SnapshotIdentity};
use crate::vault::tree;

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
    pub guest: Option<DeviceId>,
}

/// Entries missing from a list of snapshots or devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnreadableRecords {
    /// Entries in parts of the list that cannot be read.
    pub lost_entries: u64,
    /// Keys of entries that exist but that this program cannot decode.
    pub(crate) undecodable_keys: Vec<Bytes>,
}

/// Returns the snapshot that counts as the latest. It prefers, in this order:
///
/// 1. a backup to a snapshot of the live files,
/// 2. a trusted device,
/// 3. a time that is not in the future,
/// 4. a complete backup,
/// 5. the newest.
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
            !listed.snapshot.is_dated_in_future(now_ms),
            listed.snapshot.complete,
        )
    })
}

impl State {
    /// This state with a snapshot's files as its current files.
    #[must_use]
    pub fn at(&self, snapshot: &Snapshot) -> Self {
        let root = snapshot.files.clone();
        let (file_count, bytes) = root.as_ref().map_or((0, 0), |root| (root.count, root.size));
        let host = snapshot.host.clone();
        Self { root, file_count, bytes, host, committed_ms: snapshot.time_ms, conflicts: Vec::new(), ..self.clone() }
    }
}

/// Lists all snapshots, oldest first. Fails if a part of the snapshot tree cannot be read.
pub(in crate::session) async fn snapshots(
    session: &Session,
    state: &State,
) -> Result<Vec<ListedSnapshot>, SessionError> {
    let skips_lost_parts = false;
    let (snapshots, _) = session.snapshot_list().list_snapshots(state, skips_lost_parts).await?;
    Ok(snapshots)
}

impl SnapshotList<'_> {
    /// Like [`Session::snapshots`], but skips and reports unreadable parts of the list.
    pub(crate) async fn readable(
        self,
        state: &State,
    ) -> Result<(Vec<ListedSnapshot>, UnreadableRecords), SessionError> {
        let skips_lost_parts = true;
        self.list_snapshots(state, skips_lost_parts).await
    }

    /// Whether this device may build on a snapshot. The owner's devices trust each other's snapshots, and a guest
    /// trusts only its own.
    #[must_use]
    pub(crate) fn trusts(self, listed: &ListedSnapshot) -> bool {
        let this_guest = if self.session.is_guest() { Some(self.session.device()) } else { None };
        listed.guest == this_guest
    }

    /// Returns the files that a snapshot lacks or may hold inconsistently. If that record is missing or unreadable, the
    /// result has only their count.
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
                return Ok(Gaps::read_from(&entry, snapshot.time_ms));
            }
        }
        Ok(None)
    }

    /// Returns a hash that is equal for all entries with the same kind and content.
    pub(crate) fn content_id(self, entry: &Entry) -> Digest {
        entry.content_id(&self.session.inner.keys)
    }

    /// Lists the snapshots, oldest first. With `skips_lost_parts`, unreadable parts of the tree are counted instead of
    /// causing an error.
    async fn list_snapshots(
        self,
        state: &State,
        skips_lost_parts: bool,
    ) -> Result<(Vec<ListedSnapshot>, UnreadableRecords), SessionError> {
        let decode = |key: &Bytes, entry: &Entry| Ok(snapshot_in(entry)?.map(|snapshot| self.to_listed(key, snapshot)));
        let (mut listed, unreadable) = self.list_records(state, "", skips_lost_parts, decode).await?;
        // Key order is not time order: guests have their own folders, and a clock may have been set back.
        let now_ms = self.session.now_ms();
        listed.sort_by_key(|listed| listed.snapshot.made_ms(now_ms));
        // Erasing a path rewrites the backups that have it. If an undo then restores the originals, a backup is listed
        // in several versions with the same time. Among those, the one with the most entries counts as the newest.
        for versions in
            listed.chunk_by_mut(|one, other| one.snapshot.time_ms == other.snapshot.time_ms && one.guest == other.guest)
        {
            versions.sort_by_key(|listed| {
                (listed.snapshot.made_ms(now_ms), listed.snapshot.files.as_ref().map(|root| root.count))
            });
        }
        Ok((listed, unreadable))
    }

    fn to_listed(self, key: &Bytes, snapshot: Snapshot) -> ListedSnapshot {
        ListedSnapshot { id: snapshot.id(&self.session.inner.keys), guest: guest_of(key), key: key.clone(), snapshot }
    }

    /// Returns the identities of the readable, complete snapshots. It computes no ids, as a history search lists many
    /// states.
    pub(crate) async fn complete_snapshots(self, state: &State) -> Result<BTreeSet<SnapshotIdentity>, SessionError> {
        let decode = |_: &Bytes, entry: &Entry| {
            Ok(snapshot_in(entry)?.filter(|snapshot| snapshot.complete).map(|snapshot| snapshot.identity()))
        };
        let skips_lost_parts = true;
        let (identities, _) = self.list_records(state, "", skips_lost_parts, decode).await?;
        Ok(identities.into_iter().collect())
    }

    /// Returns the readable snapshots that are not among the `known` ones.
    pub(in crate::session) async fn snapshots_except(
        self,
        state: &State,
        known: &BTreeSet<SnapshotIdentity>,
    ) -> Result<Vec<ListedSnapshot>, SessionError> {
        let decode = |key: &Bytes, entry: &Entry| {
            let unknown = snapshot_in(entry)?.filter(|snapshot| !known.contains(&snapshot.identity()));
            Ok(unknown.map(|snapshot| self.to_listed(key, snapshot)))
        };
        let skips_lost_parts = true;
        let (snapshots, _) = self.list_records(state, "", skips_lost_parts, decode).await?;
        Ok(snapshots)
    }

    /// Decodes the snapshot tree's entries under `prefix`, and also reports those that are missing from the result.
    /// `decode` returns `None` for an entry to leave out. An unreadable part of the tree is an error, unless
    /// `skips_lost_parts` is set.
    pub(crate) async fn list_records<T>(
        self,
        state: &State,
        prefix: &'static str,
        skips_lost_parts: bool,
        decode: impl Fn(&Bytes, &Entry) -> Result<Option<T>, DecodeError>,
    ) -> Result<(Vec<T>, UnreadableRecords), SessionError> {
        let reader = self.session.reader(state);
        let mut scan = tree::Scan::new(&self.session.inner.keys, &state.snapshots, prefix.into());
        let mut records = Vec::new();
        let mut unreadable = UnreadableRecords::default();
        loop {
            match scan.next(&reader).await.map_err(SessionError::from) {
                // Jump over the markers of guests' forgotten snapshots, of which there may be thousands.
                Ok(Some((key, _))) if tombstones::is_tombstone(&key) => scan.seek(tombstones::END_KEY.into()),
                Ok(Some((key, entry))) => match decode(&key, &entry) {
                    Ok(record) => records.extend(record),
                    Err(_) => unreadable.undecodable_keys.push(key),
                },
                Ok(None) => return Ok((records, unreadable)),
                Err(error) => match scan.skip() {
                    Some(subtree) if skips_lost_parts => unreadable.lost_entries += subtree.entries,
                    _ => return Err(error),
                },
            }
        }
    }

    /// The key of a snapshot made by the guest `by`, or by the owner if that is `None`. A guest always writes to its
    /// own folder.
    pub(in crate::session) fn snapshot_key(self, snapshot: &Snapshot, by: Option<DeviceId>) -> Bytes {
        let key = snapshot.key(&self.session.inner.keys);
        let guest = if self.session.is_guest() { Some(self.session.device()) } else { by };
        match guest {
            Some(guest) => [guest_key_prefix(&guest), key].concat().into(),
            None => key,
        }
    }

    /// Whether two entries have the same kind and bytes, ignoring metadata.
    #[must_use]
    pub fn same_content(self, left: &Entry, right: &Entry) -> bool {
        left.content_id(&self.session.inner.keys) == right.content_id(&self.session.inner.keys)
    }
}

/// Decodes the snapshot in an entry, or returns `None` if the entry is of another kind.
fn snapshot_in(entry: &Entry) -> Result<Option<Snapshot>, DecodeError> {
    (entry.kind == EntryKind::Snapshot).then(|| Snapshot::from_entry(entry)).transpose()
}
