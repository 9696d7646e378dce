//! Spreads a store over several disks. Each additional disk has a *data directory* with some of the *segments*, the
//! files of the store's log.
//!
//! The store's own folder lists the data directories, and keeps all other files. A segment is looked up in all of them,
//! so an operator may move one while the node is stopped. The store refuses to open while a data directory is absent,
//! since it could not distinguish that from data loss.
//!
//! Once there are data directories, the store's own folder takes new segments only if a marker says so. That lets an
//! operator keep shards off the system disk.
//!
//! A directory is *draining* while its segments move to the others. It is *dropped* if the operator gives it up, with
//! whatever segments it still has.

use std::path::{Path, PathBuf};
use std::{fs, io};

use potluck_sys::{durable, os};

use super::StoreSpace;

/// The file in the store's folder that lists the absolute path of each data directory, one per line.
pub(super) const LIST_FILE: &str = "disks";

/// The name of a data directory, and of a marker file in it that distinguishes it from an empty mountpoint.
pub const DATA_DIR_NAME: &str = "potluck-shards";

/// A marker file in the store's folder: a disk with segments was dropped. Recovery renames it after the next segment,
/// as in `0000000000000007.segment.dropped`, to remember at which point in the log records were lost.
pub(crate) const DROPPED_MARKER: &str = ".dropped";

/// A marker file in a data directory or the store's folder: the segments there must move to the other directories.
pub(super) const DRAINING_MARKER: &str = "emptying";

/// A marker file in the store's folder: that folder takes new segments although there are data directories.
pub(super) const IN_USE_MARKER: &str = "in-use";

/// The longest segment, in bytes. This much space may stay unused on each disk.
const MAX_SEGMENT_BYTES: u64 = 256 << 20;

/// Returns whether a file of this name belongs in a data directory: a segment, or `trial`, the temporary file with
/// which the log tests whether it can create one.
pub(super) fn belongs_in_data_dir(name: &str) -> bool {
    name.ends_with(".segment") || name == "trial"
}

/// Returns the data directories of the store in this folder.
pub fn listed(store: &Path) -> io::Result<Vec<PathBuf>> {
    let bytes = durable::read(&store.join(LIST_FILE))?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&bytes).lines().filter(|line| !line.is_empty()).map(PathBuf::from).collect())
}

/// Returns the folders that receive new segments: the data directories that are not draining, and the store's own
/// folder if it is marked as in use, or if there is no other.
pub fn writable(store: &Path) -> io::Result<Vec<PathBuf>> {
    let mut folders = Vec::from_iter(listed(store)?.into_iter().filter(|dir| !is_draining(dir)));
    if folders.is_empty() || store.join(IN_USE_MARKER).try_exists()? {
        folders.push(store.into());
    }
    Ok(folders)
}

/// Returns whether the store writes to its own folder today. A store that was never opened does not.
pub(crate) fn is_own_folder_in_use(store: &Path) -> io::Result<bool> {
    if !store.is_dir() || is_draining(store) {
        return Ok(false);
    }
    let is_only_folder = writable(store)? == [store];
    Ok(store.join(IN_USE_MARKER).try_exists()? || (is_only_folder && !segments_in(store)?.is_empty()))
}

/// Makes the store's own folder take new segments beside the data directories.
pub(crate) fn keep_using_own_folder(store: &Path) -> io::Result<()> {
    durable::replace(&store.join(IN_USE_MARKER), &[])
}

/// Undoes `keep_using_own_folder`.
pub(crate) fn stop_using_own_folder(store: &Path) -> io::Result<()> {
    remove_marker(&store.join(IN_USE_MARKER))
}

/// Removes a marker file durably, if it exists.
fn remove_marker(marker: &Path) -> io::Result<()> {
    if marker.try_exists()? {
        fs::remove_file(marker)?;
        durable::sync_name(marker)?;
    }
    Ok(())
}

/// Returns whether the segments of this folder are being moved elsewhere.
pub fn is_draining(folder: &Path) -> bool {
    folder.join(DRAINING_MARKER).exists()
}

/// Returns the name and the length of each segment in a data directory, or in the store's folder.
pub fn segments_in(folder: &Path) -> io::Result<Vec<(String, u64)>> {
    let entries: Vec<_> = fs::read_dir(folder).and_then(Iterator::collect)?;
    let segment = |entry: &fs::DirEntry| {
        let name = entry.file_name().into_string().ok().filter(|name| name.ends_with(".segment"))?;
        // A running node may have removed it just now.
        Some((name, entry.metadata().map_or(0, |metadata| metadata.len())))
    };
    Ok(entries.iter().filter_map(segment).collect())
}

/// Marks `folders` as draining, so that their segments move to the `targets` once the store is opened again. Removes
/// that mark from the targets.
pub(crate) fn begin_draining(folders: &[PathBuf], targets: &[PathBuf]) -> io::Result<()> {
    for target in targets {
        remove_marker(&target.join(DRAINING_MARKER))?;
    }
    for folder in folders {
        remove_marker(&folder.join(IN_USE_MARKER))?;
        durable::replace(&folder.join(DRAINING_MARKER), &[])?;
    }
    Ok(())
}

/// Removes the markers from a folder that is empty and no longer listed, so that it can be used again.
pub(super) fn end_draining(folder: &Path) {
    // An empty file or folder that stays does no harm.
    let _ = [DRAINING_MARKER, DATA_DIR_NAME].map(|name| fs::remove_file(folder.join(name)));
    let _ = fs::remove_dir(folder);
}

/// Returns the store's files in a data directory. `NotFound` means that its disk is absent.
pub fn file_names(dir: &Path) -> io::Result<Vec<String>> {
    let explain = |error: io::Error| {
        let text = format!(
            "the disk with {} cannot be used ({error}): mount it, or give its shards up with 'potluck node disks --drop {}'",
            dir.display(),
            potluck_proto::human::shell_word(dir)
        );
        io::Error::new(error.kind(), text)
    };
    fs::metadata(dir.join(DATA_DIR_NAME)).map_err(explain)?;
    let entries: Vec<_> = fs::read_dir(dir).and_then(Iterator::collect).map_err(explain)?;
    Ok(entries
        .iter()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|entry| belongs_in_data_dir(entry))
        .collect())
}

/// Returns the space for new segments: in `dirs`, or if there are none, in the folder `store`.
pub fn space(store: &Path, dirs: &[PathBuf]) -> io::Result<StoreSpace> {
    let folders = if dirs.is_empty() { vec![store] } else { dirs.iter().map(PathBuf::as_path).collect() };
    let disks: Vec<_> = folders.into_iter().map(os::disk_space).collect::<io::Result<_>>()?;
    // A segment cannot span disks, so up to a segment's length may stay unused on each. Count that remainder as free on
    // only one disk. With segments of 256 MiB, two disks with 1000 MiB each give 1744 MiB, and a single one gives 1000.
    let largest_remainder = disks.iter().map(|disk| disk.free.min(MAX_SEGMENT_BYTES)).max().unwrap_or(0);
    let free = largest_remainder + disks.iter().map(|disk| disk.free.saturating_sub(MAX_SEGMENT_BYTES)).sum::<u64>();
    Ok(StoreSpace { free, total: disks.iter().map(|disk| disk.total).sum() })
}

/// Creates an empty data directory in `folder`, which must be on a different disk than each of `existing_dirs`.
/// Returns `None` if it is already one of them.
pub(crate) fn prepare(folder: &Path, existing_dirs: &[PathBuf]) -> io::Result<Option<PathBuf>> {
    let dir = os::canonical(folder)?.join(DATA_DIR_NAME);
    if existing_dirs.contains(&dir) {
        return Ok(None);
    }
    if dir.to_str().is_none_or(|path| path.contains(char::is_control)) {
        return Err(io::Error::other("its path is not plain text"));
    }
    if let Some(other_dir) = existing_dirs.iter().find(|other| os::is_same_disk(other, folder)) {
        return Err(io::Error::other(format!("it is the same disk as {}", other_dir.display())));
    }
    os::make_private_folder(&dir)?;
    if fs::read_dir(&dir)?.next().is_some() {
        return Err(io::Error::other(format!(
            "{} is or was in use, and may hold the last copy of a backup: name another folder",
            dir.display()
        )));
    }
    durable::sync_folder(folder).map(|()| Some(dir))
}

/// Lists a data directory that `prepare` has created. The store uses it once it is opened again.
pub(crate) fn add(store: &Path, dir: &Path) -> io::Result<()> {
    durable::replace(&dir.join(DATA_DIR_NAME), &[])?;
    fs::create_dir_all(store)?;
    write_list(store, &[listed(store)?, vec![dir.into()]].concat())
}

/// Removes a data directory from the list. Its files stay. If it may still have segments, recovery counts them as lost.
pub fn remove(store: &Path, dir: &Path) -> io::Result<()> {
    if !file_names(dir).is_ok_and(|names| names.is_empty()) {
        durable::replace(&store.join(DROPPED_MARKER), &[])?;
    }
    write_list(store, &Vec::from_iter(listed(store)?.into_iter().filter(|other| other != dir)))
}

/// Deletes the store's files from all data directories that are present.
pub(crate) fn erase(store: &Path) -> io::Result<()> {
    for dir in listed(store)? {
        let Ok(names) = file_names(&dir) else { continue };
        names.iter().map(String::as_str).chain([DATA_DIR_NAME]).try_for_each(|name| fs::remove_file(dir.join(name)))?;
        end_draining(&dir);
    }
    Ok(())
}

fn write_list(store: &Path, dirs: &[PathBuf]) -> io::Result<()> {
    durable::replace(
        &store.join(LIST_FILE),
        String::from_iter(dirs.iter().map(|entry| format!("{}\n", entry.display()))).as_bytes(),
    )
}
