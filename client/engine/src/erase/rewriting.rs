//! Rewrites one snapshot so that it lacks a path that `--erase` removes.
//!
//! The snapshot keeps its author and its time. It also keeps its list of backed-up paths, because retention groups
//! snapshots by that list.
//!
//! The entry of a snapshot's *first folder*, in key order, carries two *records*: the computer's settings, and the
//! snapshot's *gaps*, which are the paths that it should have but lacks. If that folder is erased, the records move to
//! the first folder that remains. Another computer's snapshot also gets a new gap at the parent of the path, so that
//! `status` on that computer does not report a complete backup.

use bytes::Bytes;

use crate::archive::databases::{self, SQLITE_HEADER};
use crate::computers::facts::signer_of;
use crate::computers::own_devices;
use crate::file_group::COMPANION_SUFFIXES;
use crate::session::{ListedSnapshot, Reader, SessionError, SnapshotDraft, Writer};
use crate::vault::entry::{Entry, EntryKind, HALF_SENT_PREFIX};
use crate::vault::gaps::{Gap, GapKind, Gaps, is_within};
use crate::vault::path;
use crate::vault::setup::ComputerSetup;
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::Scan;

/// The path to erase. It may be a file in one snapshot and a folder in another.
pub(super) struct EraseTarget {
    /// Its key in a snapshot's tree if it is a file: the path without the leading slash.
    file_key: Bytes,
    /// Its key as a folder, with a trailing slash.
    folder_key: Bytes,
    /// The absolute path as text, which is how a gap records it. Bytes that are not UTF-8 are replaced.
    pub(super) absolute_path: String,
}

/// What is removed from one snapshot.
pub(super) enum Removal {
    WholePath,
    /// Only the files with these keys. They lie at or below the path. This is for another computer's snapshot that also
    /// has different files there, which must stay.
    Files(Vec<Bytes>),
}

impl EraseTarget {
    pub(super) fn new(path: &[u8]) -> Result<Self, SessionError> {
        let file_key = path::file(path)?;
        let absolute_path = format!("/{}", String::from_utf8_lossy(&file_key));
        Ok(Self { folder_key: path::dir_of(&file_key), absolute_path, file_key })
    }

    pub(super) fn file_key(&self) -> &[u8] {
        &self.file_key
    }

    /// Returns the exact bytes of the absolute path, as a snapshot's list of paths has them.
    pub(super) fn path_bytes(&self) -> Vec<u8> {
        [b"/", &self.file_key[..]].concat()
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        key == self.file_key || key.starts_with(&self.folder_key)
    }

    /// Returns the path's size in a tree. It is 0 if only a gap mentions the path, and `None` if nothing does.
    pub(super) async fn bytes_in(&self, reader: &Reader) -> Result<Option<u64>, SessionError> {
        if let Some((_, entry)) = reader.lookup(&self.file_key).await? {
            return Ok(Some(entry.size.saturating_add(reader.size_below(&self.folder_key).await?)));
        }
        let Some(first) = first_folder(reader, None).await? else { return Ok(None) };
        Ok(Gaps::mentions(&first.entry, &self.absolute_path).then_some(0))
    }

    pub(super) async fn is_link_in(&self, reader: &Reader) -> Result<bool, SessionError> {
        Ok(reader.get(&self.file_key).await?.is_some_and(|entry| entry.kind == EntryKind::Symlink))
    }

    /// Returns whether the path is a SQLite database. Its journals contain its newest rows, and must be erased too.
    pub(super) async fn is_database_in(&self, reader: &Reader) -> Result<bool, SessionError> {
        let Some(entry) = reader.get(&self.file_key).await? else { return Ok(false) };
        if entry.kind != EntryKind::File || !databases::may_be_database(entry.size) {
            return Ok(false);
        }
        Ok(reader.open(entry).read_at(0, SQLITE_HEADER.len()).await? == SQLITE_HEADER)
    }

    /// Returns the keys that the path's journals would have if it is a database.
    fn journal_keys(&self) -> [Bytes; COMPANION_SUFFIXES.len()] {
        COMPANION_SUFFIXES.map(|suffix| databases::key_with_suffix(&self.file_key, suffix))
    }

    /// Visits all entries of a tree at and below the path, and a database's journals.
    pub(super) async fn each_entry(
        &self,
        reader: &Reader,
        mut visit: impl FnMut(&Bytes, &Entry),
    ) -> Result<(), SessionError> {
        let mut file_keys = vec![self.file_key.clone()];
        if self.is_database_in(reader).await? {
            file_keys.extend(self.journal_keys());
        }
        for key in file_keys {
            if let Some(entry) = reader.get(&key).await? {
                visit(&key, &entry);
            }
        }
        let mut scan = reader.scan(self.folder_key.clone());
        while let Some((key, entry)) = scan.next().await? {
            visit(&key, &entry);
        }
        Ok(())
    }

    /// Returns whether a snapshot is a backup of nothing but this path.
    pub(super) fn covers_whole_snapshot(&self, snapshot: &Snapshot) -> bool {
        let is_erased = |backed_up: &Bytes| path::dir(backed_up).is_ok_and(|key| key.starts_with(&self.folder_key));
        !snapshot.paths.is_empty() && !snapshot.is_of_live_files() && snapshot.paths.iter().all(is_erased)
    }

    /// Replaces the snapshot `old`, whose tree `reader` reads, with a version that lacks the `removal`. Returns the new
    /// snapshot's id.
    ///
    /// A snapshot that would lose everything is forgotten instead, and the result is `None`.
    pub(super) async fn rewrite(
        &self,
        writer: &mut Writer,
        reader: &Reader,
        old: &ListedSnapshot,
        removal: &Removal,
    ) -> Result<Option<String>, SessionError> {
        if matches!(removal, Removal::WholePath) && self.covers_whole_snapshot(&old.snapshot) {
            writer.forget_snapshots([old.key.clone()]).await?;
            return Ok(None);
        }

        let draft = SnapshotDraft::based_on(Some(&old.snapshot));
        let mut rewrite =
            SnapshotRewrite { target: self, removal, writer, reader, old, draft, header: old.snapshot.clone() };
        match removal {
            Removal::WholePath => rewrite.remove_whole_path().await?,
            Removal::Files(keys) => {
                for key in keys {
                    rewrite.remove(key.clone()).await?;
                }
            }
        }
        // The entries for partly uploaded files have no file name, so any of them may belong to the path.
        rewrite.remove_partial_uploads().await?;
        rewrite.update_records().await?;
        rewrite.save().await.map(Some)
    }
}

/// The rewrite of one snapshot, in progress.
struct SnapshotRewrite<'a> {
    target: &'a EraseTarget,
    removal: &'a Removal,
    writer: &'a mut Writer,
    /// Reads the old snapshot's tree.
    reader: &'a Reader,
    old: &'a ListedSnapshot,
    /// The new snapshot's tree.
    draft: SnapshotDraft,
    /// The new snapshot's time, host, paths and counts.
    header: Snapshot,
}

impl<'a> SnapshotRewrite<'a> {
    /// Returns the key of the folder that is removed with all its contents, if any is.
    fn removed_folder(&self) -> Option<&'a Bytes> {
        match self.removal {
            Removal::WholePath => Some(&self.target.folder_key),
            Removal::Files(_) => None,
        }
    }

    async fn remove(&mut self, key: Bytes) -> Result<(), SessionError> {
        self.writer.set_in_draft(&mut self.draft, key, None).await
    }

    /// Removes the path, whether it is a database with journals, another file or a folder.
    async fn remove_whole_path(&mut self) -> Result<(), SessionError> {
        let target = self.target;
        if target.is_database_in(self.reader).await? {
            for key in target.journal_keys() {
                self.remove(key).await?;
            }
        }
        if self.reader.get(&target.file_key).await?.is_some() {
            self.remove(target.file_key.clone()).await?;
        }
        self.remove_folder().await
    }

    /// Removes the target as a folder, with everything in it.
    async fn remove_folder(&mut self) -> Result<(), SessionError> {
        let reader = self.reader;
        let old = self.old;
        let mut scan = Scan::new(reader.keys(), &old.snapshot.files, self.target.folder_key.clone());
        while let Some((key, _)) = scan.next(reader).await? {
            self.remove(key).await?;
        }
        Ok(())
    }

    /// Removes the entries that an interrupted backup has made for its partly uploaded files.
    async fn remove_partial_uploads(&mut self) -> Result<(), SessionError> {
        let reader = self.reader;
        let old = self.old;
        let mut scan = Scan::new(reader.keys(), &old.snapshot.files, HALF_SENT_PREFIX.into());
        while let Some((key, entry)) = scan.next(reader).await? {
            let is_partial_upload = entry.kind == EntryKind::HALF_SENT;
            let is_in_removed_folder = self.removed_folder().is_some_and(|folder| key.starts_with(folder));
            if is_partial_upload || is_in_removed_folder {
                self.remove(key).await?;
            }
        }
        Ok(())
    }

    /// Writes the computer's settings and the updated gaps to the first folder that remains.
    async fn update_records(&mut self) -> Result<(), SessionError> {
        let old_first = first_folder(self.reader, None).await?;
        let new_first = first_folder(self.reader, self.removed_folder()).await?;
        let (Some(old_first), Some(mut new_first)) = (old_first, new_first) else { return Ok(()) };
        if new_first.key != old_first.key
            && let Some(settings) = ComputerSetup::record_in(&old_first.entry)
        {
            ComputerSetup::write_to(settings.clone(), &mut new_first.entry);
        }
        self.update_gaps(&old_first.entry, &mut new_first.entry);
        self.writer.set_in_draft(&mut self.draft, new_first.key, Some(new_first.entry)).await
    }

    /// Copies the gaps from the old first folder to the new one, without those that would reveal erased names.
    fn update_gaps(&mut self, old_first: &Entry, new_first: &mut Entry) {
        let erased_path = &self.target.absolute_path;
        let time_ms = self.header.time_ms;
        let recorded_gaps = Gaps::read_from(old_first, time_ms);
        let added_gap = self.gap_for_other_computer();
        // Even without a record for this snapshot, the folder may still carry that of an earlier one. It must be
        // overwritten if it names the erased path.
        let needs_update = added_gap.is_some() || recorded_gaps.is_some() || Gaps::mentions(new_first, erased_path);
        if !needs_update {
            return;
        }

        // A snapshot without a record of its gaps only states how many paths it has left out.
        let old_gaps = recorded_gaps.unwrap_or_else(|| Gaps::from_count(self.header.left_out));
        let is_erased = |gap: &Gap| matches!(self.removal, Removal::WholePath) && is_within(&gap.path, erased_path);
        let remaining_gaps = old_gaps.all().iter().filter(|gap| !is_erased(gap)).cloned();
        let new_gaps = Gaps::from_iter(remaining_gaps.chain(added_gap));
        let unaccepted_gaps = new_gaps.open();
        let left_out_count = unaccepted_gaps.map(|gap| gap.count).fold(0, u64::saturating_add);
        self.header.left_out = left_out_count;
        new_gaps.write_to(new_first, time_ms);
    }

    /// Returns the gap that marks the erasure, if the snapshot is another computer's backup.
    fn gap_for_other_computer(&self) -> Option<Gap> {
        let is_foreign =
            signer_of(self.old).is_some_and(|signer| !own_devices(self.writer.session()).contains(&signer));
        if !is_foreign || self.header.is_of_live_files() {
            return None;
        }
        let parent = [b"/", path::parent(&self.target.file_key).strip_suffix(b"/").unwrap_or_default()].concat();
        let bytes = 0;
        let has_earlier_version = false;
        Some(Gap::new(GapKind::Erased, &parent, bytes, has_earlier_version))
    }

    /// Saves the new snapshot in place of the old one, and returns its id.
    async fn save(mut self) -> Result<String, SessionError> {
        let guest_author = self.old.guest;
        let replaced_key = Some(self.old.key.clone());
        // An old version may have stored a host name or paths that exceed today's limits, so they are clipped.
        let saved =
            self.writer.save_snapshot_as(guest_author, &mut self.draft, self.header.clipped(), replaced_key).await?;
        Ok(saved.id)
    }
}

/// A folder in a snapshot's tree.
struct Folder {
    key: Bytes,
    entry: Entry,
}

/// Returns the first folder in key order, ignoring the `skipped_folder` and its contents.
async fn first_folder(reader: &Reader, skipped_folder: Option<&Bytes>) -> Result<Option<Folder>, SessionError> {
    let mut scan = reader.scan(Bytes::new());
    while let Some((key, entry)) = scan.next().await? {
        if entry.kind == EntryKind::Dir && skipped_folder.is_none_or(|folder| !key.starts_with(folder)) {
            return Ok(Some(Folder { key, entry }));
        }
    }
    Ok(None)
}
