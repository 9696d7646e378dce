//! Tracks which of the selected folders the nightly backup has already covered, so that a newly selected folder is
//! backed up at once, and is reported by `potluck status` until then.
//!
//! The *selection* is the folders and excluded paths in the nightly *profile*, the file that describes the agent's
//! backup. The current selection is compared with that of earlier runs, so it does not matter who has changed the
//! profile. The folders themselves are never accessed, as they may be on a network share that hangs.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use super::{AgentJournal, Profile};
use crate::local::home::VaultFolder;
use crate::local::state_file::StateFile;

/// The folders of a profile, and the paths below them that it excludes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct FolderSelection {
    folders: BTreeSet<PathBuf>,
    excluded: BTreeSet<PathBuf>,
}

impl FolderSelection {
    /// Reads the selection. An invalid list counts as empty, since the run itself reports the error.
    fn of(profile: &Profile) -> Self {
        Self {
            folders: profile.folders().into_iter().flatten().collect(),
            excluded: profile.paths("exclude-path").into_iter().flatten().collect(),
        }
    }

    fn of_vault(vault: &VaultFolder) -> Option<Self> {
        Profile::nightly(vault).ok().map(|profile| Self::of(&profile))
    }

    fn covers(&self, path: &Path) -> bool {
        let is_in = |paths: &BTreeSet<PathBuf>| path.ancestors().any(|above| paths.contains(above));
        is_in(&self.folders) && !is_in(&self.excluded)
    }

    /// Returns the paths that this selection covers and the `earlier` one did not.
    fn added_since(&self, earlier: &Self) -> Vec<PathBuf> {
        // A path is new if its folder was added, or if its exclusion was removed.
        let candidates = self.folders.union(&earlier.excluded);
        candidates.filter(|path| self.covers(path) && !earlier.covers(path)).cloned().collect()
    }
}

/// The selections of a vault's last nightly runs. `None` means unknown, as after an upgrade.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SelectionLog {
    /// The selection of the last run that has started.
    started: Option<FolderSelection>,
    /// The selection of the last run that has completed its backups.
    saved: Option<FolderSelection>,
    /// When that run ended, in milliseconds since 1970; 0 if there was none.
    pub(crate) saved_ms: u64,
}

impl StateFile for SelectionLog {
    const NAME: &str = "selection.json";
    const IS_DECISION: bool = false;
}

impl SelectionLog {
    pub(crate) fn of(vault: &VaultFolder) -> Self {
        vault.read_state().unwrap_or_default()
    }

    /// Treats the current selection as backed up, unless an earlier one is known. Call it before changing the profile.
    pub fn ensure_baseline(vault: &VaultFolder, now_ms: u64) -> io::Result<()> {
        if Self::of(vault).saved.is_some() {
            return Ok(());
        }
        let Some(current) = FolderSelection::of_vault(vault) else { return Ok(()) };
        vault.change_state(|log: &mut Self| {
            log.started.get_or_insert_with(|| current.clone());
            if log.saved.is_none() {
                log.saved_ms = if current.folders.is_empty() { 0 } else { now_ms };
                log.saved = Some(current);
            }
        })
    }

    /// Records that a run of this profile is starting, or that the caller will start it.
    pub fn note_started(vault: &VaultFolder, profile: &Profile) -> io::Result<()> {
        vault.change_state(|log: &mut Self| log.started = Some(FolderSelection::of(profile)))
    }

    /// Records that these excluded paths no longer exist, so that removing their exclusion selects nothing new.
    pub(crate) fn note_deleted(vault: &VaultFolder, paths: &[PathBuf]) -> io::Result<()> {
        vault.change_state(|log: &mut Self| {
            for selection in log.started.iter_mut().chain(&mut log.saved) {
                selection.excluded.retain(|path| !paths.contains(path));
            }
        })
    }

    /// Records that a run of this profile has completed its backups.
    pub fn note_saved(vault: &VaultFolder, profile: &Profile, now_ms: u64) -> io::Result<()> {
        vault.change_state(|log: &mut Self| {
            log.saved = Some(FolderSelection::of(profile));
            log.saved_ms = now_ms;
        })
    }

    /// Returns when the profile was changed, if the change requires a backup ahead of the schedule: it adds a folder,
    /// or it may fix a failing backup.
    #[must_use]
    pub fn pending_change_ms(vault: &VaultFolder, journal: &AgentJournal) -> Option<u64> {
        let started = Self::of(vault).started?;
        let current = FolderSelection::of_vault(vault)?;
        let may_fix_failure = journal.failure_count > 0 && current != started;
        if !may_fix_failure && current.added_since(&started).is_empty() {
            return None;
        }
        let modified = vault.nightly_profile().metadata().ok()?.modified().ok()?;
        Some(modified.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64)
    }

    /// Returns the selected paths that the last nightly backup did not cover.
    pub(crate) fn unsaved(&self, vault: &VaultFolder) -> Vec<PathBuf> {
        match (FolderSelection::of_vault(vault), &self.saved) {
            (Some(current), Some(saved)) => current.added_since(saved),
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::home::Home;

    fn select(vault: &VaultFolder, folders: &[&str], excluded: &[&str]) -> Profile {
        let text = format!("[backup]\npaths = {folders:?}\nexclude-path = {excluded:?}\n");
        let profile = Profile::parse(&vault.nightly_profile(), &text).unwrap();
        profile.save().unwrap();
        profile
    }

    #[test]
    fn a_new_or_no_longer_excluded_folder_is_unsaved_until_a_run_has_backed_it_up() {
        let home = tempfile::tempdir().unwrap();
        let vault = Home::at(home.path().into()).vault("default").unwrap();
        std::fs::create_dir_all(vault.path()).unwrap();
        let unsaved = || SelectionLog::of(&vault).unsaved(&vault);
        let is_due = |failure_count| {
            SelectionLog::pending_change_ms(&vault, &AgentJournal { failure_count, ..AgentJournal::default() })
        };
        select(&vault, &["/a", "/b"], &["/a/private", "/b/private"]);
        assert!(unsaved().is_empty() && is_due(0).is_none(), "an upgrade selects nothing new");
        SelectionLog::ensure_baseline(&vault, 1).unwrap();

        select(&vault, &["/a/inner"], &[]);
        assert!(unsaved().is_empty() && is_due(0).is_none() && is_due(1).is_some());

        let profile = select(&vault, &["/a", "/ab"], &[]);
        SelectionLog::ensure_baseline(&vault, 2).unwrap();
        assert_eq!(unsaved(), ["/a/private", "/ab"].map(PathBuf::from));
        assert!(is_due(0).is_some());
        SelectionLog::note_started(&vault, &profile).unwrap();
        assert!(unsaved().len() == 2 && is_due(1).is_none());
        SelectionLog::note_saved(&vault, &profile, 3).unwrap();
        assert!(unsaved().is_empty());
    }
}
