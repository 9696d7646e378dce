//! Names and paths as the bytes that a vault stores, and back. Here they are the same.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Whether names that differ in case are usually the same.
pub const IGNORES_CASE: bool = false;

pub(in crate::os) fn decoded(bytes: &[u8]) -> Cow<'_, OsStr> {
    OsStr::from_bytes(bytes).into()
}

/// The local names for a stored name, or for several with slashes between them.
#[must_use]
pub fn holdable(names: &[u8]) -> Cow<'_, OsStr> {
    decoded(names)
}

/// A path with slashes between its names.
#[must_use]
pub fn slashed(path: &Path) -> Cow<'_, [u8]> {
    path.as_os_str().as_bytes().into()
}

/// A local path as a snapshot has it.
#[must_use]
pub fn stored(path: &Path) -> Cow<'_, [u8]> {
    slashed(path)
}

/// The local path of a snapshot's key or path; `None` if this system has no such place.
#[must_use]
pub fn local(key: &[u8]) -> Option<PathBuf> {
    Some(Path::new("/").join(decoded(key.strip_suffix(b"/").unwrap_or(key))))
}
