//! Reads the lists of paths for `backup --files-from` and `--files-from-raw`.
//!
//! A `--files-from` list may be written by hand, so it allows comments, quotes and `~`. A `--files-from-raw` list is
//! taken literally. The parameter `disks` knows which mounts hang, so that no path on such a mount is touched.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use potluck_engine::disks::MountedDisks;
use potluck_engine::human;
use potluck_engine::local::home::expanded;
use potluck_proto::text::{self, Line, Text, TextError};

use crate::cli::backups::pattern_files;
use crate::cli::failure::UsageError;
use crate::os::NameBytes;

/// Longest list, in bytes: some millions of paths.
const MAX_LIST_BYTES: u64 = 512 << 20;

/// Reads one path per line.
pub(super) fn read_lines(file: &Path, disks: &MountedDisks) -> anyhow::Result<Vec<PathBuf>> {
    match open(file).and_then(|source| Text::read(source, MAX_LIST_BYTES)) {
        Ok(list) => Ok(list.all_lines().filter_map(|line| parse_line(line, disks)).collect()),
        Err(why @ TextError::Nul(_)) => {
            Err(UsageError(format!("{}: {why}. --files-from-raw reads what 'find -print0' writes", human::path(file)))
                .into())
        }
        Err(why) => Err(pattern_files::unreadable(file, why)),
    }
}

/// Reads NUL-separated paths, taking each literally.
pub(super) fn read_nul_separated(file: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut bytes = Vec::new();
    match open(file).and_then(|source| Ok(source.take(MAX_LIST_BYTES + 1).read_to_end(&mut bytes)? as u64)) {
        Ok(..=MAX_LIST_BYTES) => Ok(bytes.split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(path).collect()),
        Ok(_) => Err(pattern_files::unreadable(file, TextError::TooLong(MAX_LIST_BYTES))),
        Err(why) => Err(pattern_files::unreadable(file, why)),
    }
}

fn open(file: &Path) -> Result<Box<dyn Read>, TextError> {
    Ok(if file == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(expanded(file.into()))?) })
}

fn path(bytes: &[u8]) -> PathBuf {
    OsStr::from_bytes(bytes).into_owned().into()
}

/// Returns the path on a line, or `None` for a comment. An existing path is taken literally, even if it begins with `#`
/// or ends in a space.
fn parse_line(line: Line<'_>, disks: &MountedDisks) -> Option<PathBuf> {
    // Also try the name with a final carriage return, which would have been stripped as part of the line ending. The
    // files of macOS folder icons have such names.
    let literal_paths = [path(line.raw), path(&[line.raw, b"\r"].concat())];
    // A path on a hung mount cannot be tested, and is assumed to exist.
    if let Some(existing) = literal_paths.into_iter().find(|path| disks.hung_target(path).is_some() || exists(path)) {
        return Some(existing);
    }
    if line.trimmed.starts_with(b"#") {
        return None;
    }
    let unquoted = line.as_str().map_or(line.trimmed, |line| text::unquoted(line).as_bytes());
    Some(resolve_typed_path(&path(unquoted), disks))
}

/// Finds a typed path on disk: expands `~`, and tries both Unicode forms of letters like `ü`.
pub(super) fn resolve_typed_path(typed: &Path, disks: &MountedDisks) -> PathBuf {
    // An ASCII path has no other Unicode form, and a disk that hangs must not be touched.
    if typed.as_os_str().is_ascii() || disks.hung_target(&expanded(typed.into())).is_some() {
        return expanded(typed.into());
    }
    if exists(typed) {
        return typed.into();
    }
    let mut resolved = PathBuf::new();
    for name in expanded(typed.into()).iter() {
        resolved = existing_form(&resolved, name).unwrap_or_else(|| resolved.join(name));
    }
    resolved
}

/// Finds the entry of `folder` that has this non-ASCII name, as typed or in either Unicode normalization form.
fn existing_form(folder: &Path, name: &OsStr) -> Option<PathBuf> {
    let name = name.to_str().filter(|name| !name.is_ascii())?;
    let forms: [String; 3] = [name.into(), text::composed(name).into_owned(), text::decomposed(name)];
    forms.into_iter().map(|form| folder.join(form)).find(|path| exists(path))
}

fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}
