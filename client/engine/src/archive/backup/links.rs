//! Finds the links that lead out of the folders of a backup. A backup stores only the link, not what lies behind it.
//!
//! The links of programs are no gap: those that lead into the system's own folders, and most hidden ones. But people
//! move their mail too. So a hidden link counts if it lies at the top, or leads to a folder on another disk.

use std::collections::HashSet;
use std::fs;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use potluck_sys::os::canonical;

use crate::archive::local::is_empty_folder;
use crate::archive::patterns::Patterns;
use crate::archive::walk::key_of;
use crate::disks::ask_within;
use crate::os::metadata::stat;
use crate::os::{FileIdentity, NameBytes, mount_table, names};
use crate::vault::gaps::{Gap, GapKind, Gaps, is_within};

const SYSTEM: &str = "/bin /boot /dev /etc /gnu /lib /lib32 /lib64 /nix /opt /proc /run /sbin /snap /sys /usr /var/cache \
                      /var/lib /var/log /var/run /Applications /Library /System /private/etc";

/// A link that leads nowhere, or to an empty folder, is a gap only if it leads to where disks are mounted.
const DISKS: [&str; 4] = ["/media", "/mnt", "/run/media", "/Volumes"];

/// A hidden link is no gap if a name on its way contains one of these: a cache, or the drives of Wine.
const OF_PROGRAMS: [&str; 2] = ["cache", "dosdevices"];

/// Nor is one that leads to these folders.
const TEMPORARY: [&str; 4] = ["/tmp", "/var/tmp", "/private/tmp", "/private/var/folders"];

/// How long a target may take to answer. It may be on a dead network share.
const DEADLINE: Duration = Duration::from_secs(10);

pub(super) struct Links<'a> {
    excluded: &'a Patterns,
    roots: HashSet<&'a Path>,
    /// A target has not answered, so no further one is asked: for visible links, and for hidden ones.
    is_stuck: [bool; 2],
}

fn is_on_a_disk(path: &Path) -> bool {
    DISKS.iter().any(|folder| path.starts_with(folder))
}

/// Whether a target is in one of the system's folders. The one in which the `link` itself is kept does not count.
fn is_of_system(target: &Path, link: &Path) -> bool {
    let of_windows = ["SystemRoot", "ProgramFiles"].into_iter().filter_map(std::env::var_os);
    let mut folders = SYSTEM.split_whitespace().map(Into::into).chain(of_windows);
    !is_on_a_disk(target) && folders.any(|folder| target.starts_with(&folder) && !link.starts_with(&folder))
}

/// Where a link says that it leads. No other file is touched.
fn written_target(link: &Path, place: &Path) -> Option<PathBuf> {
    let mut target = link.parent()?.to_owned();
    for part in place.read_link().ok()?.components() {
        match part {
            Component::ParentDir => _ = target.pop(),
            Component::CurDir => {}
            part => target.push(part),
        }
    }
    Some(target)
}

/// The true path of a target that has something to lose.
fn real_target(link: &Path, written: PathBuf) -> Option<PathBuf> {
    let Ok(target) = canonical(link) else { return is_on_a_disk(&written).then_some(written) };
    let metadata = target.metadata().ok()?;
    let has_data = if metadata.is_dir() {
        !is_empty_folder(&target) || is_on_a_disk(&target)
    } else {
        metadata.is_file() && metadata.len() > 0
    };
    let is_in_vault = target.ancestors().any(|folder| mount_table::at(folder).is_some_and(|mount| mount.is_vault));
    (has_data && !is_in_vault).then_some(target)
}

/// Whether a person has probably made a hidden link. It `is_at_top` if it lies directly in a kept folder.
fn is_by_hand(link: &Path, target: &Path, is_at_top: bool) -> bool {
    let disk = |folder: &Path| stat(folder).ok().filter(|it| it.is_dir()).map(|it| it.dev());
    let is_temporary = TEMPORARY.iter().any(|folder| target.starts_with(folder) && !link.starts_with(folder));
    !is_temporary && (is_at_top || disk(target).is_some_and(|other| link.parent().and_then(disk) != Some(other)))
}

impl<'a> Links<'a> {
    /// `roots` are the named paths of a backup.
    pub(super) fn new(roots: HashSet<&'a Path>, excluded: &'a Patterns) -> Self {
        Self { excluded, roots, is_stuck: [false; 2] }
    }

    fn root_of<'p>(&self, path: &'p Path) -> Option<&'p Path> {
        path.ancestors().find(|above| self.roots.contains(above))
    }

    /// The target of a link, if the member would miss it. The link is read at `place`.
    ///
    /// A link that is among the `earlier` gaps stays one while its target is absent.
    pub(super) fn target_outside(&mut self, link: &Path, place: &Path, earlier: &Gaps) -> Option<PathBuf> {
        let inside = link.strip_prefix(self.root_of(link)?).ok()?;
        let is_hidden = inside.iter().any(|name| name.as_bytes().starts_with(b"."));
        if is_hidden && OF_PROGRAMS.iter().any(|word| inside.to_string_lossy().to_lowercase().contains(word)) {
            return None;
        }
        let is_outside =
            |own: &Self, it: &Path| own.root_of(it).is_none() && !link.starts_with(it) && !is_of_system(it, link);
        let written = written_target(link, place).filter(|target| is_outside(self, target))?;
        let path = String::from_utf8_lossy(&names::stored(link)).into_owned();
        // A folder that stands for many gaps says nothing about the hidden links in it.
        let is_named = |gap: &Gap| if is_hidden { gap.path == path } else { is_within(&path, &gap.path) };
        let was_gap = earlier.all().iter().any(|gap| gap.kind == GapKind::Link && is_named(gap));
        let is_at_top = inside.iter().count() == 1;
        let asked = written.clone();
        let question =
            move |link: &Path| real_target(link, asked).filter(|it| !is_hidden || is_by_hand(link, it, is_at_top));
        let is_stuck = &mut self.is_stuck[usize::from(is_hidden)];
        let Some(target) = (!*is_stuck).then(|| ask_within(link, DEADLINE, question)).flatten() else {
            *is_stuck = true;
            return (!is_hidden || was_gap).then_some(written);
        };
        target.or(was_gap.then_some(written)).filter(|target| is_outside(self, target))
    }

    /// Adds the links at or up to so many `levels` below a path, each with its target.
    pub(super) fn search(&mut self, path: &Path, levels: usize, found: &mut Vec<(PathBuf, PathBuf)>) {
        let Ok(metadata) = path.symlink_metadata() else { return };
        if self.excluded.matches(&key_of(path, metadata.is_dir())) {
            return;
        }
        if metadata.is_symlink() {
            found.extend(self.target_outside(path, path, &Gaps::default()).map(|target| (path.into(), target)));
        }
        let entries = (metadata.is_dir() && levels > 0).then(|| fs::read_dir(path)).into_iter().flatten().flatten();
        for entry in entries.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_file())) {
            self.search(&entry.path(), levels - 1, found);
        }
    }
}
