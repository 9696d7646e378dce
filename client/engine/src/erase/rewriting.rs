//! Rewrites one snapshot without a path. Its author, time, set-up and other gaps stay.
//!
//! Its list of paths stays too, as that list says which series of backups it belongs to.
//! Another computer's snapshot gets a gap at the folder above the path, so that that computer does not say Yes.

use bytes::Bytes;

use crate::archive::databases::{self, HEADER};
use crate::computers::facts::signer_of;
use crate::computers::own_devices;
use crate::file_group::COMPANION_SUFFIXES;
use crate::session::{Draft, ListedSnapshot, Reader, SessionError, Writer};
use crate::vault::entry::{Entry, HALF_SENT_PREFIX, Kind};
use crate::vault::gaps::{Gap, GapKind, Gaps, is_within};
use crate::vault::path;
use crate::vault::setup::Setup;
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::Scan;

/// A path, which may be a file in one snapshot and a folder in another.
pub(super) struct Target {
    file: Bytes,
    folder: Bytes,
    /// As a gap names it.
    pub(super) name: String,
}

/// How much of the path goes out of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    All,
    /// Only the files whose contents the erasing computer has had there too.
    SharedContents,
}

impl Target {
    pub(super) fn of(path: &[u8]) -> Result<Self, SessionError> {
        let file = path::file(path)?;
        Ok(Self { folder: path::dir_of(&file), name: format!("/{}", String::from_utf8_lossy(&file)), file })
    }

    pub(super) fn file(&self) -> &[u8] {
        &self.file
    }

    /// In the form of a snapshot's paths.
    pub(super) fn path(&self) -> Vec<u8> {
        [b"/", &self.file[..]].concat()
    }

    pub(super) fn holds(&self, key: &[u8]) -> bool {
        key == self.file || key.starts_with(&self.folder)
    }

    /// Its size in a tree; `None` if the tree does not even name it.
    pub(super) async fn bytes_in(&self, reader: &Reader) -> Result<Option<u64>, SessionError> {
        Ok(match reader.lookup(&self.file).await? {
            Some((_, entry)) => Some(entry.size.saturating_add(reader.size_below(&self.folder).await?)),
            None => first_folder(reader, None).await?.filter(|(_, it)| Gaps::names(it, &self.name)).map(|_| 0),
        })
    }

    pub(super) async fn is_link_in(&self, reader: &Reader) -> Result<bool, SessionError> {
        Ok(reader.get(&self.file).await?.is_some_and(|entry| entry.kind == Kind::Symlink))
    }

    /// Whether it is an SQLite database, whose logs have its newest rows.
    pub(super) async fn is_database_in(&self, reader: &Reader) -> Result<bool, SessionError> {
        let file = reader.get(&self.file).await?.filter(|it| it.kind == Kind::File && databases::may_be_one(it.size));
        let Some(file) = file else { return Ok(false) };
        Ok(reader.open(file).read_at(0, HEADER.len()).await? == HEADER)
    }

    /// Visits all that a tree has at the path and below it, and a database's journals.
    pub(super) async fn each_entry(
        &self,
        reader: &Reader,
        mut visit: impl FnMut(&Bytes, &Entry),
    ) -> Result<(), SessionError> {
        let mut files = vec![self.file.clone()];
        if self.is_database_in(reader).await? {
            files.extend(COMPANION_SUFFIXES.map(|ending| databases::key_of(&self.file, ending)));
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

    pub(super) fn is_all_of(&self, snapshot: &Snapshot) -> bool {
        let is_erased = |named: &Bytes| path::dir(named).is_ok_and(|key| key.starts_with(&self.folder));
        !snapshot.paths.is_empty() && !snapshot.is_of_present_files() && snapshot.paths.iter().all(is_erased)
    }

    /// Removes the whole path, or `only` these files in it. Returns the new id.
    ///
    /// A snapshot of nothing but the path is forgotten.
    pub(super) async fn rewrite(
        &self,
        writer: &mut Writer,
        reader: &Reader,
        old: &ListedSnapshot,
        only: Option<&[Bytes]>,
    ) -> Result<Option<String>, SessionError> {
        let mut header = old.snapshot.clone();
        if only.is_none() && self.is_all_of(&header) {
            return writer.forget([old.key.clone()]).await.map(|()| None);
        }
        let mut draft = Draft::after(Some(&header));
        for key in only.unwrap_or_default() {
            writer.draw(&mut draft, key.clone(), None).await?;
        }
        if only.is_none() && self.is_database_in(reader).await? {
            for ending in COMPANION_SUFFIXES {
                writer.draw(&mut draft, databases::key_of(&self.file, ending), None).await?;
            }
        }
        if only.is_none() && reader.get(&self.file).await?.is_some() {
            writer.draw(&mut draft, self.file.clone(), None).await?;
        }
        let removed_folder = only.is_none().then_some(&self.folder);
        // A half-sent file has no name, so each may be one of these.
        for prefix in removed_folder.cloned().into_iter().chain([HALF_SENT_PREFIX.into()]) {
            let mut scan = Scan::new(reader.keys(), &header.files, prefix);
            while let Some((key, entry)) = scan.next(reader).await? {
                if entry.kind == Kind::HALF_SENT || removed_folder.is_some_and(|folder| key.starts_with(folder)) {
                    writer.draw(&mut draft, key, None).await?;
                }
            }
        }
        let firsts = first_folder(reader, None).await?.zip(first_folder(reader, removed_folder).await?);
        if let Some(((old_key, old_first), (key, mut first))) = firsts {
            if let Some(record) = Setup::record_in(&old_first).filter(|_| key != old_key) {
                Setup::give(record.clone(), &mut first);
            }
            let recorded = Gaps::of(&old_first, header.time_ms);
            let above = [b"/", path::parent(&self.file).strip_suffix(b"/").unwrap_or_default()].concat();
            let is_foreign = signer_of(old).is_some_and(|signer| !own_devices(writer.session()).contains(&signer));
            let news =
                (is_foreign && !header.is_of_present_files()).then(|| Gap::new(GapKind::Erased, &above, 0, false));
            if news.is_some() || recorded.is_some() || Gaps::names(&first, &self.name) {
                let all = recorded.unwrap_or_else(|| Gaps::unnamed(header.left_out));
                let gaps = Gaps::from_iter(
                    all.all()
                        .iter()
                        .filter(|gap| only.is_some() || !is_within(&gap.path, &self.name))
                        .cloned()
                        .chain(news),
                );
                header.left_out = gaps.open().map(|gap| gap.count).fold(0, u64::saturating_add);
                gaps.give(&mut first, header.time_ms);
            }
            writer.draw(&mut draft, key, Some(first)).await?;
        }
        Ok(Some(writer.keep_as(old.by, &mut draft, header.clipped(), Some(old.key.clone())).await?.id))
    }
}

/// The entry that carries a snapshot's records, or that will carry them `without` a folder.
async fn first_folder(reader: &Reader, without: Option<&Bytes>) -> Result<Option<(Bytes, Entry)>, SessionError> {
    let mut scan = reader.scan(Bytes::new());
    while let Some((key, entry)) = scan.next().await? {
        if entry.kind == Kind::Dir && without.is_none_or(|folder| !key.starts_with(folder)) {
            return Ok(Some((key, entry)));
        }
    }
    Ok(None)
}
