//! Notices the conflict copies that other devices have made, so that both writers of a file hear of them.

use std::collections::HashSet;

use crate::session::Reader;
use crate::vault::merge::{Conflict, original_of};
use crate::vault::path;

/// Most changed entries that are read.
const COMPARED: usize = 1000;

/// The conflict copies that a later state has gained. A copy that was only moved does not count.
///
/// This also caches the new tree nodes, so that folders which were in use stay usable if the cluster goes away.
pub async fn new_conflicts(before: &Reader, after: &Reader) -> Vec<Conflict> {
    let (mut differences, mut gained, mut lost) = (before.differences(after), Vec::new(), HashSet::new());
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
    gained
}
