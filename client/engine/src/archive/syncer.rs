//! Syncs restored files and folders to disk in batches, because one sync per file would dominate a restore's time.
//!
//! A small batch is synced file by file, in parallel. A large one syncs the whole file system, where that is possible.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;

use potluck_sys::durable;

use crate::os::metadata::lstat;
use crate::os::{FileIdentity, files, simulated};

/// Up to this many files per disk are synced individually. Syncing a whole disk also waits for other programs' writes.
const MAX_SINGLE_SYNCS: usize = 8;

/// The maximum number of open files in one batch. A service on macOS may have 256, and two batches exist at a time.
pub(super) const MAX_OPEN_HANDLES: usize = 48;

/// The maximum number of threads that sync files. A file system combines concurrent syncs into one commit.
const MAX_THREADS: usize = 8;

/// The part of a batch that lies on one file system.
#[derive(Default)]
struct UnsyncedDisk {
    /// The oldest comes first. A sync through it reports all write errors since it was opened.
    handles: Vec<File>,
    /// The whole file system will be synced, so further handles are not kept.
    syncs_whole_disk: bool,
}

/// A batch of files and folders that may not be durable yet.
#[derive(Default)]
pub(crate) struct Syncer {
    /// By file system.
    disks: BTreeMap<u64, UnsyncedDisk>,
}

impl Syncer {
    /// Adds a file that has been written completely.
    pub(super) fn add(&mut self, file: File) -> io::Result<()> {
        let disk = self.disks.entry(files::disk_of(&file)?).or_default();
        disk.syncs_whole_disk =
            disk.syncs_whole_disk || (disk.handles.len() == MAX_SINGLE_SYNCS && files::can_sync_disk(&file));
        if !disk.syncs_whole_disk {
            disk.handles.push(file);
        }
        Ok(())
    }

    /// Adds a file or a folder by its path, after syncing the batch if it is full. A path that is locked, or that this
    /// user may not open, is skipped.
    pub(crate) fn add_path(&mut self, path: &Path) -> io::Result<()> {
        if self.is_full() {
            self.sync()?;
        }
        match files::open_to_sync(if path.as_os_str().is_empty() { Path::new(".") } else { path }) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied || potluck_sys::os::is_in_use(&error) => Ok(()),
            opened => self.add(opened?),
        }
    }

    /// Syncs the batch, and the folders above `path` on the same disk, which may be new too.
    pub(super) fn sync_with_ancestors(mut self, path: &Path) -> io::Result<()> {
        let disk = |path: &Path| lstat(path).map(|it| it.dev()).ok();
        let path = std::path::absolute(path)?;
        let own_disk = disk(&path);
        for folder in path.ancestors().skip(1).take_while(|folder| disk(folder) == own_disk) {
            self.add_path(folder)?;
        }
        self.sync()
    }

    pub(super) fn is_full(&self) -> bool {
        self.disks.values().map(|disk| disk.handles.len()).sum::<usize>() >= MAX_OPEN_HANDLES
    }

    /// Makes everything that was added durable. After an error, none of it can be relied on.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        let disks = std::mem::take(&mut self.disks);
        // A simulation has only one thread, and cannot cut the power of the real disk that has its local files.
        if simulated::is_on() { Ok(()) } else { disks.values().try_for_each(UnsyncedDisk::sync) }
    }
}

impl UnsyncedDisk {
    fn sync(&self) -> io::Result<()> {
        let Some((first, others)) = self.handles.split_first() else { return Ok(()) };
        if self.syncs_whole_disk {
            files::sync_disk(first)?;
        } else if !others.is_empty() {
            flush_all(others)?;
        }
        // This also empties the drive's own cache, which the calls above need not do.
        unless_unsupported(durable::sync_all(first))
    }
}

fn flush_all(handles: &[File]) -> io::Result<()> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for group in handles.chunks(handles.len().div_ceil(MAX_THREADS)) {
            let flush = move || group.iter().map(files::flush).try_for_each(unless_unsupported);
            threads.push(std::thread::Builder::new().spawn_scoped(scope, flush)?);
        }
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| io::Error::other("a sync has panicked"))?)
    })
}

/// Ignores the error of a network share that does not support syncs. Nothing better is possible there.
fn unless_unsupported(synced: io::Result<()>) -> io::Result<()> {
    synced.or_else(|error| if files::has_no_sync(&error) { Ok(()) } else { Err(error) })
}
