//! Summarizes a mount's uncommitted (staged) changes for the user.

use serde::{Deserialize, Serialize};

use super::{PATHS_SHOWN, Staging};
use crate::human;

/// A summary of the changes that are staged but not yet committed, for `potluck mount --status`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingChanges {
    /// The number of changed paths.
    pub changes: u64,
    /// Bytes that were written to them.
    pub bytes: u64,
    /// When the oldest change was made, in milliseconds since 1970.
    pub since_ms: Option<u64>,
    /// The first 100 changed paths.
    pub paths: Vec<PendingPath>,
    /// The first new or truncated files that are still open, and the databases or repositories whose commit waits for
    /// those files to be closed.
    #[serde(default)]
    pub open_files: Vec<String>,
    /// An upload is running.
    pub uploading: bool,
    /// An estimate of how many of the bytes the running upload has sent.
    pub uploaded: u64,
    /// Why the last upload failed.
    pub why: Option<String>,
}

/// One path with a staged change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingPath {
    /// Its name in the vault, safe to print.
    pub path: String,
    /// Bytes that were written to it.
    pub bytes: u64,
    /// When the change was staged, in milliseconds since 1970.
    pub since_ms: u64,
    /// The change is a removal.
    pub removed: bool,
}

impl Staging {
    /// Summarizes the staged changes.
    #[must_use]
    pub fn pending_changes(&self) -> PendingChanges {
        let paths = self.changes().iter().take(PATHS_SHOWN).map(|(key, change)| PendingPath {
            path: human::name(key),
            bytes: change.bytes(),
            since_ms: change.since_ms,
            removed: change.visible_draft().is_none(),
        });
        PendingChanges {
            changes: self.changes().len() as u64,
            bytes: self.bytes(),
            since_ms: self.changes.since_ms,
            open_files: self
                .paths_blocked_by_open_files()
                .iter()
                .take(PATHS_SHOWN)
                .map(|key| human::name(key))
                .collect(),
            paths: paths.collect(),
            ..PendingChanges::default()
        }
    }
}
