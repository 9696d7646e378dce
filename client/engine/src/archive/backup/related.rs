//! Snapshots of this machine with another list of paths, which may have some of the same files.
//!
//! A new snapshot takes the contents of unchanged files from them, and the last version of what it cannot read.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::moves::MoveSource;
use super::parent::{is_alike, was_mounted};
use super::stat::if_unchanged;
use crate::archive::walk::{Found, key_of};
use crate::local::disks;
use crate::session::{ListedSnapshot, Reader, Session, State};
use crate::vault::entry::Entry;
use crate::vault::path::is_within;
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::Root;

/// Most snapshots in which a file is looked up.
const MOST: usize = 8;

#[derive(Default)]
pub(super) struct Related {
    /// Newest first.
    others: Vec<Other>,
    /// This machine's last complete snapshot, whatever its paths. A disk may have had another mount point then.
    last: Option<Reader>,
    /// The parent, and that last snapshot if it is another.
    move_sources: Vec<MoveSource>,
}

#[derive(Clone)]
struct Other {
    tree: Root,
    reader: Reader,
    /// It is complete, and newer than the parent.
    outranks_parent: bool,
    /// It is a predecessor's, and stands in only for the folder with this key.
    only_for: Option<Vec<u8>>,
}

impl Related {
    /// Picks the newest snapshot per list of paths, among those made since this backup last completed.
    pub(super) fn of(
        session: &Session,
        state: &State,
        kept: &[ListedSnapshot],
        header: &Snapshot,
        parent: &Snapshot,
    ) -> Self {
        let overlaps = |path: &Bytes| header.paths.iter().any(|own| is_within(own, path) || is_within(path, own));
        let mut lists = BTreeSet::new();
        let now_ms = session.now_ms();
        let related = kept
            .iter()
            .rev()
            .filter(|kept| session.snapshot_list().trusts(kept))
            .map(|kept| &kept.snapshot)
            .take_while(|other| !(other.complete && is_alike(other, header) && !other.is_ahead(now_ms)))
            .filter(|other| {
                !is_alike(other, header)
                    && other.device.map_or(other.host == header.host, |device| device == session.device())
            })
            .filter(|other| lists.insert((&other.paths, other.complete)) && other.paths.iter().any(overlaps));
        let other = |other: &Snapshot| Other {
            tree: other.files.clone(),
            reader: session.reader(&state.at(other)).with_catalog(),
            outranks_parent: other.complete && other.made_ms(now_ms) > parent.made_ms(now_ms),
            only_for: None,
        };
        let inherited = disks::known_disks(session.folder()).0.into_iter().filter_map(|(folder, disk)| {
            let listed = kept.iter().find(|kept| Some(&kept.id) == disk.stand_in.as_ref())?;
            Some(Other { outranks_parent: false, only_for: Some(key_of(&folder, true)), ..other(&listed.snapshot) })
        });
        let is_own_backup = |it: &Snapshot| it.complete && it.is_of_same_machine(header) && !it.is_of_present_files();
        let last = kept.iter().rfind(|kept| session.snapshot_list().trusts(kept) && is_own_backup(&kept.snapshot));
        let searched = [parent].into_iter().chain(last.map(|last| &last.snapshot).filter(|last| *last != parent));
        let source = |it: &Snapshot| MoveSource::new(other(it).reader, it.made_ms(now_ms).saturating_add(it.took_ms));
        Self {
            move_sources: searched.filter(|snapshot| snapshot.files.is_some()).map(source).collect(),
            others: related.take(MOST).map(other).chain(inherited).collect(),
            last: last.map(|last| other(&last.snapshot).reader),
        }
    }

    pub(super) fn last(&self) -> Option<&Reader> {
        self.last.as_ref()
    }

    /// The entry that a file had before it was moved, if its metadata fits one, with the reader of that snapshot.
    pub(super) async fn before_move(&mut self, found: &Found, now_ms: u64) -> Option<(Reader, Entry)> {
        for source in &mut self.move_sources {
            if let Some(entry) = source.former_entry(found, now_ms).await {
                return Some((source.reader.clone(), entry));
            }
        }
        None
    }

    pub(super) fn trees(&self) -> impl Iterator<Item = Root> {
        self.others.iter().map(|other| other.tree.clone())
    }

    /// Finds an entry that has the file's current content.
    pub(super) async fn entry(&mut self, found: &Found) -> Option<Entry> {
        for (number, Other { reader, .. }) in self.others.iter().enumerate().filter(|(_, it)| it.only_for.is_none()) {
            match reader.get(&found.key).await {
                Ok(Some(entry)) if if_unchanged(&entry, found).is_some() => return Some(entry),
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

    /// The snapshots whose version of a path counts before the parent's.
    pub(super) fn standing_in(&self, key: &[u8], is_in_parent: bool) -> Vec<&Reader> {
        let all = self.others.iter().filter(|other| other.only_for.as_ref().is_none_or(|folder| folder == key));
        all.filter(|other| other.outranks_parent || !is_in_parent).map(|other| &other.reader).collect()
    }

    /// The first of them that has a key, with its entry.
    pub(super) async fn newest(&self, key: &[u8], is_in_parent: bool) -> Option<(&Reader, Entry)> {
        for reader in self.standing_in(key, is_in_parent) {
            if let Ok(Some(entry)) = reader.get(key).await {
                return Some((reader, entry));
            }
        }
        None
    }

    /// The mount points with files below a folder, in the newest snapshot that has the folder.
    pub(super) async fn mount_points(&self, folder: &[u8]) -> Vec<Bytes> {
        let Some((reader, _)) = self.newest(folder, false).await else { return Vec::new() };
        let mut scan = reader.scan(Bytes::copy_from_slice(folder));
        let mut last = None::<Bytes>;
        let mut all = Vec::new();
        while let Ok(Some((key, entry))) = scan.next().await {
            all.extend(last.filter(|above| key.starts_with(above)));
            last = was_mounted(&entry).then_some(key);
        }
        all
    }

    /// Whether the first of them that has a folder has files in it. With `on_a_disk`, it must be a mount point too.
    pub(super) async fn had_files(&self, folder: &[u8], is_in_parent: bool, on_a_disk: bool) -> bool {
        let newest = self.newest(folder, is_in_parent).await.filter(|(_, entry)| !on_a_disk || was_mounted(entry));
        let Some(Ok(mut listing)) = newest.map(|(reader, _)| reader.list(folder)) else { return false };
        matches!(listing.next().await, Ok(Some(_)))
    }
}
