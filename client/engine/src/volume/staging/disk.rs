//! The file operations of the *staging*, the folder in which a mount keeps its journal of uncommitted changes. They are
//! traits, so that tests can simulate power failures and full disks.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use potluck_sys::durable;

use crate::os::FileAt;

/// Copying up to this many bytes costs less than a second system call.
const COPY_LIMIT: usize = 32 << 10;

/// The folder that holds a staging's files.
pub(super) trait Disk: Send + Sync {
    /// Lists the files.
    fn names(&self) -> io::Result<Vec<String>>;
    /// Opens or creates a file. Returns it with its length.
    fn open(&self, name: &str) -> io::Result<(Box<dyn DiskFile>, u64)>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Preserves a file under a second name that ends in `.kept`, for manual recovery.
    fn keep(&self, name: &str) -> io::Result<()>;
    /// Makes the names of new files durable.
    fn sync(&self) -> io::Result<()>;
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>>;
    /// Replaces a small file atomically and durably.
    fn replace(&self, name: &str, contents: &[u8]) -> io::Result<()>;
    /// Returns the free bytes of the file system.
    fn free(&self) -> io::Result<u64>;
}

/// An append-only file.
pub(super) trait DiskFile: Send + Sync {
    fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes `header` and then `data` at `end`, the file's current length.
    fn append(&self, end: u64, header: &[u8], data: &[u8]) -> io::Result<()>;
    fn sync(&self) -> io::Result<()>;
}

/// A folder on the real disk, locked against other processes.
pub(super) struct LockedFolder {
    path: PathBuf,
    lock: File,
}

impl LockedFolder {
    /// Creates and locks the folder. Returns `None` if another process holds the lock.
    pub(super) fn take(path: &Path) -> io::Result<Option<Self>> {
        if !path.exists() {
            durable::make_folder(path)?;
        }
        let lock = durable::open(&path.join("lock"))?;
        match lock.try_lock() {
            Ok(()) => durable::remove_drafts(path),
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(error)) => return Err(error),
        }
        Ok(Some(Self { path: path.into(), lock }))
    }
}

impl Disk for LockedFolder {
    fn names(&self) -> io::Result<Vec<String>> {
        fs::read_dir(&self.path)?.map(|item| Ok(item?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn open(&self, name: &str) -> io::Result<(Box<dyn DiskFile>, u64)> {
        let file = durable::open(&self.path.join(name))?;
        let len = file.metadata()?.len();
        Ok((Box::new(file), len))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match fs::remove_file(self.path.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    fn keep(&self, name: &str) -> io::Result<()> {
        let file = self.path.join(name);
        let kept = self.path.join(name).with_extension("kept");
        if !kept.exists() && fs::hard_link(&file, &kept).is_err() {
            durable::replace_streaming(&kept, |copy| io::copy(&mut File::open(&file)?, copy).map(drop))?;
        }
        // The new name must be durable before the journal deletes the original.
        self.sync()
    }

    fn sync(&self) -> io::Result<()> {
        durable::sync_folder(&self.path)
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        durable::read(&self.path.join(name))
    }

    fn replace(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        durable::replace(&self.path.join(name), contents)
    }

    fn free(&self) -> io::Result<u64> {
        let (size, free) = crate::os::files::space(&self.lock)?;
        // Some file systems report no size at all.
        Ok(if size == 0 { u64::MAX } else { free })
    }
}

impl DiskFile for File {
    fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }

    fn append(&self, end: u64, header: &[u8], data: &[u8]) -> io::Result<()> {
        let written = if data.len() <= COPY_LIMIT {
            self.write_all_at(&[header, data].concat(), end)
        } else {
            self.write_all_at(header, end).and_then(|()| self.write_all_at(data, end + header.len() as u64))
        };
        // If the truncation fails too, the partial write stays, and a replay rejects it by its checksum.
        written.inspect_err(|_| _ = self.set_len(end))
    }

    fn sync(&self) -> io::Result<()> {
        durable::sync_data(self)
    }
}
