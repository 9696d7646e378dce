//! Temporary files and folders, which a restore writes next to their final path and then renames.
//!
//! A temporary name is `.NAME.potluck-PID`. The process id shows which files a killed process has left behind, so that
//! a later restore can resume from them or remove them.

use std::ffi::{OsStr, OsString};
use std::fs::{self};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use potluck_sys::os::private_file;

use super::syncer::Syncer;
use crate::os::metadata::lstat;
use crate::os::{FileIdentity, FileMetadata, NameBytes, files, process};

/// Precedes the process id at the end of a temporary name.
const MARKER: &str = ".potluck-";

/// Precedes the marker in the name of a [`TempFolder`].
const FOLDER_SUFFIX: &str = ".staging";

/// The maximum number of bytes of the final name that a temporary name repeats. Names are limited to 255 bytes.
const NAME_LIMIT: usize = 200;

/// A temporary file. It is removed on drop unless it was finished, or is to be kept.
pub struct TempFile {
    /// The open file.
    pub file: fs::File,
    pub(super) name: TempName,
}

/// The name of a temporary file. The file is removed on drop, unless `is_kept` is set.
pub(super) struct TempName {
    pub(super) path: PathBuf,
    pub(super) is_kept: bool,
    /// The open folder, if `path` goes through its descriptor to stay short enough.
    folder: Option<fs::File>,
}

impl TempFile {
    /// Creates a private temporary file next to `final_path`.
    pub fn new(final_path: &Path) -> io::Result<Self> {
        let (path, folder) = files::shorten_path(own_path(final_path))?;
        let open = || private_file().read(true).write(true).create_new(true).open(&path);
        let file = open().or_else(|error| {
            // An earlier process with the same id left this file.
            if error.kind() == io::ErrorKind::AlreadyExists {
                fs::remove_file(&path)?;
            }
            open()
        })?;
        Ok(Self { file, name: TempName { path, is_kept: false, folder } })
    }

    /// Returns the temporary path, which may be valid only in this process.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.name.path
    }

    /// Takes over the temporary file that an earlier run has left behind. It is kept on drop.
    pub(super) fn adopt(leftover: &Path, final_path: &Path) -> io::Result<Self> {
        let (path, folder) = files::shorten_path(own_path(final_path))?;
        fs::rename(leftover, &path)?;
        let file = fs::File::options().read(true).write(true).open(&path)?;
        Ok(Self { file, name: TempName { path, is_kept: true, folder } })
    }

    /// Renames the file to `final_path`, replacing any file there. Returns once that is durable.
    pub fn finish(self, final_path: &Path) -> io::Result<()> {
        let mut syncer = Syncer::default();
        syncer.add(self.file)?;
        syncer.sync()?;
        self.name.rename(final_path)?;
        final_path.parent().map_or(Ok(()), |folder| syncer.add_path(folder))?;
        syncer.sync()
    }
}

impl TempName {
    pub(super) fn delete_on_drop(&mut self) {
        self.is_kept = false;
    }

    pub(super) fn keeps_folder_open(&self) -> bool {
        self.folder.is_some()
    }

    /// Renames the file to `final_path`, replacing any file there. The caller must have synced it.
    pub(super) fn rename(mut self, final_path: &Path) -> io::Result<()> {
        files::replace(&self.path, final_path)?;
        self.is_kept = true;
        Ok(())
    }
}

/// A temporary name for a folder, which the caller creates. Whatever has that name is removed on drop.
pub(super) struct TempFolder {
    pub(super) path: PathBuf,
}

impl TempFolder {
    /// Reserves a name next to `final_path`. The `purpose` distinguishes several such folders.
    pub(super) fn beside(final_path: &Path, purpose: &str) -> Self {
        let path = own_path(&final_path.with_file_name(format!("{purpose}{FOLDER_SUFFIX}")));
        // An earlier process with the same id may have left one.
        let _ = fs::remove_dir_all(&path);
        Self { path }
    }
}

impl Drop for TempFolder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// Returns this process's temporary path for `final_path`.
fn own_path(final_path: &Path) -> PathBuf {
    final_path.with_file_name(OsStr::from_bytes(&[prefix(final_path), std::process::id().to_string().into()].concat()))
}

/// Returns the temporary name for `final_path`, without the process id.
fn prefix(final_path: &Path) -> Vec<u8> {
    let name = final_path.file_name().unwrap_or_default();
    // Some file systems refuse a partial UTF-8 character.
    let is_between_letters = |len: &usize| name.to_str().is_none_or(|name| name.is_char_boundary(*len));
    let kept_len = (0..=name.len().min(NAME_LIMIT)).rfind(is_between_letters).unwrap_or(0);
    // Two long names with the same start may be temporary at the same time.
    let hash =
        if kept_len < name.len() { format!("{:.16}", blake3::hash(name.as_bytes()).to_hex()) } else { String::new() };
    [b".", &name.as_bytes()[..kept_len], hash.as_bytes(), MARKER.as_bytes()].concat()
}

/// Tests whether a folder treats `name` as equal to one of the `others`, as a case-insensitive one may. It creates the
/// name in a temporary subfolder, and looks the others up there.
pub(super) fn collides(folder: &Path, name: &OsStr, others: &[OsString]) -> io::Result<bool> {
    let trial = folder.join(format!("..{MARKER}{}", std::process::id()));
    files::make_folder(&trial, 0o700)?;
    let made = fs::File::create_new(trial.join(name)).map(drop);
    let collides = made.map(|()| others.iter().any(|other| trial.join(other).exists()));
    fs::remove_dir_all(&trial)?;
    collides
}

/// Finds the temporary files of killed processes. It caches the listing of the last folder.
#[derive(Default)]
pub(super) struct StaleTempFiles {
    folder: PathBuf,
    stale_names: Vec<OsString>,
}

impl StaleTempFiles {
    /// Returns the longest temporary file that was left for `final_path`, by any process including this one.
    pub(super) fn longest_for(&mut self, final_path: &Path) -> Option<PathBuf> {
        let folder = final_path.parent()?;
        if self.folder != folder {
            let names = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.file_name());
            *self = Self { folder: folder.into(), stale_names: names.filter(|name| is_stale(folder, name)).collect() };
        }

        let name_prefix = prefix(final_path);
        let stale = self
            .stale_names
            .iter()
            .filter(|name| name.as_bytes().starts_with(&name_prefix))
            .map(|name| folder.join(name));
        let lengths = stale
            .chain([own_path(final_path)])
            .filter_map(|path| Some((fs::symlink_metadata(&path).ok()?.len(), path)));
        lengths.max().map(|(_, path)| path)
    }
}

/// Opens a local file from which a restore can copy unchanged chunks, instead of downloading them.
pub(super) fn open_for_reuse(path: &Path) -> Option<fs::File> {
    let is_file = fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_file() && !metadata.is_placeholder());
    if is_file { fs::File::open(path).ok() } else { None }
}

/// Removes the temporary files and folders of killed processes from a folder. Errors are ignored.
pub(super) fn remove_stale(folder: &Path) {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| is_stale(folder, &entry.file_name())) {
        let is_folder = entry.file_name().to_string_lossy().contains(&format!("{FOLDER_SUFFIX}{MARKER}"))
            && entry.file_type().is_ok_and(|kind| kind.is_dir());
        let removed = if is_folder { fs::remove_dir_all(entry.path()) } else { fs::remove_file(entry.path()) };
        tracing::debug!(path = %entry.path().display(), ?removed, "left by a process that was killed");
    }
}

/// Returns the process id in a temporary name, or `None` for any other name.
pub(super) fn process_id_of(file: &OsStr) -> Option<i32> {
    let name = file.as_bytes();
    let number = name.rsplit(|byte| *byte == b'-').next().and_then(|digits| std::str::from_utf8(digits).ok());
    let is_ours = |number: &&str| name.starts_with(b".") && name.ends_with(format!("{MARKER}{number}").as_bytes());
    number.filter(is_ours)?.parse().ok()
}

/// Returns whether this is a temporary name whose process has ended.
fn is_stale(folder: &Path, file: &OsStr) -> bool {
    let Some(id) = process_id_of(file) else { return false };
    // After a reboot, an unrelated process may have the same id.
    process::has_ended(id) || (id.cast_unsigned() != std::process::id() && precedes_boot(&folder.join(file)))
}

/// Returns whether a file was last changed before this computer booted.
fn precedes_boot(path: &Path) -> bool {
    let changed_ns = lstat(path).ok().and_then(|file| u64::try_from(file.ctime_ns()).ok());
    changed_ns.is_some_and(|ns| UNIX_EPOCH + Duration::from_nanos(ns) + process::uptime() < SystemTime::now())
}

impl Drop for TempName {
    fn drop(&mut self) {
        if !self.is_kept {
            let _ = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn what_a_killed_process_has_left_is_removed_and_nothing_else() {
        let folder = tempfile::tempdir().unwrap();
        let own = TempFile::new(&folder.path().join("own")).unwrap();
        let mut short = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--list", "-q", "no such test"])
            .spawn()
            .unwrap();
        let ended = short.id();
        short.wait().unwrap();
        let leftover = format!(".a.potluck-{ended}");
        let others = [format!("a.potluck-{ended}"), ".b.potluck-x".into()];
        [&leftover, &others[0], &others[1]]
            .into_iter()
            .for_each(|name| fs::write(folder.path().join(name), "").unwrap());
        // A restore can resume from the partial file.
        fs::write(folder.path().join("a"), "older").unwrap();
        fs::write(folder.path().join(&leftover), "half of a newer").unwrap();
        let left_for = |final_path: &str| StaleTempFiles::default().longest_for(&folder.path().join(final_path));
        assert_eq!([left_for("a"), left_for("b")], [Some(folder.path().join(&leftover)), None]);
        remove_stale(folder.path());
        assert_eq!(left_for("a"), None);
        assert!(!folder.path().join(leftover).exists() && own.name.path.exists());
        assert!(others.iter().all(|name| folder.path().join(name).exists()));
    }

    #[test]
    fn an_unfinished_file_is_removed_and_a_finished_one_stays() {
        let folder = tempfile::tempdir().unwrap();
        let final_path = folder.path().join("x".repeat(255));
        drop(TempFile::new(&final_path).unwrap());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
        let temporary = TempFile::new(&final_path).unwrap();
        drop(TempFile::new(&folder.path().join("x".repeat(254))).unwrap());
        (&temporary.file).write_all(b"whole").unwrap();
        temporary.finish(&final_path).unwrap();
        assert_eq!(fs::read(&final_path).unwrap(), b"whole");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
