//! Finds the stored version of a file that was renamed or moved, by its inode, size and modification time.
//!
//! The backup compares the file with that version, so that a damaged file is not stored as a new one under its new
//! name. The search uses an in-memory index, which is built by one scan of a snapshot's tree, and only when the backup
//! finds an old file at a new path. To save memory, the index divides the tree into *runs* of 32 consecutive files, and
//! keeps only the first path of each run. For a file it keeps 8 bytes: a hash of its metadata, and the number of its
//! run.

use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;

use super::stat::{birth_ns, ctime_and_inode};
use crate::archive::walk::WalkEntry;
use crate::os::metadata::lstat;
use crate::os::{FileMetadata, simulated};
use crate::session::{Reader, SessionError};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::path;

/// The maximum number of indexed files per snapshot, which take about 45 MB. Further files count as new after a move.
const MAX_INDEXED_FILES: usize = 4 << 20;

/// The number of files in a run. A lookup scans one run.
const RUN_LEN: usize = 32;

/// The metadata that a rename does not change.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct MoveKey {
    inode: u64,
    size: u64,
    mtime_ns: i64,
}

impl MoveKey {
    fn of_entry(entry: &Entry) -> Option<Self> {
        if entry.kind != EntryKind::File || entry.size == 0 || Attributes::changed_while_read(entry).is_some() {
            return None;
        }
        Some(Self { inode: Attributes::of(entry).ok()?.inode, size: entry.size, mtime_ns: entry.mtime_ns })
    }

    fn of_file(found: &WalkEntry) -> Option<Self> {
        let (_, inode) = ctime_and_inode(&found.metadata);
        // A simulation has no inodes, and uses only the size and the time.
        let has_inode = inode != 0 || simulated::is_on();
        (has_inode && found.size() > 0).then(|| Self { inode, size: found.size(), mtime_ns: found.metadata.mtime_ns() })
    }

    fn short_hash(self) -> u32 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish() as u32
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct IndexedFile {
    hash: u32,
    run: u32,
}

/// The index of one snapshot's files.
#[derive(Default)]
struct MoveIndex {
    /// Sorted by hash.
    files: Vec<IndexedFile>,
    /// The path key of each run's first file.
    run_starts: Vec<Bytes>,
}

impl MoveIndex {
    /// Scans the snapshot, and stops early at the first part of the tree that cannot be read.
    async fn build(reader: &Reader) -> Self {
        let mut index = Self::default();
        let mut scan = reader.scan(Bytes::new());
        while index.files.len() < MAX_INDEXED_FILES
            && let Ok(Some((key, entry))) = scan.next().await
        {
            tokio::task::consume_budget().await;
            let Some(move_key) = MoveKey::of_entry(&entry) else { continue };
            if index.files.len().is_multiple_of(RUN_LEN) {
                // The key may share its buffer with a whole node of the tree.
                index.run_starts.push(Bytes::copy_from_slice(&key));
            }
            index.files.push(IndexedFile { hash: move_key.short_hash(), run: (index.files.len() / RUN_LEN) as u32 });
        }
        index.files.sort_unstable();
        index
    }

    /// Returns the entry with this metadata, by scanning each run that has a file with the same hash.
    async fn find(&self, reader: &Reader, wanted: MoveKey) -> Result<Option<Entry>, SessionError> {
        let hash = wanted.short_hash();
        let first = self.files.partition_point(|file| file.hash < hash);
        for file in self.files[first..].iter().take_while(|file| file.hash == hash) {
            let run = file.run as usize;
            let end = self.run_starts.get(run + 1);
            let mut scan = reader.scan(Bytes::new());
            scan.seek(self.run_starts[run].clone());
            while let Some((key, entry)) = scan.next().await?
                && Some(&key) != end
            {
                if entry.mtime_ns == wanted.mtime_ns && MoveKey::of_entry(&entry) == Some(wanted) {
                    return Ok(Some(entry));
                }
            }
        }
        Ok(None)
    }
}

/// An earlier snapshot that is searched for the former paths of moved files.
pub(super) struct MoveSource {
    pub(super) reader: Reader,
    /// When that backup ended, in milliseconds since 1970.
    ended_ms: u64,
    /// Built at the first search that needs it.
    index: Option<MoveIndex>,
}

impl MoveSource {
    pub(super) fn new(reader: Reader, ended_ms: u64) -> Self {
        Self { reader, ended_ms, index: None }
    }

    /// Returns whether the file was already in its folder when the snapshot was made. It has then not moved: the
    /// snapshot lacks it for another reason, such as being unreadable.
    async fn was_in_place(&self, found: &WalkEntry) -> bool {
        let Ok(Some(entry)) = self.reader.get(path::parent(&found.key)).await else { return false };
        let Ok(stored) = Attributes::of(&entry) else { return false };
        let Some(Ok(folder)) = found.read_path().parent().map(lstat) else { return false };
        let (folder_ctime_ns, folder_inode) = ctime_and_inode(&folder);
        let (file_ctime_ns, _) = ctime_and_inode(&found.metadata);
        let is_same_folder = stored.inode != 0 && stored.inode == folder_inode;
        // A move updates the change times of both the file and its new folder, so either time can rule a move out.
        let is_folder_unchanged = folder_ctime_ns == stored.ctime_ns;
        let file_predates_stored_folder = file_ctime_ns < stored.ctime_ns;
        is_same_folder && (is_folder_unchanged || file_predates_stored_folder)
    }

    /// Returns the entry that this file probably had under another path. The caller must confirm that by its contents.
    pub(super) async fn find_former_entry(&mut self, found: &WalkEntry, now_ms: u64) -> Option<Entry> {
        let wanted = MoveKey::of_file(found)?;
        let created_ns = birth_ns(&found.metadata);
        // The snapshot cannot have a file that was created or written later, so a usual backup builds no index.
        let is_later = |ns: i64| u64::try_from(ns / 1_000_000).is_ok_and(|ms| self.ended_ms < ms && ms <= now_ms);
        if is_later(wanted.mtime_ns) || created_ns.is_some_and(is_later) {
            return None;
        }
        if self.was_in_place(found).await {
            return None;
        }
        if self.index.is_none() {
            self.index = Some(MoveIndex::build(&self.reader).await);
        }
        let entry = self.index.as_ref()?.find(&self.reader, wanted).await.ok()??;
        // File systems reuse the inodes of deleted files. So a file that was created after the entry's last change is a
        // different file.
        let ctime_ns = Attributes::of(&entry).ok()?.ctime_ns;
        created_ns.is_none_or(|created_ns| created_ns <= ctime_ns).then_some(entry)
    }
}
