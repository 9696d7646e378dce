//! Implements `potluck vault move`: copies all snapshots and live files into another vault, and then compares every
//! byte. The source vault is never changed.
//!
//! Each snapshot is copied as a diff against its *diff base*, the previous snapshot of the same host and paths (its
//! *series*). It is committed separately, so a later run skips the finished ones. A checkpoint commits the copied part
//! of a snapshot as an incomplete snapshot, and a local journal records the position at which to resume.

mod comparison;
mod predecessors;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use serde::Serialize;

use self::comparison::Comparer;
pub use self::predecessors::predecessors;
use super::TaskError;
use crate::local::catalog::journal::JobJournal;
use crate::session::write::{copying, resumable};
use crate::session::{
    CHECKPOINT_INTERVAL, Differences, FileChunks, FileStream, ListedSnapshot, PackedFile, Progress, Reader, Session,
    SessionError, SnapshotDraft, State, StreamedFile, Writer,
};
use crate::vault::entry::Entry;
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::TreeChange;

/// The tag of a partly copied snapshot.
const PARTIAL_COPY_TAG: &str = "being-copied";

/// A larger file is fetched on its own, so that copying can resume within it. It is compared in ranges of this size.
const LARGE_FILE_BYTES: u64 = 64 << 20;

/// A batch of files ends once it has this many bytes.
const MAX_BATCH_BYTES: u64 = 4 * LARGE_FILE_BYTES;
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
    snapshots: Vec<SnapshotToCopy>,
}

/// One snapshot of the source vault.
struct SnapshotToCopy {
    listed: ListedSnapshot,
    /// The previous snapshot of the same host and paths, or an empty one.
    diff_base: Snapshot,
}

/// Finds the copy of a snapshot by its metadata. Ids cannot be compared, because they depend on the vault's keys.
fn find_copy<'a>(original: &Snapshot, new_snapshots: &'a [ListedSnapshot]) -> Option<&'a Snapshot> {
    let metadata = |snapshot: &Snapshot| {
        // An incomplete snapshot's count includes its partly uploaded files, which are not copied.
        let entry_count = snapshot.files.as_ref().filter(|_| snapshot.complete).map(|root| root.count);
        // The copy's fields were clipped to the current size limits, so compare both in that form.
        (Snapshot { files: None, ..snapshot.clone().clipped() }, entry_count, snapshot.size())
    };
    new_snapshots
        .iter()
        .map(|listed| &listed.snapshot)
        .find(|copy| copy.time_ms == original.time_ms && metadata(copy) == metadata(original))
}

/// Returns the next batch of changed entries, or `None` at the end.
async fn next_batch(differences: &mut Differences<'_>) -> Result<Option<Vec<TreeChange>>, SessionError> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < MAX_BATCH_FILES
        && bytes < MAX_BATCH_BYTES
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
    /// The new snapshot, or `None` when the live files are copied.
    snapshot: Option<PartialSnapshot>,
}

/// A snapshot that is being copied.
struct PartialSnapshot {
    /// The new snapshot under construction.
    draft: SnapshotDraft,
    /// The metadata of the incomplete snapshot that a checkpoint commits.
    checkpoint_metadata: Snapshot,
    /// The key of the last checkpoint's snapshot, which the next one replaces.
    last_checkpoint_key: Option<Bytes>,
    /// The last path that has been copied into `draft`.
    copied_through: Bytes,
    /// The root id of the diff base. The position `copied_through` is valid only for that base.
    diff_base_id: [u8; 32],
}

impl PartialSnapshot {
    /// Resumes from an earlier run's checkpoint if there is one, or else starts from the copy of the diff base.
    /// `new_snapshots` are those of the new vault.
    fn resume_or_start(original: &SnapshotToCopy, new_snapshots: &[ListedSnapshot], journal: &JobJournal) -> Self {
        let checkpoint_metadata = Snapshot {
            complete: false,
            tags: vec![PARTIAL_COPY_TAG.into()],
            ..original.listed.snapshot.clone().clipped()
        };
        let last_checkpoint = new_snapshots.iter().find(|ListedSnapshot { snapshot, .. }| {
            snapshot.time_ms == checkpoint_metadata.time_ms
                && snapshot.tags == checkpoint_metadata.tags
                && snapshot.paths == checkpoint_metadata.paths
        });
        let diff_base_id = original.diff_base.files.as_ref().map_or([0; 32], |root| root.id.0);

        // A checkpoint can be resumed only if the local journal still has its position. Otherwise it is just replaced.
        let mut starting_point = find_copy(&original.diff_base, new_snapshots);
        let mut copied_through = Bytes::new();
        if let Some(checkpoint) = last_checkpoint {
            let journal_key = journal.key_for(&[checkpoint.id.as_bytes(), &diff_base_id]);
            if let Some(position) = journal.note(journal_key) {
                starting_point = Some(&checkpoint.snapshot);
                copied_through = Bytes::from(position);
            }
        }
        Self {
            draft: SnapshotDraft::based_on(starting_point),
            checkpoint_metadata,
            last_checkpoint_key: last_checkpoint.map(|checkpoint| checkpoint.key.clone()),
            copied_through,
            diff_base_id,
        }
    }
}

impl Copier<'_> {
    /// Applies a batch of changed entries to the new vault. An entry of `None` is a removal.
    async fn copy(&mut self, batch: Vec<TreeChange>) -> Result<(), SessionError> {
        let mut small_files = stream_small(&self.source, &batch);
        for (key, entry) in batch {
            let file = match &entry {
                Some(entry) => Some(self.copy_content(entry, &mut small_files).await?),
                None => None,
            };
            match (&mut self.snapshot, entry.zip(file)) {
                // The snapshot gains or loses an entry.
                (Some(partial), Some((entry, file))) => {
                    self.writer.add_file_to_draft(&mut partial.draft, key.clone(), entry, file).await?
                }
                (Some(partial), None) => self.writer.set_in_draft(&mut partial.draft, key.clone(), None).await?,
                // The live files only gain entries, because they are copied as a diff against an empty tree.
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

    /// Copies one file's content. A small file is read from `small_files`; a large one resumes where the journal says.
    async fn copy_content(&mut self, file: &Entry, small_files: &mut FileStream) -> Result<PackedFile, SessionError> {
        let journal_key = self.journal.key_for(&[&file.identity()]);
        let mut large_file_stream = None;
        let mut chunks = FileChunks::default();
        if file.size > LARGE_FILE_BYTES {
            chunks = resumable::saved_chunks(self.writer, self.journal, journal_key, self.progress).await?;
            large_file_stream = Some(self.source.open(file.clone()).stream(chunks.size()..u64::MAX));
        }
        let mut upload = StreamedFile::resume(chunks, file);
        let stream = large_file_stream.as_mut().unwrap_or(small_files);
        // `upload_streamed` returns `None` whenever it pauses for a checkpoint.
        loop {
            if let Some(packed_file) =
                copying::upload_streamed(self.writer, (file, &mut upload), stream, self.progress).await?
            {
                return Ok(packed_file);
            }
            self.checkpoint().await?;
            upload.chunks.save(self.journal, journal_key);
        }
    }

    /// Commits what has been copied, and records the position in the journal.
    async fn checkpoint(&mut self) -> Result<(), SessionError> {
        if let Some(partial) = &mut self.snapshot {
            let metadata = partial.checkpoint_metadata.clone();
            let checkpoint =
                self.writer.save_snapshot(&mut partial.draft, metadata, partial.last_checkpoint_key.take()).await?;
            let journal_key = self.journal.key_for(&[checkpoint.id.as_bytes(), &partial.diff_base_id]);
            self.journal.set(journal_key, &partial.copied_through);
            self.journal.save();
            partial.last_checkpoint_key = Some(checkpoint.key);
        }
        self.writer.try_checkpoint(self.progress).await
    }
}

impl<'a> VaultMove<'a> {
    /// Lists the snapshots to copy, without changing either vault.
    pub async fn plan(from: &'a Session, state: &'a State, to: &'a Session) -> Result<Self, TaskError> {
        to.require_change_right()?;
        if from.vault_id() == to.vault_id() {
            return Err(TaskError::SameVault);
        }
        let (readable_snapshots, unreadable) = from.snapshot_list().readable(state).await?;
        let has_unreadable_snapshots = unreadable != Default::default();
        // The move must not leave any snapshot behind, so it refuses while a commit or a snapshot cannot be read.
        if state.lacks_commits() || has_unreadable_snapshots {
            return Err(TaskError::PartlyListed);
        }
        let mut last_of_series = BTreeMap::new();
        let mut snapshots = Vec::new();
        for listed in readable_snapshots {
            let series = (listed.snapshot.host.clone(), listed.snapshot.paths.clone());
            let diff_base = last_of_series.insert(series, listed.snapshot.clone()).unwrap_or_default();
            snapshots.push(SnapshotToCopy { listed, diff_base });
        }
        Ok(Self { from, state, to, snapshots })
    }

    fn source_reader(&self, snapshot: &Snapshot) -> Reader {
        self.from.reader(&self.state.at(snapshot)).with_catalog()
    }

    /// Opens the journal for one step of the move, "copy" or "compare".
    fn journal(&self, step: &[u8]) -> JobJournal {
        self.to.journal(&[b"move", self.from.vault_id().as_bytes(), step])
    }

    /// Estimates the bytes to read: the live files, plus the largest snapshot of each series.
    fn estimated_bytes(&self) -> u64 {
        let mut largest = BTreeMap::new();
        for snapshot in self.snapshots.iter().map(|original| &original.listed.snapshot) {
            let size = largest.entry((&snapshot.host, &snapshot.paths)).or_insert(0);
            *size = snapshot.size().max(*size);
        }
        largest.into_values().fold(self.state.bytes, u64::saturating_add)
    }

    /// Copies what the new vault lacks. A live file that already exists there is left unchanged.
    pub async fn copy(&self, progress: &Progress) -> Result<(), TaskError> {
        let mut writer = self.to.writer().await?;
        let journal = self.journal(b"copy");
        // Index all that the new vault has, so that a resumed move does not upload it again.
        let indexes_all_trees = true;
        writer.load_chunk_index(indexes_all_trees).await?;
        progress.total.store(self.estimated_bytes(), Ordering::Relaxed);
        let mut new_snapshots = self.to.snapshots(writer.base()).await?;
        for original in &self.snapshots {
            if find_copy(&original.listed.snapshot, &new_snapshots).is_some() {
                continue;
            }
            let partial = PartialSnapshot::resume_or_start(original, &new_snapshots, &journal);
            self.copy_snapshot(original, partial, &mut writer, &journal, progress).await?;
            writer.checkpoint(progress).await?;
            new_snapshots = self.to.snapshots(writer.base()).await?;
        }

        let copier =
            Copier { writer: &mut writer, journal: &journal, progress, source: self.live_files(), snapshot: None };
        self.copy_live_files(copier).await?;
        writer.commit().await?;
        journal.clear();
        Ok(())
    }

    /// Copies the rest of a snapshot into `partial`, and saves it as a finished snapshot. The caller commits it.
    async fn copy_snapshot(
        &self,
        original: &SnapshotToCopy,
        partial: PartialSnapshot,
        writer: &mut Writer,
        journal: &JobJournal,
        progress: &Progress,
    ) -> Result<(), TaskError> {
        let SnapshotToCopy { listed, diff_base } = original;
        let resume_after_key = partial.copied_through.clone();
        let base_reader = self.source_reader(diff_base);
        let source = self.source_reader(&listed.snapshot);
        let mut differences = base_reader.differences(&source);
        let mut copier = Copier { writer: &mut *writer, journal, progress, source, snapshot: Some(partial) };
        while let Some(mut batch) = next_batch(&mut differences).await? {
            // Skip the entries that an earlier run has copied, but count them as progress.
            let already_copied = batch.drain(..batch.partition_point(|(key, _)| *key <= resume_after_key));
            Progress::add(&progress.bytes_read, already_copied.filter_map(|(_, entry)| Some(entry?.size)).sum());
            copier.copy(batch).await?;
        }
        if let Some(PartialSnapshot { mut draft, last_checkpoint_key, .. }) = copier.snapshot {
            // A snapshot of an untrusted guest must stay untrusted, or it could become "latest".
            let is_by_untrusted_guest = listed.guest.is_some() && !self.from.snapshot_list().counts_as_own(listed);
            let guest_signer = if is_by_untrusted_guest { listed.guest } else { None };
            writer
                .save_snapshot_as(guest_signer, &mut draft, listed.snapshot.clone().clipped(), last_checkpoint_key)
                .await?;
        }
        Ok(())
    }

    fn live_files(&self) -> Reader {
        self.from.reader(self.state).with_catalog()
    }

    /// Copies the live files that the new vault lacks.
    async fn copy_live_files(&self, mut copier: Copier<'_>) -> Result<(), SessionError> {
        // The diff against an empty tree lists all files.
        let empty_tree = self.source_reader(&Snapshot::default());
        let mut all_files = empty_tree.differences(&copier.source);
        while let Some(batch) = next_batch(&mut all_files).await? {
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
        progress.total.store(self.estimated_bytes(), Ordering::Relaxed);
        // Read the copy's trees from the cluster rather than from the catalog, to verify what was stored.
        let comparer =
            |original, copy: &State| Comparer { original, copy: self.to.reader(copy), journal: &journal, progress };
        for SnapshotToCopy { listed: ListedSnapshot { id, snapshot, .. }, diff_base } in &self.snapshots {
            let copy =
                find_copy(snapshot, &existing).ok_or_else(|| TaskError::NotCopied(format!("snapshot {id}").into()))?;
            comparer(self.source_reader(snapshot), &state.at(copy)).compare(&self.source_reader(diff_base)).await?;
        }
        // The live files have no diff base, so they are compared in full.
        comparer(self.live_files(), &state).compare(&self.source_reader(&Snapshot::default())).await?;
        journal.clear();
        Ok(MoveReport { snapshots: self.snapshots.len() as u64, files: self.state.file_count })
    }
}
