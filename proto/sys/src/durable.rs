//! Crash-safe files and folders. To replace a file, a temporary *draft* is written, synced and renamed, and then the
//! folder is synced.
//!
//! A reader finds the old contents or the new ones, never a mixture. Among several writers the last rename wins. A file
//! that root creates in a user's folder is given to that user, so that one command with `sudo` does not lock the user
//! out.

use std::fs::{self, File};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io::{self, Write};
use std::path::Path;

use crate::os;

/// Replaces the contents of `path` durably. Only the file's owner can read it.
///
/// After an error the file has its old contents. If only the folder's sync failed, it has the new ones, but a crash may
/// revert them.
pub fn replace(path: &Path, contents: &[u8]) -> io::Result<()> {
    replace_with(path, |file, _| file.write_all(contents))
}

/// As [`replace`], for contents that are too large for memory. `write` writes them.
pub fn replace_streaming(path: &Path, write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    replace_with(path, |file, _| write(file))
}

/// As [`replace`], but every user can read the file, whatever the umask is.
pub fn replace_public(path: &Path, contents: &[u8]) -> io::Result<()> {
    replace_with(path, |file, draft| {
        os::make_public(file, draft);
        file.write_all(contents)
    })
}

fn replace_with(path: &Path, write: impl FnOnce(&mut File, &Path) -> io::Result<()>) -> io::Result<()> {
    // The name is random, because writers in different containers may have the same process id.
    let mut draft = path.as_os_str().to_owned();
    draft.push(format!(".{:016x}.new", RandomState::new().build_hasher().finish()));
    let mut file = create(Path::new(&draft))?;
    let written = write(&mut file, Path::new(&draft)).and_then(|()| sync_all(&file));
    drop(file);
    let written = written.and_then(|()| os::retry_while_locked(|| fs::rename(&draft, path)));
    if written.is_err() {
        let _ = fs::remove_file(&draft);
    }
    written.and_then(|()| sync_folder(&path.with_file_name(".")))
}

/// Removes the half-written files that crashes have left in `folder`. The caller must be the folder's only writer.
pub fn remove_drafts(folder: &Path) {
    let is_draft = |name: &str| {
        let random = name.strip_suffix(".new").and_then(|name| name.rsplit_once('.'));
        random.is_some_and(|(_, random)| random.len() == 16 && random.bytes().all(|byte| byte.is_ascii_hexdigit()))
    };
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(is_draft) {
            // A leftover file only wastes a little space.
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Reads a whole file; `None` if it does not exist.
pub fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match os::retry_while_locked(|| fs::read(path)) {
        Ok(contents) => Ok(Some(contents)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Opens a file for reading and writing, and creates it if it is missing.
pub fn open(path: &Path) -> io::Result<File> {
    match create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            os::retry_while_locked(|| os::private_file().create(true).truncate(false).read(true).write(true).open(path))
        }
        made => made,
    }
}

/// As [`open`], and empties the file.
pub fn open_empty(path: &Path) -> io::Result<File> {
    open(path).and_then(|file| file.set_len(0).map(|()| file))
}

fn create(path: &Path) -> io::Result<File> {
    let made = os::private_file().read(true).write(true).create_new(true).open(path)?;
    os::hand_over(&made, path);
    os::restrict_to_owner(path).map(|()| made)
}

/// Creates a private folder in an existing parent, unless it exists. If root creates it, it is given to the parent's
/// owner.
pub fn make_inner_folder(folder: &Path) -> io::Result<()> {
    if !folder.exists() {
        // Fail if the parent is missing, because `make_private_folder` would create it.
        folder.parent().map_or(Ok(()), |above| above.metadata().map(drop))?;
        os::make_private_folder(folder)?;
        os::hand_over(&os::open_folder(folder)?, folder);
    }
    Ok(())
}

/// Creates a vault's folder and its missing parents, open to their owner only.
///
/// If root runs this, the vault's folder stays root's, so that nobody else gets its keys. Each new parent is given to
/// the owner of the folder above it, who needs it too.
pub fn make_folder(folder: &Path) -> io::Result<()> {
    let missing = missing_folders(folder);
    for above in missing.iter().skip(1).rev() {
        os::make_private_folder(above)?;
        os::hand_over(&os::open_folder(above)?, above);
    }
    os::make_private_folder(folder)?;
    missing.into_iter().try_for_each(sync_name)
}

/// Creates a folder and its missing parents durably, with the usual permissions.
pub fn make_plain_folder(folder: &Path) -> io::Result<()> {
    let missing = missing_folders(folder);
    fs::create_dir_all(folder)?;
    missing.into_iter().try_for_each(sync_name)
}

/// Returns those of `folder` and its ancestors that do not exist, the deepest first.
fn missing_folders(folder: &Path) -> Vec<&Path> {
    folder.ancestors().take_while(|above| above.file_name().is_some() && !above.exists()).collect()
}

/// Makes the creation, renaming or removal of `path` durable, by a sync of the folder that holds it.
///
/// Succeeds without a sync where none is possible: in a folder that the user may add to but not open, and on a network
/// share that does not support it.
pub fn sync_name(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    match sync_folder(&path.with_file_name(".")) {
        Err(error) if matches!(error.kind(), PermissionDenied | InvalidInput | Unsupported) => Ok(()),
        synced => synced,
    }
}

/// Makes a file's contents durable. Falls back to a plain `fsync` on a file system without macOS's full sync.
pub fn sync_data(file: &File) -> io::Result<()> {
    file.sync_data().or_else(|refusal| os::sync_fallback(file, refusal))
}

/// Like `sync_data`, but also syncs the file's metadata.
pub fn sync_all(file: &File) -> io::Result<()> {
    file.sync_all().or_else(|refusal| os::sync_fallback(file, refusal))
}

/// Makes a folder's entries (creations, renames, removals) durable.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    os::sync_folder(folder)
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

    #[test]
    fn many_writers_of_one_file_never_tear_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state");
        std::thread::scope(|scope| {
            for writer in 0..8_u8 {
                let path = &path;
                scope.spawn(move || {
                    for round in 0..20_usize {
                        replace(path, &vec![writer; 10_000 * (1 + usize::from(writer)) + round]).unwrap();
                        let found = read(path).unwrap().unwrap();
                        let length = 10_000 * (1 + usize::from(found[0]));
                        assert!((length..length + 20).contains(&found.len()), "{} bytes of {}", found.len(), found[0]);
                        assert!(found.iter().all(|byte| *byte == found[0]), "two writers in one file");
                    }
                });
            }
        });
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_failed_write_leaves_the_old_contents_alone() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("taken");
        fs::create_dir(&path).unwrap();
        fs::write(path.join("inside"), b"kept").unwrap();
        assert!(replace(&path, b"new").is_err());
        assert_eq!(fs::read(path.join("inside")).unwrap(), b"kept");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn only_drafts_are_removed() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("node.toml.new"), b"the operator's").unwrap();
        let crashed = std::panic::catch_unwind(|| replace_with(&folder.path().join("state"), |_, _| panic!("a crash")));
        assert!(crashed.is_err());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
        remove_drafts(folder.path());
        let left: Vec<_> = fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, ["node.toml.new"]);
    }
}
