//! Gets written files and folders onto their disks, many at a time.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;

use potluck_sys::durable;

use crate::os::metadata::lstat;
use crate::os::{FileIdentity, files, simulated};

/// Up to so many files are synced one by one. Syncing their whole disk would wait for other programs' writes too.
const FEW: usize = 8;

/// Most open files in one batch. A service on macOS may have 256, and two batches exist at a time.
pub(super) const HANDLES: usize = 48;

/// Most threads that sync single files. A file system puts syncs that overlap into one commit.
const THREADS: usize = 8;

#[derive(Default)]
struct UnsyncedDisk {
    /// The oldest comes first. It learns of all write errors since it was opened.
    handles: Vec<File>,
    /// The whole file system will be synced, so further handles are not kept.
    is_whole: bool,
}

/// Files and folders that may not be on their disks yet.
#[derive(Default)]
pub(crate) struct Syncer {
    disks: BTreeMap<u64, UnsyncedDisk>,
}

impl Syncer {
    /// Adds a file that is written to its end.
    pub(super) fn add(&mut self, file: File) -> io::Result<()> {
        let disk = self.disks.entry(files::disk_of(&file)?).or_default();
        disk.is_whole = disk.is_whole || (disk.handles.len() == FEW && files::can_sync_disk(&file));
        if !disk.is_whole {
            disk.handles.push(file);
        }
        Ok(())
    }

    /// Adds a file or the names in a folder, and syncs if the batch is full. What may not be opened cannot be synced.
    pub(crate) fn add_path(&mut self, path: &Path) -> io::Result<()> {
        if self.is_full() {
            self.sync()?;
        }
        match files::open_to_sync(if path.as_os_str().is_empty() { Path::new(".") } else { path }) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied || potluck_sys::os::is_in_use(&error) => Ok(()),
            opened => self.add(opened?),
        }
    }

    /// Syncs all that was added, and the folders above `path` on its disk. These may be new too.
    pub(super) fn sync_way_to(mut self, path: &Path) -> io::Result<()> {
        let disk = |path: &Path| lstat(path).map(|it| it.dev()).ok();
        let path = std::path::absolute(path)?;
        let own_disk = disk(&path);
        for folder in path.ancestors().skip(1).take_while(|folder| disk(folder) == own_disk) {
            self.add_path(folder)?;
        }
        self.sync()
    }

    pub(super) fn is_full(&self) -> bool {
        self.disks.values().map(|disk| disk.handles.len()).sum::<usize>() >= HANDLES
    }

    /// Returns once all that was added will outlast a power cut. After an error, none of it can be relied on.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        let disks = std::mem::take(&mut self.disks);
        // A simulated machine has only one thread, and its local files are real ones that no simulation can cut.
        if simulated::is_on() { Ok(()) } else { disks.values().try_for_each(UnsyncedDisk::sync) }
    }
}

impl UnsyncedDisk {
    fn sync(&self) -> io::Result<()> {
        let Some((first, others)) = self.handles.split_first() else { return Ok(()) };
        if self.is_whole {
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
        for some in handles.chunks(handles.len().div_ceil(THREADS)) {
            let flush = move || some.iter().map(files::flush).try_for_each(unless_unsupported);
            threads.push(std::thread::Builder::new().spawn_scoped(scope, flush)?);
        }
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| io::Error::other("a sync has panicked"))?)
    })
}

/// Some shares have no sync, at least for folders. They keep their data as well as they can without it.
fn unless_unsupported(synced: io::Result<()>) -> io::Result<()> {
    synced.or_else(|error| if files::has_no_sync(&error) { Ok(()) } else { Err(error) })
}
