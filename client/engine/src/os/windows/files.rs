//! File operations for Windows. `unix/files.rs` documents the contract of each function, and the comments here explain
//! what differs. Every handle lets other programs write, rename and delete the file.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::os::windows::fs::{FileExt, FileTypeExt, OpenOptionsExt, symlink_dir, symlink_file};
use std::path::{Component, Path, PathBuf, Prefix};
use std::time::SystemTime;

use potluck_sys::os::windows::verbatim;
use potluck_sys::os::{canonical, restrict_to_owner, retry_while_locked};

use super::metadata::{fstat, lstat, set_mode};
use crate::os::{FileAt, FileIdentity, FileMetadata};
use crate::vault::entry::EntryKind;

pub(crate) const MAKES_SPECIAL: bool = false;

/// The files and folders that Windows keeps at the top of a disk, and that nobody can read.
const SYSTEM_FILES: [&str; 6] =
    ["$Recycle.Bin", "System Volume Information", "pagefile.sys", "swapfile.sys", "hiberfil.sys", "DumpStack.log.tmp"];

/// Repeats a `step` until `len` bytes are done. Each step moves the cursor, so it is restored at the end.
fn transfer_all(
    mut file: &File,
    len: usize,
    short: ErrorKind,
    mut step: impl FnMut(usize) -> io::Result<usize>,
) -> io::Result<()> {
    let cursor = file.stream_position()?;
    let mut done = Ok(0);
    while let Ok(at) = done
        && at < len
    {
        done = step(at).and_then(|more| if more == 0 { Err(short.into()) } else { Ok(at + more) });
    }
    file.seek(SeekFrom::Start(cursor)).and(done).map(drop)
}

impl FileAt for File {
    fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        transfer_all(self, into.len(), ErrorKind::UnexpectedEof, |at| {
            self.seek_read(&mut into[at..], offset + at as u64)
        })
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        transfer_all(self, bytes.len(), ErrorKind::WriteZero, |at| self.seek_write(&bytes[at..], offset + at as u64))
    }
}

/// Checks the path before and after opening it. The flag that refuses links would also bypass the drivers that supply a
/// compressed or deduplicated file's bytes.
pub(crate) fn open_unfollowed(path: &Path) -> io::Result<File> {
    let existing = lstat(path)?;
    let file = (existing.is_file() && !existing.is_placeholder()).then(|| File::open(verbatim(path)?)).transpose()?;
    // Some shares give a file another id each time.
    let is_same_file =
        |file: &File| fstat(file).is_ok_and(|opened| opened.ino() == existing.ino()) || !path.is_symlink();
    file.filter(is_same_file).ok_or_else(|| io::Error::other("it is no longer a regular file"))
}

pub(crate) fn open_direct(_: &Path) -> Option<File> {
    None
}

/// Always fails, because NTFS cannot share blocks between files.
pub(crate) fn clone(_: &Path, _: &Path) -> io::Result<File> {
    Err(ErrorKind::Unsupported.into())
}

/// Always fails. Only mounts need this, and Windows has none.
pub(crate) fn space(_: &File) -> io::Result<(u64, u64)> {
    Err(ErrorKind::Unsupported.into())
}

pub(crate) fn hole_end(_: &File, _: u64) -> io::Result<Option<u64>> {
    Ok(None)
}

pub(crate) fn prefetch(_: &File, _: u64, _: usize) {}

pub(crate) fn read_cached(_: &File, _: &mut [u8], _: u64) -> io::Result<()> {
    Err(ErrorKind::WouldBlock.into())
}

/// Returns the path unchanged. Windows allows paths eight times as long as a key.
pub(crate) fn shorten_path(path: PathBuf) -> io::Result<(PathBuf, Option<File>)> {
    Ok((path, None))
}

pub(crate) fn is_gone(error: &io::Error) -> bool {
    error.kind() == ErrorKind::NotFound
}

pub(crate) fn make_folder(path: &Path, mode: u32) -> io::Result<()> {
    fs::create_dir(path)?;
    // A share's server knows this user under another id, so restricting access would lock the user out.
    let is_local = || canonical(path).is_ok_and(|real| !real.as_os_str().as_encoded_bytes().starts_with(br"\\"));
    if mode & 0o077 == 0 && is_local() { restrict_to_owner(path) } else { Ok(()) }
}

/// Most users may not create links, so an existing file is removed only once the new link exists.
pub(crate) fn make_link(target: &OsStr, path: &Path) -> io::Result<()> {
    let target: PathBuf = Path::new(target).components().collect();
    let temporary = path.with_file_name(format!(".potluck-{}", std::process::id()));
    let resolved = path.with_file_name(&target);
    // Accessing a share would log on to a server that the snapshot has chosen. So guess the target's kind from its
    // name.
    let is_remote =
        matches!(target.components().next(), Some(Component::Prefix(it)) if !matches!(it.kind(), Prefix::Disk(_)));
    let cannot_inspect = is_remote
        || target.starts_with(r"\??")
        || Vec::from_iter(resolved.ancestors()).iter().rev().any(|it| it.is_symlink());
    let is_folder = if cannot_inspect { target.extension().is_none() } else { resolved.is_dir() };
    let made = if is_folder { symlink_dir(&target, &temporary) } else { symlink_file(&target, &temporary) };
    made.and_then(|()| temporary.symlink_metadata())
        .map_err(|why| io::Error::other(format!("a link needs NTFS, and an administrator or Developer Mode: {why}")))?;
    match path.symlink_metadata() {
        Ok(existing) if existing.file_type().is_symlink_dir() => fs::remove_dir(path)?,
        Ok(_) => fs::remove_file(path)?,
        Err(_) => {}
    }
    fs::rename(temporary, path)
}

/// Clears the destination's read-only attribute first, which would make the rename fail.
pub(crate) fn replace(from: &Path, to: &Path) -> io::Result<()> {
    let is_read_only =
        to.symlink_metadata().is_ok_and(|existing| existing.is_file() && existing.permissions().readonly());
    if is_read_only {
        set_mode(to, 0o600)?;
    }
    retry_while_locked(|| fs::rename(from, to)).inspect_err(|_| _ = is_read_only.then(|| set_mode(to, 0o400)))
}

/// A handle that has written sets the modification time when it is closed, unless a time was set through it.
pub(crate) fn end_writing(file: &File) {
    // Ignore an error here. It is reported when the real time is set.
    let _ = file.set_modified(SystemTime::now());
}

/// A sync needs the right to write, so this fails for a read-only file.
pub(crate) fn open_to_sync(path: &Path) -> io::Result<File> {
    let flags = windows_sys::Win32::Storage::FileSystem::FILE_FLAG_BACKUP_SEMANTICS;
    File::options().write(true).custom_flags(flags).open(path)
}

/// Returns 0 for all disks. Each file is synced by itself, so disks need not be distinguished.
pub(crate) fn disk_of(_: &File) -> io::Result<u64> {
    Ok(0)
}

/// Returns false, because only an administrator may sync a volume.
pub(crate) fn can_sync_disk(_: &File) -> bool {
    false
}

pub(crate) fn sync_disk(_: &File) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

pub(crate) fn flush(file: &File) -> io::Result<()> {
    file.sync_all()
}

pub(crate) fn has_no_sync(error: &io::Error) -> bool {
    use windows_sys::Win32::Foundation::{ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED};
    potluck_sys::os::windows::is_among(error, &[ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED])
}

pub(crate) fn write_behind(_: &File, _: u64, _: u64) {}

pub(crate) fn list(folder: &Path) -> io::Result<fs::ReadDir> {
    verbatim(folder)?.read_dir()
}

pub(crate) fn is_system_file(folder: &Path, name: &OsStr) -> bool {
    folder.parent().is_none() && SYSTEM_FILES.iter().any(|own| name.eq_ignore_ascii_case(own))
}

pub(crate) fn make_special(_: &Path, _: EntryKind, _: u64) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_being_read_keeps_its_cursor_and_can_be_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let mut part = [0; 3];
        fs::write(&path, "abcdef").unwrap();
        let file = open_unfollowed(&path).unwrap();
        assert!(file.read_exact_at(&mut part, 4).is_err() && file.read_exact_at(&mut part, 2).is_ok());
        fs::remove_file(&path).unwrap();
        assert_eq!((&part, io::read_to_string(file).unwrap().as_str()), (b"cde", "abcdef"));
    }
}
