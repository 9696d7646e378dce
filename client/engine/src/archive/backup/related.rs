//! Looks files up in *related* snapshots: this computer's snapshots of other, overlapping sets of paths.
//!
//! For example, `/data` is backed up nightly, and `/data/user/Photos` was backed up by hand this afternoon. Tonight's
//! backup starts from its *parent*, the last snapshot of `/data`. But it need not read the photos that the afternoon's
//! snapshot already has. And if it cannot read a photo, it keeps that snapshot's version, which is the newer one.
//!
//! This file also finds the former entries of moved files. And it finds the folders that were mount points, so that the
//! backup can detect a disk that is not mounted now. After a recovery, the snapshots of the replaced computer count as
//! related too. A *key* is a path as a snapshot's tree stores it.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::moves::MoveSource;
use super::parent::has_same_source;
use super::parent_scan::{MountPointScan, was_mount_point};
use super::stat::attributes_if_unchanged;
use crate::archive::walk::{WalkEntry, key_of};
use crate::local::disks;
use crate::session::maintenance::losses;
use crate::session::{ListedSnapshot, Reader, Session, State, Writer};
use crate::vault::entry::Entry;
use crate::vault::path::is_within;
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::Root;

/// The maximum number of related snapshots in which a file is looked up.
const MAX_RELATED_SNAPSHOTS: usize = 8;

/// The snapshots that a backup consults besides its parent.
#[derive(Default)]
pub(super) struct RelatedSnapshots {
    /// Newest first.
    related: Vec<RelatedSnapshot>,
    /// This computer's last complete snapshot, whatever its paths. A disk may have had another mount point then.
    last_own_backup: Option<Reader>,
    /// The snapshots that are searched for moved files: the parent, and `last_own_backup` if that is a different one.
    move_sources: Vec<MoveSource>,
}

#[derive(Clone)]
struct RelatedSnapshot {
    snapshot: Snapshot,
    reader: Reader,
    /// It is complete and newer than the parent, so its version of a file is preferred to the parent's.
    outranks_parent: bool,
    /// Set for a snapshot of the computer that this one has replaced. It is used only for the folder with this key.
    inherited_for_folder: Option<Vec<u8>>,
}

/// Returns the related snapshots, newest first: the newest complete and the newest incomplete one of each set of paths
/// that overlaps the new snapshot's. The search goes back only to the last complete snapshot of the same paths.
fn find_overlapping<'s>(
    session: &Session,
    snapshots: &'s [ListedSnapshot],
    new_snapshot: &Snapshot,
    now_ms: u64,
) -> Vec<&'s Snapshot> {
    let overlaps =
        |path: &Bytes| new_snapshot.paths.iter().any(|new_path| is_within(new_path, path) || is_within(path, new_path));
    let mut seen_path_sets = BTreeSet::new();
    let mut overlapping = Vec::new();
    // A guest's snapshots are not trusted by the owner's devices, and the other way round.
    for listed in snapshots.iter().rev().filter(|listed| session.snapshot_list().trusts(listed)) {
        let snapshot = &listed.snapshot;
        let has_same_paths_and_computer = has_same_source(snapshot, new_snapshot);
        // A snapshot that is dated in the future was made with a wrong clock, and may not be the last.
        let is_last_complete_run =
            has_same_paths_and_computer && snapshot.complete && !snapshot.is_dated_in_future(now_ms);
        if is_last_complete_run || overlapping.len() == MAX_RELATED_SNAPSHOTS {
            break;
        }
        // A snapshot that was made under an overridden host name has no device, so its name decides.
        let is_of_this_device =
            snapshot.device.map_or(snapshot.host == new_snapshot.host, |device| device == session.device());
        if has_same_paths_and_computer || !is_of_this_device {
            continue;
        }
        let is_newest_of_its_paths = seen_path_sets.insert((&snapshot.paths, snapshot.complete));
        if is_newest_of_its_paths && snapshot.paths.iter().any(overlaps) {
            overlapping.push(snapshot);
        }
    }
    overlapping
}

/// Returns the snapshots of the computer that this one has replaced. After a recovery, only they have the folders whose
/// disks were not connected here yet.
fn find_inherited(session: &Session, state: &State, snapshots: &[ListedSnapshot]) -> Vec<RelatedSnapshot> {
    let disks_by_folder = disks::known_disks(session.folder()).0;
    let mut inherited = Vec::new();
    for (folder, disk) in disks_by_folder {
        let Some(listed) = snapshots.iter().find(|listed| Some(&listed.id) == disk.predecessor_snapshot.as_ref())
        else {
            continue;
        };
        let is_folder = true;
        inherited.push(RelatedSnapshot {
            snapshot: listed.snapshot.clone(),
            reader: open_reader(session, state, &listed.snapshot),
            outranks_parent: false,
            inherited_for_folder: Some(key_of(&folder, is_folder)),
        });
    }
    inherited
}

/// Returns this computer's last complete backup, whatever its paths.
fn find_last_own_backup<'s>(
    session: &Session,
    snapshots: &'s [ListedSnapshot],
    new_snapshot: &Snapshot,
) -> Option<&'s Snapshot> {
    let is_own_backup = |snapshot: &Snapshot| {
        snapshot.complete && snapshot.is_of_same_computer(new_snapshot) && !snapshot.is_of_live_files()
    };
    let listed =
        snapshots.iter().rfind(|listed| session.snapshot_list().trusts(listed) && is_own_backup(&listed.snapshot))?;
    Some(&listed.snapshot)
}

fn open_reader(session: &Session, state: &State, snapshot: &Snapshot) -> Reader {
    session.reader(&state.at(snapshot)).with_catalog()
}

/// Opens a copy of a snapshot without its lost parts. If no such copy can be made, the reader finds nothing.
pub(super) async fn open_readable_part(session: &Session, writer: &mut Writer, snapshot: &Snapshot) -> Reader {
    let readable_part = match losses::without_unreadable_parts(writer, snapshot).await {
        Ok((readable_part, _)) => readable_part,
        Err(error) => {
            tracing::warn!(%error, "an earlier snapshot cannot be read: the backup does without it");
            Snapshot::default()
        }
    };
    open_reader(session, writer.base(), &readable_part)
}

/// Returns whether a folder has any entry in the snapshot that `reader` reads.
async fn has_entries(reader: &Reader, folder: &[u8]) -> bool {
    let Ok(mut listing) = reader.list(folder) else { return false };
    matches!(listing.next().await, Ok(Some(_)))
}

impl RelatedSnapshots {
    /// Selects the snapshots that the backup of `new_snapshot` consults. `snapshots` must be sorted by time.
    pub(super) fn select(
        session: &Session,
        state: &State,
        snapshots: &[ListedSnapshot],
        new_snapshot: &Snapshot,
        parent: &Snapshot,
    ) -> Self {
        let now_ms = session.now_ms();
        let mut related = Vec::new();
        for snapshot in find_overlapping(session, snapshots, new_snapshot, now_ms) {
            related.push(RelatedSnapshot {
                snapshot: snapshot.clone(),
                reader: open_reader(session, state, snapshot),
                outranks_parent: snapshot.complete && snapshot.made_ms(now_ms) > parent.made_ms(now_ms),
                inherited_for_folder: None,
            });
        }
        related.extend(find_inherited(session, state, snapshots));

        let last_backup = find_last_own_backup(session, snapshots, new_snapshot);
        let mut move_sources = Vec::new();
        for snapshot in [parent].into_iter().chain(last_backup.filter(|backup| *backup != parent)) {
            if snapshot.files.is_some() {
                let ended_ms = snapshot.made_ms(now_ms).saturating_add(snapshot.took_ms);
                move_sources.push(MoveSource::new(open_reader(session, state, snapshot), ended_ms));
            }
        }
        Self { related, move_sources, last_own_backup: last_backup.map(|backup| open_reader(session, state, backup)) }
    }

    /// Hides the lost parts of the related snapshots, so that no lookup in them fails the backup. This traverses each
    /// of them. The search for moved files needs no such care, because it ignores errors.
    pub(super) async fn drop_lost_parts(&mut self, session: &Session, writer: &mut Writer) {
        for related in &mut self.related {
            related.reader = open_readable_part(session, writer, &related.snapshot).await;
        }
    }

    pub(super) fn last_own_backup(&self) -> Option<&Reader> {
        self.last_own_backup.as_ref()
    }

    /// Returns the entry that a moved file probably had at its old path, judging by its metadata, and the reader of
    /// that snapshot.
    pub(super) async fn find_moved(&mut self, file: &WalkEntry, now_ms: u64) -> Option<(Reader, Entry)> {
        for source in &mut self.move_sources {
            if let Some(entry) = source.find_former_entry(file, now_ms).await {
                return Some((source.reader.clone(), entry));
            }
        }
        None
    }

    /// Returns the roots of the related snapshots' trees.
    pub(super) fn trees(&self) -> impl Iterator<Item = Root> {
        self.related.iter().map(|related| related.snapshot.files.clone())
    }

    /// Finds an entry that has the file's current content, judging by its metadata. A snapshot that cannot be read is
    /// dropped from the list.
    pub(super) async fn find_unchanged(&mut self, file: &WalkEntry) -> Option<Entry> {
        for (index, snapshot) in self.related.iter().enumerate() {
            let is_of_replaced_computer = snapshot.inherited_for_folder.is_some();
            if is_of_replaced_computer {
                continue;
            }
            match snapshot.reader.get(&file.key).await {
                Ok(Some(entry)) if attributes_if_unchanged(&entry, file).is_some() => return Some(entry),
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(%error, "another snapshot cannot be read: its files are read from the disk");
                    self.related.remove(index);
                    break;
                }
            }
        }
        None
    }

    /// Returns the snapshots whose version of a path is to be used instead of the parent's, the newest first. If the
    /// parent has the path, these are the complete snapshots that are newer than the parent. Otherwise any will do.
    pub(super) fn preferred_readers(&self, key: &[u8], is_in_parent: bool) -> Vec<&Reader> {
        let is_preferred = |snapshot: &&RelatedSnapshot| {
            let applies_to_key = snapshot.inherited_for_folder.as_ref().is_none_or(|folder| folder == key);
            applies_to_key && (snapshot.outranks_parent || !is_in_parent)
        };
        self.related.iter().filter(is_preferred).map(|snapshot| &snapshot.reader).collect()
    }

    /// Returns the first of the `preferred_readers` that has this key, with its entry.
    pub(super) async fn preferred_version(&self, key: &[u8], is_in_parent: bool) -> Option<(&Reader, Entry)> {
        for reader in self.preferred_readers(key, is_in_parent) {
            if let Ok(Some(entry)) = reader.get(key).await {
                return Some((reader, entry));
            }
        }
        None
    }

    /// Returns the newest version of a path that the parent lacks, with the reader of its snapshot.
    pub(super) async fn newest_version(&self, key: &[u8]) -> Option<(&Reader, Entry)> {
        let is_in_parent = false;
        self.preferred_version(key, is_in_parent).await
    }

    /// Returns the non-empty mount points below a folder, in the newest related snapshot that has the folder.
    pub(super) async fn mount_points(&self, folder: &[u8]) -> Vec<Bytes> {
        let Some((reader, _)) = self.newest_version(folder).await else { return Vec::new() };
        let mut scan = MountPointScan::new(reader, Bytes::copy_from_slice(folder));
        let mut mount_points = Vec::new();
        while let Ok(Some(mount_point)) = scan.next_nonempty().await {
            mount_points.push(mount_point);
        }
        mount_points
    }

    /// Returns whether the preferred version of a folder has files.
    pub(super) async fn had_files(&self, folder: &[u8], is_in_parent: bool) -> bool {
        let Some((reader, _)) = self.preferred_version(folder, is_in_parent).await else { return false };
        has_entries(reader, folder).await
    }

    /// Returns whether the preferred version of a folder is a mount point with files.
    pub(super) async fn had_mounted_files(&self, folder: &[u8], is_in_parent: bool) -> bool {
        let Some((reader, entry)) = self.preferred_version(folder, is_in_parent).await else { return false };
        was_mount_point(&entry) && has_entries(reader, folder).await
    }
}
