//! Compares two backups of a computer, and counts the files that were deleted or rewritten in a *large loss*.
//!
//! A large loss may be an accident or ransomware, so it triggers a warning and protects the earlier backup from
//! retention. `loss_rule` says how many files make a loss large. Nothing here changes the vault.
//!
//! Not every changed file is lost. These do not count: a file that has moved, a file that every backup finds rewritten,
//! and a picture in which only the metadata (EXIF tags) was edited. Two terms describe files that the user was not
//! working on:
//!
//! - A *settled* file had the same content in the two backups before the loss.
//! - A *dormant* file was last modified more than 30 days ago.
//!
//! A *key* is a path as a snapshot's tree stores it. A *precious* file is a photo, a video or a document.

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

/// If a folder had more than this many files for each lost one, their exact number no longer affects the loss rule.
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
    /// A file is compared with the last backup that covered it, so the pair need not be adjacent. This is the coverage
    /// of the backups between them, whose paths are skipped here.
    pub(super) between: &'a mut [Coverage],
}

/// The files for which a backup has only an outdated version, because there was no space for the current one.
pub(super) struct OutdatedVersions {
    keys: HashSet<Bytes>,
    made_ms: u64,
}

impl OutdatedVersions {
    pub(super) fn from_gaps(gaps: &Gaps, made_ms: u64) -> Self {
        let space_gaps = gaps.all().iter().filter(|gap| gap.kind == GapKind::Room && gap.earlier_versions > 0);
        Self { keys: space_gaps.flat_map(|gap| path::file(&gap.path)).collect(), made_ms }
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
    /// The file was not in active use: the two backups before the loss had the same version.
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
    outdated: &OutdatedVersions,
    scope: LossScope<'_>,
) -> Result<u64, SessionError> {
    let folder_keys = Vec::from_iter(scope.folders.iter().flat_map(path::dir));
    let mut search = LossSearch {
        session,
        pair,
        outdated,
        folder_keys: &folder_keys,
        lost_files: Vec::new(),
        new_content_counts: HashMap::new(),
        pictures_by_folder: vec![RewrittenPictures::default(); folder_keys.len()],
        twice_rewritten_pictures: Vec::new(),
        first_rewrites: RewrittenPictures::default(),
    };
    search.collect_lost_files(scope).await?;
    search.add_twice_rewritten_pictures().await?;
    let losses = search.count_by_folder();

    let mut lost_file_count = 0;
    for ((folder_key, loss), pictures) in folder_keys.iter().zip(losses).zip(search.pictures_by_folder) {
        lost_file_count += count_if_large(pair, folder_key, loss, &pictures).await?;
    }
    Ok(lost_file_count)
}

/// The search for the files that the newer backup of a pair has lost.
struct LossSearch<'a> {
    session: &'a Session,
    pair: &'a BackupPair,
    /// The files of which the older backup has only an outdated version.
    outdated: &'a OutdatedVersions,
    /// The backed-up folders that are compared.
    folder_keys: &'a [Bytes],
    lost_files: Vec<LostFile>,
    /// By content hash, the number of files that are new or changed in the newer backup. They may be the targets of
    /// moves.
    new_content_counts: HashMap<u64, u64>,
    /// For each folder, a sample of its rewritten pictures.
    pictures_by_folder: Vec<RewrittenPictures>,
    /// The pictures that both backups of the pair have rewritten.
    twice_rewritten_pictures: Vec<LostFile>,
    /// A sample of the older backup's changes to those pictures.
    first_rewrites: RewrittenPictures,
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
            let Difference { key, left: old, right: new } = &difference;
            let folder_index = self.folder_keys.iter().position(|folder_key| key.starts_with(folder_key));
            if is_ignored(&difference, folder_index.map_or(&[], |index| &self.folder_keys[index])) {
                continue;
            }
            self.record_new_content(&difference);
            let (Some(old), Some(folder_index)) = (old, folder_index) else { continue };

            let is_expected_change = match new {
                Some(new) => self.outdated.has_changed_again(key, new),
                None => !scope.coverage.covers(key).await?,
            };
            if is_expected_change || any_covers(scope.between, key).await? {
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
        let previous_version = match &self.pair.previous {
            Some(previous) => previous.get(key).await?,
            None => None,
        };
        let is_settled =
            previous_version.as_ref().is_some_and(|version| self.session.snapshot_list().same_content(version, old));
        let destination = match &previous_version {
            // Both backups have rewritten the file, so it is in regular use. Only pictures get a second check.
            Some(version) if new.is_some() && !is_settled => {
                let is_similar_picture = self.first_rewrites.add(key, version, old);
                if !is_similar_picture {
                    return Ok(());
                }
                &mut self.twice_rewritten_pictures
            }
            _ => &mut self.lost_files,
        };
        // Offering a file for the sample also shows whether it is a picture of about its old size.
        let may_be_metadata_edit = new.is_some_and(|new| self.pictures_by_folder[folder_index].add(key, old, new));
        destination.push(LostFile {
            content_hash: content_hash(self.session, old),
            folder_index,
            is_precious: is_precious(&key[self.folder_keys[folder_index].len()..]),
            is_settled,
            is_deleted: new.is_none(),
            may_be_metadata_edit,
        });
        Ok(())
    }

    /// Counts the twice rewritten pictures as lost if the first rewrite only edited their metadata. Otherwise, tagging
    /// an album would hide its encryption by ransomware on the next day.
    async fn add_twice_rewritten_pictures(&mut self) -> Result<(), SessionError> {
        if let Some(previous) = &self.pair.previous
            && self.twice_rewritten_pictures.len() as u64 >= MIN_LOST_FILES
            && Box::pin(self.first_rewrites.have_only_new_tags(previous, &self.pair.older)).await?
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
    let mut scan = pair.older.scan(folder_key.clone());
    let mut former_file_count = 0;
    while former_file_count <= MAX_COUNTED_FILES_PER_LOST_FILE * counts.files
        && let Some((key, entry)) = scan.next().await?
    {
        former_file_count += u64::from(entry.kind != EntryKind::Dir && !is_expendable(&key, folder_key));
    }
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
    // The old contents that the newer backup has not shown yet, each with whether its file is precious.
    let mut missing_contents = HashMap::new();
    let mut scan = older.scan(old_key.clone());
    while let Some((key, entry)) = scan.next().await?.filter(|_| missing_contents.len() < MAX_CHANGED_FILES) {
        let moved_key = [&new_key, &key[old_key.len()..]].concat();
        if entry.kind != EntryKind::Dir && !is_expendable(&key, &old_key) && coverage.covers(&moved_key).await? {
            missing_contents.insert(content_hash(session, &entry), is_precious(&key[old_key.len()..]));
        }
    }
    let former_file_count = missing_contents.len() as u64;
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
