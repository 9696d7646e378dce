//! Removes an erased path from a volume, so that no upload brings it back.

use bytes::Bytes;
use tokio::sync::MutexGuard;

use super::view::{Listing, ROOT, Stat};
use super::{Staging, UploadError, Volume, VolumeError};
use crate::archive::databases::{self, HEADER};
use crate::erase::{LivePath, is_version_of};
use crate::file_group::COMPANION_SUFFIXES;
use crate::vault::entry::Kind;

/// The handle of the listings that are made here. The kernel's handles count up from 1.
const HANDLE: u64 = u64::MAX;

/// No upload of a volume begins while this exists.
pub struct UploadPause<'a> {
    _turn: MutexGuard<'a, u64>,
}

/// A name that was looked up. Its inode stays known until this is dropped.
struct LookedUp<'a> {
    volume: &'a Volume,
    parent: u64,
    name: Bytes,
    stat: Stat,
}

impl Drop for LookedUp<'_> {
    fn drop(&mut self) {
        self.volume.view().forget(self.stat.ino, 1);
    }
}

impl Staging {
    /// Whether a change to this path waits, or the rename of a folder above it.
    #[must_use]
    pub fn has_changes_to(&self, path: &LivePath) -> bool {
        let own_key = Vec::from_iter(path.names()).join(&b'/');
        self.changes().keys().any(|key| path.covers(key))
            || self.moves_since(0).iter().any(|step| own_key.starts_with(&step.target))
    }
}

impl Volume {
    /// Whether a change to this path waits.
    #[must_use]
    pub fn has_changes_to(&self, path: &LivePath) -> bool {
        self.view().staging.as_ref().is_some_and(|staging| staging.has_changes_to(path))
    }

    /// Waits for the end of a running upload.
    pub async fn pause_uploads(&self) -> UploadPause<'_> {
        UploadPause { _turn: self.committed.lock().await }
    }

    /// Stages the removal of a path that has been erased from the vault. Programs that have it open lose it.
    ///
    /// Its bytes stay in the journal until [`Volume::purge_journal`].
    pub async fn remove_erased(&self, path: &LivePath) -> Result<(), VolumeError> {
        // On the newest state, only the staged part of the path is left to remove.
        if let Err(error) = self.refresh().await {
            tracing::debug!(%error, "the erased path is removed from an older state");
        }
        self.view().revoke_open_files(path);
        let mut names = path.names().peekable();
        let mut folders = vec![ROOT];
        let mut folders_above = Vec::new();
        while let Some(original) = names.next() {
            for folder in std::mem::take(&mut folders) {
                for name in self.names_in(folder, |name| is_version_of(name, original)).await? {
                    let Some(found) = self.look_up(folder, name).await? else { continue };
                    if names.peek().is_none() {
                        self.remove_journals_of(&found).await?;
                        self.remove_tree(found).await?;
                    } else if found.stat.kind == Kind::Dir {
                        folders.push(found.stat.ino);
                        folders_above.push(found);
                    }
                }
            }
        }
        if let Some(staging) = &mut self.view().staging {
            staging.end_segment();
        }
        self.sync().await.map_err(|error| self.disk_failed(&error))
    }

    /// Uploads all changes, and deletes the journal's files. One file holds the writes to many paths.
    pub async fn purge_journal(&self) -> Result<(), UploadError> {
        let flushed = self.flush().await;
        self.checkpoint().await?;
        flushed
    }

    async fn names_in(&self, folder: u64, is_wanted: impl Fn(&[u8]) -> bool) -> Result<Vec<Bytes>, VolumeError> {
        let mut names = Vec::new();
        let mut offset = 0;
        let listed = loop {
            let start = offset;
            let listed = self.list(Listing::new(folder, HANDLE, start, false), |line| {
                offset = line.offset;
                if !matches!(line.name, b"." | b"..") && is_wanted(line.name) {
                    names.push(Bytes::copy_from_slice(line.name));
                }
                false
            });
            let listed = listed.await;
            if listed.is_err() || offset == start {
                break listed;
            }
        };
        self.view().end_listing(HANDLE);
        listed.map(|()| names)
    }

    async fn look_up(&self, parent: u64, name: Bytes) -> Result<Option<LookedUp<'_>>, VolumeError> {
        match self.with(|view| view.lookup(parent, &name)).await {
            Ok(stat) => Ok(Some(LookedUp { volume: self, parent, name, stat })),
            Err(VolumeError::NotFound | VolumeError::NameTooLong) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The journals of an SQLite database have its newest rows.
    async fn remove_journals_of(&self, file: &LookedUp<'_>) -> Result<(), VolumeError> {
        if file.stat.kind != Kind::File || !databases::may_be_one(file.stat.size) {
            return Ok(());
        }
        for suffix in COMPANION_SUFFIXES {
            if let Some(journal) = self.look_up(file.parent, databases::key_of(&file.name, suffix)).await?
                && self.read(file.stat.ino, None, 0..HEADER.len() as u64).await? == HEADER
            {
                self.remove_tree(journal).await?;
            }
        }
        Ok(())
    }

    async fn remove_tree(&self, top: LookedUp<'_>) -> Result<(), VolumeError> {
        let mut stack = vec![top];
        while let Some(next) = stack.pop() {
            let ino = next.stat.ino;
            let is_folder = next.stat.kind == Kind::Dir;
            let children = if is_folder { self.names_in(ino, |_| true).await? } else { Vec::new() };
            if children.is_empty() {
                self.with(|view| view.remove(next.parent, &next.name, is_folder).map(|()| view.revoke(ino))).await?;
                continue;
            }
            stack.push(next);
            for name in children {
                stack.push(self.look_up(ino, name).await?.ok_or(VolumeError::NotEmpty)?);
            }
        }
        Ok(())
    }
}
