//! Finds the *aliases* of a path that `--erase` removes from all backups: the other paths under which backups may have
//! the file, because of symbolic links.
//!
//! A backup records the real path. So a file in a folder that was moved and replaced by a link has one path in the
//! older backups, and another in the newer ones.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use potluck_sys::os::canonical;

use crate::archive::paths::without_dots;
use crate::os::names;
use crate::session::{Reader, SessionError};
use crate::vault::entry::{Content, EntryKind};

/// The maximum number of links that are followed, as on Linux.
const LINKS_LIMIT: usize = 40;

/// Replaces the outermost link above a path with its target. The target need not exist, as its disk may be absent.
fn follow_first_link(path: &Path) -> Option<PathBuf> {
    let above = Vec::from_iter(path.ancestors().skip(1));
    let link = above.into_iter().rfind(|folder| folder.is_symlink())?;
    let target = link.parent()?.join(link.read_link().ok()?);
    // Resolve only the target's folder. If the target itself is a link, the next call follows it.
    let folder = target.parent().and_then(|folder| canonical(folder).ok());
    let target = match folder.zip(target.file_name()) {
        Some((folder, name)) => folder.join(name),
        None => without_dots(&target),
    };
    Some(target.join(path.strip_prefix(link).ok()?))
}

/// Returns the forms that an absolute path takes as the links above it are followed one by one. The last is the real
/// one.
pub(super) fn through_local_links(path: &Path) -> Vec<PathBuf> {
    let mut aliases = Vec::<PathBuf>::new();
    while aliases.len() < LINKS_LIMIT
        && let Some(next) = follow_first_link(aliases.last().map_or(path, PathBuf::as_path))
        && next != path
        && !aliases.contains(&next)
    {
        aliases.push(next);
    }
    aliases
}

/// Returns the paths that lead to the `real` one through a link that a backup has stored, and that still leads there.
pub(super) async fn through_stored_links(backup: &Reader, real: &Path) -> Result<Vec<PathBuf>, SessionError> {
    let mut aliases = Vec::new();
    let mut scan = backup.scan(Bytes::new());
    while aliases.len() < LINKS_LIMIT
        && let Some((key, entry)) = scan.next().await?
    {
        let (EntryKind::Symlink, Content::Inline(target)) = (entry.kind, &entry.content) else { continue };
        let Some(link) = names::local(&key) else { continue };
        let target = without_dots(&link.with_file_name("").join(names::to_safe_name(target)));
        if let Ok(rest) = real.strip_prefix(target)
            && through_local_links(&link.join(rest)).last().is_some_and(|last| last == real)
        {
            aliases.push(link.join(rest));
        }
    }
    Ok(aliases)
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn each_link_above_a_path_gives_an_alias_even_if_its_disk_is_absent() {
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path().canonicalize().unwrap();
        fs::create_dir(top.join("data")).unwrap();
        symlink("data", top.join("home")).unwrap();
        symlink("../usb/papers", top.join("data/papers")).unwrap();
        symlink("loop", top.join("loop")).unwrap();
        assert_eq!(
            through_local_links(&top.join("home/papers/a")),
            [top.join("data/papers/a"), top.join("usb/papers/a")]
        );
        assert!(through_local_links(&top.join("home")).is_empty());
        assert!(through_local_links(&top.join("loop/a")).is_empty());
    }
}
