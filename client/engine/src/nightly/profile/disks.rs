//! Updates the paths in the nightly profile (the file that describes the agent's backup) when a folder's disk is
//! mounted at a different place, such as a USB disk that gets another drive letter. This runs before each nightly
//! backup.

use std::fs::File;
use std::path::{Path, PathBuf};

use potluck_proto::text::Text;

use super::{FILE_LIMIT, Profile, ProfileError};
use crate::archive::paths::as_stored;
use crate::disks::MountedDisks;
use crate::local::choices::UserChoices;
use crate::local::copies::RegisteredCopies;
use crate::local::disks;
use crate::local::home::VaultFolder;
use crate::vault::gaps::{GapKind, Gaps, is_within};

impl Profile {
    /// Records which disk each folder is on, and saves the new paths of the folders that have moved. Returns the old
    /// and the new path of each of those. `last_gaps` lists what the last backup lacked.
    pub fn follow_disks(
        &mut self,
        vault: &VaultFolder,
        last_gaps: &Gaps,
    ) -> Result<Vec<(PathBuf, PathBuf)>, ProfileError> {
        // `paths` fails if the profile has several backups, and is then only edited manually. It also fails if the
        // profile is invalid, which the run itself reports.
        let Ok(folders) = self.paths("paths") else { return Ok(Vec::new()) };
        let record_failed = |why: std::io::Error| ProfileError::File("the disks cannot be noted".into(), why.into());
        let mounted = MountedDisks::now();
        let known = disks::known_disks(vault);
        let gaps = UserChoices::of(vault).apply(last_gaps);
        let mut moves = Vec::new();
        for old in folders {
            let name = as_stored(&old).to_string_lossy().into_owned();
            // The last backup found a different disk at this folder's path.
            let is_displaced = gaps.open().any(|gap| gap.kind == GapKind::Exchanged && is_within(&name, &gap.path));
            let Some(new) = known.find_moved(&old, is_displaced, &mounted) else { continue };
            if self.may_move(&old, &new)? {
                self.move_folder(&old, &new)?;
                self.save()?;
                moves.push((old, new));
            }
        }

        // Record the disks of the selected folders. Forget all others, except those that hold a copy of the vault.
        let folders = self.paths("paths")?;
        let copies = RegisteredCopies::of(vault).all;
        let own = potluck_sys::os::canonical(vault.path()).map_err(record_failed)?;
        let noted = disks::change_known_disks(vault, |known| {
            known.0.retain(|path, _| folders.contains(path) || copies.contains_key(path));
            for folder in &folders {
                // Only the backup can decide whether a different disk may replace the known one.
                if !known.is_on_other_disk(folder, &own, &mounted) {
                    known.record(folder, &own, false, &mounted);
                }
            }
        });
        noted.map(|()| moves).map_err(record_failed)
    }

    /// Changes a folder's path, and the paths of its exclusions.
    fn move_folder(&mut self, old: &Path, new: &Path) -> Result<(), ProfileError> {
        for key in ["paths", "exclude-path"] {
            let moved =
                |path: PathBuf| path.strip_prefix(old).map_or(path.clone(), |rest| new.iter().chain(rest).collect());
            self.set_paths(key, &Vec::from_iter(self.paths(key)?.into_iter().map(moved)))?;
        }
        // Keep the old pattern as well, since it may apply to another folder.
        let [old, new] = mount_points(old, new);
        let given: Vec<String> = self.backup()?.all("exclude", str::parse)?;
        let mut patterns = Vec::new();
        for pattern in &given {
            let moved = pattern.trim_start_matches('!').starts_with(&old).then(|| pattern.replacen(&old, &new, 1));
            patterns.push(pattern.clone());
            patterns.extend(moved.filter(|moved| !given.contains(moved)));
        }
        self.set_list("exclude", patterns)
    }

    /// Whether a folder's path may be changed automatically. It may not if the new path overlaps another selected
    /// folder, which would drop out, or if an exclude file mentions the old mount point. Backups then keep reporting
    /// the folder as missing.
    fn may_move(&self, old: &Path, new: &Path) -> Result<bool, ProfileError> {
        let is_taken =
            self.paths("paths")?.iter().any(|selected| new.starts_with(selected) || selected.starts_with(new));
        let [point, _] = mount_points(old, new);
        let omits_mount_point = |file: &PathBuf| {
            let text = File::open(file).ok().and_then(|file| Text::read(file, FILE_LIMIT).ok());
            text.is_some_and(|text| !text.lossy().contains(&point))
        };
        Ok(!is_taken && self.paths("exclude-file")?.iter().all(omits_mount_point))
    }
}

/// Returns the prefixes in which a folder's old and new path differ, spelled as in exclude patterns.
fn mount_points(old: &Path, new: &Path) -> [String; 2] {
    let same = old.iter().rev().zip(new.iter().rev()).take_while(|(old, new)| old == new).count();
    [old, new].map(|path| {
        let point = as_stored(path.ancestors().nth(same).unwrap_or(path));
        format!("{}/", point.to_string_lossy().trim_end_matches('/'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_takes_its_exclusions_along_but_never_the_place_of_another() {
        let text = "[backup]\npaths = ['/a/Photos', '/b/Photos']\nexclude = ['/a/*/private']";
        let mut profile = Profile::parse(Path::new("p"), text).unwrap();
        let [a, b, c] = ["/a/Photos", "/b/Photos", "/c/Photos"].map(Path::new);
        assert!(!profile.may_move(a, b).unwrap() && profile.may_move(a, c).unwrap());
        profile.move_folder(a, c).unwrap();
        assert_eq!(profile.paths("paths").unwrap(), [c, b]);
        assert!(profile.text.contains("/c/*/private"));
    }
}
