//! The web UI's storage view, which shows what uses the space: the computers, or the largest entries of one folder.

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
    parts: Vec<StoragePart>,
    /// The size of all other entries, in bytes.
    rest: u64,
}

/// One computer, folder or file in the view.
#[derive(Serialize)]
struct StoragePart {
    /// The id of the snapshot (or of the live files) that holds the entry.
    source: String,
    /// The entry's current path on its computer, and its path in the source, in hexadecimal.
    key: String,
    stored_key: String,
    name: String,
    bytes: u64,
    is_folder: bool,
    /// The time of its backup, in milliseconds since 1970.
    time_ms: u64,
}

fn part(SizedPath { source, key, bytes }: &SizedPath<'_>, label: &[u8]) -> StoragePart {
    StoragePart {
        source: source.id.clone(),
        key: hex(key),
        stored_key: hex(source.stored_key(key).as_ref().unwrap_or(key)),
        name: name(label),
        bytes: *bytes,
        is_folder: key.is_empty() || key.ends_with(b"/"),
        time_ms: source.time_ms,
    }
}

/// Returns the largest entries of `folder`, or one entry for each computer if no folder is given.
pub(super) async fn level(opened: &OpenVault, folder: Option<SnapshotItem>) -> anyhow::Result<StorageLevel> {
    let mut level = StorageLevel::default();
    if let Some(SnapshotItem { source, key }) = folder {
        let source = opened.source(&source).await?;
        let Some(computer) = last_backups_of_computer(opened.sources(), source).await? else { return Ok(level) };
        let LargestChildren { largest, other_bytes: rest } = computer.largest_in(&key.0).await?;
        return Ok(StorageLevel {
            parts: largest.iter().map(|child| part(child, path::name(&child.key))).collect(),
            rest,
        });
    }
    for computer in last_backups_by_computer(opened.sources()).await? {
        let top = computer.common_folder().await?;
        let label = top.source.origin.as_ref().map_or("Files in the vault", |origin| &origin.name);
        level.parts.push(part(&top, label.as_bytes()));
    }
    level.parts.sort_by_key(|part| Reverse(part.bytes));
    Ok(level)
}
