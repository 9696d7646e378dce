//! Reads Linux's mount table. Nothing here touches a mount, because it may be dead.

use std::path::Path;

pub(super) struct Mount {
    /// It was mounted by `potluck mount`.
    pub(super) is_vault: bool,
}

/// The file system mounted at exactly this path, if any.
pub(super) fn at(path: &Path) -> Option<Mount> {
    let path = std::path::absolute(path).ok()?;
    let path = path.parent()?.canonicalize().ok()?.join(path.file_name()?).to_string_lossy().into_owned();
    let escapes = [('\\', "\\134"), (' ', "\\040"), ('\t', "\\011"), ('\n', "\\012")];
    let path = escapes.into_iter().fold(path, |path, (letter, escape)| path.replace(letter, escape));
    let mounts = std::fs::read("/proc/self/mountinfo").ok()?;
    let mounts = String::from_utf8_lossy(&mounts);
    // The last mount hides earlier ones.
    let mount = mounts.lines().rfind(|mount| mount.split(' ').nth(4) == Some(&path))?;
    // The type is "fuse" if root has mounted it, and "fuse.potluck" otherwise.
    let source = mount.split_once(" - fuse").and_then(|(_, about)| about.split(' ').nth(1));
    Some(Mount { is_vault: source == Some("potluck") })
}
