//! Resolves and normalises local paths, so that what a user types can be compared with the paths in a snapshot.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::path::{Component, Path, PathBuf};

use potluck_proto::text;
use potluck_sys::os::canonical;

use crate::local::home::expanded;
use crate::os::{NameBytes, names};

/// Returns two absolute forms of a path: first as written, and then with the links among its ancestors resolved, which
/// is how a backup records it. The path need not exist.
pub fn absolute(path: &Path) -> [PathBuf; 2] {
    let path = expanded(path.into());
    let path = std::path::absolute(&path).unwrap_or(path);
    let followed = |above: &Path| Some(canonical(above).ok()?.join(path.strip_prefix(above).ok()?));
    let followed = path.ancestors().skip(1).find_map(followed);
    [without_dots(&path), without_dots(followed.as_ref().unwrap_or(&path))]
}

/// Converts a local path to the form in which a snapshot stores it. The two differ only on Windows.
pub fn as_stored(path: &Path) -> PathBuf {
    OsStr::from_bytes(&names::stored(path)).into_owned().into()
}

/// Removes `.`, `..` and redundant slashes.
pub(crate) fn without_dots(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => _ = plain.pop(),
            Component::CurDir => {}
            part => plain.push(part),
        }
    }
    plain
}

/// Returns a name in Unicode's composed form (NFC), in which all encodings of `ü` are equal.
pub(crate) fn composed(name: &[u8]) -> Cow<'_, [u8]> {
    match str::from_utf8(name).ok().filter(|name| !name.is_ascii()).map(text::composed) {
        Some(Cow::Owned(composed)) => composed.into_bytes().into(),
        _ => name.into(),
    }
}

/// Returns a name in composed form, and also in lower case if this system ignores the case of names.
pub(crate) fn folded(name: &[u8]) -> Cow<'_, [u8]> {
    let name = composed(name);
    match str::from_utf8(&name) {
        Ok(text) if names::IGNORES_CASE => text.to_lowercase().into_bytes().into(),
        _ => name,
    }
}

/// Returns `folder/name`. A slash is added only if one is needed between them.
pub fn join(folder: &[u8], name: &[u8]) -> Vec<u8> {
    let slash: &[u8] = if folder.is_empty() || folder.ends_with(b"/") || name.is_empty() { b"" } else { b"/" };
    [folder, slash, name].concat()
}
