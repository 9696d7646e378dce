//! What is mounted where on this machine, as Linux tells it. Nothing here touches a mount, which may be dead.

use std::path::Path;

/// A file system in its place.
pub(super) struct Mount {
    /// `potluck mount` shows a vault there.
    pub(super) is_vault: bool,
}

/// The file system that begins at a path, if one does.
pub(super) fn at(path: &Path) -> Option<Mount> {
    let path = std::path::absolute(path).ok()?;
    let path = path.parent()?.canonicalize().ok()?.join(path.file_name()?).to_string_lossy().into_owned();
    let escapes = [('\\', "\\134"), (' ', "\\040"), ('\t', "\\011"), ('\n', "\\012")];
    let path = escapes.into_iter().fold(path, |path, (letter, escape)| path.replace(letter, escape));
    let mounts = std::fs::read("/proc/self/mountinfo").ok()?;
    let mounts = String::from_utf8_lossy(&mounts);
    // The last one hides those below it.
    let mount = mounts.lines().rfind(|mount| mount.split(' ').nth(4) == Some(&path))?;
    // The type is "fuse" if root has mounted it, and "fuse.potluck" otherwise.
    let source = mount.split_once(" - fuse").and_then(|(_, about)| about.split(' ').nth(1));
    Some(Mount { is_vault: source == Some("potluck") })
}
