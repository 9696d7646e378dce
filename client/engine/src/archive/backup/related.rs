//! Looks files up in *related* snapshots: this computer's snapshots of other, overlapping sets of paths.
//!
//! A backup starts from its *parent*, the last snapshot of the same paths. It reuses the contents of unchanged files
//! from the related snapshots too. For a file that it cannot read, it takes the last version from a related snapshot if
//! that is newer than the parent. A *key* is a path as a snapshot's tree stores it.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::moves::MoveSource;
use super::parent::{has_same_source, was_mount_point};
use super::stat::attributes_if_unchanged;
use crate::archive::walk::{WalkEntry, key_of};
use crate::local::disks;
use crate::session::{ListedSnapshot, Reader, Session, State};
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
    others: Vec<RelatedSnapshot>,
    /// This computer's last complete snapshot, whatever its paths. A disk may have had another mount point then.
    last: Option<Reader>,
    /// The snapshots that are searched for moved files: the parent, and `last` if that is a different one.
    move_sources: Vec<MoveSource>,
}

#[derive(Clone)]
struct RelatedSnapshot {
    tree: Root,
    reader: Reader,
    /// It is complete, and newer than the parent.
    outranks_parent: bool,
    /// Set for a snapshot of the computer that this one has replaced. It is used only for the folder with this key.
    only_for: Option<Vec<u8>>,
}

impl RelatedSnapshots {
    /// Selects the newest snapshot of each set of paths, among those made since this backup last completed. `snapshots`
    /// must be sorted by time, and `header` is the new snapshot's metadata.
    pub(super) fn select(
        session: &Session,
        state: &State,
        snapshots: &[ListedSnapshot],
        header: &Snapshot,
        parent: &Snapshot,
    ) -> Self {
        let overlaps = |path: &Bytes| header.paths.iter().any(|own| is_within(own, path) || is_within(path, own));
        let mut lists = BTreeSet::new();
        let now_ms = session.now_ms();
        let related = snapshots
            .iter()
            .rev()
            .filter(|listed| session.snapshot_list().trusts(listed))
            .map(|listed| &listed.snapshot)
            .take_while(|other| !(other.complete && has_same_source(other, header) && !other.is_ahead(now_ms)))
            .filter(|other| {
                !has_same_source(other, header)
                    && other.device.map_or(other.host == header.host, |device| device == session.device())
            })
            .filter(|other| lists.insert((&other.paths, other.complete)) && other.paths.iter().any(overlaps));
        let other = |other: &Snapshot| RelatedSnapshot {
            tree: other.files.clone(),
            reader: session.reader(&state.at(other)).with_catalog(),
            outranks_parent: other.complete && other.made_ms(now_ms) > parent.made_ms(now_ms),
            only_for: None,
        };
        // After a recovery, only the old computer's snapshot has the folders whose disks were not connected here yet.
        let inherited = disks::known_disks(session.folder()).0.into_iter().filter_map(|(folder, disk)| {
            let listed = snapshots.iter().find(|listed| Some(&listed.id) == disk.predecessor_snapshot.as_ref())?;
            Some(RelatedSnapshot {
                outranks_parent: false,
                only_for: Some(key_of(&folder, true)),
                ..other(&listed.snapshot)
            })
        });
        let is_own_backup = |it: &Snapshot| it.complete && it.is_of_same_computer(header) && !it.is_of_live_files();
        let last =
            snapshots.iter().rfind(|listed| session.snapshot_list().trusts(listed) && is_own_backup(&listed.snapshot));
        let searched = [parent].into_iter().chain(last.map(|last| &last.snapshot).filter(|last| *last != parent));
        let source = |it: &Snapshot| MoveSource::new(other(it).reader, it.made_ms(now_ms).saturating_add(it.took_ms));
        Self {
            move_sources: searched.filter(|snapshot| snapshot.files.is_some()).map(source).collect(),
            others: related.take(MAX_RELATED_SNAPSHOTS).map(other).chain(inherited).collect(),
            last: last.map(|last| other(&last.snapshot).reader),
        }
    }

    pub(super) fn last(&self) -> Option<&Reader> {
        self.last.as_ref()
    }

    /// Returns the entry that a moved file probably had, judging by its metadata, and the reader of that snapshot.
    pub(super) async fn find_moved(&mut self, found: &WalkEntry, now_ms: u64) -> Option<(Reader, Entry)> {
        for source in &mut self.move_sources {
            if let Some(entry) = source.find_former_entry(found, now_ms).await {
                return Some((source.reader.clone(), entry));
            }
        }
        None
    }

    /// Returns the roots of the related snapshots' trees.
    pub(super) fn trees(&self) -> impl Iterator<Item = Root> {
        self.others.iter().map(|other| other.tree.clone())
    }

    /// Finds an entry that has the file's current content, judging by its metadata. A snapshot that cannot be read is
    /// dropped from the list.
    pub(super) async fn find_unchanged(&mut self, found: &WalkEntry) -> Option<Entry> {
        for (number, RelatedSnapshot { reader, .. }) in
            self.others.iter().enumerate().filter(|(_, it)| it.only_for.is_none())
        {
            match reader.get(&found.key).await {
                Ok(Some(entry)) if attributes_if_unchanged(&entry, found).is_some() => return Some(entry),
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(%error, "another snapshot cannot be read: its files are read from the disk");
                    self.others.remove(number);
                    break;
                }
            }
        }
        None
    }

    /// Returns the snapshots whose version of a path takes priority over the parent's, the newest first. Unless the
    /// path `is_in_parent`, older and incomplete snapshots count too.
    pub(super) fn preferred_readers(&self, key: &[u8], is_in_parent: bool) -> Vec<&Reader> {
        let all = self.others.iter().filter(|other| other.only_for.as_ref().is_none_or(|folder| folder == key));
        all.filter(|other| other.outranks_parent || !is_in_parent).map(|other| &other.reader).collect()
    }

    /// Returns the first of the `preferred_readers` that has this key, with its entry.
    pub(super) async fn newest(&self, key: &[u8], is_in_parent: bool) -> Option<(&Reader, Entry)> {
        for reader in self.preferred_readers(key, is_in_parent) {
            if let Ok(Some(entry)) = reader.get(key).await {
                return Some((reader, entry));
            }
        }
        None
    }

    /// Returns the non-empty mount points below a folder, in the newest related snapshot that has the folder.
    pub(super) async fn mount_points(&self, folder: &[u8]) -> Vec<Bytes> {
        let Some((reader, _)) = self.newest(folder, false).await else { return Vec::new() };
        let mut scan = reader.scan(Bytes::copy_from_slice(folder));
        let mut last = None::<Bytes>;
        let mut all = Vec::new();
        while let Ok(Some((key, entry))) = scan.next().await {
            // A mount point is not empty if the entry after it lies inside it.
            all.extend(last.filter(|above| key.starts_with(above)));
            last = was_mount_point(&entry).then_some(key);
        }
        all
    }

    /// Returns whether a folder has files in the newest related snapshot that has it. With `must_be_mount_point`, the
    /// folder must also have been a mount point.
    pub(super) async fn had_files(&self, folder: &[u8], is_in_parent: bool, must_be_mount_point: bool) -> bool {
        let newest =
            self.newest(folder, is_in_parent).await.filter(|(_, entry)| !must_be_mount_point || was_mount_point(entry));
        let Some(Ok(mut listing)) = newest.map(|(reader, _)| reader.list(folder)) else { return false };
        matches!(listing.next().await, Ok(Some(_)))
    }
}
