//! Restores a file or folder that the user has picked in the web UI, and chooses the local path for it.
//!
//! If a different file is already at that path, the restored one gets a dated name such as "cat (2026-12-22).jpg".
//! Only [`RestorePlacement::Replace`] replaces existing files.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use potluck_proto::text::clip;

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
#[expect(missing_docs, reason = "as in `Restore`")]
pub struct SelectionRestore<'a> {
    pub session: &'a Session,
    pub home: &'a Home,
    pub source: &'a BrowseSource,
    pub placement: &'a RestorePlacement,
}

impl BrowseSource {
    /// Returns whether the files may be restored to their original paths on this computer. An untrusted guest's may
    /// not, because it could name any path, such as that of a login script.
    #[must_use]
    pub fn has_local_paths(&self, session: &Session) -> bool {
        let has_local_path = |path: &Bytes| path.starts_with(b"/") && names::local(&self.current_key(path)).is_some();
        self.origin.as_ref().is_some_and(|origin| !origin.has_foreign_home)
            && self.snapshot.as_ref().is_some_and(|it| {
                session.snapshot_list().counts_as_own(it) && it.snapshot.paths.iter().all(has_local_path)
            })
    }
}

impl SelectionRestore<'_> {
    /// Returns the local path to which an entry would be restored, or a message that says why there is none.
    pub async fn target(&self, key: &[u8], entry: &Entry) -> Result<PathBuf, &'static str> {
        let local_path = match self.placement {
            _ if path::check_key(key).is_err() => return Err("this is no name of a file"),
            RestorePlacement::Into(folder) => folder.join(names::to_safe_name(path::name(key))),
            _ if !self.source.has_local_paths(self.session) => return Err(NO_ORIGINAL_PATH),
            _ => names::local(&self.source.current_key(&Bytes::copy_from_slice(key))).ok_or(NO_ORIGINAL_PATH)?,
        };
        let canonical = local_path.ancestors().find_map(|above| above.canonicalize().ok());
        if canonical
            .zip(self.home.path().canonicalize().ok())
            .is_some_and(|(canonical, home)| canonical.starts_with(home))
        {
            return Err("nothing is put into Potluck's own folder");
        }

        let existing = local_path.symlink_metadata();
        // A journal left by a deleted database also makes the path count as occupied.
        if *self.placement == RestorePlacement::Replace || (existing.is_err() && !databases::has_journal(&local_path)) {
            return Ok(local_path);
        }

        // An identical file needs no second copy.
        if let Ok(existing) = existing
            && existing.is_file()
            && !existing.is_placeholder()
            && existing.len() == entry.size
            && entry.kind == EntryKind::File
            && !databases::has_journal(&local_path)
            && let Ok(file) = File::open(&local_path)
            && self.source.reader.matches(entry, BoundedReader::new(file, &existing)).await.is_ok_and(|is_same| is_same)
        {
            return Ok(local_path);
        }

        let day: String = dates::format_local(self.source.time_ms as i64).chars().take(10).collect();
        let names = (1..1000).map(|number| dated_name(&local_path, entry.kind, &day, number));
        names.into_iter().find(|name| name.symlink_metadata().is_err()).ok_or("too many copies are there already")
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
        let keep = *self.placement != RestorePlacement::Replace;
        let options =
            RestoreOptions { preserve_all: source.has_local_paths(session), keep, ..RestoreOptions::default() };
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
        name = clip(&name.to_string_lossy(), NAME_LIMIT - ending.len()).into();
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
