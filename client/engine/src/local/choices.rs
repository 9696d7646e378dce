//! `choices.json`: the decisions that the user has made on this computer, mostly about which warnings to silence. See
//! LOCAL-STATE.md, "Choices", for the layout.
//!
//! Other computers do not use the file, so a stolen device cannot silence their warnings. Each nightly backup includes
//! a shortened copy, from which a recovery sets up the computer's replacement.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::home::VaultFolder;
use super::state_file::StateFile;
use crate::vault::gaps::{Gap, GapKind, Gaps, is_within};

/// The most erased paths in the copy of this file that each nightly backup includes, whose size is limited.
const MAX_ERASED_IN_SETUP: usize = 16;

/// A member's choices for one vault on this computer. The separate device that runs this computer's nightly backups
/// uses the same file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UserChoices {
    /// The gaps (files that backups lack) that cause no warning. An entry accepts all gaps of its kind at or below its
    /// path.
    #[serde(rename = "accepted")]
    pub accepted_gaps: BTreeSet<(GapKind, String)>,
    /// This computer only restores or mounts, and needs no backup.
    pub restores_only: bool,
    /// The folders in the vault's mount in which a program rotates its own backups, so that deletions there are normal.
    /// Each ends in a slash.
    #[serde(rename = "rotating")]
    pub rotating_folders: BTreeSet<String>,
    /// Whether the other members are notified when this vault's backups stop. `None` if that was not chosen here.
    #[serde(rename = "tells_club")]
    pub notifies_members: Option<bool>,
    /// The user has turned retention off here (`--thin off`), so no other computer applies it to this one's backups.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "keeps_all")]
    pub forbids_retention: bool,
    /// The nightly backups wait until the cluster has a second node.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "awaits_friend")]
    pub awaits_second_node: bool,
    /// The erased paths for which the settings of the nightly backups were changed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub erased: Vec<ErasedPath>,
}

/// A path that was *erased*: every snapshot that had it was rewritten without it. The record also says what was changed
/// in the nightly backups' settings (their *profile*), so that the path is not backed up again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasedPath {
    /// The path that was erased.
    pub path: String,
    /// Identifies the newest backup that contained the path. Unlike a snapshot's id, this id stays the same when the
    /// snapshot is rewritten. It is `None` until the path has been removed from that backup.
    #[serde(rename = "backup")]
    pub(crate) last_backup_id: Option<String>,
    /// The folders that were removed from the profile's `paths`.
    #[serde(rename = "dropped")]
    pub removed_backup_paths: Vec<PathBuf>,
    /// The paths that were added to the profile's `exclude-path`.
    #[serde(rename = "excluded")]
    pub added_exclusions: Vec<PathBuf>,
    /// When it was erased, in milliseconds since 1970. Version 0.6.0 did not record that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) erased_ms: Option<u64>,
    /// The mount point of the disk on which it was; `None` for `/`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) mount_point: Option<PathBuf>,
}

impl StateFile for UserChoices {
    const NAME: &str = "choices.json";
    const IS_DECISION: bool = true;

    fn when_damaged() -> Self {
        Self { forbids_retention: true, ..Self::default() }
    }
}

impl UserChoices {
    /// Loads a vault's choices. If the file is damaged, nothing is accepted, and no other computer may apply retention
    /// to this one's backups.
    #[must_use]
    pub fn of(vault: &VaultFolder) -> Self {
        vault.read_state().unwrap_or_else(Self::when_damaged)
    }

    /// Changes a vault's choices under the file's lock.
    pub fn change(vault: &VaultFolder, change: impl FnOnce(&mut Self)) -> io::Result<()> {
        vault.change_state(change)
    }

    /// Shortens the file's JSON text for the backed-up copy, by dropping the oldest erased paths.
    pub(crate) fn abridge(text: String) -> String {
        let Ok(mut choices) = serde_json::from_str::<Self>(&text) else { return text };
        let surplus_count = choices.erased.len().saturating_sub(MAX_ERASED_IN_SETUP);
        if surplus_count == 0 {
            return text;
        }
        choices.erased.drain(..surplus_count);
        serde_json::to_string(&choices).unwrap_or(text)
    }

    /// Marks a gap as accepted if a choice covers it. The gap then takes the accepted path, so that many gaps can share
    /// one entry.
    pub(crate) fn mark_if_accepted(&self, mut gap: Gap) -> Gap {
        let accepted = self.accepted_gaps.iter().find(|(kind, path)| *kind == gap.kind && is_within(&gap.path, path));
        if let Some((_, path)) = accepted {
            gap.accepted = true;
            gap.path = path.clone();
        }
        gap
    }

    /// Returns a snapshot's gaps, with those marked that the user has accepted since.
    #[must_use]
    pub fn mark_accepted_gaps(&self, gaps: &Gaps) -> Gaps {
        gaps.all().iter().map(|gap| self.mark_if_accepted(gap.clone())).collect()
    }

    /// Returns whether a path in the vault's mount lies in one of the `rotating_folders`.
    pub(crate) fn is_in_rotating_folder(&self, key: &[u8]) -> bool {
        self.rotating_folders.iter().any(|folder| !folder.is_empty() && key.starts_with(folder.as_bytes()))
    }
}
