//! Rewrites one snapshot so that it lacks a path that `--erase` removes. Its author, its time, its *setup record* (its
//! computer's settings) and its other gaps are preserved.
//!
//! Its list of paths is preserved too, because retention groups snapshots by that list. Another computer's snapshot
//! gets a gap at the folder above the path, so that `status` on that computer does not report a complete backup.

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
    file: Bytes,
    /// Its key as a folder, with a trailing slash.
    folder: Bytes,
    /// Its absolute path, as a gap records it.
    pub(super) name: String,
}

/// How much of the path is removed from a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EraseExtent {
    All,
    /// Only the files whose contents the erasing computer has had there too.
    SharedContents,
}

impl EraseTarget {
    pub(super) fn of(path: &[u8]) -> Result<Self, SessionError> {
        let file = path::file(path)?;
        Ok(Self { folder: path::dir_of(&file), name: format!("/{}", String::from_utf8_lossy(&file)), file })
    }

    pub(super) fn file(&self) -> &[u8] {
        &self.file
    }

    /// Returns the absolute path, in the form that a snapshot stores.
    pub(super) fn path(&self) -> Vec<u8> {
        [b"/", &self.file[..]].concat()
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        key == self.file || key.starts_with(&self.folder)
    }

    /// Returns the path's size in a tree. It is 0 if only a gap mentions the path, and `None` if nothing does.
    pub(super) async fn bytes_in(&self, reader: &Reader) -> Result<Option<u64>, SessionError> {
        Ok(match reader.lookup(&self.file).await? {
            Some((_, entry)) => Some(entry.size.saturating_add(reader.size_below(&self.folder).await?)),
            None => first_folder(reader, None).await?.filter(|(_, it)| Gaps::mentions(it, &self.name)).map(|_| 0),
        })
    }

    pub(super) async fn is_link_in(&self, reader: &Reader) -> Result<bool, SessionError> {
        Ok(reader.get(&self.file).await?.is_some_and(|entry| entry.kind == EntryKind::Symlink))
    }

    /// Returns whether the path is a SQLite database. Its journals contain its newest rows, and must be erased too.
    pub(super) async fn is_database_in(&self, reader: &Reader) -> Result<bool, SessionError> {
        let file = reader
            .get(&self.file)
            .await?
            .filter(|it| it.kind == EntryKind::File && databases::may_be_database(it.size));
        let Some(file) = file else { return Ok(false) };
        Ok(reader.open(file).read_at(0, SQLITE_HEADER.len()).await? == SQLITE_HEADER)
    }

    /// Visits all entries of a tree at and below the path, and a database's journals.
    pub(super) async fn each_entry(
        &self,
        reader: &Reader,
        mut visit: impl FnMut(&Bytes, &Entry),
    ) -> Result<(), SessionError> {
        let mut files = vec![self.file.clone()];
        if self.is_database_in(reader).await? {
            files.extend(COMPANION_SUFFIXES.map(|suffix| databases::key_with_suffix(&self.file, suffix)));
        }
        for key in files {
            if let Some(entry) = reader.get(&key).await? {
                visit(&key, &entry);
            }
        }
        let mut scan = reader.scan(self.folder.clone());
        while let Some((key, entry)) = scan.next().await? {
            visit(&key, &entry);
        }
        Ok(())
    }

    /// Returns whether a snapshot is a backup of nothing but this path.
    pub(super) fn is_all_of(&self, snapshot: &Snapshot) -> bool {
        let is_erased = |named: &Bytes| path::dir(named).is_ok_and(|key| key.starts_with(&self.folder));
        !snapshot.paths.is_empty() && !snapshot.is_of_live_files() && snapshot.paths.iter().all(is_erased)
    }

    /// Rewrites a snapshot without the whole path, or without `only` these files in it. Returns the new snapshot's id.
    ///
    /// A snapshot of nothing but the path is forgotten instead, and the result is `None`.
    pub(super) async fn rewrite(
        &self,
        writer: &mut Writer,
        reader: &Reader,
        old: &ListedSnapshot,
        only: Option<&[Bytes]>,
    ) -> Result<Option<String>, SessionError> {
        let mut header = old.snapshot.clone();
        if only.is_none() && self.is_all_of(&header) {
            return writer.forget_snapshots([old.key.clone()]).await.map(|()| None);
        }

        let mut draft = SnapshotDraft::based_on(Some(&header));
        for key in only.unwrap_or_default() {
            writer.set_in_draft(&mut draft, key.clone(), None).await?;
        }
        if only.is_none() && self.is_database_in(reader).await? {
            for suffix in COMPANION_SUFFIXES {
                writer.set_in_draft(&mut draft, databases::key_with_suffix(&self.file, suffix), None).await?;
            }
        }
        if only.is_none() && reader.get(&self.file).await?.is_some() {
            writer.set_in_draft(&mut draft, self.file.clone(), None).await?;
        }
        let removed_folder = only.is_none().then_some(&self.folder);
        // Remove the folder's contents, and all entries for partly uploaded files. Those have no file name, so any of
        // them may belong to the path.
        for prefix in removed_folder.cloned().into_iter().chain([HALF_SENT_PREFIX.into()]) {
            let mut scan = Scan::new(reader.keys(), &header.files, prefix);
            while let Some((key, entry)) = scan.next(reader).await? {
                if entry.kind == EntryKind::HALF_SENT || removed_folder.is_some_and(|folder| key.starts_with(folder)) {
                    writer.set_in_draft(&mut draft, key, None).await?;
                }
            }
        }

        // The first folder carries the setup record and the gaps. Update them, and move them if that folder was
        // removed.
        let first_folders = first_folder(reader, None).await?.zip(first_folder(reader, removed_folder).await?);
        if let Some(((old_key, old_first), (key, mut first))) = first_folders {
            if key != old_key
                && let Some(record) = ComputerSetup::record_in(&old_first)
            {
                ComputerSetup::write_to(record.clone(), &mut first);
            }
            let recorded = Gaps::of(&old_first, header.time_ms);
            let above = [b"/", path::parent(&self.file).strip_suffix(b"/").unwrap_or_default()].concat();
            let is_foreign = signer_of(old).is_some_and(|signer| !own_devices(writer.session()).contains(&signer));
            let erased_gap =
                (is_foreign && !header.is_of_live_files()).then(|| Gap::new(GapKind::Erased, &above, 0, false));
            if erased_gap.is_some() || recorded.is_some() || Gaps::mentions(&first, &self.name) {
                let all = recorded.unwrap_or_else(|| Gaps::from_count(header.left_out));
                // Drop the gaps within the path, which would reveal its names.
                let gaps = Gaps::from_iter(
                    all.all()
                        .iter()
                        .filter(|gap| only.is_some() || !is_within(&gap.path, &self.name))
                        .cloned()
                        .chain(erased_gap),
                );
                header.left_out = gaps.open().map(|gap| gap.count).fold(0, u64::saturating_add);
                gaps.write_to(&mut first, header.time_ms);
            }
            writer.set_in_draft(&mut draft, key, Some(first)).await?;
        }
        Ok(Some(writer.save_snapshot_as(old.by, &mut draft, header.clipped(), Some(old.key.clone())).await?.id))
    }
}

/// Returns the first folder, which carries a snapshot's records. With `without`, it skips that folder and its contents.
async fn first_folder(reader: &Reader, without: Option<&Bytes>) -> Result<Option<(Bytes, Entry)>, SessionError> {
    let mut scan = reader.scan(Bytes::new());
    while let Some((key, entry)) = scan.next().await? {
        if entry.kind == EntryKind::Dir && without.is_none_or(|folder| !key.starts_with(folder)) {
            return Ok(Some((key, entry)));
        }
    }
    Ok(None)
}
