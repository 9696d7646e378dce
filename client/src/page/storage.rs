//! What takes the room: the computers, or the largest files and folders in one of their folders.

use std::cmp::Reverse;

use potluck_engine::human::{hex, name};
use potluck_engine::tasks::storage::{LargestChildren, SizedPath, computer_of, computers};
use potluck_engine::vault::path;
use serde::Serialize;

use super::visit::{Item, Opened};

#[derive(Default, Serialize)]
pub(super) struct StorageLevel {
    /// The largest first.
    parts: Vec<StoragePart>,
    /// The bytes that are in none of them.
    rest: u64,
}

#[derive(Serialize)]
struct StoragePart {
    source: String,
    /// Its key on the computer today, and in that source.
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

pub(super) async fn level(opened: &Opened, folder: Option<Item>) -> anyhow::Result<StorageLevel> {
    let mut level = StorageLevel::default();
    if let Some(Item { source, key }) = folder {
        let source = opened.source(&source).await?;
        let Some(computer) = computer_of(opened.sources(), source).await? else { return Ok(level) };
        let LargestChildren { named, rest } = computer.largest_in(&key.0).await?;
        return Ok(StorageLevel {
            parts: named.iter().map(|child| part(child, path::name(&child.key))).collect(),
            rest,
        });
    }
    for computer in computers(opened.sources()).await? {
        let top = computer.top().await?;
        let label = top.source.origin.as_ref().map_or("Files in the vault", |origin| &origin.name);
        level.parts.push(part(&top, label.as_bytes()));
    }
    level.parts.sort_by_key(|part| Reverse(part.bytes));
    Ok(level)
}
