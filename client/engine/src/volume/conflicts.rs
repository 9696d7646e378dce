//! Notices the conflict copies that other devices have made, so that both writers of a file hear of them. It also
//! keeps the latest ones for `status`, as nobody reads a mount's log.

use std::collections::HashSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::file_group::FileGroup;
use crate::human;
use crate::local::home::VaultFolder;
use crate::local::state_file::StateFile;
use crate::session::Reader;
use crate::vault::merge::{Conflict, original_of};
use crate::vault::path;

/// Most conflicts that are kept.
const KEPT: usize = 20;

/// Most changed entries that are read.
const COMPARED: usize = 1000;

/// The conflict copies that a later state has gained. A copy that was only moved does not count.
///
/// This also caches the new tree nodes, so that folders which were in use stay usable if the cluster goes away.
pub async fn new_conflicts(before: &Reader, after: &Reader) -> Vec<Conflict> {
    let mut differences = before.differences(after);
    let mut gained = Vec::new();
    let mut lost = HashSet::new();
    for _ in 0..COMPARED {
        let Ok(Some(difference)) = differences.next().await else { break };
        let Some(path) = original_of(&difference.key) else { continue };
        match (difference.left, difference.right) {
            (None, Some(_)) => gained.push(Conflict { path, copy: difference.key }),
            (Some(_), None) => _ = lost.insert(path::name(&difference.key).to_vec()),
            _ => {}
        }
    }
    gained.retain(|conflict| !lost.contains(path::name(&conflict.copy)));
    // The copy of a database stands for those of its journals.
    let copies = HashSet::<Bytes>::from_iter(gained.iter().map(|conflict| conflict.copy.clone()));
    gained.retain(|Conflict { copy, .. }| match FileGroup::of(copy) {
        Some(FileGroup::Database(database)) => database == *copy || !copies.contains(&database),
        _ => true,
    });
    gained
}

/// A conflict that a mount on this computer has met.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct NotedConflict {
    /// The names of the file and of its conflict copy, safe to print.
    pub(crate) path: String,
    pub(crate) copy: String,
    /// The copy's key.
    pub(crate) key: Vec<u8>,
    pub(crate) found_ms: u64,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct NotedConflicts(Vec<NotedConflict>);

impl StateFile for NotedConflicts {
    const NAME: &str = "conflicts.json";
    const IS_DECISION: bool = false;
}

/// Keeps conflicts for `status`. A failure is only logged: the copies are in the vault anyway.
pub fn note_conflicts(vault: &VaultFolder, conflicts: &[Conflict], now_ms: u64) {
    let noted = vault.change_state(|NotedConflicts(all)| {
        for Conflict { path, copy } in conflicts {
            let key = copy.to_vec();
            if all.iter().all(|noted| noted.key != key) {
                all.push(NotedConflict { path: human::name(path), copy: human::name(copy), key, found_ms: now_ms });
            }
            all.drain(..all.len().saturating_sub(KEPT));
        }
    });
    if let Err(error) = noted {
        tracing::warn!(%error, "cannot note a conflict");
    }
}

/// The noted conflicts whose copies are still among the present `files`. Removing or renaming a copy settles one.
pub(crate) async fn open_conflicts(vault: &VaultFolder, files: &Reader) -> Vec<NotedConflict> {
    let mut open = Vec::new();
    for noted in vault.read_state::<NotedConflicts>().unwrap_or_default().0 {
        if !matches!(files.lookup(&noted.key).await, Ok(None)) {
            open.push(noted);
        }
    }
    open
}
