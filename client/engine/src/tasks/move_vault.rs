//! Implements `potluck vault move`: copies all snapshots and live files into another vault, and then compares every
//! byte. The source vault is never changed.
//!
//! Each snapshot is copied as a diff against its *diff base*, the previous snapshot of the same host and paths (its
//! *series*). It is committed separately, so a later run skips the finished ones. A checkpoint commits the copied part
//! of a snapshot as an incomplete snapshot, and a local journal records the position at which to resume.

mod predecessors;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use serde::Serialize;

pub use self::predecessors::predecessors;
use super::TaskError;
use crate::local::catalog::journal::JobJournal;
use crate::session::write::{copying, resumable};
use crate::session::{
    CHECKPOINT_INTERVAL, Differences, FileChunks, FileStream, ListedSnapshot, PackedFile, Progress, Reader, Session,
    SessionError, SnapshotDraft, State, StreamedFile, Writer,
};
use crate::vault::entry::{Content, Entry};
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::TreeChange;

/// The tag of a partly copied snapshot.
const PARTIAL_COPY_TAG: &str = "being-copied";

/// A larger file is fetched on its own, so that copying can resume within it. It is compared in ranges of this size.
const LARGE_FILE_BYTES: u64 = 64 << 20;

/// The maximum number of files that are fetched together.
const MAX_BATCH_FILES: usize = 1024;

/// What the comparison has verified in the new vault.
#[derive(Debug, Serialize)]
pub struct MoveReport {
    /// The number of snapshots.
    pub snapshots: u64,
    /// The number of live files and folders.
    pub files: u64,
}

/// A planned move of one vault's state into another vault.
pub struct VaultMove<'a> {
    from: &'a Session,
    state: &'a State,
    to: &'a Session,
    /// Pairs of a diff base (the previous snapshot of the same host and paths, or an empty one) and a snapshot to copy.
    snapshots: Vec<(Snapshot, ListedSnapshot)>,
}

/// Finds the copy of a snapshot by its metadata. Ids cannot be compared, because they depend on the vault's keys.
fn find_copy<'a>(original: &Snapshot, among: &'a [ListedSnapshot]) -> Option<&'a Snapshot> {
    let metadata = |it: &Snapshot| {
        // An incomplete snapshot's count includes its partly uploaded files, which are not copied.
        let count = it.files.as_ref().filter(|_| it.complete).map(|root| root.count);
        (Snapshot { files: None, ..it.clone().clipped() }, count, it.size())
    };
    among
        .iter()
        .map(|record| &record.snapshot)
        .find(|copy| copy.time_ms == original.time_ms && metadata(copy) == metadata(original))
}

/// Returns the next batch of changed entries, or `None` at the end.
async fn next_batch(differences: &mut Differences<'_>) -> Result<Option<Vec<TreeChange>>, SessionError> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < MAX_BATCH_FILES
        && bytes < 4 * LARGE_FILE_BYTES
        && let Some(difference) = differences.next().await?
    {
        bytes += difference.right.as_ref().map_or(0, |entry| entry.size);
        batch.push((difference.key, difference.right));
    }
    Ok((!batch.is_empty()).then_some(batch))
}

/// Streams the contents of the batch's small files.
fn stream_small(reader: &Reader, batch: &[TreeChange]) -> FileStream {
    reader
        .stream_all(batch.iter().filter_map(|(_, entry)| entry.clone()).filter(|entry| entry.size <= LARGE_FILE_BYTES))
}

/// Copies one tree: a snapshot, or the live files.
struct Copier<'a> {
    writer: &'a mut Writer,
    journal: &'a JobJournal,
    progress: &'a Progress,
    source: Reader,
    /// `None` when the live files are copied.
    snapshot: Option<PartialSnapshot>,
}

/// A snapshot that is being copied.
struct PartialSnapshot {
    /// The new snapshot under construction.
    draft: SnapshotDraft,
    /// The metadata of the incomplete snapshot that a checkpoint commits.
    start: Snapshot,
    /// The key of the last checkpoint's snapshot, which the next one replaces.
    listed: Option<Bytes>,
    /// The last path key that has been copied into `draft`.
    copied_through: Bytes,
    /// The root id of the diff base. The position `copied_through` is valid only for that base.
    before: [u8; 32],
}

impl Copier<'_> {
    /// Applies a batch of changed entries to the new vault. An entry of `None` is a removal.
    async fn copy(&mut self, batch: Vec<TreeChange>) -> Result<(), SessionError> {
        let mut small = stream_small(&self.source, &batch);
        for (key, entry) in batch {
            let file = match &entry {
                Some(entry) => Some(self.file(entry, &mut small).await?),
                None => None,
            };
            match (&mut self.snapshot, entry.zip(file)) {
                (Some(it), Some((entry, file))) => {
                    self.writer.add_file_to_draft(&mut it.draft, key.clone(), entry, file).await?
                }
                (Some(it), None) => self.writer.set_in_draft(&mut it.draft, key.clone(), None).await?,
                (None, Some((mut entry, file))) => {
                    resumable::set_content(self.writer, &mut entry, file).await?;
                    self.writer.put_entry(key.clone(), entry).await?;
                }
                (None, None) => {}
            }
            if let Some(partial) = &mut self.snapshot {
                partial.copied_through = key.clone();
            }
            if self.writer.is_checkpoint_due(CHECKPOINT_INTERVAL) {
                self.checkpoint().await?;
            }
        }
        Ok(())
    }

    /// Copies one file's content. A small file is read from `small`; a large one resumes where the journal says.
    async fn file(&mut self, file: &Entry, small: &mut FileStream) -> Result<PackedFile, SessionError> {
        let name = self.journal.name(&[&file.identity()]);
        let mut own_stream = None;
        let mut chunks = FileChunks::default();
        if file.size > LARGE_FILE_BYTES {
            chunks = resumable::saved_chunks(self.writer, self.journal, name, self.progress).await?;
            own_stream = Some(self.source.open(file.clone()).stream(chunks.size()..u64::MAX));
        }
        let mut copying = StreamedFile::resume(chunks, file);
        let stream = own_stream.as_mut().unwrap_or(small);
        // `upload_streamed` returns `None` whenever it pauses for a checkpoint.
        loop {
            if let Some(taken) =
                copying::upload_streamed(self.writer, (file, &mut copying), stream, self.progress).await?
            {
                return Ok(taken);
            }
            self.checkpoint().await?;
            copying.chunks.save(self.journal, name);
        }
    }

    /// Commits what has been copied, and records the position in the journal.
    async fn checkpoint(&mut self) -> Result<(), SessionError> {
        if let Some(PartialSnapshot { draft, start, listed, copied_through, before }) = &mut self.snapshot {
            let record = self.writer.save_snapshot(draft, start.clone(), listed.take()).await?;
            self.journal.set(self.journal.name(&[record.id.as_bytes(), before]), copied_through);
            self.journal.save();
            *listed = Some(record.key);
        }
        self.writer.try_checkpoint(self.progress).await
    }
}

impl<'a> VaultMove<'a> {
    /// Lists the snapshots to copy, without changing either vault.
    pub async fn plan(from: &'a Session, state: &'a State, to: &'a Session) -> Result<Self, TaskError> {
        to.may_change()?;
        if from.vault_id() == to.vault_id() {
            return Err(TaskError::SameVault);
        }
        let (listed, unlisted) = from.snapshot_list().readable(state).await?;
        if state.lacks_commits() || unlisted != Default::default() {
            return Err(TaskError::PartlyListed);
        }
        let mut last = BTreeMap::new();
        let pair = |record: ListedSnapshot| {
            let series = (record.snapshot.host.clone(), record.snapshot.paths.clone());
            (last.insert(series, record.snapshot.clone()).unwrap_or_default(), record)
        };
        Ok(Self { from, state, to, snapshots: listed.into_iter().map(pair).collect() })
    }

    fn source(&self, snapshot: &Snapshot) -> Reader {
        self.from.reader(&self.state.at(snapshot)).with_catalog()
    }

    /// Opens the journal for one step of the move, "copy" or "compare".
    fn journal(&self, step: &[u8]) -> JobJournal {
        self.to.journal(&[b"move", self.from.vault_id().as_bytes(), step])
    }

    /// Estimates the bytes to read: the live files, plus the largest snapshot of each series.
    fn bytes(&self) -> u64 {
        let mut largest = BTreeMap::new();
        for (_, ListedSnapshot { snapshot, .. }) in &self.snapshots {
            let size = largest.entry((&snapshot.host, &snapshot.paths)).or_insert(0);
            *size = snapshot.size().max(*size);
        }
        largest.into_values().fold(self.state.bytes, u64::saturating_add)
    }

    /// Copies what the new vault lacks. A live file that already exists there is left unchanged.
    pub async fn copy(&self, progress: &Progress) -> Result<(), TaskError> {
        let mut writer = self.to.writer().await?;
        let journal = self.journal(b"copy");
        writer.load_chunk_index(true).await?;
        progress.total.store(self.bytes(), Ordering::Relaxed);
        let mut existing = self.to.snapshots(writer.base()).await?;
        for (before, record @ ListedSnapshot { snapshot, .. }) in &self.snapshots {
            if find_copy(snapshot, &existing).is_some() {
                continue;
            }

            // Resume from an earlier run's checkpoint if there is one, or else start from the copy of the diff base.
            let start = Snapshot { complete: false, tags: vec![PARTIAL_COPY_TAG.into()], ..snapshot.clone().clipped() };
            let is_start =
                |it: &Snapshot| (it.time_ms, &it.tags, &it.paths) == (start.time_ms, &start.tags, &start.paths);
            let base = before.files.as_ref().map_or([0; 32], |root| root.id.0);
            let listed = existing.iter().find(|it| is_start(&it.snapshot));
            let checkpoint =
                listed.and_then(|it| Some((&it.snapshot, journal.note(journal.name(&[it.id.as_bytes(), &base]))?)));
            let draft =
                SnapshotDraft::based_on(checkpoint.as_ref().map(|(start, _)| *start).or(find_copy(before, &existing)));
            let copied_through = Bytes::from(checkpoint.map(|(_, key)| key).unwrap_or_default());
            let unfinished = PartialSnapshot {
                draft,
                start,
                listed: listed.map(|it| it.key.clone()),
                copied_through: copied_through.clone(),
                before: base,
            };

            let older = self.source(before);
            let source = self.source(snapshot);
            let mut differences = older.differences(&source);
            let mut copier =
                Copier { writer: &mut writer, journal: &journal, progress, source, snapshot: Some(unfinished) };
            while let Some(mut batch) = next_batch(&mut differences).await? {
                let done = batch.drain(..batch.partition_point(|(key, _)| *key <= copied_through));
                Progress::add(&progress.bytes_read, done.filter_map(|(_, entry)| Some(entry?.size)).sum());
                copier.copy(batch).await?;
            }
            if let Some(PartialSnapshot { mut draft, listed, .. }) = copier.snapshot {
                // A snapshot of an untrusted guest must stay untrusted, or it could become "latest".
                let by = record.by.filter(|_| !self.from.snapshot_list().owns(record));
                writer.save_snapshot_as(by, &mut draft, snapshot.clone().clipped(), listed).await?;
            }
            writer.checkpoint(progress).await?;
            existing = self.to.snapshots(writer.base()).await?;
        }

        self.copy_live_files(Copier {
            writer: &mut writer,
            journal: &journal,
            progress,
            source: self.live_files(),
            snapshot: None,
        })
        .await?;
        writer.commit().await?;
        journal.clear();
        Ok(())
    }

    fn live_files(&self) -> Reader {
        self.from.reader(self.state).with_catalog()
    }

    async fn copy_live_files(&self, mut copier: Copier<'_>) -> Result<(), SessionError> {
        let nothing = self.source(&Snapshot::default());
        let mut all = nothing.differences(&copier.source);
        while let Some(batch) = next_batch(&mut all).await? {
            let mut missing = Vec::new();
            for (key, entry) in batch {
                match copier.writer.get(&key).await? {
                    Some(existing) => Progress::add(&copier.progress.bytes_read, existing.size),
                    None => missing.push((key, entry)),
                }
            }
            copier.copy(missing).await?;
        }
        Ok(())
    }

    /// Reads both vaults, and fails unless the new one has every name, attribute and byte.
    pub async fn compare(&self, progress: &Progress) -> Result<MoveReport, TaskError> {
        let state = self.to.history().confirmed_state().await?;
        let existing = self.to.snapshots(&state).await?;
        let journal = self.journal(b"compare");
        progress.total.store(self.bytes(), Ordering::Relaxed);
        // Read the copy's trees from the cluster rather than from the catalog, to verify what was stored.
        let comparer =
            |original, copy: &State| Comparer { original, copy: self.to.reader(copy), journal: &journal, progress };
        for (before, ListedSnapshot { id, snapshot, .. }) in &self.snapshots {
            let copy =
                find_copy(snapshot, &existing).ok_or_else(|| TaskError::NotCopied(format!("snapshot {id}").into()))?;
            comparer(self.source(snapshot), &state.at(copy)).compare(&self.source(before)).await?;
        }
        comparer(self.live_files(), &state).compare(&self.source(&Snapshot::default())).await?;
        journal.clear();
        Ok(MoveReport { snapshots: self.snapshots.len() as u64, files: self.state.files })
    }
}

/// Compares one tree with its copy. The journal records the batches and ranges that matched, so a later run skips them.
struct Comparer<'a> {
    original: Reader,
    copy: Reader,
    journal: &'a JobJournal,
    progress: &'a Progress,
}

impl Comparer<'_> {
    /// Compares the entries in which the original differs from the tree `before`, which has already been verified.
    async fn compare(&self, before: &Reader) -> Result<(), TaskError> {
        let mut differences = before.differences(&self.original);
        while let Some(batch) = next_batch(&mut differences).await? {
            let name = self.name(&batch[batch.len() - 1].0, 0..0);
            if self.journal.has(name) {
                Progress::add(
                    &self.progress.bytes_read,
                    batch.iter().filter_map(|(_, it)| Some(it.as_ref()?.size)).sum(),
                );
                continue;
            }
            self.compare_batch(&batch).await?;
            self.journal.set(name, &[]);
            self.journal.save_if_due();
        }
        Ok(())
    }

    /// Returns the journal key for a path and byte range in these two trees.
    fn name(&self, key: &[u8], range: Range<u64>) -> i64 {
        let [original, copy] =
            [&self.original, &self.copy].map(|it| it.root.as_ref().map_or([0; 32], |root| root.id.0));
        self.journal.name(&[&original, &copy, key, &range.start.to_le_bytes(), &range.end.to_le_bytes()])
    }

    async fn compare_batch(&self, batch: &[TreeChange]) -> Result<(), TaskError> {
        let mut copied = Vec::new();
        for (key, _) in batch {
            copied.push((key.clone(), self.copy.get(key).await?));
        }
        let originals = digests(&self.original, batch, &Progress::default()).await?;
        let copies = digests(&self.copy, &copied, self.progress).await?;
        if let Some(at) = originals.iter().zip(&copies).position(|(originals, copies)| originals != copies) {
            return Err(TaskError::NotCopied(batch[at].0.clone()));
        }
        for ((key, original), (_, copy)) in batch.iter().zip(copied) {
            if let Some((original, copy)) = original.clone().zip(copy).filter(|(it, _)| it.size > LARGE_FILE_BYTES) {
                self.compare_large(key, original, copy).await?;
            }
        }
        Ok(())
    }

    async fn compare_large(&self, key: &Bytes, original: Entry, copy: Entry) -> Result<(), TaskError> {
        let size = original.size;
        let files = [self.original.open(original), self.copy.open(copy)];
        for range in (0..size).step_by(LARGE_FILE_BYTES as usize).map(|start| start..size.min(start + LARGE_FILE_BYTES))
        {
            let name = self.name(key, range.clone());
            let len = range.end - range.start;
            if !self.journal.has(name) {
                let [mut originals, mut copies] = files.each_ref().map(|file| file.stream(range.clone()));
                if digest(&mut originals, len).await? != digest(&mut copies, len).await? {
                    return Err(TaskError::NotCopied(key.clone()));
                }
                self.journal.set(name, &[]);
                self.journal.save_if_due();
            }
            Progress::add(&self.progress.bytes_read, len);
        }
        Ok(())
    }
}

/// Hashes the next `left` bytes of a stream.
async fn digest(stream: &mut FileStream, mut left: u64) -> Result<blake3::Hash, SessionError> {
    let mut hasher = blake3::Hasher::new();
    while left > 0 {
        hasher.update(&stream.next_of(&mut left).await?);
    }
    Ok(hasher.finalize())
}

/// Returns the batch's entries with each content replaced by its hash. Large files are hashed as if they were empty.
async fn digests(
    reader: &Reader,
    batch: &[TreeChange],
    progress: &Progress,
) -> Result<Vec<Option<Entry>>, SessionError> {
    let mut stream = stream_small(reader, batch);
    let mut digests = Vec::from_iter(batch.iter().map(|it| it.1.clone()));
    for entry in digests.iter_mut().flatten() {
        let len = if entry.size <= LARGE_FILE_BYTES { entry.size } else { 0 };
        entry.content = Content::Inline(Bytes::copy_from_slice(digest(&mut stream, len).await?.as_bytes()));
        Progress::add(&progress.bytes_read, len);
    }
    Ok(digests)
}
