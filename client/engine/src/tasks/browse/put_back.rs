//! Restores a file or folder that the user has picked in the web UI, and chooses the local path for it.
//!
//! If a different file is already at that path, the restored one gets a dated name such as "cat (2026-12-22).jpg".
//! Only [`RestorePlacement::Replace`] replaces existing files.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use potluck_proto::text::truncate_to_bytes;

use super::BrowseSource;
use crate::archive::local::BoundedReader;
use crate::archive::{Displacer, Reporter, Restore, RestoreError, RestoreOptions, RestoreStats, databases};
use crate::dates;
use crate::local::home::Home;
use crate::os::{FileMetadata, names};
use crate::session::Session;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::path;

/// The maximum length of a dated name, in bytes. File systems allow 255, and a database journal adds a suffix.
const NAME_LIMIT: usize = 240;

/// The maximum length, in bytes, of a suffix that is treated as a file extension.
const EXTENSION_LIMIT: usize = 32;

const NO_ORIGINAL_PATH: &str = "this has no place here: choose a folder";

/// Where restored files are written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestorePlacement {
    /// To the original path, or next to it under a dated name if something else is there.
    KeepBoth,
    /// To the original path. Files that are not in the backup stay; versions that are not in the vault are moved aside.
    Replace,
    /// Into this folder, without replacing anything in it.
    Into(PathBuf),
}

/// Restores selected entries from one source, which is a snapshot or the live files.
pub struct SelectionRestore<'a> {
    /// The session of the vault to restore from.
    pub session: &'a Session,
    /// Potluck's own folder on this computer, into which nothing is restored.
    pub home: &'a Home,
    /// The snapshot or the live files.
    pub source: &'a BrowseSource,
    /// Where the files are written.
    pub placement: &'a RestorePlacement,
}

impl BrowseSource {
    /// Returns whether the files may be restored to their original paths on this computer. An untrusted guest's may
    /// not, because it could name any path, such as that of a login script.
    #[must_use]
    pub fn may_restore_in_place(&self, session: &Session) -> bool {
        // The live files have no original paths.
        let (Some(origin), Some(listed)) = (&self.origin, &self.snapshot) else { return false };
        // The backup is of another computer with another home folder, so its paths do not belong on this one.
        let is_from_other_home_folder = origin.has_foreign_home;
        if is_from_other_home_folder {
            return false;
        }
        let is_trusted = session.snapshot_list().counts_as_own(listed);
        // `current_key` translates the paths of a computer that this one has replaced.
        let is_valid_here = |path: &Bytes| path.starts_with(b"/") && names::local(&self.current_key(path)).is_some();
        is_trusted && listed.snapshot.paths.iter().all(is_valid_here)
    }
}

impl SelectionRestore<'_> {
    /// Returns the local path to which an entry would be restored, or a message that says why there is none.
    pub async fn target(&self, key: &[u8], entry: &Entry) -> Result<PathBuf, &'static str> {
        let local_path = self.requested_path(key)?;
        if self.is_in_potluck_folder(&local_path) {
            return Err("nothing is put into Potluck's own folder");
        }
        if *self.placement == RestorePlacement::Replace || self.is_free_or_identical(&local_path, entry).await {
            return Ok(local_path);
        }

        // The first ten characters are the date without the time.
        let day: String = dates::format_local(self.source.time_ms as i64).chars().take(10).collect();
        let mut dated_paths = (1..1000).map(|number| dated_name(&local_path, entry.kind, &day, number));
        dated_paths.find(|path| path.symlink_metadata().is_err()).ok_or("too many copies are there already")
    }

    /// Returns the local path that the placement asks for, whatever is there now.
    fn requested_path(&self, key: &[u8]) -> Result<PathBuf, &'static str> {
        if path::check_key(key).is_err() {
            return Err("this is no name of a file");
        }
        if let RestorePlacement::Into(folder) = self.placement {
            return Ok(folder.join(names::to_safe_name(path::name(key))));
        }
        if !self.source.may_restore_in_place(self.session) {
            return Err(NO_ORIGINAL_PATH);
        }
        names::local(&self.source.current_key(&Bytes::copy_from_slice(key))).ok_or(NO_ORIGINAL_PATH)
    }

    fn is_in_potluck_folder(&self, local_path: &Path) -> bool {
        // The path may not exist yet, so resolve the symlinks of its nearest ancestor that does.
        let Some(resolved) = local_path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok()) else {
            return false;
        };
        self.home.path().canonicalize().is_ok_and(|potluck_folder| resolved.starts_with(potluck_folder))
    }

    /// Returns whether `local_path` is unused, or already has the file `entry`, which then needs no second copy.
    async fn is_free_or_identical(&self, local_path: &Path, entry: &Entry) -> bool {
        let existing = local_path.symlink_metadata();
        // A database's journal would be applied to the restored file, even if the database itself was deleted.
        if databases::has_journal(local_path) {
            return false;
        }
        let Ok(existing) = existing else { return true };
        let may_be_identical = existing.is_file()
            && !existing.is_placeholder()
            && existing.len() == entry.size
            && entry.kind == EntryKind::File;
        if !may_be_identical {
            return false;
        }
        let Ok(file) = File::open(local_path) else { return false };
        matches!(self.source.reader.matches(entry, BoundedReader::new(file, &existing)).await, Ok(true))
    }

    /// Restores an entry to its [`SelectionRestore::target`]. The `displacer` moves replaced local files into a dated
    /// folder, and entries that are restored together share one.
    pub async fn run(
        &self,
        key: Bytes,
        entry: Entry,
        target: &Path,
        displacer: &Displacer,
        reporter: &dyn Reporter,
    ) -> Result<RestoreStats, RestoreError> {
        let Self { session, home, source, .. } = self;
        let keeps_existing_files = *self.placement != RestorePlacement::Replace;
        // Restore owners, hard links and special files only from a trusted backup that belongs on this computer.
        let preserves_all_metadata = source.may_restore_in_place(session);
        let options = RestoreOptions {
            preserve_all: preserves_all_metadata,
            keep: keeps_existing_files,
            ..RestoreOptions::default()
        };
        Restore { session, reader: &source.reader, home, options, reporter }
            .restore_entry_with(key, entry, target, displacer)
            .await
    }
}

/// Returns a dated variant of a path, such as "cat (2026-12-22).jpg". Truncates the stem if the name is too long.
fn dated_name(local_path: &Path, kind: EntryKind, day: &str, number: u32) -> PathBuf {
    let extension =
        local_path.extension().filter(|extension| kind != EntryKind::Dir && extension.len() <= EXTENSION_LIMIT);
    let mut name = extension.and(local_path.file_stem()).or(local_path.file_name()).unwrap_or_default().to_owned();
    let mut ending = OsString::from(if number == 1 { format!(" ({day})") } else { format!(" ({day}, {number})") });
    ending.extend(extension.into_iter().flat_map(|extension| [OsStr::new("."), extension]));
    if name.len() + ending.len() > NAME_LIMIT {
        name = truncate_to_bytes(&name.to_string_lossy(), NAME_LIMIT - ending.len()).into();
    }
    name.push(ending);
    local_path.with_file_name(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dated_names_of_long_files_fit_the_file_system() {
        let folder = tempfile::tempdir().unwrap();
        for name in [format!("{}.jpg", "ü".repeat(125)), format!("a.{}", "b".repeat(253))] {
            let copy = dated_name(&folder.path().join(&name), EntryKind::File, "2026-12-22", 12);
            std::fs::write(&copy, "").unwrap();
            let copy = copy.to_str().unwrap();
            assert!(copy.contains(" (2026-12-22, 12)") && copy.ends_with(".jpg") == name.ends_with(".jpg"), "{copy}");
        }
    }
}
