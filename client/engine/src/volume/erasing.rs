//! Removes a path from a running volume after it has been erased from the vault (`--erase`). Otherwise its staged
//! changes or open files would upload it again, and its bytes would stay in the journal.
//!
//! A *volume* is the file system behind a mount. Its *staged* changes wait for their upload in the *journal*, a log on
//! the local disk that consists of *segment* files.

use bytes::Bytes;
use tokio::sync::MutexGuard;

use super::view::{DirEntry, ListRequest, ROOT, Stat};
use super::{Staging, UploadError, Volume, VolumeError};
use crate::archive::databases::{self, SQLITE_HEADER};
use crate::erase::{LivePath, is_version_of};
use crate::file_group::COMPANION_SUFFIXES;
use crate::vault::entry::EntryKind;

/// The directory handle for this module's listings. The kernel's handles count up from 1, so they never reach it.
const LISTING_HANDLE: u64 = u64::MAX;

/// A guard that prevents uploads from starting.
pub struct UploadPause<'a> {
    _upload_lock: MutexGuard<'a, u64>,
}

/// The result of a lookup. Dropping it releases the lookup's reference to the inode.
struct InodeRef<'a> {
    volume: &'a Volume,
    parent: u64,
    name: Bytes,
    stat: Stat,
}

impl Drop for InodeRef<'_> {
    fn drop(&mut self) {
        self.volume.view().forget(self.stat.ino, 1);
    }
}

impl Staging {
    /// Whether a change to `path`, or a rename of one of its parent folders, is staged.
    #[must_use]
    pub fn has_changes_to(&self, path: &LivePath) -> bool {
        let erased_key = Vec::from_iter(path.names()).join(&b'/');
        let all_moves = self.moves_since(0);
        self.changes().keys().any(|key| path.covers(key))
            || all_moves.iter().any(|folder_move| erased_key.starts_with(&folder_move.target))
    }
}

impl Volume {
    /// Whether a change to `path` is staged.
    #[must_use]
    pub fn has_changes_to(&self, path: &LivePath) -> bool {
        self.view().overlay.staging.as_ref().is_some_and(|staging| staging.has_changes_to(path))
    }

    /// Waits until a running upload has ended, and prevents further uploads until the guard is dropped.
    pub async fn pause_uploads(&self) -> UploadPause<'_> {
        UploadPause { _upload_lock: self.upload_lock.lock().await }
    }

    /// Stages the removal of a path that has been erased from the vault. Handles that are open on it become stale.
    ///
    /// Its bytes stay in the journal until [`Volume::purge_journal`].
    pub async fn remove_erased(&self, path: &LivePath) -> Result<(), VolumeError> {
        // The newest state no longer has the path, so only its staged part remains to be removed.
        if let Err(error) = self.refresh().await {
            tracing::debug!(%error, "the erased path is removed from an older state");
        }
        self.view().revoke_open_files(path);

        Eraser { volume: self }.remove_path(path).await?;
        // Later writes go to a new segment, so that they do not keep the erased bytes on the disk.
        if let Some(staging) = &mut self.view().overlay.staging {
            staging.end_segment();
        }
        self.sync().await.map_err(|error| self.notifier.disk_failed(&error))
    }

    /// Uploads all changes and deletes the journal's segments. A segment mixes writes to many paths, so all must go.
    pub async fn purge_journal(&self) -> Result<(), UploadError> {
        let flushed = self.flush().await;
        self.checkpoint().await?;
        flushed
    }
}

/// Walks and removes files by inode, as the kernel would.
struct Eraser<'a> {
    volume: &'a Volume,
}

impl Eraser<'_> {
    /// Removes a path, along with its conflict copies.
    async fn remove_path(&self, path: &LivePath) -> Result<(), VolumeError> {
        // Walk down the path one name at a time. Each name also matches its conflict copies, so a level may have
        // several folders. `visited_folders` keeps their inodes referenced until the walk ends.
        let mut components = path.names().peekable();
        let mut folders = vec![ROOT];
        let mut visited_folders = Vec::new();
        while let Some(component) = components.next() {
            let is_last_component = components.peek().is_none();
            for folder in std::mem::take(&mut folders) {
                for name in self.names_in(folder, |name| is_version_of(name, component)).await? {
                    let Some(inode) = self.look_up(folder, name).await? else { continue };
                    if is_last_component {
                        self.remove_sqlite_companions(&inode).await?;
                        self.remove_tree(inode).await?;
                    } else if inode.stat.kind == EntryKind::Dir {
                        folders.push(inode.stat.ino);
                        visited_folders.push(inode);
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the names in a folder that match `is_wanted`.
    async fn names_in(&self, folder: u64, is_wanted: impl Fn(&[u8]) -> bool) -> Result<Vec<Bytes>, VolumeError> {
        let mut names = Vec::new();
        let mut offset = 0;
        // List as the kernel would, in batches, until one brings no further entry.
        let with_attributes = false;
        let is_reply_full = false;
        let result = loop {
            let start_offset = offset;
            let request = ListRequest::new(folder, LISTING_HANDLE, start_offset, with_attributes);
            let add_name = |entry: DirEntry<'_>| {
                offset = entry.offset;
                if !matches!(entry.name, b"." | b"..") && is_wanted(entry.name) {
                    names.push(Bytes::copy_from_slice(entry.name));
                }
                is_reply_full
            };
            let result = self.volume.list(request, add_name).await;
            let has_ended = offset == start_offset;
            if result.is_err() || has_ended {
                break result;
            }
        };
        self.volume.view().end_listing(LISTING_HANDLE);
        result.map(|()| names)
    }

    async fn look_up(&self, parent: u64, name: Bytes) -> Result<Option<InodeRef<'_>>, VolumeError> {
        match self.volume.with_view(|view| view.lookup(parent, &name)).await {
            Ok(stat) => Ok(Some(InodeRef { volume: self.volume, parent, name, stat })),
            Err(VolumeError::NotFound | VolumeError::NameTooLong) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// If `file` is a SQLite database, removes its companion files, such as `-wal`, since they contain its newest rows.
    async fn remove_sqlite_companions(&self, file: &InodeRef<'_>) -> Result<(), VolumeError> {
        if file.stat.kind != EntryKind::File || !databases::may_be_database(file.stat.size) {
            return Ok(());
        }
        for suffix in COMPANION_SUFFIXES {
            if let Some(companion) = self.look_up(file.parent, databases::key_with_suffix(&file.name, suffix)).await?
                && self.volume.read(file.stat.ino, None, 0..SQLITE_HEADER.len() as u64).await? == SQLITE_HEADER
            {
                self.remove_tree(companion).await?;
            }
        }
        Ok(())
    }

    /// Removes a file, or a folder with all its contents.
    async fn remove_tree(&self, root: InodeRef<'_>) -> Result<(), VolumeError> {
        let mut stack = vec![root];
        while let Some(inode) = stack.pop() {
            let ino = inode.stat.ino;
            let is_folder = inode.stat.kind == EntryKind::Dir;
            let children = if is_folder { self.names_in(ino, |_| true).await? } else { Vec::new() };
            if children.is_empty() {
                // Remove the entry, and make any handles that are open on it stale.
                self.volume
                    .with_view(|view| view.remove(inode.parent, &inode.name, is_folder).map(|()| view.make_stale(ino)))
                    .await?;
                continue;
            }
            // Visit the folder again after its children.
            stack.push(inode);
            for name in children {
                // A child that is listed but cannot be looked up could never be removed, so fail instead of looping.
                stack.push(self.look_up(ino, name).await?.ok_or(VolumeError::NotEmpty)?);
            }
        }
        Ok(())
    }
}
