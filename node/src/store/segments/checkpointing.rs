//! Keeps the checkpoint up to date, and compares it with the segments after a start. One caller at a time does both.

use std::collections::BTreeSet;
use std::io;

use potluck_proto::id::StripeId;

use super::checkpoint::{Checkpoint, Lists, Part, ROWS_LIMIT};
use super::format::Kind;
use super::log::{lock, segment_name};
use super::reading::is_shortage;
use super::rows::{Mark, encode_rows};
use super::{SegmentStore, recovery};
use crate::store::ShardKey;

/// The newest segments stay out of the checkpoint, so a start opens them. They have the newest heads, and a store of up
/// to 16 GB has hardly any others.
const NEWEST: usize = 64;

/// Segments that enter a file together.
const AT_ONCE: usize = 64;

/// The next file to write, and the segments to add to it. `older` are those of `all` that may have a list.
fn due(checkpoint: &Checkpoint, all: &[u64], older: usize, at_once: usize) -> Option<(Part, Vec<u64>)> {
    let within = |segments: &[u64], part: Part| {
        let [from, to] = [part.segments().start, part.segments().end].map(|at| segments.partition_point(|it| *it < at));
        segments[from..to].to_vec()
    };
    let older = &all[..older];
    let parts: BTreeSet<Part> = older.iter().map(|it| Part::of(*it)).chain(checkpoint.parts.keys().copied()).collect();
    parts.into_iter().find_map(|part| {
        let mut lacking = within(older, part);
        lacking.retain(|segment| !checkpoint.listed.contains(segment) && !checkpoint.unfit.contains(segment));
        lacking.truncate(at_once);
        let is_finished = older.last().is_some_and(|last| Part::of(*last) > part);
        let grows = lacking.len() == at_once || (is_finished && !lacking.is_empty());
        let alive = within(all, part).iter().filter(|segment| checkpoint.listed.contains(segment)).count();
        let shrinks = checkpoint.parts.get(&part).is_some_and(|lists| 2 * alive <= *lists);
        (grows || shrinks || checkpoint.wrong.contains(&part)).then_some((part, lacking))
    })
}

impl SegmentStore {
    /// Whether the store is large enough for a checkpoint, or has one.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        let is_large = lock(&self.table).segments().len() > NEWEST;
        is_large || !lock(&self.checkpoint).parts.is_empty()
    }

    /// Writes one file of the checkpoint, if one is due. Returns the number of files that it has read or written.
    pub(crate) fn checkpoint_step(&self) -> io::Result<usize> {
        self.checkpoint_step_with(NEWEST, AT_ONCE)
    }

    /// Brings the whole checkpoint up to date.
    #[cfg(feature = "testing")]
    pub fn write_checkpoint(&self) -> io::Result<()> {
        while self.checkpoint_step()? > 0 {}
        Ok(())
    }

    pub(super) fn checkpoint_step_with(&self, newest: usize, at_once: usize) -> io::Result<usize> {
        let mut all: Vec<u64> = lock(&self.table).segments().keys().copied().collect();
        all.retain(|segment| self.log.active() != Some(*segment));
        let (part, lacking, exists, kept) = {
            let checkpoint = lock(&self.checkpoint);
            let Some((part, lacking)) = due(&checkpoint, &all, all.len().saturating_sub(newest), at_once) else {
                return Ok(0);
            };
            let kept = checkpoint.listed.range(part.segments()).filter(|segment| all.binary_search(segment).is_ok());
            (part, lacking, checkpoint.parts.contains_key(&part), BTreeSet::from_iter(kept.copied()))
        };
        // The last space is for deletions and compaction.
        if !lacking.is_empty() && self.disk.space()?.free < 2 * self.segment_bytes + ROWS_LIMIT as u64 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut lists = if exists { part.read(&*self.disk, self.store) } else { Lists::new() };
        lists.retain(|segment, _| kept.contains(segment));
        let mut room = ROWS_LIMIT.saturating_sub(lists.values().map(|(_, rows)| rows.len()).sum());
        for segment in &lacking {
            if let Some((mark, rows)) = self.list_of(*segment)?.filter(|(_, rows)| rows.len() <= room) {
                room -= rows.len();
                lists.insert(*segment, (mark, rows.into()));
            }
        }
        part.write(&*self.disk, self.store, &lists)?;
        let (added, unfit): (Vec<u64>, Vec<u64>) = lacking.iter().partition(|segment| lists.contains_key(segment));
        {
            let mut checkpoint = lock(&self.checkpoint);
            checkpoint.listed.retain(|segment| Part::of(*segment) != part);
            checkpoint.listed.extend(lists.keys());
            checkpoint.unfit.extend(unfit);
            checkpoint.wrong.remove(&part);
            checkpoint.parts.remove(&part);
            checkpoint.parts.extend((!lists.is_empty()).then_some((part, lists.len())));
        }
        if let Some(index) = &self.index {
            added.into_iter().filter(|segment| index.covers(*segment)).for_each(|segment| index.remove(segment));
            index.rest();
        }
        Ok(lacking.len() + 1)
    }

    /// A segment's mark and rows, if it is sealed and its footer is sound.
    fn list_of(&self, segment: u64) -> io::Result<Option<(Mark, Vec<u8>)>> {
        let file = match self.disk.open(&segment_name(segment)) {
            Err(error) if is_shortage(&error) => return Err(error),
            file => file.ok(),
        };
        let footer = file.and_then(|file| recovery::footer(&*file, self.store, segment));
        Ok(footer.map(|(mark, records)| (mark, encode_rows(&records))))
    }

    /// Compares up to `most` of the lists that the start has trusted with their segments. Returns how many it has
    /// compared. It fails if some are left, and none of them can be opened for now.
    pub(crate) fn verify_checkpoint(&self, most: usize) -> io::Result<usize> {
        let some = Vec::from_iter(lock(&self.checkpoint).unverified.keys().take(most).copied());
        let mut compared = 0;
        let mut failure = None;
        for segment in some {
            match self.matches_list(segment) {
                Ok(true) => {}
                Ok(false) => self.verify_shards_in(segment),
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
            }
            lock(&self.checkpoint).unverified.remove(&segment);
            compared += 1;
        }
        failure.filter(|_| compared == 0).map_or(Ok(compared), Err)
    }

    /// Whether the table has a segment's own records. Nothing is deleted on the word of a list alone, so compaction and
    /// tombstones ask this first. A segment that does not match stays as it is until the next start has read it.
    pub(super) fn matches_list(&self, segment: u64) -> io::Result<bool> {
        let mark = match &*lock(&self.checkpoint) {
            checkpoint if checkpoint.changed.contains(&segment) => return Ok(false),
            checkpoint => checkpoint.unverified.get(&segment).copied(),
        };
        let Some(mark) = mark else { return Ok(true) };
        match self.disk.open(&segment_name(segment)).and_then(|file| recovery::mark(&*file, self.store, segment)) {
            Ok(found) if found == mark => return Ok(true),
            // The look for vanished segments takes it up.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            Err(error) if is_shortage(&error) => return Err(error),
            _ => tracing::error!(segment, "a segment has changed while the node was stopped: checking its shards"),
        }
        lock(&self.table).distrust(segment, true);
        let mut checkpoint = lock(&self.checkpoint);
        checkpoint.changed.insert(segment);
        checkpoint.listed.remove(&segment);
        checkpoint.unfit.insert(segment);
        checkpoint.wrong.insert(Part::of(segment));
        Ok(false)
    }

    /// Reads the shards of a segment. One that fails is set aside and reported, as after any other read.
    fn verify_shards_in(&self, segment: u64) {
        let names = lock(&self.table).names_in(segment);
        for (_, key, index) in names.into_iter().filter(|(kind, ..)| *kind == Kind::Shard) {
            _ = self.verify(ShardKey { stripe: StripeId(key), index });
        }
    }
}

#[cfg(test)]
mod tests;
