//! Lets a nightly profile follow its folders when their disks are mounted elsewhere.

use std::fs::File;
use std::path::{Path, PathBuf};

use potluck_proto::text::Text;

use super::{FILE_LIMIT, Profile, ProfileError};
use crate::archive::paths::as_stored;
use crate::disks::MountedDisks;
use crate::local::choices::Choices;
use crate::local::copies::Copies;
use crate::local::disks;
use crate::local::home::VaultFolder;
use crate::vault::gaps::{GapKind, Gaps, is_within};

impl Profile {
    /// Notes the disks of its folders, and saves the new paths of those that have moved. Returns each of those with
    /// its new path.
    pub fn follow_disks(
        &mut self,
        vault: &VaultFolder,
        last_gaps: &Gaps,
    ) -> Result<Vec<(PathBuf, PathBuf)>, ProfileError> {
        // A profile with several backups is changed only by hand, and the run itself reports a mistake.
        let Ok(folders) = self.paths("paths") else { return Ok(Vec::new()) };
        let unnoted = |why: std::io::Error| ProfileError::File("the disks cannot be noted".into(), why.into());
        let mounted = MountedDisks::now();
        let known = disks::known_disks(vault);
        let gaps = Choices::of(vault).apply(last_gaps);
        let mut moves = Vec::new();
        for old in folders {
            let name = as_stored(&old).to_string_lossy().into_owned();
            let is_displaced = gaps.open().any(|gap| gap.kind == GapKind::Exchanged && is_within(&name, &gap.path));
            let Some(new) = known.moved(&old, is_displaced, &mounted) else { continue };
            if self.may_move(&old, &new)? {
                self.move_folder(&old, &new)?;
                self.save()?;
                moves.push((old, new));
            }
        }
        let folders = self.paths("paths")?;
        let copies = Copies::of(vault).all;
        let own = potluck_sys::os::canonical(vault.path()).map_err(unnoted)?;
        let noted = disks::change_known_disks(vault, |known| {
            known.0.retain(|path, _| folders.contains(path) || copies.contains_key(path));
            for folder in &folders {
                // Only the backup can tell whether another disk may take the place of the known one.
                if !known.is_on_other_disk(folder, &own, &mounted) {
                    known.note(folder, &own, false, &mounted);
                }
            }
        });
        noted.map(|()| moves).map_err(unnoted)
    }

    /// What was left out of the folder stays left out.
    fn move_folder(&mut self, old: &Path, new: &Path) -> Result<(), ProfileError> {
        for key in ["paths", "exclude-path"] {
            let moved =
                |path: PathBuf| path.strip_prefix(old).map_or(path.clone(), |rest| new.iter().chain(rest).collect());
            self.set_paths(key, &Vec::from_iter(self.paths(key)?.into_iter().map(moved)))?;
        }
        // The old pattern may serve another folder too.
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

    /// A folder stays a gap if its disk has taken the place of another kept one, which would drop out. So does one
    /// whose exclusions are in a file of the member's.
    fn may_move(&self, old: &Path, new: &Path) -> Result<bool, ProfileError> {
        let is_taken = self.paths("paths")?.iter().any(|kept| new.starts_with(kept) || kept.starts_with(new));
        let [point, _] = mount_points(old, new);
        let lacks_it = |file: &PathBuf| {
            let text = File::open(file).ok().and_then(|file| Text::read(file, FILE_LIMIT).ok());
            text.is_some_and(|text| !text.lossy().contains(&point))
        };
        Ok(!is_taken && self.paths("exclude-file")?.iter().all(lacks_it))
    }
}

/// The starts in which the two paths of a folder differ, as patterns write them.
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
