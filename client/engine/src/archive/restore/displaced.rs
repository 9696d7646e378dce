//! Moves the local files that a restore must not overwrite into a *dated folder*, `replaced-by-restore-DATE`, where
//! they keep their relative paths.
//!
//! The dated folder is created on first use, directly inside the restored folder. Files are never copied, so a file on
//! another file system gets a second dated folder on that file system. If the restored folder is read-only, the dated
//! folder is created further down, nearer to the file.
//!
//! Where the file system has hard links, a file is first linked into the folder. That link is synced before the old
//! name is removed. On other file systems the file is renamed.
//!
//! A SQLite database moves together with the files beside it, which are given by their *suffixes*, such as `-wal`.

mod record;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use potluck_proto::sync::Mutex;

pub use self::record::DisplacedFolder;
pub(super) use self::record::TreeSize;
use crate::archive::databases::path_with_suffix;
use crate::archive::syncer::Syncer;
use crate::dates;
use crate::local::home::{Home, VaultFolder};
use crate::os::metadata::{lstat, set_owner, stat};
use crate::os::{FileIdentity, FileMetadata, files};
use crate::session::Session;

/// The date and time follow this in the folder's name.
const NAME_PREFIX: &str = "replaced-by-restore-";

/// The maximum number of numeric suffixes that are tried when a name is taken.
const MAX_NAME_ATTEMPTS: u32 = 1000;

/// The original folders may have been private, so only their owner may enter the new ones.
const FOLDER_MODE: u32 = 0o700;

/// The local files that a restore has moved aside, because the vault lacks their contents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DisplacedFiles {
    /// Number of files.
    pub files: u64,
    /// Their total size in bytes.
    pub bytes: u64,
    /// The dated folder that has them. There are several only if the files cannot be renamed into one.
    pub folders: Vec<PathBuf>,
}

/// Moves files into the dated folder of one restore. Clones share that folder.
#[derive(Clone)]
pub struct Displacer {
    started_ms: u64,
    /// The number of components in the absolute path of the restored folder.
    restored_folder_depth: usize,
    /// The vault whose `status` lists the dated folder.
    vault: Option<VaultFolder>,
    is_dry_run: bool,
    state: Arc<Mutex<DisplacerState>>,
}

#[derive(Default)]
struct DisplacerState {
    /// The dated folders, by their parent folders.
    folders: BTreeMap<PathBuf, PathBuf>,
    size: TreeSize,
    /// Folders with new names that may not be on the disk yet.
    unsynced: BTreeSet<PathBuf>,
}

impl Displacer {
    /// Creates a displacer for a restore to these local paths. Their deepest common ancestor counts as the restored
    /// folder.
    #[must_use]
    pub fn new(session: &Session, home: &Home, restored: &[PathBuf]) -> Self {
        Self::at(session.now_ms(), record::local_vault(session, home), restored)
    }

    fn at(started_ms: u64, vault: Option<VaultFolder>, restored: &[PathBuf]) -> Self {
        let paths = Vec::from_iter(restored.iter().filter_map(|path| std::path::absolute(path).ok()));
        let holds_all = |folder: &&Path| paths.iter().all(|path| path.starts_with(folder));
        let common = paths.first().and_then(|first| first.ancestors().find(holds_all));
        let restored_folder_depth = common.map_or(0, |folder| folder.components().count());
        Self { started_ms, restored_folder_depth, vault, is_dry_run: false, state: Arc::default() }
    }

    /// Sets whether files are only counted, and not moved.
    pub(super) fn with_dry_run(self, is_dry_run: bool) -> Self {
        Self { is_dry_run, ..self }
    }

    /// Returns what has been moved so far.
    #[must_use]
    pub fn displaced(&self) -> DisplacedFiles {
        let state = self.state.lock();
        DisplacedFiles {
            files: state.size.files,
            bytes: state.size.bytes,
            folders: state.folders.values().cloned().collect(),
        }
    }

    /// Moves a file or a folder aside, together with the existing files whose names add one of the `suffixes` to its
    /// name. Returns its new path.
    pub(super) fn move_aside(&self, local_path: &Path, suffixes: &[&str]) -> io::Result<PathBuf> {
        let moved_to = self.preserve(local_path, suffixes)?;
        self.sync()?;
        if !self.is_dry_run {
            // Remove the old names of the files that were linked rather than renamed.
            for suffix in [""].iter().chain(suffixes) {
                let old_name = path_with_suffix(local_path, suffix);
                if is_same_file(&old_name, &path_with_suffix(&moved_to, suffix)) {
                    fs::remove_file(old_name)?;
                }
            }
        }
        Ok(moved_to)
    }

    /// Links or renames the files into the dated folder, and returns the new path. This is the first half of
    /// `move_aside`: linked files still have their old names too. The caller must call `sync` before it removes or
    /// overwrites an old name.
    pub(super) fn preserve(&self, local_path: &Path, suffixes: &[&str]) -> io::Result<PathBuf> {
        let local_path = std::path::absolute(local_path)?;
        let exists = |suffix: &&str| path_with_suffix(&local_path, suffix).symlink_metadata().is_ok();
        let existing_suffixes = Vec::from_iter([""].iter().chain(suffixes).copied().filter(exists));
        let size = existing_suffixes.iter().map(|suffix| TreeSize::of(&path_with_suffix(&local_path, suffix))).sum();
        let mut state = self.state.lock();
        let mut result = Err(ErrorKind::NotFound.into());
        // Try to put the dated folder into each candidate, from the restored folder down to the file's own.
        for base in self.candidate_parents(&local_path) {
            result = self.preserve_in(&mut state, base, &local_path, &existing_suffixes);
            let may_work_deeper =
                [ErrorKind::CrossesDevices, ErrorKind::PermissionDenied, ErrorKind::ReadOnlyFilesystem];
            let should_try_next = result.as_ref().is_err_and(|error| may_work_deeper.contains(&error.kind()));
            if !should_try_next {
                break;
            }
        }
        if result.is_ok() {
            state.size = state.size + size;
        }
        result
    }

    /// Makes all preserved files durable under their new names.
    pub(super) fn sync(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        let mut syncer = Syncer::default();
        state.unsynced.iter().try_for_each(|folder| syncer.add_path(folder))?;
        syncer.sync()?;
        state.unsynced.clear();
        Ok(())
    }

    /// Returns the folders in which the dated folder for `local_path` may be created, the outermost first. They lead
    /// from the restored folder down to the file's own folder, but start lower if the file is on another file system.
    fn candidate_parents<'p>(&self, local_path: &'p Path) -> Vec<&'p Path> {
        let Some(parent) = local_path.parent() else { return Vec::new() };
        let device = |folder: &Path| stat(folder).map(|metadata| metadata.dev()).ok();
        let own_device = device(parent);
        let is_suitable =
            |folder: &&Path| folder.components().count() >= self.restored_folder_depth && device(folder) == own_device;
        let mut candidate_parents = vec![parent];
        candidate_parents.extend(parent.ancestors().skip(1).take_while(is_suitable));
        candidate_parents.reverse();
        candidate_parents
    }

    /// Links or moves a file into the dated folder inside `base`. `existing_suffixes` are the suffixes that, added to
    /// `local_path`, name the files to move. The empty suffix is the file itself.
    fn preserve_in(
        &self,
        state: &mut DisplacerState,
        base: &Path,
        local_path: &Path,
        existing_suffixes: &[&str],
    ) -> io::Result<PathBuf> {
        let relative = local_path.strip_prefix(base).map_err(io::Error::other)?;
        let folder = match state.folders.get(base) {
            Some(folder) => folder.clone(),
            None => self.create_dated_folder(base)?,
        };
        let destination = folder.join(relative);
        if self.is_dry_run {
            state.folders.insert(base.into(), folder);
            return Ok(destination);
        }
        let result = create_parents(base, &folder, relative)
            .and_then(|()| link_or_rename_all(local_path, &destination, existing_suffixes));
        let parents = destination.ancestors().skip(1).take_while(|parent| parent.starts_with(&folder));
        if result.is_ok() {
            state.unsynced.extend(parents.chain([base]).map(PathBuf::from));
            state.folders.insert(base.into(), folder);
        } else {
            for parent in parents {
                // Remove the folders that were created in vain. This fails for a folder that has files.
                let _ = fs::remove_dir(parent);
            }
        }
        result
    }

    /// Creates a dated folder. Each restore gets a new one, so that a database is never put beside the journals of
    /// another version.
    fn create_dated_folder(&self, base: &Path) -> io::Result<PathBuf> {
        let first_choice = base.join(format!("{NAME_PREFIX}{}", dates::format_as_folder_name(self.started_ms)));
        if self.is_dry_run {
            return Ok(first_choice);
        }
        for folder in numbered_names(&first_choice) {
            match create_folder_like(&folder, base) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => continue,
                created => created?,
            }
            if let Some(vault) = &self.vault {
                record::add(vault, &folder);
            }
            return Ok(folder);
        }
        Err(ErrorKind::AlreadyExists.into())
    }
}

/// Returns whether two paths are hard links to one file.
pub(super) fn is_same_file(left: &Path, right: &Path) -> bool {
    let identity = |path: &Path| lstat(path).map(|metadata| (metadata.dev(), metadata.ino())).ok();
    identity(left).is_some_and(|left| identity(right) == Some(left))
}

/// Yields `name`, `name.2`, `name.3` and so on.
fn numbered_names(name: &Path) -> impl Iterator<Item = PathBuf> {
    let numbered = (2..MAX_NAME_ATTEMPTS).map(move |number| path_with_suffix(name, &format!(".{number}")));
    [name.to_path_buf()].into_iter().chain(numbered)
}

/// Creates a private folder with the same owner as the `original`.
fn create_folder_like(folder: &Path, original: &Path) -> io::Result<()> {
    files::make_folder(folder, FOLDER_MODE)?;
    if let Some((user, group)) = fs::metadata(original).ok().and_then(|metadata| metadata.owner()) {
        // Only root can change the owner. For other users the folder stays their own.
        let _ = set_owner(folder, user, group);
    }
    Ok(())
}

/// Creates the folders that lead from the dated `folder` to the `relative` path. Each gets the owner of its original
/// below `base`.
fn create_parents(base: &Path, folder: &Path, relative: &Path) -> io::Result<()> {
    let mut parent = PathBuf::new();
    for name in relative.parent().into_iter().flatten() {
        parent.push(name);
        let copy = folder.join(&parent);
        if !copy.symlink_metadata().is_ok_and(|existing| existing.is_dir()) {
            create_folder_like(&copy, &base.join(&parent))?;
        }
    }
    Ok(())
}

/// Links or renames `local_path` + suffix to `destination` + suffix, for each of the `existing_suffixes`. If one fails,
/// the others are undone. Returns the file's new path, which has a number if `destination` is taken.
fn link_or_rename_all(local_path: &Path, destination: &Path, existing_suffixes: &[&str]) -> io::Result<PathBuf> {
    let is_free = |name: &PathBuf| {
        existing_suffixes.iter().all(|suffix| path_with_suffix(name, suffix).symlink_metadata().is_err())
    };
    let destination = numbered_names(destination).find(is_free).ok_or(ErrorKind::AlreadyExists)?;
    let pairs = Vec::from_iter(
        existing_suffixes
            .iter()
            .map(|suffix| (path_with_suffix(local_path, suffix), path_with_suffix(&destination, suffix))),
    );
    for (done, (from, to)) in pairs.iter().enumerate() {
        let Err(error) = link_or_rename(from, to) else { continue };
        // Undo the links and renames that were already made.
        for (from, to) in &pairs[..done] {
            if is_same_file(from, to) {
                fs::remove_file(to)?;
            } else if from.symlink_metadata().is_err() {
                fs::rename(to, from)?;
            }
        }
        return Err(error);
    }
    Ok(destination)
}

fn link_or_rename(from: &Path, to: &Path) -> io::Result<()> {
    if from.symlink_metadata()?.is_file() && fs::hard_link(from, to).is_ok() {
        if is_same_file(from, to) {
            return Ok(());
        }
        // Some network drives give each name its own inode number, so the link could not be recognised later.
        fs::remove_file(to)?;
    }
    fs::rename(from, to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_in_a_dated_folder_is_overwritten() {
        let restored = tempfile::tempdir().unwrap();
        let file = restored.path().join("sub/file");
        fs::create_dir(restored.path().join("sub")).unwrap();
        let in_one_second = || Displacer::at(0, None, &[restored.path().into()]);
        let first = in_one_second();
        let second = in_one_second();
        let moved = [(&first, "a"), (&first, "b"), (&second, "c")].map(|(displacer, text)| {
            fs::write(&file, text).unwrap();
            displacer.move_aside(&file, &[]).unwrap()
        });
        assert_eq!(moved.each_ref().map(|path| fs::read_to_string(path).unwrap()), ["a", "b", "c"]);
        assert!(!file.exists());
        let DisplacedFiles { files, bytes, folders } = first.displaced();
        assert_eq!((files, bytes, folders.len()), (2, 2, 1));
        assert_eq!(folders[0].parent(), Some(restored.path()));
        assert_eq!(moved[0], folders[0].join("sub/file"));
        assert!(!moved[2].starts_with(&folders[0]));
    }
}
