//! Copies local files, folders and streams into the vault's live files. This implements `potluck put`.
//!
//! A file whose size, time and mode match the vault's is not read again. Unreadable files are reported and left out.
//! Everything becomes visible with the final commit, except that a long put commits a checkpoint every ten minutes.
//!
//! A *put* is one such job. A *key* is a path in the vault, without the leading slash. A *named* path is one that the
//! user gave explicitly.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::error::{FileError, StoreError};
use super::local::{BoundedReader, allocated_len};
use super::paths::join;
use super::report::{Event, Phase, Reporter, leave_out};
use super::secrets::{SecretFinder, SecretKind};
use super::upload::{OpenStream, checkpoint};
use super::vanished::DeletionCheck;
use super::walk::{Walk, WalkEntry};
use crate::os::{FileMetadata, names};
use crate::session::write::dedup;
use crate::session::{CommitResult, Meta, PendingSource, Progress, SessionError, UploadStats, Writer};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::path;

/// The number of files that are read at once.
const READ_CONCURRENCY: usize = 32;

/// One input of a put.
pub enum PutInput<'a> {
    /// A local file, or a folder with its contents. If the path itself is a link, it is followed.
    Path(&'a Path),
    /// A stream, stored as one file.
    Stream(OpenStream<'a>),
}

/// A job that copies inputs into the vault's live files.
#[derive(Default)]
pub struct Put<'a> {
    /// Each input with its key in the vault. The empty key puts a folder's contents into the root.
    pub inputs: Vec<(PutInput<'a>, Bytes)>,
    /// Names of files and folders to skip.
    pub exclude: &'a [OsString],
    /// Read unchanged files too, and store the chunks that the vault has lost.
    pub reread: bool,
    /// Progress counters, which any thread may read.
    pub progress: Arc<Progress>,
}

/// What a put did.
#[derive(Debug, Default)]
pub struct PutStats {
    /// Files read and stored.
    pub files: u64,
    /// Their total size in bytes.
    pub bytes: u64,
    /// Files that did not have to be read.
    pub unchanged: u64,
    /// Paths that could not be stored.
    pub left_out: u64,
}

impl Put<'_> {
    /// Walks the files and returns their total size in bytes, with and without holes. Streams count as 0.
    pub fn size(&self) -> (u64, u64) {
        let mut total = 0;
        let mut allocated = 0;
        for (input, _) in &self.inputs {
            let PutInput::Path(path) = input else { continue };
            for file in Walk::for_put(path, self.exclude).flatten().filter(|local| local.metadata.is_file()) {
                total += file.metadata.len();
                allocated += allocated_len(&file.metadata);
            }
        }
        (total, allocated)
    }

    /// Stores the inputs and commits.
    pub async fn run(&self, writer: Writer, reporter: &dyn Reporter) -> Result<(PutStats, CommitResult), StoreError> {
        self.store_boxed(writer, reporter).await
    }

    /// Boxes the future, so that the put's loop is compiled in this crate. The caller's crate may be optimised less.
    fn store_boxed<'s>(
        &'s self,
        writer: Writer,
        reporter: &'s dyn Reporter,
    ) -> BoxFuture<'s, Result<(PutStats, CommitResult), StoreError>> {
        Box::pin(self.store(writer, reporter))
    }

    /// Does the work of `run`.
    async fn store(&self, mut writer: Writer, reporter: &dyn Reporter) -> Result<(PutStats, CommitResult), StoreError> {
        // Load the index of the vault's chunks, so that those that an interrupted put has sent are not sent again.
        // Chunks that the cluster has lost must not be reused. With `reread`, the nodes must prove that they hold each
        // stripe. Otherwise only the live files are checked for lost data.
        if self.reread {
            writer.audit_known_chunks().await?;
        } else {
            let index_all_trees = false;
            writer.load_chunk_index(index_all_trees).await?;
            let roots = vec![writer.base().root.clone()];
            dedup::avoid_lost(&mut writer, roots).await;
        }
        let mut upload = PutRun {
            put: self,
            reporter,
            secrets: SecretFinder::of(writer.session()),
            stats: PutStats::default(),
            reading: VecDeque::new(),
            lost_file_count: 0,
            deletion_check: DeletionCheck::default(),
            unmatched: self.exclude.iter().collect(),
        };
        for (input, key) in &self.inputs {
            match input {
                PutInput::Path(path) => upload.store_tree(&mut writer, path, key).await?,
                PutInput::Stream(open) => {
                    let stream = open().map_err(StoreError::Stream)?;
                    upload.count(&writer.put_file(key.clone(), Meta::default(), stream, &self.progress).await?);
                    checkpoint(&mut writer, &self.progress, reporter).await?;
                }
            }
        }
        for name in &upload.unmatched {
            reporter.report(Event::UnmatchedName(Path::new(name)));
        }
        reporter.report(Event::Phase(Phase::Committing));
        Ok((upload.stats, writer.commit().await?))
    }
}

/// A file that is being read and chunked in the background.
struct PendingFile {
    key: Bytes,
    meta: Meta,
    path: PathBuf,
    /// The file was found inside a named folder.
    is_in_named_folder: bool,
    source: PendingSource<BoundedReader>,
}

/// The state of a running put.
struct PutRun<'a> {
    put: &'a Put<'a>,
    reporter: &'a dyn Reporter,
    secrets: SecretFinder,
    stats: PutStats,
    /// Files that are being read, in order.
    reading: VecDeque<PendingFile>,
    /// The number of unchanged files whose data the cluster has lost.
    lost_file_count: u64,
    deletion_check: DeletionCheck,
    /// Excluded names that have matched nothing so far.
    unmatched: Vec<&'a OsString>,
}

impl PutRun<'_> {
    /// Stores the file or folder at `start` under the key `top_key`.
    async fn store_tree(&mut self, writer: &mut Writer, start: &Path, top_key: &[u8]) -> Result<(), SessionError> {
        let mut walk = Walk::for_put(start, self.put.exclude);
        for local in &mut walk {
            match local {
                Ok(local) => {
                    // `local.key` is relative to `start`, so it is empty for the named path itself.
                    let key = join(top_key, &local.key);
                    let is_in_named_folder = !local.key.is_empty();
                    let path = local.path.clone();
                    let result = self.process_entry(writer, local, key).await;
                    self.skip_file_error(result, is_in_named_folder, &path)?;
                }
                Err(unreadable) => self.leave_out(&unreadable.path, FileError::Read(unreadable.error)),
            }
            while self.reading.len() >= READ_CONCURRENCY {
                self.store_next(writer).await?;
            }
            checkpoint(writer, &self.put.progress, self.reporter).await?;
        }
        self.unmatched.retain(|name| walk.unmatched.contains(name));
        while !self.reading.is_empty() {
            self.store_next(writer).await?;
            checkpoint(writer, &self.put.progress, self.reporter).await?;
        }
        Ok(())
    }

    /// Reports an error that concerns only one file as a left-out path, and returns any other error.
    ///
    /// A clash between a file and a folder in the vault is skipped only inside a named folder. At the named path
    /// itself, it fails the put.
    fn skip_file_error(
        &mut self,
        result: Result<(), SessionError>,
        is_in_named_folder: bool,
        path: &Path,
    ) -> Result<(), SessionError> {
        match result {
            Err(error @ SessionError::WrongKind { .. }) if is_in_named_folder => {
                self.leave_out(path, FileError::WrongKind(error));
                Ok(())
            }
            Err(SessionError::Source(error)) => {
                // A reader that finds a secret in its file, such as the recovery phrase, reports that as a read error.
                let reason = match SecretKind::from_error(&error) {
                    Some(secret) => FileError::Unsupported(format!(
                        "it holds {secret}, which all devices could then read: name it to store it"
                    )),
                    None => FileError::Read(error),
                };
                self.leave_out(path, reason);
                Ok(())
            }
            other => other,
        }
    }

    /// Stores the oldest file that is being read.
    async fn store_next(&mut self, writer: &mut Writer) -> Result<(), SessionError> {
        let Some(PendingFile { key, meta, path, is_in_named_folder, source }) = self.reading.pop_front() else {
            return Ok(());
        };
        let stored = writer.put_prepared(key, meta, source, &self.put.progress).await;
        let result = stored.map(|stored| self.count(&stored));
        self.skip_file_error(result, is_in_named_folder, &path)
    }

    /// Processes one path of the walk. A regular file is only queued for reading. `key` is the full key in the vault,
    /// whereas `local.key` is relative to the start of the walk.
    async fn process_entry(&mut self, writer: &mut Writer, local: WalkEntry, key: Vec<u8>) -> Result<(), SessionError> {
        let kind = local.metadata.file_type();
        let meta = meta(&local.metadata);
        if kind.is_dir() {
            let key = path::dir(&key).map_err(SessionError::from)?;
            // The root has no entry of its own.
            if !key.is_empty() {
                let entry = Entry { mode: meta.mode, mtime_ns: meta.mtime_ns, ..Entry::dir() };
                writer.put_entry(key, entry).await?;
            }
            return Ok(());
        }
        let key = match path::file(&key) {
            Ok(key) => key,
            Err(error) => {
                self.leave_out(&local.path, FileError::Session(error.into()));
                return Ok(());
            }
        };
        if kind.is_symlink() {
            match std::fs::read_link(&local.path) {
                Ok(link) => {
                    let entry = Entry::symlink(names::slashed(&link).into_owned());
                    writer.put_entry(key, Entry { mode: meta.mode, mtime_ns: meta.mtime_ns, ..entry }).await?;
                }
                Err(error) if self.deletion_check.was_deleted(&local.path, local.origin, &error) => {}
                Err(error) => self.leave_out(&local.path, FileError::Read(error)),
            }
            return Ok(());
        }
        if !kind.is_file() {
            self.leave_out(&local.path, FileError::Unsupported("not a file, folder or link".into()));
            return Ok(());
        }

        // Skip an unchanged file, unless the cluster has lost some of its data.
        let old = if self.put.reread { None } else { writer.get(&key).await? };
        if let Some(old) = old.filter(|old| is_unchanged(Some(old), &local.metadata)) {
            if !dedup::needs_lost_data(writer, &old).await {
                self.stats.unchanged += 1;
                self.put.progress.bytes_read.fetch_add(local.metadata.len(), Ordering::Relaxed);
                return Ok(());
            }
            self.lost_file_count += 1;
            self.reporter.report(Event::Lost { path: &local.path, nth: self.lost_file_count });
        }

        let opened = File::open(&local.path)
            .and_then(|file| file.metadata().map(|metadata| BoundedReader::new(file, &metadata)));
        match opened {
            Ok(file) => {
                // Search the file for the vault's secrets, unless the user has named it.
                let file = file.with_secret_search((!local.is_named).then_some(self.secrets));
                let is_in_named_folder = !local.key.is_empty();
                let source = writer.prepare_sparse(file);
                self.reading.push_back(PendingFile { key, meta, path: local.path, is_in_named_folder, source });
            }
            Err(error) if self.deletion_check.was_deleted(&local.path, local.origin, &error) => {}
            Err(error) => self.leave_out(&local.path, FileError::Read(error)),
        }
        Ok(())
    }

    fn count(&mut self, stored: &UploadStats) {
        self.stats.files += 1;
        self.stats.bytes += stored.size;
    }

    fn leave_out(&mut self, path: &Path, reason: FileError) {
        leave_out(self.reporter, &mut self.stats.left_out, path, reason);
    }
}

fn meta(metadata: &Metadata) -> Meta {
    Meta { mode: metadata.mode() & 0o7777, mtime_ns: metadata.mtime_ns() }
}

/// Returns whether a file's size, time and mode match the vault's entry. A time of 0 never matches: it means that the
/// time is unknown, so it cannot show that the file is unchanged.
fn is_unchanged(stored: Option<&Entry>, metadata: &Metadata) -> bool {
    let meta = meta(metadata);
    stored.is_some_and(|entry| {
        entry.kind == EntryKind::File
            && entry.size == metadata.len()
            && entry.mtime_ns == meta.mtime_ns
            && entry.mtime_ns != 0
            && entry.mode == meta.mode
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_unchanged_if_size_time_and_mode_match() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("x");
        std::fs::write(&path, "12345").unwrap();
        let metadata = std::fs::metadata(&path).unwrap();
        let own = meta(&metadata);
        let entry = Entry { mode: own.mode, mtime_ns: own.mtime_ns, ..Entry::inline(EntryKind::File, "12345") };
        assert!(is_unchanged(Some(&entry), &metadata));
        assert!(!is_unchanged(None, &metadata));
        assert!(!is_unchanged(Some(&Entry { size: 6, ..entry.clone() }), &metadata));
        assert!(!is_unchanged(Some(&Entry { mtime_ns: own.mtime_ns + 1, ..entry.clone() }), &metadata));
        assert!(!is_unchanged(Some(&Entry { mode: own.mode ^ 0o100, ..entry.clone() }), &metadata));
        assert!(!is_unchanged(Some(&Entry { kind: EntryKind::Symlink, ..entry }), &metadata));
    }
}
