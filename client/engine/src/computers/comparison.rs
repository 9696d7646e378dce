//! Compares two backups of a computer, and counts the files that were deleted or rewritten in a *large loss*.
//!
//! A large loss may be an accident or ransomware, so it triggers a warning and protects the earlier backup from
//! retention. `loss_rule` says how many files make a loss large. Nothing here changes the vault.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use potluck_proto::id::ChunkId;
use potluck_proto::time_units::DAY_MS;

use super::coverage::{Coverage, any_covers};
use crate::known_paths::{is_expendable, is_precious};
use crate::loss_rule::{LossCounts, MIN_LOST_FILES, RewrittenPictures, is_ignored};
use crate::session::{Reader, Session, SessionError};
use crate::vault::attributes::Attributes;
use crate::vault::content::{FilePart, FileParts};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::gaps::{GapKind, Gaps};
use crate::vault::path;
use crate::vault::tree::Difference;

/// The maximum numbers of a file's chunks that are compared, and of changed files that are remembered.
const MAX_COMPARED_CHUNKS: usize = 4096;
const MAX_CHANGED_FILES: usize = 500_000;

/// A version older than this is *dormant*, and any change to it counts as a rewrite. A file in daily use never is.
const DORMANT_MS: u64 = 30 * DAY_MS;

/// Returns the ids of a file's first `MAX_COMPARED_CHUNKS` chunks.
async fn chunk_ids(reader: &Reader, entry: &Entry) -> Result<HashSet<ChunkId>, SessionError> {
    let mut pieces = FileParts::whole(entry);
    let mut ids = HashSet::new();
    for _ in 0..MAX_COMPARED_CHUNKS {
        let Some(FilePart::Chunk { chunk, .. }) = pieces.next(reader, reader.keys()).await? else { break };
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
    /// Returns whether the newer backup lacks a file of the older one, or has rewritten it.
    ///
    /// A file is rewritten if at most half of its chunks remain, so any change of a small file counts. So does any
    /// change of a photo, video, document or dormant file, because ransomware often encrypts only a part of each file.
    pub(crate) async fn is_deleted_or_rewritten(
        &self,
        session: &Session,
        difference: &Difference,
    ) -> Result<bool, SessionError> {
        let Some(old) = difference.left.as_ref().filter(|old| old.kind != EntryKind::Dir) else { return Ok(false) };
        let Some(new) = &difference.right else { return Ok(true) };
        if session.snapshot_list().same_content(old, new) {
            return Ok(false);
        }
        if is_precious(path::name(&difference.key)) || self.was_dormant(session, &difference.key, old).await? {
            return Ok(true);
        }
        let old = chunk_ids(&self.older, old).await?;
        let new = chunk_ids(&self.newer, new).await?;
        Ok(2 * old.intersection(&new).count() <= old.len())
    }

    /// Returns whether a version in the older backup was last modified long before the newer backup.
    async fn was_dormant(&self, session: &Session, key: &[u8], old: &Entry) -> Result<bool, SessionError> {
        let is_long_ago =
            |time_ns: i64| i128::from(self.newer_ms) - i128::from(time_ns / 1_000_000) > DORMANT_MS.into();
        if !old.modified_ns().is_some_and(is_long_ago) {
            return Ok(false);
        }
        if Attributes::of(old).is_ok_and(|it| it.ctime_ns != 0 && is_long_ago(it.ctime_ns)) {
            return Ok(true);
        }
        // Some programs, such as those for encrypted containers, restore the modification time after each write. So the
        // file is not dormant if the previous backup has other content with the same time.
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
    /// The paths that the newer backup covers, that is, was asked to back up and did not exclude. A missing file
    /// outside them does not count as deleted.
    pub(super) coverage: &'a mut Coverage,
    /// The coverage of the backups between the two. A path that one of them covers is compared with that one instead.
    pub(super) between: &'a mut [Coverage],
}

/// The files for which a backup has only an outdated version, because there was no space for the current one.
pub(super) struct OutdatedVersions {
    keys: HashSet<Bytes>,
    made_ms: u64,
}

impl OutdatedVersions {
    pub(super) fn of(gaps: &Gaps, made_ms: u64) -> Self {
        let named = gaps.all().iter().filter(|gap| gap.kind == GapKind::Room && gap.earlier_versions > 0);
        Self { keys: named.flat_map(|gap| path::file(&gap.path)).collect(), made_ms }
    }

    /// Returns whether one of these files was modified again after that backup, which shows that it is in regular use.
    fn has_changed_again(&self, key: &Bytes, new: &Entry) -> bool {
        self.keys.contains(key) && u64::try_from(new.mtime_ns / 1_000_000).is_ok_and(|ms| ms > self.made_ms)
    }
}

/// A file that the newer backup has deleted or rewritten, unless it turns out to have moved.
struct LostFile {
    /// A hash of its old content, by which a move is recognised.
    content: u64,
    /// The index of its backed-up folder.
    folder: usize,
    /// It is a photo, a video or a document.
    is_precious: bool,
    /// The file was not in active use: the two backups before the loss had the same version.
    is_settled: bool,
    is_deleted: bool,
    /// It is a picture of about its old size, so perhaps only its metadata has changed.
    may_be_tagged: bool,
}

impl LostFile {
    fn count_in(&self, loss: &mut LossCounts) {
        loss.files += 1;
        loss.precious += u64::from(self.is_precious);
        loss.settled += u64::from(self.is_settled);
        loss.deleted += u64::from(self.is_settled && self.is_deleted);
    }
}

/// Returns the number of files that the newer backup has lost, in those folders whose loss is large.
///
/// A file that has moved is not lost, and neither is one that is rewritten all the time. Well-known folders, such as
/// the trash, are ignored. `stand_ins` are the files of which the older backup has only an outdated version.
pub(super) async fn large_loss(
    session: &Session,
    pair: &BackupPair,
    stand_ins: &OutdatedVersions,
    scope: LossScope<'_>,
) -> Result<u64, SessionError> {
    let BackupPair { previous, older, newer, .. } = pair;
    let folders = Vec::from_iter(scope.folders.iter().flat_map(path::dir));
    let content = |entry: &Entry| content_hash(session, entry);
    let mut differences = older.differences(newer);
    let mut lost = Vec::new();
    // How many files have each content that is new in the newer backup. These may be the targets of moves.
    let mut new_contents = HashMap::<u64, u64>::new();
    let mut pictures = vec![RewrittenPictures::default(); folders.len()];
    // A file that the older backup had rewritten too is normally in regular use, and so not lost. Pictures are the
    // exception if that earlier change only gave them new tags, so collect those.
    let mut rewritten_before = RewrittenPictures::default();
    let mut rewritten_twice = Vec::new();
    while let Some(difference) =
        differences.next().await?.filter(|_| lost.len() + rewritten_twice.len() < MAX_CHANGED_FILES)
    {
        let Difference { key, left, right } = &difference;
        let folder = folders.iter().position(|folder| key.starts_with(folder));
        if is_ignored(&difference, folder.map_or(&[], |at| &folders[at])) {
            continue;
        }
        let is_new = |new: &&Entry| {
            new.kind != EntryKind::Dir
                && left.as_ref().is_none_or(|old| !session.snapshot_list().same_content(old, new))
        };
        if let Some(new) = right.as_ref().filter(is_new).filter(|_| new_contents.len() < MAX_CHANGED_FILES) {
            *new_contents.entry(content(new)).or_default() += 1;
        }
        let (Some(old), Some(folder)) = (left, folder) else {
            continue;
        };

        let is_in_use = right.as_ref().is_some_and(|new| stand_ins.has_changed_again(key, new));
        if is_in_use
            || (right.is_none() && !scope.coverage.covers(key).await?)
            || any_covers(scope.between, key).await?
            || !pair.is_deleted_or_rewritten(session, &difference).await?
        {
            continue;
        }
        let earlier = match previous {
            Some(previous) => previous.get(key).await?,
            None => None,
        };
        let is_settled = earlier.as_ref().is_some_and(|earlier| session.snapshot_list().same_content(earlier, old));
        // Choose the list for this file: `lost`, `rewritten_twice`, or none if it is rewritten all the time.
        let list = match &earlier {
            Some(earlier) if right.is_some() && !is_settled => {
                rewritten_before.add(key, earlier, old).then_some(&mut rewritten_twice)
            }
            _ => Some(&mut lost),
        };
        if let Some(list) = list {
            list.push(LostFile {
                content: content(old),
                folder,
                is_precious: is_precious(&key[folders[folder].len()..]),
                is_settled,
                is_deleted: right.is_none(),
                may_be_tagged: right.as_ref().is_some_and(|new| pictures[folder].add(key, old, new)),
            });
        }
    }
    if let Some(previous) = previous
        && rewritten_twice.len() as u64 >= MIN_LOST_FILES
        && Box::pin(rewritten_before.have_only_new_tags(previous, older)).await?
    {
        lost.append(&mut rewritten_twice);
    }

    // Count each folder's loss twice: with the pictures that may only have new tags, and without them.
    let mut losses = vec![[LossCounts::default(); 2]; folders.len()];
    for file in lost {
        // A file whose content has appeared under another name was moved.
        if let Some(count @ 1..) = new_contents.get_mut(&file.content) {
            *count -= 1;
            continue;
        }
        let [with_pictures, without_pictures] = &mut losses[file.folder];
        file.count_in(with_pictures);
        if !file.may_be_tagged {
            file.count_in(without_pictures);
        }
    }
    let mut files = 0;
    for ((folder, [mut loss, without_pictures]), pictures) in folders.into_iter().zip(losses).zip(pictures) {
        if loss.files == 0 {
            continue;
        }
        // Count the folder's former files, but only as far as that can change the result.
        let mut scan = older.scan(folder.clone());
        let mut former_files = 0;
        while former_files <= 4 * loss.files
            && let Some((key, entry)) = scan.next().await?
        {
            former_files += u64::from(entry.kind != EntryKind::Dir && !is_expendable(&key, &folder));
        }
        if loss.is_large(former_files) && Box::pin(pictures.have_only_new_tags(older, newer)).await? {
            loss = without_pictures;
        }
        files += if loss.is_large(former_files) { loss.files } else { 0 };
    }
    Ok(files)
}

fn content_hash(session: &Session, entry: &Entry) -> u64 {
    let mut hasher = DefaultHasher::new();
    session.snapshot_list().content_id(entry).hash(&mut hasher);
    hasher.finish()
}

/// Like `large_loss`, for a folder that has another path in the `newer` backup, as when its disk has a new mount point.
/// It compares only contents, not paths.
pub(super) async fn large_loss_in_move(
    session: &Session,
    (older, old_key): (&Reader, Bytes),
    (newer, new_key): (&Reader, Bytes),
    coverage: &mut Coverage,
) -> Result<u64, SessionError> {
    let mut unseen = HashMap::new();
    let mut scan = older.scan(old_key.clone());
    while let Some((key, entry)) = scan.next().await?.filter(|_| unseen.len() < MAX_CHANGED_FILES) {
        let moved_key = [&new_key, &key[old_key.len()..]].concat();
        if entry.kind != EntryKind::Dir && !is_expendable(&key, &old_key) && coverage.covers(&moved_key).await? {
            unseen.insert(content_hash(session, &entry), is_precious(&key[old_key.len()..]));
        }
    }
    let former_files = unseen.len() as u64;
    let mut scan = newer.scan(new_key.clone());
    while let Some((key, entry)) = scan.next().await? {
        if !is_expendable(&key, &new_key) {
            unseen.remove(&content_hash(session, &entry));
        }
    }
    let precious = unseen.values().filter(|is_precious| **is_precious).count() as u64;
    let loss = LossCounts { files: unseen.len() as u64, precious, ..LossCounts::default() };
    Ok(if loss.is_large(former_files) { loss.files } else { 0 })
}
