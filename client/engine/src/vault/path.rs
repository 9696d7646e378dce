//! Converts paths into the *keys* of a vault's tree (an ordered map), and takes keys apart.
//!
//! A key is a byte string without a leading slash. A directory's key ends in `/`, so it sorts just before its contents
//! and prefix listings are in S3 order. The tree accepts any key. Paths from users and file systems go through
//! [`file()`] and [`dir()`], which reject anything that could escape a restore's target folder.

use std::ops::Range;

use bytes::Bytes;

/// Longest path, in bytes.
pub(crate) const PATH_LIMIT: usize = 4096;

/// Why a path is not a valid key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// The path is empty.
    #[error("an empty path names no file")]
    Empty,
    /// Longer than `PATH_LIMIT`.
    #[error("a path of {0} bytes is longer than the limit of {PATH_LIMIT}")]
    TooLong(usize),
    /// A file system would misread one of its components.
    #[error("the path {0:?} has a part that is empty, `.`, `..` or holds a zero byte")]
    Part(String),
}

/// Checks the tree's only rule for keys: 1 to [`PATH_LIMIT`] bytes.
pub(crate) fn check_key(key: &[u8]) -> Result<(), PathError> {
    match key.len() {
        0 => Err(PathError::Empty),
        len if len > PATH_LIMIT => Err(PathError::TooLong(len)),
        _ => Ok(()),
    }
}

/// Validates a path, strips a leading and a trailing slash, and appends `end`.
fn normalize(path: &[u8], end: &[u8]) -> Result<Bytes, PathError> {
    let path = path.strip_prefix(b"/").unwrap_or(path);
    let path = path.strip_suffix(b"/").unwrap_or(path);
    check_key(path)?;
    let bad = |part: &[u8]| part.is_empty() || part == b"." || part == b".." || part.contains(&0);
    if path.split(|&byte| byte == b'/').any(bad) {
        return Err(PathError::Part(String::from_utf8_lossy(path).into_owned()));
    }
    let key = [path, end].concat();
    check_key(&key)?;
    Ok(key.into())
}

/// Returns the key of the file at `path`. A leading or trailing slash is dropped.
pub fn file(path: impl AsRef<[u8]>) -> Result<Bytes, PathError> {
    normalize(path.as_ref(), b"")
}

/// Returns the key of the directory at `path`, which is also the prefix of its contents. The root (`""` or `/`) has the
/// empty prefix, which is not a valid key.
pub fn dir(path: impl AsRef<[u8]>) -> Result<Bytes, PathError> {
    match path.as_ref() {
        b"" | b"/" => Ok(Bytes::new()),
        path => normalize(path, b"/"),
    }
}

/// Returns the key of a directory with the same name as this file.
#[must_use]
pub fn dir_of(key: &[u8]) -> Bytes {
    [key, b"/"].concat().into()
}

/// Returns the last component of a key, without a directory's slash.
#[must_use]
pub fn name(key: &[u8]) -> &[u8] {
    let key = key.strip_suffix(b"/").unwrap_or(key);
    key.rsplit(|&byte| byte == b'/').next().unwrap_or(key)
}

/// Returns the prefix of the directory that contains a key. It is empty for the root.
#[must_use]
pub fn parent(key: &[u8]) -> &[u8] {
    let inner = key.strip_suffix(b"/").unwrap_or(key);
    &key[..inner.len() - name(inner).len()]
}

/// Strips `outer` from a key or absolute path that equals it or lies in it. The rest is empty or begins with a slash,
/// unless `outer` is the root.
pub(crate) fn strip_ancestor<'a>(inner: &'a [u8], outer: &[u8]) -> Option<&'a [u8]> {
    let inner = inner.strip_prefix(b"/").unwrap_or(inner);
    let outer = outer.strip_prefix(b"/").unwrap_or(outer);
    let outer = outer.strip_suffix(b"/").unwrap_or(outer);
    inner.strip_prefix(outer).filter(|rest| outer.is_empty() || rest.is_empty() || rest.starts_with(b"/"))
}

/// Whether the key or absolute path `inner` equals `outer` or lies in it.
pub(crate) fn is_within(inner: &[u8], outer: &[u8]) -> bool {
    strip_ancestor(inner, outer).is_some()
}

/// Returns the first key after all keys that start with `prefix`, or `None` if the prefix is empty or all 0xff.
#[must_use]
pub fn after_prefix(prefix: &[u8]) -> Option<Bytes> {
    let end = prefix.iter().rposition(|&byte| byte != 0xff)?;
    let mut bytes = prefix[..=end].to_vec();
    bytes[end] += 1;
    Some(bytes.into())
}

/// Returns the range of a directory's key and all keys below it. The directory must not be the root.
pub(crate) fn range_of(dir: &Bytes) -> Range<Bytes> {
    dir.clone()..after_prefix(dir).unwrap_or_else(|| dir.clone())
}

#[cfg(test)]
mod tests {
    use super::{PathError, after_prefix, dir, file, name, parent};

    #[test]
    fn keys_of_paths() {
        assert_eq!(file("/a/b").as_deref(), Ok(&b"a/b"[..]));
        assert_eq!(dir("a/b").as_deref(), Ok(&b"a/b/"[..]));
        assert_eq!(dir("/").as_deref(), Ok(&b""[..]));
        assert_eq!(file("/"), Err(PathError::Empty));
        for bad in ["a//b", "../a", "a/./b", "a/..", "a\0b", "//a"] {
            assert!(matches!(file(bad), Err(PathError::Part(_))), "{bad:?}");
        }
        assert_eq!(dir("x".repeat(4096)), Err(PathError::TooLong(4097)));
    }

    #[test]
    fn parts_of_keys() {
        assert_eq!((name(b"a/b/c"), parent(b"a/b/c")), (&b"c"[..], &b"a/b/"[..]));
        assert_eq!((name(b"a/b/"), parent(b"a/b/")), (&b"b"[..], &b"a/"[..]));
        assert_eq!((name(b"a"), parent(b"a")), (&b"a"[..], &b""[..]));
        assert_eq!(after_prefix(b"a/").as_deref(), Some(&b"a0"[..]));
        assert_eq!(after_prefix(b"a\xff").as_deref(), Some(&b"b"[..]));
        assert_eq!(after_prefix(b"\xff"), None);
    }
}
