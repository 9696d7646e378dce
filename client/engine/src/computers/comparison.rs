//! Compares two backups of a computer, and counts the files that were deleted or rewritten in a *large loss*.
//!
//! A large loss may be an accident or ransomware, so it triggers a warning and protects the earlier backup from
//! retention. `loss_rule` says how many files make a loss large. Nothing here changes the vault.
//!
//! Up to three backups take part. In the order of time, they are `before_older`, `older` and `newer`. The loss happens
//! between the last two, and the first only shows which files were changing anyway.
//!
//! These changes are no loss:
//!
//! - A file has moved: its content appears under another path.
//! - A file is in regular use: its content differs in all three backups.
//! - Only the metadata (EXIF tags) of a picture was edited. A *sample* of a few pictures is downloaded to check that.
//! - A file that nobody would miss has changed, such as one in the desktop's trash (`is_ignored`, `is_expendable`).
//!
//! The entry point is [`count_files_in_large_losses`]. A *key* is a path as a snapshot's tree stores it.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use potluck_proto::id::ChunkId;
use potluck_proto::time_units::DAY_MS;

use super::coverage::{Coverage, any_covers};
use crate::known_paths::{is_expendable, is_photo_or_document};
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

/// A file is *dormant* if it was not modified for this long. Any change of a dormant file counts as a rewrite.
const DORMANT_MS: u64 = 30 * DAY_MS;

/// A loss can be large by being a quarter of its folder. Counting the folder's files can therefore stop once there are
/// more than four for each lost file.
const MAX_COUNTED_FILES_PER_LOST_FILE: u64 = 4;

/// Returns the ids of a file's first `MAX_COMPARED_CHUNKS` chunks.
async fn chunk_ids(reader: &Reader, entry: &Entry) -> Result<HashSet<ChunkId>, SessionError> {
    let mut file_parts = FileParts::whole(entry);
    let mut ids = HashSet::new();
    for _ in 0..MAX_COMPARED_CHUNKS {
        let Some(FilePart::Chunk { chunk, .. }) = file_parts.next(reader, reader.keys()).await? else { break };
        ids.insert(chunk.id);
    }
    Ok(ids)
}

/// Two backups of one computer that are compared.
pub(crate) struct BackupPair {
    /// The backup before the older one, if there is one. It shows which files were changing already before the pair.
    pub(crate) before_older: Option<Reader>,
    pub(crate) older: Reader,
    pub(crate) newer: Reader,
    /// When the newer one was made, in milliseconds since 1970.
    pub(crate) newer_ms: u64,
}

impl BackupPair {
    /// Returns whether the newer backup lacks a file of the older one, or has rewritten it.
    ///
    /// A file is rewritten if at most half of its chunks remain. For a photo, video, document or dormant file, any
    /// change is a rewrite, because ransomware often encrypts only a part of each file.
    pub(crate) async fn is_deleted_or_rewritten(
        &self,
        session: &Session,
        difference: &Difference,
    ) -> Result<bool, SessionError> {
        let Some(old) = &difference.left else { return Ok(false) };
        if old.kind == EntryKind::Dir {
            return Ok(false);
        }
        let Some(new) = &difference.right else { return Ok(true) };
        if session.snapshot_list().same_content(old, new) {
            return Ok(false);
        }
        if is_photo_or_document(path::name(&difference.key)) || self.was_dormant(session, &difference.key, old).await? {
            return Ok(true);
        }
        let old_chunks = chunk_ids(&self.older, old).await?;
        let new_chunks = chunk_ids(&self.newer, new).await?;
        let remaining_chunk_count = old_chunks.intersection(&new_chunks).count();
        Ok(2 * remaining_chunk_count <= old_chunks.len())
    }

    /// Returns whether a version in the older backup was last modified long before the newer backup.
    async fn was_dormant(&self, session: &Session, key: &[u8], old: &Entry) -> Result<bool, SessionError> {
        let is_long_ago =
            |time_ns: i64| i128::from(self.newer_ms) - i128::from(time_ns / 1_000_000) > DORMANT_MS.into();
        if !old.modified_ns().is_some_and(is_long_ago) {
            return Ok(false);
        }
        // A program cannot set the ctime back, so an old ctime confirms the old modification time.
        if Attributes::of(old).is_ok_and(|attributes| attributes.ctime_ns != 0 && is_long_ago(attributes.ctime_ns)) {
            return Ok(true);
        }
        // Some programs, such as those for encrypted containers, restore the modification time after each write. So the
        // file is not dormant if the previous backup has other content with the same time.
        let Some(previous) = &self.before_older else { return Ok(true) };
        let earlier = previous.get(key).await?;
        let had_hidden_write = earlier.is_some_and(|earlier| {
            earlier.mtime_ns == old.mtime_ns && !session.snapshot_list().same_content(&earlier, old)
        });
        Ok(!had_hidden_write)
    }
}

/// Where a comparison looks for lost files.
pub(super) struct LossScope<'a> {
    pub(super) folders: &'a [Bytes],
    /// The paths that the newer backup covers, that is, was asked to back up and did not exclude. A missing file
    /// outside them does not count as deleted.
    pub(super) coverage: &'a mut Coverage,
    /// The coverage of the backups that were made between the older and the newer one. Their paths are skipped, because
    /// each file is compared only with the last backup that covered it. For example, Monday's backup has `/a` and `/b`,
    /// and Tuesday's only `/a`. Comparing Wednesday's with Monday's then skips `/a`.
    pub(super) intermediate_coverages: &'a mut [Coverage],
}

/// The files for which a backup has only an outdated version. For example, a mailbox changed on Tuesday but the cluster
/// was full, so Tuesday's backup has Monday's version. That mailbox is in regular use, although the two backups agree.
pub(super) struct OutdatedVersions {
    keys: HashSet<Bytes>,
    /// When the backup was made.
    made_ms: u64,
}

impl OutdatedVersions {
    pub(super) fn from_gaps(gaps: &Gaps, made_ms: u64) -> Self {
        let mut keys = HashSet::new();
        for gap in gaps.all() {
            let was_out_of_space = gap.kind == GapKind::OutOfSpace;
            let has_outdated_version = gap.earlier_versions > 0;
            if was_out_of_space
                && has_outdated_version
                && let Ok(key) = path::file(&gap.path)
            {
                keys.insert(key);
            }
        }
        Self { keys, made_ms }
    }

    /// Returns whether one of these files was modified again after that backup, which shows that it is in regular use.
    fn has_changed_again(&self, key: &Bytes, new: &Entry) -> bool {
        self.keys.contains(key) && u64::try_from(new.mtime_ns / 1_000_000).is_ok_and(|ms| ms > self.made_ms)
    }
}

/// A file that the newer backup has deleted or rewritten, unless it turns out to have moved.
struct LostFile {
    /// A hash of its old content, by which a move is recognised.
    content_hash: u64,
    /// The index of its backed-up folder.
    folder_index: usize,
    /// It is a photo, a video or a document.
    is_precious: bool,
    /// The file is *settled*: `before_older` and `older` have the same version, so the user was not working on it.
    /// Losing most of a folder's settled files is a large loss even in a small folder.
    is_settled: bool,
    is_deleted: bool,
    /// It is a picture of about its old size, so perhaps only its metadata has changed.
    may_be_metadata_edit: bool,
}

impl LostFile {
    fn count_in(&self, loss: &mut LossCounts) {
        loss.files += 1;
        loss.precious += u64::from(self.is_precious);
        loss.settled += u64::from(self.is_settled);
        loss.settled_deleted += u64::from(self.is_settled && self.is_deleted);
    }
}

/// The files that one backed-up folder has lost, counted in two ways.
#[derive(Clone, Copy, Default)]
struct FolderLoss {
    all_files: LossCounts,
    /// Without the pictures in which perhaps only the metadata was edited.
    without_edited_pictures: LossCounts,
}

/// Returns the number of files that the newer backup has lost, in those folders whose loss is large.
pub(super) async fn count_files_in_large_losses(
    session: &Session,
    pair: &BackupPair,
    outdated_versions: &OutdatedVersions,
    scope: LossScope<'_>,
) -> Result<u64, SessionError> {
    // `path::dir` converts a folder's path to its key, and fails for an invalid path.
    let folder_keys = Vec::from_iter(scope.folders.iter().flat_map(path::dir));
    let mut search = LossSearch {
        session,
        pair,
        outdated_versions,
        folder_keys: &folder_keys,
        lost_files: Vec::new(),
        new_content_counts: HashMap::new(),
        picture_samples: vec![RewrittenPictures::default(); folder_keys.len()],
        twice_rewritten_pictures: Vec::new(),
        first_rewrite_sample: RewrittenPictures::default(),
    };
    search.collect_lost_files(scope).await?;
    search.add_twice_rewritten_pictures().await?;
    let losses = search.count_by_folder();

    let mut lost_file_count = 0;
    for ((folder_key, loss), pictures) in folder_keys.iter().zip(losses).zip(search.picture_samples) {
        lost_file_count += count_if_large(pair, folder_key, loss, &pictures).await?;
    }
    Ok(lost_file_count)
}

/// The search for the files that the newer backup of a pair has lost.
struct LossSearch<'a> {
    session: &'a Session,
    pair: &'a BackupPair,
    /// The files of which the older backup has only an outdated version.
    outdated_versions: &'a OutdatedVersions,
    /// The backed-up folders that are compared.
    folder_keys: &'a [Bytes],
    lost_files: Vec<LostFile>,
    /// By content hash, the number of files that are new or changed in the newer backup. They may be the targets of
    /// moves.
    new_content_counts: HashMap<u64, u64>,
    /// For each folder, a sample of its rewritten pictures.
    picture_samples: Vec<RewrittenPictures>,
    /// The pictures whose content differs in all three backups.
    twice_rewritten_pictures: Vec<LostFile>,
    /// A sample of the changes to those pictures between `before_older` and `older`.
    first_rewrite_sample: RewrittenPictures,
}

impl LossSearch<'_> {
    /// Goes through the differences between the two backups, and records the lost files and the new contents.
    async fn collect_lost_files(&mut self, scope: LossScope<'_>) -> Result<(), SessionError> {
        let pair = self.pair;
        let mut differences = pair.older.differences(&pair.newer);
        while let Some(difference) = differences.next().await? {
            if self.lost_files.len() + self.twice_rewritten_pictures.len() >= MAX_CHANGED_FILES {
                break;
            }
            // `left` is the entry in the older backup, and `right` the one in the newer.
            let Difference { key, left: old, right: new } = &difference;
            let folder_index = self.folder_keys.iter().position(|folder_key| key.starts_with(folder_key));
            if is_ignored(&difference, folder_index.map_or(&[], |index| &self.folder_keys[index])) {
                continue;
            }
            self.record_new_content(&difference);
            let (Some(old), Some(folder_index)) = (old, folder_index) else { continue };

            // A file that is in regular use is expected to change. One that the newer backup does not cover is
            // expected to be missing.
            let is_expected_change = match new {
                Some(new) => self.outdated_versions.has_changed_again(key, new),
                None => !scope.coverage.covers(key).await?,
            };
            if is_expected_change || any_covers(scope.intermediate_coverages, key).await? {
                continue;
            }
            if pair.is_deleted_or_rewritten(self.session, &difference).await? {
                self.record_lost_file(key, old, new.as_ref(), folder_index).await?;
            }
        }
        Ok(())
    }

    /// Counts a file's content if the newer backup has added or changed it.
    fn record_new_content(&mut self, difference: &Difference) {
        let Some(new) = difference.right.as_ref().filter(|new| new.kind != EntryKind::Dir) else { return };
        let is_unchanged =
            difference.left.as_ref().is_some_and(|old| self.session.snapshot_list().same_content(old, new));
        if !is_unchanged && self.new_content_counts.len() < MAX_CHANGED_FILES {
            *self.new_content_counts.entry(content_hash(self.session, new)).or_default() += 1;
        }
    }

    /// Records a deleted or rewritten file, unless it is in regular use. `new` is `None` if the file was deleted.
    async fn record_lost_file(
        &mut self,
        key: &Bytes,
        old: &Entry,
        new: Option<&Entry>,
        folder_index: usize,
    ) -> Result<(), SessionError> {
        let previous_version = match &self.pair.before_older {
            Some(previous) => previous.get(key).await?,
            None => None,
        };
        let is_settled =
            previous_version.as_ref().is_some_and(|version| self.session.snapshot_list().same_content(version, old));

        // A file that differs in all three backups is in regular use, and so is not lost. The exception is a picture
        // whose first change may have been a mere edit of its tags: `add_twice_rewritten_pictures` decides on those.
        let is_rewritten_twice = previous_version.is_some() && new.is_some() && !is_settled;
        if is_rewritten_twice && let Some(previous_version) = &previous_version {
            if !RewrittenPictures::is_picture_of_similar_size(key, previous_version, old) {
                return Ok(());
            }
            self.first_rewrite_sample.add(key, previous_version, old);
        }

        let mut may_be_metadata_edit = false;
        if let Some(new) = new
            && RewrittenPictures::is_picture_of_similar_size(key, old, new)
        {
            may_be_metadata_edit = true;
            self.picture_samples[folder_index].add(key, old, new);
        }
        let lost_file = LostFile {
            content_hash: content_hash(self.session, old),
            folder_index,
            is_precious: is_photo_or_document(&key[self.folder_keys[folder_index].len()..]),
            is_settled,
            is_deleted: new.is_none(),
            may_be_metadata_edit,
        };
        if is_rewritten_twice {
            self.twice_rewritten_pictures.push(lost_file);
        } else {
            self.lost_files.push(lost_file);
        }
        Ok(())
    }

    /// Counts the twice rewritten pictures as lost if the first rewrite only edited their metadata. Otherwise, tagging
    /// an album would hide its encryption by ransomware on the next day.
    async fn add_twice_rewritten_pictures(&mut self) -> Result<(), SessionError> {
        if let Some(previous) = &self.pair.before_older
            && self.twice_rewritten_pictures.len() as u64 >= MIN_LOST_FILES
            && Box::pin(self.first_rewrite_sample.have_only_new_tags(previous, &self.pair.older)).await?
        {
            self.lost_files.append(&mut self.twice_rewritten_pictures);
        }
        Ok(())
    }

    /// Counts the lost files of each folder. A file whose content has appeared under another name was moved, and does
    /// not count.
    fn count_by_folder(&mut self) -> Vec<FolderLoss> {
        let mut losses = vec![FolderLoss::default(); self.folder_keys.len()];
        for file in std::mem::take(&mut self.lost_files) {
            if let Some(move_target_count) = self.new_content_counts.get_mut(&file.content_hash)
                && *move_target_count > 0
            {
                *move_target_count -= 1;
                continue;
            }
            let loss = &mut losses[file.folder_index];
            file.count_in(&mut loss.all_files);
            if !file.may_be_metadata_edit {
                file.count_in(&mut loss.without_edited_pictures);
            }
        }
        losses
    }
}

/// Returns the number of files that a folder has lost if that loss is large, and otherwise 0. `pictures` is a sample of
/// the folder's rewritten pictures, which is downloaded only if the loss seems large.
async fn count_if_large(
    pair: &BackupPair,
    folder_key: &Bytes,
    loss: FolderLoss,
    pictures: &RewrittenPictures,
) -> Result<u64, SessionError> {
    let mut counts = loss.all_files;
    if counts.files == 0 {
        return Ok(0);
    }
    // Count the files that the folder had, since a loss is measured against them.
    let mut scan = pair.older.scan(folder_key.clone());
    let mut former_file_count = 0;
    while former_file_count <= MAX_COUNTED_FILES_PER_LOST_FILE * counts.files
        && let Some((key, entry)) = scan.next().await?
    {
        former_file_count += u64::from(entry.kind != EntryKind::Dir && !is_expendable(&key, folder_key));
    }
    // If the sample shows that only tags were edited, the rewritten pictures are not lost.
    if counts.is_large(former_file_count) && Box::pin(pictures.have_only_new_tags(&pair.older, &pair.newer)).await? {
        counts = loss.without_edited_pictures;
    }
    Ok(if counts.is_large(former_file_count) { counts.files } else { 0 })
}

fn content_hash(session: &Session, entry: &Entry) -> u64 {
    let mut hasher = DefaultHasher::new();
    session.snapshot_list().content_id(entry).hash(&mut hasher);
    hasher.finish()
}

/// One folder in one backup.
pub(super) struct BackupFolder {
    pub(super) reader: Reader,
    pub(super) key: Bytes,
}

/// Like `count_files_in_large_losses`, for a folder that has another path in the `newer` backup, as when its disk has a
/// new mount point. It compares only contents, not paths.
pub(super) async fn count_large_loss_in_moved_folder(
    session: &Session,
    older: BackupFolder,
    newer: BackupFolder,
    coverage: &mut Coverage,
) -> Result<u64, SessionError> {
    let BackupFolder { reader: older, key: old_key } = older;
    let BackupFolder { reader: newer, key: new_key } = newer;
    // Collect the old contents, each with whether its file is a photo, a video or a document.
    let mut missing_contents = HashMap::new();
    let mut scan = older.scan(old_key.clone());
    while let Some((key, entry)) = scan.next().await?
        && missing_contents.len() < MAX_CHANGED_FILES
    {
        let moved_key = [&new_key, &key[old_key.len()..]].concat();
        if entry.kind != EntryKind::Dir && !is_expendable(&key, &old_key) && coverage.covers(&moved_key).await? {
            missing_contents.insert(content_hash(session, &entry), is_photo_or_document(&key[old_key.len()..]));
        }
    }
    let former_file_count = missing_contents.len() as u64;
    // Remove those that the newer backup still has.
    let mut scan = newer.scan(new_key.clone());
    while let Some((key, entry)) = scan.next().await? {
        if !is_expendable(&key, &new_key) {
            missing_contents.remove(&content_hash(session, &entry));
        }
    }
    let precious = missing_contents.values().filter(|is_precious| **is_precious).count() as u64;
    let loss = LossCounts { files: missing_contents.len() as u64, precious, ..LossCounts::default() };
    Ok(if loss.is_large(former_file_count) { loss.files } else { 0 })
}
