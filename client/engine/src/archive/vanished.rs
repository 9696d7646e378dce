//! Distinguishes a file that was deleted during a walk from one that only cannot be found.
//!
//! The system also returns "no such file" when a disk is removed, a backed-up folder is moved, or a network share lists
//! a name that it cannot open. Those files still exist, and a backup must not skip them silently. So a file counts as
//! deleted only if its folder is still on the same disk and no longer lists it.

use std::collections::HashSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::os::FileIdentity;
use crate::os::files::is_gone;
use crate::os::metadata::stat;

/// The maximum number of times that one folder is listed again, only to find the name still there. After that, the
/// cached listing is believed, because a share may list thousands of names that it cannot open.
const RELIST_LIMIT: u32 = 16;

/// Where a walk found a name. A path that the user named has no origin.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ListingOrigin {
    /// The device number of the folder that listed the name.
    pub(super) device: u64,
    /// The number of levels up to the folder that the user named.
    depth: usize,
}

impl ListingOrigin {
    /// Returns the origin of the names in a folder. `folder` is that folder's own origin, and `device` its device
    /// number.
    pub(super) fn inside(folder: Option<Self>, device: u64) -> Self {
        Self { device, depth: folder.map_or(0, |folder| folder.depth) + 1 }
    }
}

/// Checks whether files were deleted. It caches the last listing, because files are often deleted by the thousand.
#[derive(Debug, Default)]
pub(super) struct DeletionCheck {
    /// The folder that was listed last.
    folder: PathBuf,
    /// The names in that listing.
    names: HashSet<OsString>,
    /// The number of listings of this folder that still contained the name in question.
    futile_relists: u32,
}

impl DeletionCheck {
    /// Returns whether `error` means that `path` was deleted. `origin` is where the walk found it.
    pub(super) fn was_deleted(&mut self, path: &Path, origin: Option<ListingOrigin>, error: &io::Error) -> bool {
        let Some(origin) = origin else { return false };
        if !is_gone(error) {
            return false;
        }
        // Its folder may be deleted too. Find the nearest one that exists, up to the folder that the user named.
        let mut upwards = path.ancestors().take(origin.depth).filter_map(|path| path.parent().zip(path.file_name()));
        let nearest = upwards.find_map(|(folder, name)| Some((folder, name, stat(folder).ok()?.dev())));
        let Some((folder, name, device)) = nearest else { return false };
        // If that folder is now on another device, the file's disk was removed.
        if device != origin.device {
            return false;
        }

        let is_cached = self.folder == folder;
        // A cached listing that still has the name may be from before the deletion.
        let should_relist = is_cached && self.names.contains(name) && self.futile_relists < RELIST_LIMIT;
        if !is_cached || should_relist {
            let names = fs::read_dir(folder).and_then(|all| all.map(|entry| Ok(entry?.file_name())).collect());
            let Ok(names) = names else { return false };
            let futile_relists = if is_cached { self.futile_relists } else { 0 };
            *self = Self { folder: folder.into(), names, futile_relists };
            self.futile_relists += u32::from(self.names.contains(name));
        }
        !self.names.contains(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missing() -> io::Error {
        fs::metadata("no such file").unwrap_err()
    }

    #[test]
    fn a_file_is_deleted_only_if_its_folder_no_longer_lists_it() {
        let named = tempfile::tempdir().unwrap();
        fs::write(named.path().join("listed"), "").unwrap();
        let device = stat(named.path()).unwrap().dev();
        let has = |path: &str, device, depth| {
            DeletionCheck::default().was_deleted(
                &named.path().join(path),
                Some(ListingOrigin { device, depth }),
                &missing(),
            )
        };
        assert!(has("file", device, 1) && has("folder/file", device, 2));
        assert!(!has("listed", device, 1), "a name that cannot be opened");
        assert!(!has("file", device + 1, 1), "its disk was taken away");
        assert!(!has("folder/file", device, 1), "the folder that was named is gone");
    }

    #[test]
    fn a_folder_is_not_listed_for_each_name_that_cannot_be_opened() {
        let named = tempfile::tempdir().unwrap();
        let path = named.path().join("listed");
        let mut vanished = DeletionCheck::default();
        fs::write(&path, "").unwrap();
        let origin = ListingOrigin::inside(None, stat(named.path()).unwrap().dev());
        assert!(!(0..2 * RELIST_LIMIT).any(|_| vanished.was_deleted(&path, Some(origin), &missing())));
        assert_eq!(vanished.futile_relists, RELIST_LIMIT);
    }
}
