//! Finds symbolic links that lead out of the backed-up folders. A backup stores only the link and not its target, so it
//! records such a link as a gap.
//!
//! A link is *hidden* if its path below the backed-up folder has a name that begins with a dot, and *visible*
//! otherwise. Links that programs create are ignored: those into system folders, and most hidden ones. But users also
//! move hidden folders, such as their mail. So a hidden link counts if it is directly in a backed-up folder, or leads
//! to a folder on another disk.

use std::collections::HashSet;
use std::fs;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use potluck_sys::os::canonical;

use crate::archive::local::is_empty_folder;
use crate::archive::patterns::Patterns;
use crate::archive::walk::key_of;
use crate::disks::access_with_timeout;
use crate::os::metadata::stat;
use crate::os::{FileIdentity, NameBytes, mount_table, names};
use crate::vault::gaps::{Gap, GapKind, Gaps, is_within};

/// Folders that belong to the operating system, separated by spaces.
const SYSTEM_FOLDERS: &str = "/bin /boot /dev /etc /gnu /lib /lib32 /lib64 /nix /opt /proc /run /sbin /snap /sys \
                              /usr /var/cache /var/lib /var/log /var/run /Applications /Library /System /private/etc";

/// Where removable disks are mounted. A dangling link, or one to an empty folder, is a gap only if it points there.
const MOUNT_FOLDERS: [&str; 4] = ["/media", "/mnt", "/run/media", "/Volumes"];

/// A hidden link is ignored if its path contains one of these words. They stand for caches and for Wine's drives.
const PROGRAM_LINK_WORDS: [&str; 2] = ["cache", "dosdevices"];

/// A hidden link into one of these folders is ignored.
const TEMPORARY_FOLDERS: [&str; 4] = ["/tmp", "/var/tmp", "/private/tmp", "/private/var/folders"];

/// How long the examination of a target may take. The target may be on an unresponsive network share.
const TARGET_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks links against the paths of one backup.
pub(super) struct OutwardLinkFinder<'a> {
    excluded: &'a Patterns,
    roots: HashSet<&'a Path>,
    /// The target of a visible link has timed out, so no further ones are examined.
    is_visible_timed_out: bool,
    /// The target of a hidden link has timed out, so no further ones are examined.
    is_hidden_timed_out: bool,
}

fn is_in_mount_folder(path: &Path) -> bool {
    MOUNT_FOLDERS.iter().any(|folder| path.starts_with(folder))
}

/// Returns whether `target` is in a system folder, other than the one that contains the `link` itself.
fn is_in_system_folder(target: &Path, link: &Path) -> bool {
    let windows_folders = ["SystemRoot", "ProgramFiles"].into_iter().filter_map(std::env::var_os);
    let mut folders = SYSTEM_FOLDERS.split_whitespace().map(Into::into).chain(windows_folders);
    !is_in_mount_folder(target) && folders.any(|folder| target.starts_with(&folder) && !link.starts_with(&folder))
}

/// Returns the absolute target that is written in a link, without touching any other file. The link is read at
/// `read_path`, which differs from `link` if the backup reads from a file system snapshot.
fn written_target(link: &Path, read_path: &Path) -> Option<PathBuf> {
    let mut target = link.parent()?.to_owned();
    for part in read_path.read_link().ok()?.components() {
        match part {
            Component::ParentDir => _ = target.pop(),
            Component::CurDir => {}
            part => target.push(part),
        }
    }
    Some(target)
}

/// Returns the canonical path of a link's target, if that target has data to lose. If the link dangles, this returns
/// its `written` target, provided that a removable disk may be mounted there.
fn real_target(link: &Path, written: PathBuf) -> Option<PathBuf> {
    let Ok(target) = canonical(link) else { return is_in_mount_folder(&written).then_some(written) };
    let metadata = target.metadata().ok()?;
    let has_data = if metadata.is_dir() {
        !is_empty_folder(&target) || is_in_mount_folder(&target)
    } else {
        metadata.is_file() && metadata.len() > 0
    };
    let is_in_vault = target.ancestors().any(|folder| mount_table::at(folder).is_some_and(|mount| mount.is_vault));
    (has_data && !is_in_vault).then_some(target)
}

/// Returns whether a user, rather than a program, has probably created a hidden link. `is_at_top` means that the link
/// is directly in a backed-up folder.
fn is_user_made(link: &Path, target: &Path, is_at_top: bool) -> bool {
    let disk = |folder: &Path| stat(folder).ok().filter(|it| it.is_dir()).map(|it| it.dev());
    let is_temporary = TEMPORARY_FOLDERS.iter().any(|folder| target.starts_with(folder) && !link.starts_with(folder));
    !is_temporary && (is_at_top || disk(target).is_some_and(|other| link.parent().and_then(disk) != Some(other)))
}

impl<'a> OutwardLinkFinder<'a> {
    /// `roots` are the paths that the user asked to back up.
    pub(super) fn new(roots: HashSet<&'a Path>, excluded: &'a Patterns) -> Self {
        Self { excluded, roots, is_visible_timed_out: false, is_hidden_timed_out: false }
    }

    /// Returns the backed-up path that is or contains `path`.
    fn root_of<'p>(&self, path: &'p Path) -> Option<&'p Path> {
        path.ancestors().find(|above| self.roots.contains(above))
    }

    /// Returns the target of a link if it is user data outside the backup. The link itself is read at `read_path`.
    ///
    /// A link that is among the `earlier` gaps remains a gap while its target is absent.
    pub(super) fn target_outside(&mut self, link: &Path, read_path: &Path, earlier: &Gaps) -> Option<PathBuf> {
        let inside = link.strip_prefix(self.root_of(link)?).ok()?;
        let is_hidden = inside.iter().any(|name| name.as_bytes().starts_with(b"."));
        if is_hidden && PROGRAM_LINK_WORDS.iter().any(|word| inside.to_string_lossy().to_lowercase().contains(word)) {
            return None;
        }

        let is_outside = |own: &Self, it: &Path| {
            own.root_of(it).is_none() && !link.starts_with(it) && !is_in_system_folder(it, link)
        };
        let written = written_target(link, read_path).filter(|target| is_outside(self, target))?;
        let path = String::from_utf8_lossy(&names::stored(link)).into_owned();
        // Many gaps can be summarised by their folder. Such a summary says nothing about the hidden links in it.
        let is_named = |gap: &Gap| if is_hidden { gap.path == path } else { is_within(&path, &gap.path) };
        let was_gap = earlier.all().iter().any(|gap| gap.kind == GapKind::Link && is_named(gap));

        let is_at_top = inside.iter().count() == 1;
        let asked = written.clone();
        let examine =
            move |link: &Path| real_target(link, asked).filter(|it| !is_hidden || is_user_made(link, it, is_at_top));
        let is_timed_out = if is_hidden { &mut self.is_hidden_timed_out } else { &mut self.is_visible_timed_out };
        let answer = if *is_timed_out { None } else { access_with_timeout(link, TARGET_TIMEOUT, examine) };
        let Some(target) = answer else {
            // The target does not respond. A visible link becomes a gap, and a hidden one only stays one.
            *is_timed_out = true;
            return (!is_hidden || was_gap).then_some(written);
        };
        target.or(was_gap.then_some(written)).filter(|target| is_outside(self, target))
    }

    /// Adds the outward links at `path`, or up to `levels` below it, to `found`. Each is paired with its target.
    pub(super) fn search(&mut self, path: &Path, levels: usize, found: &mut Vec<(PathBuf, PathBuf)>) {
        let Ok(metadata) = path.symlink_metadata() else { return };
        if self.excluded.matches(&key_of(path, metadata.is_dir())) {
            return;
        }
        if metadata.is_symlink() {
            found.extend(self.target_outside(path, path, &Gaps::default()).map(|target| (path.into(), target)));
        }
        if !metadata.is_dir() || levels == 0 {
            return;
        }
        let Ok(entries) = fs::read_dir(path) else { return };
        for entry in entries.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_file())) {
            self.search(&entry.path(), levels - 1, found);
        }
    }
}
