//! Converts between local paths and the bytes that a vault stores. On Unix the bytes are the same, unlike on Windows.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Whether names that differ in case are usually the same.
pub const IGNORES_CASE: bool = false;

/// Converts stored bytes to a name. On Unix, any bytes are valid.
pub(in crate::os) fn decoded(bytes: &[u8]) -> Cow<'_, OsStr> {
    OsStr::from_bytes(bytes).into()
}

/// Returns a name that this system can hold for a stored name, or for several with slashes between them.
#[must_use]
pub fn to_safe_name(names: &[u8]) -> Cow<'_, OsStr> {
    decoded(names)
}

/// Returns a path's bytes, with slashes between its components.
#[must_use]
pub fn slashed(path: &Path) -> Cow<'_, [u8]> {
    path.as_os_str().as_bytes().into()
}

/// Returns a local path in the form that a snapshot stores.
#[must_use]
pub fn stored(path: &Path) -> Cow<'_, [u8]> {
    slashed(path)
}

/// Returns the local path of a snapshot's key or path, or `None` if this system cannot have such a path.
#[must_use]
pub fn local(key: &[u8]) -> Option<PathBuf> {
    Some(Path::new("/").join(decoded(key.strip_suffix(b"/").unwrap_or(key))))
}
