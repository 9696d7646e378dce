//! A store on several disks. Each has a *shelf*: a folder with some of the segments.
//!
//! The store's own folder lists the shelves, and keeps all other files. A segment is looked for everywhere, so a person
//! may move one while the node is stopped. While a shelf is absent the store does not open, since it could not tell
//! that from a loss.

use std::path::{Path, PathBuf};
use std::{fs, io};

use potluck_sys::{durable, os};

use super::Space;

/// In the store's folder: the absolute path of each shelf, one on a line.
pub(super) const LIST: &str = "disks";

/// The name of a shelf, and of an empty file in it that tells it from a bare mountpoint.
pub const SHELF: &str = "potluck-shards";

/// In the store's folder: segments were given up. Recovery puts a segment's name before that of this empty file.
pub(crate) const DROPPED: &str = ".dropped";

/// An empty file in a shelf, or in the store's folder: the segments there move to the other shelves.
pub(super) const EMPTYING: &str = "emptying";

/// The longest segment. So much may stay unused on each disk.
const TAIL: u64 = 256 << 20;

/// Whether a file of this name goes on a shelf. The trial stands for a segment.
pub(super) fn is_shelved(name: &str) -> bool {
    name.ends_with(".segment") || name == "trial"
}

/// The shelves of the store in this folder.
pub fn listed(store: &Path) -> io::Result<Vec<PathBuf>> {
    let bytes = durable::read(&store.join(LIST))?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&bytes).lines().filter(|line| !line.is_empty()).map(PathBuf::from).collect())
}

/// Those of them that get new segments.
pub fn in_use(store: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(listed(store)?.into_iter().filter(|shelf| !is_emptying(shelf)).collect())
}

pub fn is_emptying(folder: &Path) -> bool {
    folder.join(EMPTYING).exists()
}

/// The name and the length of each segment in a shelf, or in the store's folder.
pub(crate) fn segments_in(folder: &Path) -> io::Result<Vec<(String, u64)>> {
    let entries: Vec<_> = fs::read_dir(folder).and_then(Iterator::collect)?;
    let segment = |entry: &fs::DirEntry| {
        let name = entry.file_name().into_string().ok().filter(|name| name.ends_with(".segment"))?;
        // A running node may have removed it just now.
        Some((name, entry.metadata().map_or(0, |metadata| metadata.len())))
    };
    Ok(entries.iter().filter_map(segment).collect())
}

/// Lets the segments of these folders move to the `targets`, once the store is opened again.
pub(crate) fn begin_emptying(folders: &[PathBuf], targets: &[PathBuf]) -> io::Result<()> {
    for mark in targets.iter().filter(|target| is_emptying(target)).map(|target| target.join(EMPTYING)) {
        fs::remove_file(&mark).and_then(|()| durable::sync_name(&mark))?;
    }
    folders.iter().try_for_each(|folder| durable::replace(&folder.join(EMPTYING), &[]))
}

/// Clears a folder that is empty and no longer listed, so that it can be a shelf again.
pub(super) fn end_emptying(folder: &Path) {
    // An empty file or folder that stays does no harm.
    let _ = [EMPTYING, SHELF].map(|name| fs::remove_file(folder.join(name)));
    let _ = fs::remove_dir(folder);
}

/// The files that the store has on a shelf. [`io::ErrorKind::NotFound`] means that its disk is absent.
pub fn names(shelf: &Path) -> io::Result<Vec<String>> {
    let named = |error: io::Error| {
        let text = format!(
            "the disk with {} cannot be used ({error}): mount it, or give its shards up with 'potluck node disks --drop {}'",
            shelf.display(),
            potluck_proto::human::shell_word(shelf)
        );
        io::Error::new(error.kind(), text)
    };
    fs::metadata(shelf.join(SHELF)).map_err(named)?;
    let entries: Vec<_> = fs::read_dir(shelf).and_then(Iterator::collect).map_err(named)?;
    Ok(entries.iter().filter_map(|entry| entry.file_name().into_string().ok()).filter(|it| is_shelved(it)).collect())
}

/// The space for new segments: on the `shelves`, or without any in the `store`'s own folder.
pub fn space(store: &Path, shelves: &[PathBuf]) -> io::Result<Space> {
    let folders = shelves.iter().map(PathBuf::as_path).chain(shelves.is_empty().then_some(store));
    let disks: Vec<_> = folders.map(os::disk_space).collect::<io::Result<_>>()?;
    let tail = disks.iter().map(|disk| disk.free.min(TAIL)).max().unwrap_or(0);
    let free = tail + disks.iter().map(|disk| disk.free.saturating_sub(TAIL)).sum::<u64>();
    Ok(Space { free, total: disks.iter().map(|disk| disk.total).sum() })
}

/// Makes an empty folder for a shelf in a `folder` of another disk than `all` others. `None` if it is one of them.
pub(crate) fn prepare(folder: &Path, all: &[PathBuf]) -> io::Result<Option<PathBuf>> {
    let shelf = os::canonical(folder)?.join(SHELF);
    if all.contains(&shelf) {
        return Ok(None);
    }
    if shelf.to_str().is_none_or(|path| path.contains(char::is_control)) {
        return Err(io::Error::other("its path is not plain text"));
    }
    if let Some(twin) = all.iter().find(|other| os::is_same_disk(other, folder)) {
        return Err(io::Error::other(format!("it is the same disk as {}", twin.display())));
    }
    os::make_private_folder(&shelf)?;
    if fs::read_dir(&shelf)?.next().is_some() {
        return Err(io::Error::other(format!(
            "{} is or was in use, and may hold the last copy of a backup: name another folder",
            shelf.display()
        )));
    }
    durable::sync_folder(folder).map(|()| Some(shelf))
}

/// Lists a [prepared](prepare) shelf. The store uses it once it is opened again.
pub(crate) fn add(store: &Path, shelf: &Path) -> io::Result<()> {
    durable::replace(&shelf.join(SHELF), &[])?;
    fs::create_dir_all(store)?;
    keep(store, &[listed(store)?, vec![shelf.into()]].concat())
}

/// Takes a shelf off the list of a store that is not open. Its files stay as they are.
pub fn remove(store: &Path, shelf: &Path) -> io::Result<()> {
    if !names(shelf).is_ok_and(|names| names.is_empty()) {
        durable::replace(&store.join(DROPPED), &[])?;
    }
    keep(store, &Vec::from_iter(listed(store)?.into_iter().filter(|other| other != shelf)))
}

/// Deletes what a store has on those of its shelves that are there.
pub(crate) fn erase(store: &Path) -> io::Result<()> {
    for shelf in listed(store)? {
        let Ok(names) = names(&shelf) else { continue };
        names.iter().map(String::as_str).chain([SHELF]).try_for_each(|name| fs::remove_file(shelf.join(name)))?;
        end_emptying(&shelf);
    }
    Ok(())
}

fn keep(store: &Path, shelves: &[PathBuf]) -> io::Result<()> {
    durable::replace(
        &store.join(LIST),
        String::from_iter(shelves.iter().map(|it| format!("{}\n", it.display()))).as_bytes(),
    )
}
