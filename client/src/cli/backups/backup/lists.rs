//! Reads lists of paths, written by people or by programs.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use potluck_engine::disks::MountedDisks;
use potluck_engine::human;
use potluck_engine::local::home::expanded;
use potluck_proto::text::{self, Line, Text, TextError};

use crate::cli::backups::typed;
use crate::cli::failure::Usage;
use crate::os::NameBytes;

/// Longest list, in bytes: some millions of paths.
const LIMIT: u64 = 512 << 20;

/// Reads one path per line.
pub(super) fn lines(file: &Path, disks: &MountedDisks) -> anyhow::Result<Vec<PathBuf>> {
    match open(file).and_then(|source| Text::read(source, LIMIT)) {
        Ok(list) => Ok(list.all_lines().filter_map(|line| meant(line, disks)).collect()),
        Err(why @ TextError::Nul(_)) => {
            Err(Usage(format!("{}: {why}. --files-from-raw reads what 'find -print0' writes", human::path(file)))
                .into())
        }
        Err(why) => Err(typed::unreadable(file, why)),
    }
}

/// Reads NUL-separated paths, taking each literally.
pub(super) fn raw(file: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut bytes = Vec::new();
    match open(file).and_then(|source| Ok(source.take(LIMIT + 1).read_to_end(&mut bytes)? as u64)) {
        Ok(..=LIMIT) => Ok(bytes.split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(path).collect()),
        Ok(_) => Err(typed::unreadable(file, TextError::TooLong(LIMIT))),
        Err(why) => Err(typed::unreadable(file, why)),
    }
}

fn open(file: &Path) -> Result<Box<dyn Read>, TextError> {
    Ok(if file == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(expanded(file.into()))?) })
}

fn path(bytes: &[u8]) -> PathBuf {
    OsStr::from_bytes(bytes).into_owned().into()
}

/// The path on a line. An existing path is taken literally, even if it begins with `#` or ends in a blank.
fn meant(line: Line<'_>, disks: &MountedDisks) -> Option<PathBuf> {
    // The names of macOS folder icons end in a carriage return, which was stripped with the line ending.
    let mut exact = [path(line.raw), path(&[line.raw, b"\r"].concat())].into_iter();
    exact.find(|path| disks.hung_target(path).is_some() || is_there(path)).or_else(|| {
        let bare = line.as_str().map_or(line.bytes, |line| text::unquoted(line).as_bytes());
        (!line.bytes.starts_with(b"#")).then(|| spelled(&path(bare), disks))
    })
}

/// Finds a typed path on disk: expands `~`, and tries both Unicode forms of letters like `ü`.
pub(super) fn spelled(typed: &Path, disks: &MountedDisks) -> PathBuf {
    // A path in ASCII has no other spelling.
    if typed.as_os_str().is_ascii() || disks.hung_target(&expanded(typed.into())).is_some() {
        return expanded(typed.into());
    }
    if is_there(typed) {
        return typed.into();
    }
    expanded(typed.into()).iter().fold(PathBuf::new(), |folder, name| {
        let others = name
            .to_str()
            .filter(|name| !name.is_ascii())
            .map(|name| [name.into(), text::composed(name).into_owned(), text::decomposed(name)]);
        others
            .into_iter()
            .flatten()
            .map(|name| folder.join(name))
            .find(|path| is_there(path))
            .unwrap_or_else(|| folder.join(name))
    })
}

fn is_there(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}
