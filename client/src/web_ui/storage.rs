//! The web UI's storage view, which shows what uses the space: the computers, or the largest entries of one folder.
//!
//! A *source* is a snapshot or the vault's live files, and a *key* is a path within a source.

use std::cmp::Reverse;

use potluck_engine::human::{hex, name};
use potluck_engine::tasks::storage::{LargestChildren, SizedPath, last_backups_by_computer, last_backups_of_computer};
use potluck_engine::vault::path;
use serde::Serialize;

use super::ui_session::{OpenVault, SnapshotItem};

/// One level of the view.
#[derive(Default, Serialize)]
pub(super) struct StorageLevel {
    /// The largest entries, in descending order of size.
    #[serde(rename = "parts")]
    entries: Vec<StorageEntry>,
    /// The size of all other entries.
    #[serde(rename = "rest")]
    other_bytes: u64,
}

/// One computer, folder or file in the view.
#[derive(Serialize)]
struct StorageEntry {
    /// The id of the source that holds the entry.
    #[serde(rename = "source")]
    source_id: String,
    /// The entry's current path on its computer, in hexadecimal.
    #[serde(rename = "key")]
    current_path_hex: String,
    /// The entry's path in the source. It differs from the current path if the files have moved since the backup, for
    /// example because a recovery has put them into another home folder.
    #[serde(rename = "stored_key")]
    stored_path_hex: String,
    name: String,
    bytes: u64,
    is_folder: bool,
    /// The time of its backup, in milliseconds since 1970.
    time_ms: u64,
}

impl StorageEntry {
    fn new(SizedPath { source, key, bytes }: &SizedPath<'_>, label: &[u8]) -> Self {
        Self {
            source_id: source.id.clone(),
            current_path_hex: hex(key),
            stored_path_hex: hex(source.stored_key(key).as_ref().unwrap_or(key)),
            name: name(label),
            bytes: *bytes,
            is_folder: key.is_empty() || key.ends_with(b"/"),
            time_ms: source.time_ms,
        }
    }
}

/// Returns the largest entries of `folder`, or one entry for each computer if no folder is given.
pub(super) async fn list_level(opened: &OpenVault, folder: Option<SnapshotItem>) -> anyhow::Result<StorageLevel> {
    match folder {
        Some(folder) => list_folder(opened, &folder).await,
        None => list_computers(opened).await,
    }
}

async fn list_folder(opened: &OpenVault, folder: &SnapshotItem) -> anyhow::Result<StorageLevel> {
    let source = opened.source(&folder.source).await?;
    let Some(computer) = last_backups_of_computer(opened.sources(), source).await? else {
        return Ok(StorageLevel::default());
    };
    let LargestChildren { largest, other_bytes } = computer.largest_in(&folder.key.0).await?;
    let entries = largest.iter().map(|child| StorageEntry::new(child, path::name(&child.key))).collect();
    Ok(StorageLevel { entries, other_bytes })
}

/// Returns one entry for each computer, which stands for the deepest folder that contains all of its files.
async fn list_computers(opened: &OpenVault) -> anyhow::Result<StorageLevel> {
    let mut entries = Vec::new();
    for computer in last_backups_by_computer(opened.sources()).await? {
        let top_folder = computer.common_folder().await?;
        let computer_name = top_folder.source.origin.as_ref().map_or("Files in the vault", |origin| &origin.host);
        entries.push(StorageEntry::new(&top_folder, computer_name.as_bytes()));
    }
    entries.sort_by_key(|entry| Reverse(entry.bytes));
    Ok(StorageLevel { entries, other_bytes: 0 })
}
