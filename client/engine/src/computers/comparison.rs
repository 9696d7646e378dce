//! Compares a backup with the one before, for the files that were deleted or rewritten. It changes nothing.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use potluck_proto::id::ChunkId;

use super::DAY_MS;
use super::coverage::{Coverage, any_covers};
use crate::known_paths::{comes_and_goes, is_precious};
use crate::loss_rule::{FEW, Loss, RewrittenPictures, is_ignored};
use crate::session::{Reader, Session, SessionError};
use crate::vault::attributes::Attributes;
use crate::vault::content::{Piece, Pieces};
use crate::vault::entry::{Entry, Kind};
use crate::vault::gaps::{GapKind, Gaps};
use crate::vault::path;
use crate::vault::tree::Difference;

/// Most chunks of a file that are compared, and most changed files that are remembered.
const CHUNKS: usize = 4096;
const FILES: usize = 500_000;

/// Any change replaces a version that is older than this. A file that is in daily use never gets so old.
const DORMANT_MS: u64 = 30 * DAY_MS;

async fn chunks(reader: &Reader, entry: &Entry) -> Result<HashSet<ChunkId>, SessionError> {
    let mut pieces = Pieces::whole(entry);
    let mut ids = HashSet::new();
    for _ in 0..CHUNKS {
        let Some(Piece::Chunk { chunk, .. }) = pieces.next(reader, reader.keys()).await? else { break };
        ids.insert(chunk.id);
    }
    Ok(ids)
}

/// Two backups of one computer.
pub(crate) struct BackupPair {
    /// The backup before the older one, if there is one.
    pub(crate) previous: Option<Reader>,
    pub(crate) older: Reader,
    pub(crate) newer: Reader,
    /// When the newer one was made, in milliseconds since 1970.
    pub(crate) newer_ms: u64,
}

impl BackupPair {
    /// Whether the newer backup lacks a file of the older one, or has replaced it: less than half of its chunks are
    /// left. A small file has one chunk, so any change replaces it. So does any change of a photo, film or document, or
    /// of a dormant file, because ransomware often encrypts only a part of each file.
    pub(crate) async fn has_vanished(&self, session: &Session, difference: &Difference) -> Result<bool, SessionError> {
        let Some(old) = difference.left.as_ref().filter(|old| old.kind != Kind::Dir) else { return Ok(false) };
        let Some(new) = &difference.right else { return Ok(true) };
        if session.snapshot_list().same_content(old, new) {
            return Ok(false);
        }
        if is_precious(path::name(&difference.key)) || self.was_dormant(session, &difference.key, old).await? {
            return Ok(true);
        }
        let old = chunks(&self.older, old).await?;
        let new = chunks(&self.newer, new).await?;
        Ok(2 * old.intersection(&new).count() <= old.len())
    }

    /// Whether a version in the older backup was last modified long before the newer one.
    async fn was_dormant(&self, session: &Session, key: &[u8], old: &Entry) -> Result<bool, SessionError> {
        let is_long_ago =
            |time_ns: i64| i128::from(self.newer_ms) - i128::from(time_ns / 1_000_000) > DORMANT_MS.into();
        if !old.modified_ns().is_some_and(is_long_ago) {
            return Ok(false);
        }
        if Attributes::of(old).is_ok_and(|it| it.ctime_ns != 0 && is_long_ago(it.ctime_ns)) {
            return Ok(true);
        }
        // Some programs, such as those for encrypted containers, restore the modification time after each write.
        let Some(previous) = &self.previous else { return Ok(true) };
        let earlier = previous.get(key).await?;
        Ok(earlier.is_none_or(|earlier| {
            earlier.mtime_ns != old.mtime_ns || session.snapshot_list().same_content(&earlier, old)
        }))
    }
}

/// Where a comparison looks for lost files.
pub(super) struct LossScope<'a> {
    pub(super) folders: &'a [Bytes],
    /// The paths that the newer backup covers. A file outside them is not deleted.
    pub(super) coverage: &'a mut Coverage,
    /// The backups between the two. What they cover is compared with them instead.
    pub(super) between: &'a mut [Coverage],
}

/// The files for which a backup has only an earlier version, as they had changed. That version is not settled.
pub(super) struct StandIns {
    keys: HashSet<Bytes>,
    made_ms: u64,
}

impl StandIns {
    pub(super) fn of(gaps: &Gaps, made_ms: u64) -> Self {
        let named = gaps.all().iter().filter(|gap| gap.kind == GapKind::Room && gap.stand_ins > 0);
        Self { keys: named.flat_map(|gap| path::file(&gap.path)).collect(), made_ms }
    }

    fn has_changed_again(&self, key: &Bytes, new: &Entry) -> bool {
        self.keys.contains(key) && u64::try_from(new.mtime_ns / 1_000_000).is_ok_and(|ms| ms > self.made_ms)
    }
}

/// The files that the newer backup has lost in those of the folders whose loss is large. A file that has moved is not
/// lost, and neither is one that is rewritten all the time. Known folders, such as the trash, do not count at all.
/// `stand_ins` are those of the older backup.
pub(super) async fn large_loss(
    session: &Session,
    pair: &BackupPair,
    stand_ins: &StandIns,
    scope: LossScope<'_>,
) -> Result<u64, SessionError> {
    let BackupPair { previous, older, newer, .. } = pair;
    let folders = Vec::from_iter(scope.folders.iter().flat_map(path::dir));
    let content = |entry: &Entry| content_hash(session, entry);
    let mut differences = older.differences(newer);
    let mut lost = Vec::new();
    let mut arrived = HashMap::<u64, u64>::new();
    let mut pictures = vec![RewrittenPictures::default(); folders.len()];
    // The pictures that the older backup has rewritten too, and what counts of them if that only gave them new tags.
    let mut rewritten_before = RewrittenPictures::default();
    let mut twice = Vec::new();
    while let Some(difference) = differences.next().await?.filter(|_| lost.len() + twice.len() < FILES) {
        let Difference { key, left, right } = &difference;
        let folder = folders.iter().position(|folder| key.starts_with(folder));
        if is_ignored(&difference, folder.map_or(&[], |at| &folders[at])) {
            continue;
        }
        let is_new = |new: &&Entry| {
            new.kind != Kind::Dir && left.as_ref().is_none_or(|old| !session.snapshot_list().same_content(old, new))
        };
        if let Some(new) = right.as_ref().filter(is_new).filter(|_| arrived.len() < FILES) {
            *arrived.entry(content(new)).or_default() += 1;
        }
        let (Some(old), Some(folder)) = (left, folder) else {
            continue;
        };
        let is_restless = right.as_ref().is_some_and(|new| stand_ins.has_changed_again(key, new));
        if is_restless
            || (right.is_none() && !scope.coverage.covers(key).await?)
            || any_covers(scope.between, key).await?
            || !pair.has_vanished(session, &difference).await?
        {
            continue;
        }
        let earlier = match previous {
            Some(previous) => previous.get(key).await?,
            None => None,
        };
        let is_settled = earlier.as_ref().is_some_and(|earlier| session.snapshot_list().same_content(earlier, old));
        let list = match &earlier {
            Some(earlier) if right.is_some() && !is_settled => {
                rewritten_before.add(key, earlier, old).then_some(&mut twice)
            }
            _ => Some(&mut lost),
        };
        if let Some(list) = list {
            let flags = [is_precious(&key[folders[folder].len()..]), is_settled, is_settled && right.is_none()];
            let may_be_tagged = right.as_ref().is_some_and(|new| pictures[folder].add(key, old, new));
            list.push((content(old), folder, flags, may_be_tagged));
        }
    }
    if let Some(previous) = previous
        && twice.len() as u64 >= FEW
        && Box::pin(rewritten_before.are_tagged(previous, older)).await?
    {
        lost.append(&mut twice);
    }
    // Each folder's loss with the rewritten pictures, and without them.
    let mut losses = vec![[Loss::default(); 2]; folders.len()];
    for (content, folder, flags, may_be_tagged) in lost {
        if let Some(count @ 1..) = arrived.get_mut(&content) {
            *count -= 1;
            continue;
        }
        for Loss { files, precious, settled, deleted } in &mut losses[folder][..if may_be_tagged { 1 } else { 2 }] {
            *files += 1;
            [precious, settled, deleted].into_iter().zip(flags).for_each(|(count, is)| *count += u64::from(is));
        }
    }
    let mut files = 0;
    for ((folder, [mut loss, without_pictures]), pictures) in folders.into_iter().zip(losses).zip(pictures) {
        if loss.files == 0 {
            continue;
        }
        // Counting on would not change the answer.
        let mut scan = older.scan(folder.clone());
        let mut had = 0;
        while had <= 4 * loss.files
            && let Some((key, entry)) = scan.next().await?
        {
            had += u64::from(entry.kind != Kind::Dir && !comes_and_goes(&key, &folder));
        }
        if loss.is_large(had) && Box::pin(pictures.are_tagged(older, newer)).await? {
            loss = without_pictures;
        }
        files += if loss.is_large(had) { loss.files } else { 0 };
    }
    Ok(files)
}

fn content_hash(session: &Session, entry: &Entry) -> u64 {
    let mut hasher = DefaultHasher::new();
    session.snapshot_list().content_id(entry).hash(&mut hasher);
    hasher.finish()
}

/// The same for a folder that has another key in the `newer` backup. It goes by contents alone.
pub(super) async fn large_loss_in_move(
    session: &Session,
    (older, old_key): (&Reader, Bytes),
    (newer, new_key): (&Reader, Bytes),
    coverage: &mut Coverage,
) -> Result<u64, SessionError> {
    let mut unseen = HashMap::new();
    let mut scan = older.scan(old_key.clone());
    while let Some((key, entry)) = scan.next().await?.filter(|_| unseen.len() < FILES) {
        let moved_key = [&new_key, &key[old_key.len()..]].concat();
        if entry.kind != Kind::Dir && !comes_and_goes(&key, &old_key) && coverage.covers(&moved_key).await? {
            unseen.insert(content_hash(session, &entry), is_precious(&key[old_key.len()..]));
        }
    }
    let had = unseen.len() as u64;
    let mut scan = newer.scan(new_key.clone());
    while let Some((key, entry)) = scan.next().await? {
        if !comes_and_goes(&key, &new_key) {
            unseen.remove(&content_hash(session, &entry));
        }
    }
    let precious = unseen.values().filter(|is_precious| **is_precious).count() as u64;
    let loss = Loss { files: unseen.len() as u64, precious, ..Loss::default() };
    Ok(if loss.is_large(had) { loss.files } else { 0 })
}
