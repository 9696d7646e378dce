//! Copies all snapshots and present files into another vault, and compares every byte. It never changes the source.
//!
//! A snapshot is copied as its differences from the one before it, and committed alone. A later run skips those that
//! are there, and uploads no chunk twice.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Serialize;

use super::TaskError;
use crate::session::{
    CHECKPOINT_INTERVAL, Differences, Draft, ListedSnapshot, Progress, Reader, Session, SessionError, State,
};
use crate::vault::entry::{Content, Entry};
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::Change;

/// Files that are fetched together.
const BATCH: usize = 1024;

/// What the new vault is known to have.
#[derive(Debug, Serialize)]
#[non_exhaustive]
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
        (Snapshot { files: None, ..it.clone().clipped() }, it.files.as_ref().map(|it| (it.count, it.size)))
    };
    among
        .iter()
        .map(|kept| &kept.snapshot)
        .find(|copy| copy.time_ms == original.time_ms && about(copy) == about(original))
}

async fn next_batch(differences: &mut Differences<'_>) -> Result<Option<Vec<Change>>, SessionError> {
    let mut batch = Vec::new();
    while batch.len() < BATCH
        && let Some(difference) = differences.next().await?
    {
        batch.push((difference.key, difference.right));
    }
    Ok((!batch.is_empty()).then_some(batch))
}

fn entries(batch: &[Change]) -> impl Iterator<Item = Entry> {
    batch.iter().filter_map(|(_, entry)| entry.clone())
}

impl<'a> Move<'a> {
    /// Lists what there is to copy. It changes nothing.
    pub async fn plan(from: &'a Session, state: &'a State, to: &'a Session) -> Result<Self, TaskError> {
        to.may_change()?;
        if from.vault_id() == to.vault_id() {
            return Err(TaskError::SameVault);
        }
        let (listed, unlisted) = from.snapshots_that_are_listed(state).await?;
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
        self.from.reader(&self.state.at(snapshot))
    }

    /// Copies what the new vault lacks. A present file that it has already stays as it is.
    pub async fn copy(&self, progress: &Progress) -> Result<(), TaskError> {
        let mut writer = self.to.writer().await?;
        writer.know_chunks(true).await?;
        let mut there = self.to.snapshots(writer.base()).await?;
        for (before, kept @ ListedSnapshot { snapshot, .. }) in &self.snapshots {
            if copy_of(snapshot, &there).is_some() {
                continue;
            }
            let (mut draft, older, newer) =
                (Draft::after(copy_of(before, &there)), self.source(before), self.source(snapshot));
            let mut differences = older.differences(&newer);
            while let Some(batch) = next_batch(&mut differences).await? {
                let mut stream = newer.stream_all(entries(&batch));
                for (key, entry) in batch {
                    let copy = match entry {
                        Some(entry) => Some(writer.copy_in(entry, &mut stream, progress).await?),
                        None => None,
                    };
                    writer.draw(&mut draft, key, copy).await?;
                }
            }
            // What did not count as the latest must not begin to.
            let by = kept.by.filter(|_| !self.from.owns(kept));
            writer.keep_as(by, &mut draft, snapshot.clone().clipped(), None).await?;
            writer.checkpoint(progress).await?;
            there = self.to.snapshots(writer.base()).await?;
        }

        let (nothing, present) = (self.source(&Snapshot::default()), self.from.reader(self.state));
        let mut all = nothing.differences(&present);
        while let Some(batch) = next_batch(&mut all).await? {
            let mut lacking = Vec::new();
            for (key, entry) in batch {
                if writer.get(&key).await?.is_none() {
                    lacking.extend(entry.map(|entry| (key, entry)));
                }
            }
            let mut stream = present.stream_all(lacking.iter().map(|(_, entry)| entry.clone()));
            for (key, entry) in lacking {
                let copy = writer.copy_in(entry, &mut stream, progress).await?;
                writer.put_entry(key, copy).await?;
                writer.checkpoint_if_due(CHECKPOINT_INTERVAL, progress).await?;
            }
        }
        Ok(writer.commit().await.map(drop)?)
    }

    /// Reads both vaults, and fails unless the new one has every name, attribute and byte.
    pub async fn compare(&self, progress: &Progress) -> Result<Copied, TaskError> {
        let state = self.to.state_onwards().await?;
        let there = self.to.snapshots(&state).await?;
        for (before, ListedSnapshot { id, snapshot, .. }) in &self.snapshots {
            let copy =
                copy_of(snapshot, &there).ok_or_else(|| TaskError::NotCopied(format!("snapshot {id}").into()))?;
            compare(&self.source(before), &self.source(snapshot), &self.to.reader(&state.at(copy)), progress).await?;
        }
        compare(&self.source(&Snapshot::default()), &self.from.reader(self.state), &self.to.reader(&state), progress)
            .await?;
        Ok(Copied { snapshots: self.snapshots.len() as u64, files: self.state.files })
    }
}

/// Compares an original with its copy, where it differs from the state `before` it.
async fn compare(before: &Reader, original: &Reader, copy: &Reader, progress: &Progress) -> Result<(), TaskError> {
    let mut differences = before.differences(original);
    while let Some(batch) = next_batch(&mut differences).await? {
        let mut copied = Vec::new();
        for (key, _) in &batch {
            copied.push((key.clone(), copy.get(key).await?));
        }
        let (ours, theirs) =
            (digests(original, &batch, &Progress::default()).await?, digests(copy, &copied, progress).await?);
        if let Some(at) = ours.iter().zip(&theirs).position(|(ours, theirs)| ours != theirs) {
            return Err(TaskError::NotCopied(batch[at].0.clone()));
        }
    }
    Ok(())
}

/// The entries with a hash of their bytes in place of their contents.
async fn digests(reader: &Reader, batch: &[Change], progress: &Progress) -> Result<Vec<Option<Entry>>, SessionError> {
    let (mut stream, mut digests) =
        (reader.stream_all(entries(batch)), Vec::from_iter(batch.iter().map(|it| it.1.clone())));
    for entry in digests.iter_mut().flatten() {
        let (mut hasher, mut left) = (blake3::Hasher::new(), entry.size);
        while left > 0 {
            hasher.update(&stream.next_of(&mut left).await?);
        }
        Progress::add(&progress.bytes_read, entry.size);
        entry.content = Content::Inline(Bytes::copy_from_slice(hasher.finalize().as_bytes()));
    }
    Ok(digests)
}
