//! Lookups, listings and reads in one state of the vault, on behalf of FUSE requests.
//!
//! It returns the kernel's error codes but never talks to the kernel. The caller sets deadlines.

use std::collections::{HashMap, VecDeque};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use fuser::{Errno, FileAttr, FileHandle, FileType, INodeNo};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::inodes::{Attributes, Inode, Inodes, Owner};
use crate::cluster::ReadError;
use crate::session::{FileReader, Reader, SessionError, is_loss};
use crate::vault::entry::{Entry, TARGET_LIMIT};
use crate::vault::path::{self, PathError};

/// Read-ahead for sequential reads, in bytes.
const AHEAD: usize = 1 << 20;

/// Most open files with a read-ahead buffer, which bounds memory.
const WINDOWS: usize = 32;

/// Most directory entries per reply.
const PAGE: usize = 128;

/// Shortest interval between reloads of the state.
const RENEWAL: Duration = Duration::from_secs(60);

/// Longest name that the kernel accepts, in bytes. A longer one would fail its whole directory's listing.
const NAME_LIMIT: usize = 1024;

/// Placeholder for an entry with no inode yet. The kernel looks the name up if it needs the number.
const UNKNOWN: INodeNo = INodeNo(0xffff_ffff);

/// Open files or directories, by handle.
struct Handles<T> {
    open: HashMap<u64, Arc<T>>,
    next: u64,
}

impl<T> Handles<T> {
    fn new() -> Self {
        Self { open: HashMap::new(), next: 1 }
    }

    fn add(&mut self, item: T) -> FileHandle {
        let number = self.next;
        self.next += 1;
        self.open.insert(number, Arc::new(item));
        FileHandle(number)
    }
}

pub(super) struct OpenFile {
    key: Bytes,
    file: Mutex<FileReader>,
    window: tokio::sync::Mutex<Window>,
}

/// A file's read-ahead buffer, and the offset of the next expected read.
#[derive(Default)]
struct Window {
    start: u64,
    bytes: Bytes,
    expected: u64,
    permit: Option<OwnedSemaphorePermit>,
}

impl Window {
    /// The requested bytes, if all are buffered.
    fn cut(&self, offset: u64, end: u64) -> Option<Bytes> {
        let from = usize::try_from(offset.checked_sub(self.start)?).ok()?;
        let to = usize::try_from(end.checked_sub(self.start)?).ok()?;
        (from <= to && to <= self.bytes.len()).then(|| self.bytes.slice(from..to))
    }
}

/// An open directory, with its recently returned offsets and the key to resume from at each.
pub(super) struct OpenDir {
    key: Bytes,
    told: Mutex<VecDeque<(u64, Bytes)>>,
    /// An unreadable part was skipped, so the listing ends with an error.
    lacks: AtomicBool,
}

/// A directory entry.
pub(super) struct Line {
    /// The position after it.
    pub(super) offset: u64,
    pub(super) name: Bytes,
    pub(super) kind: FileType,
    /// Its key, the key to resume from, and its attributes; `None` for `.` and `..`.
    listed: Option<(Bytes, Bytes, Attributes)>,
    ino: INodeNo,
}

/// One state of a vault, with its inodes and open handles.
pub(super) struct Tree {
    reader: Mutex<Reader>,
    /// When the state was last reloaded.
    renewed: tokio::sync::Mutex<Option<Instant>>,
    /// Read errors for the user. They are dropped while the channel is full.
    failures: mpsc::Sender<String>,
    owner: Owner,
    inodes: Mutex<Inodes>,
    files: Mutex<Handles<OpenFile>>,
    dirs: Mutex<Handles<OpenDir>>,
    windows: Arc<Semaphore>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether the name is valid in a file system.
fn showable(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && name.len() <= NAME_LIMIT && !name.contains(&0)
}

/// The first key after a listed key and all its contents.
fn after(key: &[u8]) -> Bytes {
    if key.ends_with(b"/") { path::after_prefix(key).unwrap_or_default() } else { [key, b"\0"].concat().into() }
}

impl Tree {
    pub(super) fn new(reader: Reader, owner: Owner, failures: mpsc::Sender<String>) -> Self {
        Self {
            reader: Mutex::new(reader),
            renewed: tokio::sync::Mutex::default(),
            failures,
            owner,
            inodes: Mutex::new(Inodes::new()),
            files: Mutex::new(Handles::new()),
            dirs: Mutex::new(Handles::new()),
            windows: Arc::new(Semaphore::new(WINDOWS)),
        }
    }

    fn inode(&self, ino: INodeNo) -> Result<Inode, Errno> {
        lock(&self.inodes).get(ino).cloned().ok_or(Errno::ESTALE)
    }

    fn reader(&self) -> Reader {
        lock(&self.reader).clone()
    }

    /// Maps an error to an errno, and reports the details to the user.
    fn errno(&self, error: SessionError) -> Errno {
        match error {
            SessionError::Path(PathError::TooLong(_)) => Errno::ENAMETOOLONG,
            // The tree has no such key.
            SessionError::Path(_) => Errno::ENOENT,
            error => {
                self.fail(error.to_string());
                Errno::EIO
            }
        }
    }

    /// Reports a read error to the user.
    pub(super) fn fail(&self, why: String) {
        tracing::warn!(why, "a request of the mount failed");
        let _ = self.failures.try_send(why);
    }

    /// Reloads the state if a prune may have caused this error. Returns whether to retry.
    async fn renews(&self, error: &SessionError) -> bool {
        if !matches!(error, SessionError::Read(ReadError::NotFound { .. } | ReadError::Unreadable { .. })) {
            return false;
        }
        let mut renewed = self.renewed.lock().await;
        if renewed.is_some_and(|last| last.elapsed() < RENEWAL) {
            // Another request has just done so.
            return true;
        }
        *renewed = Some(Instant::now());
        match self.reader().renewed().await {
            Ok(Some(reader)) => {
                *lock(&self.reader) = reader;
                true
            }
            Ok(None) => {
                self.fail("the vault has changed and was pruned since it was mounted: mount it again".into());
                false
            }
            Err(_) => false,
        }
    }

    async fn entry(&self, key: &[u8]) -> Result<Entry, Errno> {
        let entry = match self.reader().get(key).await {
            Err(error) if self.renews(&error).await => self.reader().get(key).await,
            entry => entry,
        };
        entry.map_err(|error| self.errno(error))?.ok_or(Errno::ENOENT)
    }

    async fn fetch(&self, file: &OpenFile, offset: u64, len: usize) -> Result<Bytes, Errno> {
        let reader = lock(&file.file).clone();
        let bytes = match reader.read_at(offset, len).await {
            Err(error) if self.renews(&error).await => {
                let anew = self.reader().open(self.entry(&file.key).await?);
                *lock(&file.file) = anew.clone();
                anew.read_at(offset, len).await
            }
            bytes => bytes,
        };
        bytes.map_err(|error| self.errno(error))
    }

    pub(super) fn stat(&self, ino: INodeNo) -> Result<FileAttr, Errno> {
        Ok(self.inode(ino)?.attributes.to_stat(ino, self.owner))
    }

    pub(super) fn forget(&self, ino: INodeNo, times: u64) {
        lock(&self.inodes).forget(ino, times);
    }

    /// Looks a name up in a directory and increments its lookup count.
    pub(super) async fn find(&self, parent: INodeNo, name: &OsStr) -> Result<FileAttr, Errno> {
        let inode = self.inode(parent)?;
        if inode.attributes.kind != FileType::Directory {
            return Err(Errno::ENOTDIR);
        }
        let path = [&inode.key, name.as_bytes()].concat();
        let found = match self.reader().lookup(&path).await {
            Err(error) if self.renews(&error).await => self.reader().lookup(&path).await,
            found => found,
        };
        let found = match found {
            Err(error) if is_loss(&error) => self.folder_with_remains(&path).await.map(Some).ok_or(error),
            found => found,
        };
        let (key, entry) = found.map_err(|error| self.errno(error))?.ok_or(Errno::ENOENT)?;
        let attributes = Attributes::of(&entry).ok_or(Errno::ENOENT)?;
        let ino = lock(&self.inodes).remember(&key, attributes);
        Ok(attributes.to_stat(ino, self.owner))
    }

    /// A stand-in for a folder whose own entry is unreadable, if any of its contents is readable.
    async fn folder_with_remains(&self, path: &[u8]) -> Option<(Bytes, Entry)> {
        let (reader, key) = (self.reader(), path::dir_of(path));
        let mut scan = reader.scan(key.clone());
        loop {
            match scan.next().await {
                Ok(found) => return found.map(|_| (key, Entry::dir())),
                Err(_) => _ = scan.skip()?,
            }
        }
    }

    pub(super) async fn link_target(&self, ino: INodeNo) -> Result<Bytes, Errno> {
        self.fetch(&self.opened(ino).await?, 0, TARGET_LIMIT).await
    }

    async fn opened(&self, ino: INodeNo) -> Result<OpenFile, Errno> {
        let key = self.inode(ino)?.key;
        let file = Mutex::new(self.reader().open(self.entry(&key).await?));
        Ok(OpenFile { key, file, window: tokio::sync::Mutex::default() })
    }

    pub(super) async fn open_file(&self, ino: INodeNo) -> Result<FileHandle, Errno> {
        let file = self.opened(ino).await?;
        Ok(lock(&self.files).add(file))
    }

    pub(super) fn file(&self, handle: FileHandle) -> Result<Arc<OpenFile>, Errno> {
        lock(&self.files).open.get(&handle.0).cloned().ok_or(Errno::EBADF)
    }

    pub(super) fn close_file(&self, handle: FileHandle) {
        lock(&self.files).open.remove(&handle.0);
    }

    pub(super) async fn read(&self, file: &OpenFile, offset: u64, len: usize) -> Result<Bytes, Errno> {
        let size = lock(&file.file).size();
        let end = offset.saturating_add(len as u64).min(size);
        if offset >= end {
            return Ok(Bytes::new());
        }
        let mut window = file.window.lock().await;
        if let Some(bytes) = window.cut(offset, end) {
            window.expected = window.expected.max(end);
            if end == size {
                *window = Window { expected: end, ..Window::default() };
            }
            return Ok(bytes);
        }
        // The kernel requests adjacent ranges concurrently, in any order. Many programs read only a file's start.
        let next = window.expected..=window.expected.saturating_add(AHEAD as u64);
        let reads_on = window.expected > 0 && next.contains(&offset);
        window.expected = end;
        if reads_on && window.permit.is_none() {
            window.permit = self.windows.clone().try_acquire_owned().ok();
        }
        if !reads_on || window.permit.is_none() {
            *window = Window { expected: end, ..Window::default() };
            drop(window);
            return self.fetch(file, offset, len).await;
        }
        // Keep the lock, so that the next read waits and finds its bytes buffered.
        let bytes = self.fetch(file, offset, len.max(AHEAD)).await?;
        window.start = offset;
        window.bytes = bytes;
        window.cut(offset, end).ok_or(Errno::EIO)
    }

    pub(super) fn open_dir(&self, ino: INodeNo) -> Result<FileHandle, Errno> {
        let inode = self.inode(ino)?;
        if inode.attributes.kind != FileType::Directory {
            return Err(Errno::ENOTDIR);
        }
        Ok(lock(&self.dirs).add(OpenDir { key: inode.key, told: Mutex::default(), lacks: false.into() }))
    }

    pub(super) fn dir(&self, handle: FileHandle) -> Result<Arc<OpenDir>, Errno> {
        lock(&self.dirs).open.get(&handle.0).cloned().ok_or(Errno::EBADF)
    }

    pub(super) fn close_dir(&self, handle: FileHandle) {
        lock(&self.dirs).open.remove(&handle.0);
    }

    /// One page of entries after `offset`; empty at the end. If a part is lost, the listing returns all other entries
    /// and then fails, so that no program mistakes it for complete.
    pub(super) async fn lines(&self, dir: &OpenDir, offset: u64) -> Result<Vec<Line>, Errno> {
        if offset == 0 {
            dir.lacks.store(false, Ordering::Relaxed);
        }
        let lines = match self.page(dir, offset, false).await {
            Err(error) if self.renews(&error).await || is_loss(&error) => self.page(dir, offset, true).await,
            lines => lines,
        };
        let lines = lines.map_err(|error| self.errno(error))?;
        if lines.is_empty() && dir.lacks.load(Ordering::Relaxed) { Err(Errno::EIO) } else { Ok(lines) }
    }

    /// With `skip`, continues past lost parts.
    async fn page(&self, dir: &OpenDir, offset: u64, skip: bool) -> Result<Vec<Line>, SessionError> {
        let mut lines = Vec::new();
        if offset < FIRST_LISTED {
            lines.extend(self.dots(dir).into_iter().skip(offset as usize));
        }
        let wanted = offset.max(FIRST_LISTED);
        // Seeking further back restarts the listing.
        let told = lock(&dir.told).iter().find(|told| told.0 == wanted).cloned();
        let (mut at, from) = told.unwrap_or_else(|| (FIRST_LISTED, dir.key.clone()));
        let reader = self.reader();
        let mut listing = reader.list_from(&dir.key, from)?;
        while lines.len() < PAGE {
            let listed = match listing.next().await {
                Ok(Some(listed)) => listed,
                Ok(None) => break,
                Err(error) if skip && is_loss(&error) && listing.skip().is_some() => {
                    dir.lacks.store(true, Ordering::Relaxed);
                    self.fail(error.to_string());
                    continue;
                }
                Err(error) => return Err(error),
            };
            let entry = listed.entry.unwrap_or_else(Entry::dir);
            let name = path::name(&listed.key);
            let Some(attributes) = Attributes::of(&entry).filter(|_| showable(name)) else { continue };
            at += 1;
            if at > wanted {
                let (name, next) = (listed.key.slice_ref(name), after(&listed.key));
                let ino = lock(&self.inodes).number(&listed.key).unwrap_or(UNKNOWN);
                let listed = Some((listed.key, next, attributes));
                lines.push(Line { offset: at, name, kind: attributes.kind, listed, ino });
            }
        }
        Ok(lines)
    }

    fn dots(&self, dir: &OpenDir) -> [Line; 2] {
        let inodes = lock(&self.inodes);
        let line = |offset, name, key: &[u8]| Line {
            offset,
            name: Bytes::from_static(name),
            kind: FileType::Directory,
            listed: None,
            ino: inodes.number(key).unwrap_or(UNKNOWN),
        };
        [line(1, b".", &dir.key), line(FIRST_LISTED, b"..", path::parent(&dir.key))]
    }

    /// Records an entry as returned. The next request resumes after it, or after a recent one.
    pub(super) fn passed(&self, dir: &OpenDir, line: &Line) {
        if let Some((_, next, _)) = &line.listed {
            let mut told = lock(&dir.told);
            told.push_back((line.offset, next.clone()));
            if told.len() > 2 * PAGE {
                told.pop_front();
            }
        }
    }

    /// An entry's attributes. Increments its lookup count, except for `.` and `..`.
    pub(super) fn stat_line(&self, line: &Line) -> Result<FileAttr, Errno> {
        match &line.listed {
            Some((key, _, attributes)) => {
                let ino = lock(&self.inodes).remember(key, *attributes);
                Ok(attributes.to_stat(ino, self.owner))
            }
            None => self.stat(INodeNo::ROOT).map(|root| FileAttr { ino: line.ino, ..root }),
        }
    }
}

impl Line {
    /// The inode number, or [`UNKNOWN`].
    pub(super) fn number(&self) -> INodeNo {
        self.ino
    }

    /// Whether the kernel counts this entry as a lookup.
    pub(super) fn is_counted(&self) -> bool {
        self.listed.is_some()
    }
}

/// The position after `.` and `..`.
const FIRST_LISTED: u64 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_give_what_they_hold() {
        let window = Window { start: 10, bytes: Bytes::from_static(b"abcdef"), ..Window::default() };
        assert_eq!(window.cut(10, 16).as_deref(), Some(&b"abcdef"[..]));
        assert_eq!(window.cut(12, 14).as_deref(), Some(&b"cd"[..]));
        assert_eq!(window.cut(9, 12), None);
        assert_eq!(window.cut(12, 17), None);
    }

    #[test]
    fn names_and_keys() {
        assert!(showable(b"cat.jpg") && showable(&[0xff]));
        for bad in [&b""[..], b".", b"..", b"a\0", &[b'x'; NAME_LIMIT + 1]] {
            assert!(!showable(bad), "{bad:?}");
        }
        assert_eq!(after(b"a/b"), &b"a/b\0"[..]);
        assert_eq!(after(b"a/b/"), &b"a/b0"[..]);
    }

    #[tokio::test]
    async fn only_what_is_lost_of_a_folder_gives_an_error() {
        let (session, _nodes) = crate::session::tests::losses::with_lost_leaves("photos/").await;
        let reader = session.reader(&session.state().await.unwrap());
        let tree = Tree::new(reader, Owner { uid: 0, gid: 0 }, mpsc::channel(1).0);
        let folder = tree.find(INodeNo::ROOT, "photos".as_ref()).await.unwrap().ino;
        let file = tree.find(folder, "150".as_ref()).await.unwrap().ino;
        assert_eq!(tree.read(&tree.opened(file).await.unwrap(), 0, 9).await.unwrap(), "new");
        assert_eq!(tree.find(folder, "000".as_ref()).await.unwrap_err(), Errno::EIO);

        let (dir, mut names) = (tree.dir(tree.open_dir(folder).unwrap()).unwrap(), Vec::new());
        while let Ok(lines) = tree.lines(&dir, names.len() as u64).await {
            assert!(!lines.is_empty(), "the listing ends as if it were whole");
            lines.iter().for_each(|line| tree.passed(&dir, line));
            names.extend(lines.into_iter().map(|line| line.name));
        }
        assert!(names.contains(&"150".into()), "{names:?}");
    }
}
