//! Tracks which of the selected folders the nightly backup has covered.
//!
//! It compares the profile with the selection of earlier runs, so it does not matter who has changed the profile. It
//! never touches the folders themselves, which may lie on a share that hangs.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use super::{Journal, Profile};
use crate::local::home::VaultFolder;
use crate::local::state_file::StateFile;

/// The folders of a profile, and the paths below them that it excludes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct FolderSelection {
    folders: BTreeSet<PathBuf>,
    excluded: BTreeSet<PathBuf>,
}

impl FolderSelection {
    /// A mistake in the profile counts as an empty list. The run itself reports it.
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

    /// The paths that this selection covers and the `earlier` one did not.
    fn added_since(&self, earlier: &Self) -> Vec<PathBuf> {
        let candidates = self.folders.union(&earlier.excluded);
        candidates.filter(|path| self.covers(path) && !earlier.covers(path)).cloned().collect()
    }
}

/// The selections of a vault's last nightly runs. `None` stands for an unknown one, as after an upgrade.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SelectionLog {
    /// That of the last run that began.
    started: Option<FolderSelection>,
    /// That of the last run that made its backups.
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

    /// Takes the present selection as backed up, unless earlier ones are known. Call it before changing the profile.
    pub fn ensure_baseline(vault: &VaultFolder, now_ms: u64) -> io::Result<()> {
        if Self::of(vault).saved.is_some() {
            return Ok(());
        }
        let Some(present) = FolderSelection::of_vault(vault) else { return Ok(()) };
        vault.change_state(|log: &mut Self| {
            log.started.get_or_insert_with(|| present.clone());
            if log.saved.is_none() {
                log.saved_ms = if present.folders.is_empty() { 0 } else { now_ms };
                log.saved = Some(present);
            }
        })
    }

    /// Notes that a run of this profile begins, or that the caller decides when it does.
    pub fn note_started(vault: &VaultFolder, profile: &Profile) -> io::Result<()> {
        vault.change_state(|log: &mut Self| log.started = Some(FolderSelection::of(profile)))
    }

    /// Notes that these excluded paths no longer exist, so that ending their exclusion selects nothing new.
    pub(crate) fn note_deleted(vault: &VaultFolder, paths: &[PathBuf]) -> io::Result<()> {
        vault.change_state(|log: &mut Self| {
            for selection in log.started.iter_mut().chain(&mut log.saved) {
                selection.excluded.retain(|path| !paths.contains(path));
            }
        })
    }

    /// Notes that a run of this profile has made its backups.
    pub fn note_saved(vault: &VaultFolder, profile: &Profile, now_ms: u64) -> io::Result<()> {
        vault.change_state(|log: &mut Self| {
            log.saved = Some(FolderSelection::of(profile));
            log.saved_ms = now_ms;
        })
    }

    /// When the profile was changed, if the change calls for a backup ahead of the schedule: it adds a folder, or it
    /// may fix a backup that fails.
    #[must_use]
    pub fn pending_change_ms(vault: &VaultFolder, journal: &Journal) -> Option<u64> {
        let started = Self::of(vault).started?;
        let present = FolderSelection::of_vault(vault)?;
        let may_fix_failure = journal.failures > 0 && present != started;
        if !may_fix_failure && present.added_since(&started).is_empty() {
            return None;
        }
        let modified = vault.nightly_profile().metadata().ok()?.modified().ok()?;
        Some(modified.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64)
    }

    /// The selected paths that the last nightly backup did not cover.
    pub(crate) fn unsaved(&self, vault: &VaultFolder) -> Vec<PathBuf> {
        match (FolderSelection::of_vault(vault), &self.saved) {
            (Some(present), Some(saved)) => present.added_since(saved),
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
        let is_due = |failures| SelectionLog::pending_change_ms(&vault, &Journal { failures, ..Journal::default() });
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
