//! Reads Linux's mount table, `/proc/self/mountinfo`. On other systems the table is empty.
//!
//! Accessing a dead network or FUSE mount can block forever, so only `wait_for_server` does that.

use std::path::{Path, PathBuf};

/// One line of the mount table.
#[derive(Debug, PartialEq, Eq)]
pub struct Mount {
    /// The mount's id and its device number. They stay the same when a folder above the mount is renamed.
    pub identity: Vec<u8>,
    /// The mount point.
    pub path: PathBuf,
    /// The mount was made by `potluck mount`.
    pub is_vault: bool,
    /// An automounter waits here.
    pub is_automount: bool,
    /// The mount is read-only.
    pub read_only: bool,
}

/// Returns all mounts, the oldest first.
pub fn all() -> Vec<Mount> {
    read(parse)
}

/// Parses each line of the table, and skips those for which `parse` returns `None`.
pub(super) fn read<T>(parse: fn(&[u8]) -> Option<T>) -> Vec<T> {
    if !cfg!(target_os = "linux") {
        return Vec::new();
    }
    let table = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    table.split(|byte| *byte == b'\n').filter_map(parse).collect()
}

/// Returns the file system that is mounted at exactly this path, if any.
pub fn at(path: &Path) -> Option<Mount> {
    let path = std::path::absolute(path).ok()?;
    let path = path.parent()?.canonicalize().ok()?.join(path.file_name()?);
    // The last mount hides earlier ones.
    all().into_iter().rfind(|mount| mount.path == path)
}

/// Blocks until a mount's server has answered, if only with an error. That may never happen.
pub(crate) fn wait_for_server(point: &Path) {
    let _ = point.read_dir().map(|mut names| names.next());
    // A listing may come from the kernel's cache.
    #[cfg(unix)]
    let _ = rustix::fs::statvfs(point);
}

pub(super) fn parse(line: &[u8]) -> Option<Mount> {
    let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let [id, _, device, _, path, .., kind, source, options] = fields[..] else { return None };
    Some(Mount {
        identity: [id, device].join(&b' '),
        path: unescaped(path)?,
        // The type is "fuse.potluck", or "fuse" if root has mounted it with a version before 0.6.
        is_vault: kind.starts_with(b"fuse") && source == b"potluck",
        is_automount: kind == b"autofs",
        read_only: options.starts_with(b"ro"),
    })
}

/// Decodes a path in the table, which writes spaces and backslashes as a backslash and three octal digits.
fn unescaped(path: &[u8]) -> Option<PathBuf> {
    let mut parts = path.split(|byte| *byte == b'\\');
    let mut plain = parts.next()?.to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(3)?;
        plain.push(u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok()?);
        plain.extend(rest);
    }
    Some(super::names::decoded(&plain).into_owned().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_the_table_is_read() {
        let line = br"41 29 0:52 / /mnt/my\040a\134b ro,nosuid shared:7 - fuse.potluck potluck ro,user_id=0";
        let mount = parse(line).unwrap();
        assert_eq!(mount.identity, b"41 0:52");
        assert_eq!(mount.path, Path::new(r"/mnt/my a\b"));
        assert!(mount.is_vault && !mount.is_automount && mount.read_only);
        let other = parse(b"42 29 0:53 / /mnt rw - tmpfs potluck rw").unwrap();
        assert!(!other.is_vault && !other.read_only && parse(b"").is_none());
    }
}
