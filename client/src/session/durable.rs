//! Small files that must survive a crash: written beside, synced, renamed over, and the folder synced.
//!
//! A reader finds the old contents or the new ones, never a mixture. A file that root makes in a user's folder is that
//! user's, so that one command with `sudo` locks nobody out.

use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

use rustix::fs::{Mode, OFlags};

/// Replaces the contents of `path`; durable when it returns. On Unix the file is readable by its owner only.
pub(super) fn replace(path: &Path, contents: &[u8]) -> io::Result<()> {
    let folder = path.parent().unwrap_or(Path::new("."));
    // A name of its own, as several may write the same file, in containers even with the same process number: the last rename wins, whole.
    let mut beside = path.as_os_str().to_owned();
    beside.push(format!(".{:016x}.new", RandomState::new().build_hasher().finish()));
    let mut file = create(Path::new(&beside))?;
    let written = file.write_all(contents).and_then(|()| file.sync_all()).and_then(|()| fs::rename(&beside, path));
    if written.is_err() {
        let _ = fs::remove_file(&beside);
    }
    written?;
    sync_folder(folder)
}

/// Reads a file whole; `None` if there is none.
pub(super) fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(contents) => Ok(Some(contents)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Opens a file to read and write it, and makes it where there is none.
pub(super) fn open(path: &Path) -> io::Result<File> {
    match create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            File::options().create(true).truncate(false).mode(0o600).read(true).write(true).open(path)
        }
        made => made,
    }
}

/// As [`open`], and empties the file.
pub(super) fn open_empty(path: &Path) -> io::Result<File> {
    open(path).and_then(|file| file.set_len(0).map(|()| file))
}

fn create(path: &Path) -> io::Result<File> {
    let made = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path);
    made.inspect(|file| hand_over(file, path))
}

/// Gives what root has just made to the owner of the folder around it, who could not use it otherwise.
fn hand_over(made: &File, path: &Path) {
    if rustix::process::geteuid().is_root()
        && let Ok(around) = fs::metadata(path.with_file_name("."))
        && around.uid() != 0
    {
        // Some file systems have no owners, and there nobody is locked out.
        let _ = fchown(made, Some(around.uid()), Some(around.gid()));
    }
}

/// Makes a vault's folder and those above it that are missing, open to their owner only. A vault that root sets up is
/// root's, wherever it lies: its keys go to nobody else. The folders above it go to the user, who needs them too.
pub(super) fn make_folder(folder: &Path) -> io::Result<()> {
    let make = |folder| fs::DirBuilder::new().recursive(true).mode(0o700).create(folder);
    let is_missing = |above: &&Path| above.file_name().is_some() && !above.exists();
    for above in folder.ancestors().skip(1).take_while(is_missing).collect::<Vec<_>>().into_iter().rev() {
        make(above)?;
        let made = rustix::fs::open(above, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
        hand_over(&made.into(), above);
    }
    make(folder)
}

fn sync_folder(folder: &Path) -> io::Result<()> {
    #[cfg(unix)]
    File::open(folder)?.sync_all()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_and_reads() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state");
        assert_eq!(read(&path).unwrap(), None);
        replace(&path, b"one").unwrap();
        replace(&path, b"two").unwrap();
        assert_eq!(read(&path).unwrap().unwrap(), b"two");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
