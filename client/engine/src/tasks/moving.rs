//! Copies all snapshots and present files into another vault, and compares every byte. It never changes the source.
//!
//! A snapshot is copied as its differences from the one before it, and committed alone. A later run skips those that
//! are there. Checkpoints commit the start of a snapshot as an incomplete one, and a journal has the place in it.

mod predecessors;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use serde::Serialize;

pub use self::predecessors::predecessors;
use super::TaskError;
use crate::local::catalog::journal::Journal;
use crate::session::write::{copying, unfinished};
use crate::session::{
    CHECKPOINT_INTERVAL, Chunks, Copying, Differences, Draft, FileStream, ListedSnapshot, Progress, Reader, Session,
    SessionError, State, Taken, Writer,
};
use crate::vault::entry::{Content, Entry};
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::Change;

/// The tag of the start of a snapshot.
const UNFINISHED: &str = "being-copied";

/// A larger file is fetched alone, so that a later run can begin in its middle. It is compared in steps of this size.
const STEP: u64 = 64 << 20;

/// Files that are fetched together.
const BATCH: usize = 1024;

/// What the new vault is known to have.
#[derive(Debug, Serialize)]
pub struct Copied {
    /// Snapshots.
    pub snapshots: u64,
    /// Present files and folders.
    pub files: u64,
}

/// A state of one vault on its way into another.
pub struct Move<'a> {
    from: &'a Session,
    state: &'a State,
    to: &'a Session,
    /// Each snapshot, after the previous one of the same paths.
    snapshots: Vec<(Snapshot, ListedSnapshot)>,
}

/// The copy of a snapshot. Ids depend on the vault's keys.
fn copy_of<'a>(original: &Snapshot, among: &'a [ListedSnapshot]) -> Option<&'a Snapshot> {
    let about = |it: &Snapshot| {
        // An incomplete snapshot's count includes its half-sent files, which are not copied.
        let count = it.files.as_ref().filter(|_| it.complete).map(|root| root.count);
        (Snapshot { files: None, ..it.clone().clipped() }, count, it.size())
    };
    among
        .iter()
        .map(|kept| &kept.snapshot)
        .find(|copy| copy.time_ms == original.time_ms && about(copy) == about(original))
}

async fn next_batch(differences: &mut Differences<'_>) -> Result<Option<Vec<Change>>, SessionError> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < BATCH
        && bytes < 4 * STEP
        && let Some(difference) = differences.next().await?
    {
        bytes += difference.right.as_ref().map_or(0, |entry| entry.size);
        batch.push((difference.key, difference.right));
    }
    Ok((!batch.is_empty()).then_some(batch))
}

/// Streams the files that are not fetched alone.
fn stream_small(reader: &Reader, batch: &[Change]) -> FileStream {
    reader.stream_all(batch.iter().filter_map(|(_, entry)| entry.clone()).filter(|entry| entry.size <= STEP))
}

/// The copying of one tree.
struct Copier<'a> {
    writer: &'a mut Writer,
    journal: &'a Journal,
    progress: &'a Progress,
    source: Reader,
    /// `None` for the present files.
    snapshot: Option<Unfinished>,
}

/// A snapshot that is being copied.
struct Unfinished {
    draft: Draft,
    /// The start as it is to be listed, and the key of the one that is listed.
    start: Snapshot,
    listed: Option<Bytes>,
    /// The last key that the draft has, among the differences from the tree `before`.
    through: Bytes,
    before: [u8; 32],
}

impl Copier<'_> {
    async fn copy(&mut self, batch: Vec<Change>) -> Result<(), SessionError> {
        let mut small = stream_small(&self.source, &batch);
        for (key, entry) in batch {
            let file = match &entry {
                Some(entry) => Some(self.file(entry, &mut small).await?),
                None => None,
            };
            match (&mut self.snapshot, entry.zip(file)) {
                (Some(it), Some((entry, file))) => {
                    self.writer.draw_file(&mut it.draft, key.clone(), entry, file).await?
                }
                (Some(it), None) => self.writer.draw(&mut it.draft, key.clone(), None).await?,
                (None, Some((mut entry, file))) => {
                    unfinished::fill_in(&mut self.writer, &mut entry, file).await?;
                    self.writer.put_entry(key.clone(), entry).await?;
                }
                (None, None) => {}
            }
            self.snapshot.iter_mut().for_each(|it| it.through = key.clone());
            if self.writer.is_checkpoint_due(CHECKPOINT_INTERVAL) {
                self.checkpoint().await?;
            }
        }
        Ok(())
    }

    async fn file(&mut self, file: &Entry, small: &mut FileStream) -> Result<Taken, SessionError> {
        let name = self.journal.name(&[&file.identity()]);
        let mut alone = None;
        let mut chunks = Chunks::default();
        if file.size > STEP {
            chunks = unfinished::saved_chunks(&mut self.writer, self.journal, name, self.progress).await?;
            alone = Some(self.source.open(file.clone()).stream(chunks.size()..u64::MAX));
        }
        let mut copying = Copying::after(chunks, file);
        let stream = alone.as_mut().unwrap_or(small);
        loop {
            if let Some(taken) = copying::copy_in(&mut self.writer, (file, &mut copying), stream, self.progress).await?
            {
                return Ok(taken);
            }
            self.checkpoint().await?;
            copying.chunks.save(self.journal, name);
        }
    }

    async fn checkpoint(&mut self) -> Result<(), SessionError> {
        if let Some(Unfinished { draft, start, listed, through, before }) = &mut self.snapshot {
            let kept = self.writer.keep(draft, start.clone(), listed.take()).await?;
            self.journal.set(self.journal.name(&[kept.id.as_bytes(), before]), through);
            self.journal.save();
            *listed = Some(kept.key);
        }
        self.writer.try_checkpoint(self.progress).await
    }
}

impl<'a> Move<'a> {
    /// Lists what there is to copy. It changes nothing.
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
        let pair = |kept: ListedSnapshot| {
            let series = (kept.snapshot.host.clone(), kept.snapshot.paths.clone());
            (last.insert(series, kept.snapshot.clone()).unwrap_or_default(), kept)
        };
        Ok(Self { from, state, to, snapshots: listed.into_iter().map(pair).collect() })
    }

    fn source(&self, snapshot: &Snapshot) -> Reader {
        self.from.reader(&self.state.at(snapshot)).with_catalog()
    }

    fn journal(&self, step: &[u8]) -> Journal {
        self.to.journal(&[b"move", self.from.vault_id().as_bytes(), step])
    }

    /// About how many bytes are to be read: the present files, and the largest snapshot of each series.
    fn bytes(&self) -> u64 {
        let mut largest = BTreeMap::new();
        for (_, ListedSnapshot { snapshot, .. }) in &self.snapshots {
            let size = largest.entry((&snapshot.host, &snapshot.paths)).or_insert(0);
            *size = snapshot.size().max(*size);
        }
        largest.into_values().fold(self.state.bytes, u64::saturating_add)
    }

    /// Copies what the new vault lacks. A present file that it has already stays as it is.
    pub async fn copy(&self, progress: &Progress) -> Result<(), TaskError> {
        let mut writer = self.to.writer().await?;
        let journal = self.journal(b"copy");
        writer.know_chunks(true).await?;
        progress.total.store(self.bytes(), Ordering::Relaxed);
        let mut there = self.to.snapshots(writer.base()).await?;
        for (before, kept @ ListedSnapshot { snapshot, .. }) in &self.snapshots {
            if copy_of(snapshot, &there).is_some() {
                continue;
            }
            let start = Snapshot { complete: false, tags: vec![UNFINISHED.into()], ..snapshot.clone().clipped() };
            let is_start =
                |it: &Snapshot| (it.time_ms, &it.tags, &it.paths) == (start.time_ms, &start.tags, &start.paths);
            let base = before.files.as_ref().map_or([0; 32], |root| root.id.0);
            let listed = there.iter().find(|it| is_start(&it.snapshot));
            let place =
                listed.and_then(|it| Some((&it.snapshot, journal.note(journal.name(&[it.id.as_bytes(), &base]))?)));
            let draft = Draft::after(place.as_ref().map(|(start, _)| *start).or(copy_of(before, &there)));
            let through = Bytes::from(place.map(|(_, key)| key).unwrap_or_default());
            let unfinished = Unfinished {
                draft,
                start,
                listed: listed.map(|it| it.key.clone()),
                through: through.clone(),
                before: base,
            };
            let older = self.source(before);
            let source = self.source(snapshot);
            let mut differences = older.differences(&source);
            let mut copier =
                Copier { writer: &mut writer, journal: &journal, progress, source, snapshot: Some(unfinished) };
            while let Some(mut batch) = next_batch(&mut differences).await? {
                let done = batch.drain(..batch.partition_point(|(key, _)| *key <= through));
                Progress::add(&progress.bytes_read, done.filter_map(|(_, entry)| Some(entry?.size)).sum());
                copier.copy(batch).await?;
            }
            if let Some(Unfinished { mut draft, listed, .. }) = copier.snapshot {
                // What did not count as the latest must not begin to.
                let by = kept.by.filter(|_| !self.from.snapshot_list().owns(kept));
                writer.keep_as(by, &mut draft, snapshot.clone().clipped(), listed).await?;
            }
            writer.checkpoint(progress).await?;
            there = self.to.snapshots(writer.base()).await?;
        }
        self.copy_present(Copier {
            writer: &mut writer,
            journal: &journal,
            progress,
            source: self.present(),
            snapshot: None,
        })
        .await?;
        writer.commit().await?;
        journal.end();
        Ok(())
    }

    fn present(&self) -> Reader {
        self.from.reader(self.state).with_catalog()
    }

    async fn copy_present(&self, mut copier: Copier<'_>) -> Result<(), SessionError> {
        let nothing = self.source(&Snapshot::default());
        let mut all = nothing.differences(&copier.source);
        while let Some(batch) = next_batch(&mut all).await? {
            let mut lacking = Vec::new();
            for (key, entry) in batch {
                match copier.writer.get(&key).await? {
                    Some(there) => Progress::add(&copier.progress.bytes_read, there.size),
                    None => lacking.push((key, entry)),
                }
            }
            copier.copy(lacking).await?;
        }
        Ok(())
    }

    /// Reads both vaults, and fails unless the new one has every name, attribute and byte.
    pub async fn compare(&self, progress: &Progress) -> Result<Copied, TaskError> {
        let state = self.to.history().state_onwards().await?;
        let there = self.to.snapshots(&state).await?;
        let journal = self.journal(b"compare");
        progress.total.store(self.bytes(), Ordering::Relaxed);
        // The copy's trees come from the cluster, not from the catalog.
        let comparer =
            |original, copy: &State| Comparer { original, copy: self.to.reader(copy), journal: &journal, progress };
        for (before, ListedSnapshot { id, snapshot, .. }) in &self.snapshots {
            let copy =
                copy_of(snapshot, &there).ok_or_else(|| TaskError::NotCopied(format!("snapshot {id}").into()))?;
            comparer(self.source(snapshot), &state.at(copy)).compare(&self.source(before)).await?;
        }
        comparer(self.present(), &state).compare(&self.source(&Snapshot::default())).await?;
        journal.end();
        Ok(Copied { snapshots: self.snapshots.len() as u64, files: self.state.files })
    }
}

/// Compares one tree with its copy. The journal has the batches and steps that were found equal.
struct Comparer<'a> {
    original: Reader,
    copy: Reader,
    journal: &'a Journal,
    progress: &'a Progress,
}

impl Comparer<'_> {
    /// Compares them where the original differs from the state `before` it.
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

    /// Names a place in these two trees.
    fn name(&self, key: &[u8], range: Range<u64>) -> i64 {
        let [original, copy] =
            [&self.original, &self.copy].map(|it| it.root.as_ref().map_or([0; 32], |root| root.id.0));
        self.journal.name(&[&original, &copy, key, &range.start.to_le_bytes(), &range.end.to_le_bytes()])
    }

    async fn compare_batch(&self, batch: &[Change]) -> Result<(), TaskError> {
        let mut copied = Vec::new();
        for (key, _) in batch {
            copied.push((key.clone(), self.copy.get(key).await?));
        }
        let ours = digests(&self.original, batch, &Progress::default()).await?;
        let theirs = digests(&self.copy, &copied, self.progress).await?;
        if let Some(at) = ours.iter().zip(&theirs).position(|(ours, theirs)| ours != theirs) {
            return Err(TaskError::NotCopied(batch[at].0.clone()));
        }
        for ((key, original), (_, copy)) in batch.iter().zip(copied) {
            if let Some((original, copy)) = original.clone().zip(copy).filter(|(it, _)| it.size > STEP) {
                self.compare_large(key, original, copy).await?;
            }
        }
        Ok(())
    }

    async fn compare_large(&self, key: &Bytes, original: Entry, copy: Entry) -> Result<(), TaskError> {
        let size = original.size;
        let files = [self.original.open(original), self.copy.open(copy)];
        for range in (0..size).step_by(STEP as usize).map(|start| start..size.min(start + STEP)) {
            let name = self.name(key, range.clone());
            let len = range.end - range.start;
            if !self.journal.has(name) {
                let [mut ours, mut theirs] = files.each_ref().map(|file| file.stream(range.clone()));
                if digest(&mut ours, len).await? != digest(&mut theirs, len).await? {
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

/// The hash of a stream's next bytes.
async fn digest(stream: &mut FileStream, mut left: u64) -> Result<blake3::Hash, SessionError> {
    let mut hasher = blake3::Hasher::new();
    while left > 0 {
        hasher.update(&stream.next_of(&mut left).await?);
    }
    Ok(hasher.finalize())
}

/// The entries with a hash of their bytes in place of their contents. A large file's bytes are left out.
async fn digests(reader: &Reader, batch: &[Change], progress: &Progress) -> Result<Vec<Option<Entry>>, SessionError> {
    let mut stream = stream_small(reader, batch);
    let mut digests = Vec::from_iter(batch.iter().map(|it| it.1.clone()));
    for entry in digests.iter_mut().flatten() {
        let len = if entry.size <= STEP { entry.size } else { 0 };
        entry.content = Content::Inline(Bytes::copy_from_slice(digest(&mut stream, len).await?.as_bytes()));
        Progress::add(&progress.bytes_read, len);
    }
    Ok(digests)
}
