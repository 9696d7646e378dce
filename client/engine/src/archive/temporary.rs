//! Temporary files, written next to their final path and then renamed.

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

/// Most bytes of the final name that a temporary name repeats. Names are limited to 255 bytes.
const NAME_LIMIT: usize = 200;

/// A temporary file. It is removed on drop unless it was finished, or is to be kept.
pub struct TempFile {
    pub file: fs::File,
    pub(super) name: TempName,
}

/// The same without an open handle.
pub(super) struct TempName {
    pub(super) path: PathBuf,
    pub(super) is_kept: bool,
    /// The open folder, if `path` goes through its descriptor to stay short enough.
    folder: Option<fs::File>,
}

impl TempFile {
    pub fn new(place: &Path) -> io::Result<Self> {
        let (path, folder) = files::short_way(own_path(place))?;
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

    /// Its temporary name, which may be valid only in this process.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.name.path
    }

    /// Takes over a file that an earlier run has `left`. It is kept on drop.
    pub(super) fn adopt(left: &Path, place: &Path) -> io::Result<Self> {
        let (path, folder) = files::short_way(own_path(place))?;
        fs::rename(left, &path)?;
        let file = fs::File::options().read(true).write(true).open(&path)?;
        Ok(Self { file, name: TempName { path, is_kept: true, folder } })
    }

    /// Renames the file to `place`, replacing any file there. Returns once that will outlast a power cut.
    pub fn finish(self, place: &Path) -> io::Result<()> {
        let mut syncer = Syncer::default();
        syncer.add(self.file)?;
        syncer.sync()?;
        self.name.rename(place)?;
        place.parent().map_or(Ok(()), |folder| syncer.add_path(folder))?;
        syncer.sync()
    }
}

impl TempName {
    pub(super) fn keeps_folder_open(&self) -> bool {
        self.folder.is_some()
    }

    /// Replaces any file at `place`. The caller has synced this one.
    pub(super) fn rename(mut self, place: &Path) -> io::Result<()> {
        files::replace(&self.path, place)?;
        self.is_kept = true;
        Ok(())
    }
}

/// A temporary name for a folder, which the caller creates. Whatever has that name is removed on drop.
pub(super) struct TempFolder {
    pub(super) path: PathBuf,
}

impl TempFolder {
    /// The `purpose` tells several such folders beside one `place` apart.
    pub(super) fn beside(place: &Path, purpose: &str) -> Self {
        let path = own_path(&place.with_file_name(format!("{purpose}{FOLDER_SUFFIX}")));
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

fn own_path(place: &Path) -> PathBuf {
    place.with_file_name(OsStr::from_bytes(&[prefix(place), std::process::id().to_string().into()].concat()))
}

/// The temporary name for `place`, without the process id.
fn prefix(place: &Path) -> Vec<u8> {
    let own = place.file_name().unwrap_or_default();
    // Some file systems refuse a partial UTF-8 character.
    let is_between_letters = |at: &usize| own.to_str().is_none_or(|own| own.is_char_boundary(*at));
    let kept = (0..=own.len().min(NAME_LIMIT)).rfind(is_between_letters).unwrap_or(0);
    // Two long names with the same start may be temporary at the same time.
    let hash = if kept < own.len() { format!("{:.16}", blake3::hash(own.as_bytes()).to_hex()) } else { String::new() };
    [b".", &own.as_bytes()[..kept], hash.as_bytes(), MARKER.as_bytes()].concat()
}

/// Tests whether a folder treats `name` as one of the `others`, as case-insensitive ones do.
pub(super) fn collides(folder: &Path, name: &OsStr, others: &[OsString]) -> io::Result<bool> {
    let trial = folder.join(format!("..{MARKER}{}", std::process::id()));
    files::make_folder(&trial, 0o700)?;
    let made = fs::File::create_new(trial.join(name)).map(drop);
    let collides = made.map(|()| others.iter().any(|other| trial.join(other).exists()));
    fs::remove_dir_all(&trial)?;
    collides
}

/// The temporary files of killed processes in the folder that was last asked about.
#[derive(Default)]
pub(super) struct Leftovers(PathBuf, Vec<OsString>);

impl Leftovers {
    /// The longest temporary file that was left for `place`, also by this process.
    pub(super) fn of(&mut self, place: &Path) -> Option<PathBuf> {
        let folder = place.parent()?;
        let begins = prefix(place);
        if self.0 != folder {
            let names = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.file_name());
            *self = Self(folder.into(), names.filter(|name| is_stale(folder, name)).collect());
        }
        let stale = self.1.iter().filter(|name| name.as_bytes().starts_with(&begins)).map(|name| folder.join(name));
        let lengths =
            stale.chain([own_path(place)]).filter_map(|path| Some((fs::symlink_metadata(&path).ok()?.len(), path)));
        lengths.max().map(|(_, path)| path)
    }
}

/// Opens a local file from which a restore may take unchanged chunks.
pub(super) fn older(path: &Path) -> Option<fs::File> {
    let is_file = fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_file() && !metadata.is_placeholder());
    if is_file { fs::File::open(path).ok() } else { None }
}

/// Removes the temporary files and folders of killed processes from a folder. Failure does no harm.
pub(super) fn clear(folder: &Path) {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| is_stale(folder, &entry.file_name())) {
        let is_folder = entry.file_name().to_string_lossy().contains(&format!("{FOLDER_SUFFIX}{MARKER}"))
            && entry.file_type().is_ok_and(|kind| kind.is_dir());
        let removed = if is_folder { fs::remove_dir_all(entry.path()) } else { fs::remove_file(entry.path()) };
        tracing::debug!(path = %entry.path().display(), ?removed, "left by a process that was killed");
    }
}

/// The id of the process that has made a temporary name. `None` for any other name.
pub(super) fn owner_of(file: &OsStr) -> Option<i32> {
    let name = file.as_bytes();
    let number = name.rsplit(|byte| *byte == b'-').next().and_then(|digits| std::str::from_utf8(digits).ok());
    let is_ours = |number: &&str| name.starts_with(b".") && name.ends_with(format!("{MARKER}{number}").as_bytes());
    number.filter(is_ours)?.parse().ok()
}

/// Whether this is a temporary name whose process has ended.
fn is_stale(folder: &Path, file: &OsStr) -> bool {
    let Some(id) = owner_of(file) else { return false };
    // After a power cut, any other program may have got that id.
    process::has_ended(id) || (id.cast_unsigned() != std::process::id() && precedes_boot(&folder.join(file)))
}

/// Whether a file was last changed before this machine started.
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
        let left = format!(".a.potluck-{ended}");
        let others = [format!("a.potluck-{ended}"), ".b.potluck-x".into()];
        [&left, &others[0], &others[1]].into_iter().for_each(|name| fs::write(folder.path().join(name), "").unwrap());
        // A restore can resume from the partial file.
        fs::write(folder.path().join("a"), "older").unwrap();
        fs::write(folder.path().join(&left), "half of a newer").unwrap();
        let left_for = |place: &str| Leftovers::default().of(&folder.path().join(place));
        assert_eq!([left_for("a"), left_for("b")], [Some(folder.path().join(&left)), None]);
        clear(folder.path());
        assert_eq!(left_for("a"), None);
        assert!(!folder.path().join(left).exists() && own.name.path.exists());
        assert!(others.iter().all(|name| folder.path().join(name).exists()));
    }

    #[test]
    fn half_a_file_vanishes_and_a_whole_one_stays() {
        let folder = tempfile::tempdir().unwrap();
        let place = folder.path().join("x".repeat(255));
        drop(TempFile::new(&place).unwrap());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
        let temporary = TempFile::new(&place).unwrap();
        drop(TempFile::new(&folder.path().join("x".repeat(254))).unwrap());
        (&temporary.file).write_all(b"whole").unwrap();
        temporary.finish(&place).unwrap();
        assert_eq!(fs::read(&place).unwrap(), b"whole");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
