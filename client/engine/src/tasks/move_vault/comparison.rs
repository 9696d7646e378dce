//! Verifies that a tree which `potluck vault move` has copied into the new vault is identical to its original.
//!
//! Small files are compared in batches, and large ones in ranges. A *journal* is a local record of a job's progress,
//! with which an interrupted comparison resumes. A *key* is a path in a tree.

use std::ops::Range;

use bytes::Bytes;

use super::{LARGE_FILE_BYTES, next_batch, stream_small};
use crate::local::catalog::journal::JobJournal;
use crate::session::{FileStream, Progress, Reader, SessionError};
use crate::tasks::TaskError;
use crate::vault::entry::{Content, Entry};
use crate::vault::tree::TreeChange;

/// Compares one tree with its copy. The journal records the batches and ranges that matched, so a later run skips them.
pub(super) struct Comparer<'a> {
    pub(super) original: Reader,
    pub(super) copy: Reader,
    pub(super) journal: &'a JobJournal,
    pub(super) progress: &'a Progress,
}

impl Comparer<'_> {
    /// Compares the entries in which the original differs from `diff_base`, which has already been verified.
    pub(super) async fn compare(&self, diff_base: &Reader) -> Result<(), TaskError> {
        let mut differences = diff_base.differences(&self.original);
        while let Some(batch) = next_batch(&mut differences).await? {
            // A batch is recorded under its last path, with an empty byte range.
            let (last_path, _) = &batch[batch.len() - 1];
            let journal_key = self.journal_key(last_path, 0..0);
            if self.journal.has(journal_key) {
                Progress::add(
                    &self.progress.bytes_read,
                    batch.iter().filter_map(|(_, entry)| Some(entry.as_ref()?.size)).sum(),
                );
                continue;
            }
            self.compare_batch(&batch).await?;
            self.journal.set(journal_key, &[]);
            self.journal.save_if_due();
        }
        Ok(())
    }

    /// Returns the journal key for a path and byte range in these two trees.
    fn journal_key(&self, key: &[u8], range: Range<u64>) -> i64 {
        let [original, copy] =
            [&self.original, &self.copy].map(|reader| reader.root.as_ref().map_or([0; 32], |root| root.id.0));
        self.journal.key_for(&[&original, &copy, key, &range.start.to_le_bytes(), &range.end.to_le_bytes()])
    }

    /// Fails unless the copy has the same entries and contents for this batch of the original.
    async fn compare_batch(&self, batch: &[TreeChange]) -> Result<(), TaskError> {
        let mut copied = Vec::new();
        for (key, _) in batch {
            copied.push((key.clone(), self.copy.get(key).await?));
        }
        let originals = digests(&self.original, batch, &Progress::default()).await?;
        let copies = digests(&self.copy, &copied, self.progress).await?;
        if let Some(index) = originals.iter().zip(&copies).position(|(originals, copies)| originals != copies) {
            return Err(TaskError::NotCopied(batch[index].0.clone()));
        }
        for ((key, original), (_, copy)) in batch.iter().zip(copied) {
            if let Some((original, copy)) = original.clone().zip(copy)
                && original.size > LARGE_FILE_BYTES
            {
                self.compare_large(key, original, copy).await?;
            }
        }
        Ok(())
    }

    /// Compares the contents of a large file range by range, skipping the ranges that an earlier run has verified.
    async fn compare_large(&self, key: &Bytes, original: Entry, copy: Entry) -> Result<(), TaskError> {
        let size = original.size;
        let files = [self.original.open(original), self.copy.open(copy)];
        for range in (0..size).step_by(LARGE_FILE_BYTES as usize).map(|start| start..size.min(start + LARGE_FILE_BYTES))
        {
            let journal_key = self.journal_key(key, range.clone());
            let len = range.end - range.start;
            if !self.journal.has(journal_key) {
                let [mut originals, mut copies] = files.each_ref().map(|file| file.stream(range.clone()));
                if digest(&mut originals, len).await? != digest(&mut copies, len).await? {
                    return Err(TaskError::NotCopied(key.clone()));
                }
                self.journal.set(journal_key, &[]);
                self.journal.save_if_due();
            }
            Progress::add(&self.progress.bytes_read, len);
        }
        Ok(())
    }
}

/// Hashes the next `remaining_bytes` of a stream.
async fn digest(stream: &mut FileStream, mut remaining_bytes: u64) -> Result<blake3::Hash, SessionError> {
    let mut hasher = blake3::Hasher::new();
    while remaining_bytes > 0 {
        hasher.update(&stream.next_bytes_of_file(&mut remaining_bytes).await?);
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
    let mut digests = Vec::from_iter(batch.iter().map(|(_, entry)| entry.clone()));
    for entry in digests.iter_mut().flatten() {
        let len = if entry.size <= LARGE_FILE_BYTES { entry.size } else { 0 };
        entry.content = Content::Inline(Bytes::copy_from_slice(digest(&mut stream, len).await?.as_bytes()));
        Progress::add(&progress.bytes_read, len);
    }
    Ok(digests)
}
