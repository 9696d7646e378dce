//! What takes the room: the computers, or the largest files and folders in one of their folders.

use std::cmp::Reverse;

use potluck_engine::human::{hex, name};
use potluck_engine::tasks::storage::{LargestChildren, largest_in, newest};
use serde::Serialize;

use super::visit::{Item, Opened};
use crate::tasks::browse::Source;
use crate::vault::path;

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
    key: String,
    name: String,
    bytes: u64,
    is_folder: bool,
    /// The time of its backup, in milliseconds since 1970.
    time_ms: u64,
}

fn part(source: &Source, key: &[u8], label: &[u8], bytes: u64) -> StoragePart {
    let is_folder = key.is_empty() || key.ends_with(b"/");
    StoragePart {
        source: source.id.clone(),
        key: hex(key),
        name: name(label),
        bytes,
        is_folder,
        time_ms: source.time_ms,
    }
}

pub(super) async fn level(opened: &Opened, folder: Option<Item>) -> anyhow::Result<StorageLevel> {
    if let Some(Item { source, key }) = folder {
        let source = opened.source(&source).await?;
        let LargestChildren { named, rest } = largest_in(source, &key.0).await?;
        let parts = named.iter().map(|(key, bytes)| part(source, key, path::name(key), *bytes)).collect();
        return Ok(StorageLevel { parts, rest });
    }
    let mut level = StorageLevel::default();
    for source in newest(&opened.sources) {
        let label = source.host().unwrap_or("Files in the vault");
        level.parts.push(part(source, &source.top().await?, label.as_bytes(), source.size_of(b"").await?));
    }
    level.parts.sort_by_key(|part| Reverse(part.bytes));
    Ok(level)
}
