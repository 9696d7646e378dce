//! Searches earlier commits for what a tree does not record: who wrote a file, which a merge puts into the name of a
//! conflict copy, and the metadata of a removed folder.
//!
//! The results are used only for names and metadata. So a pruned or unreadable commit ends a search without an error.

use std::collections::{HashSet, VecDeque};

use crate::vault::commit::{Commit, RootPointer};
use crate::vault::entry::Entry;
use crate::vault::keys::VaultKeys;
use crate::vault::{NodeStore, tree};

/// Most commits that one search reads.
const MAX_COMMITS_SEARCHED: usize = 1000;

/// The writer in a conflict copy's name, if the commits do not show it.
pub(crate) const UNKNOWN_WRITER: &str = "unknown";

/// The commits that lead to a state.
pub(crate) struct CommitHistory<'a> {
    /// The newest commits.
    pub(crate) tips: Vec<RootPointer>,
    /// The host that made the uncommitted changes, if there can be any.
    pub(crate) uncommitted_host: Option<&'a str>,
}

impl CommitHistory<'_> {
    /// Returns the host whose commit gave the file at the path `key` the content of `file`, or `UNKNOWN_WRITER`.
    pub(crate) async fn writer_of<S: NodeStore>(
        &self,
        store: &S,
        keys: &VaultKeys,
        key: &[u8],
        file: &Entry,
    ) -> String {
        let content = Some(file.content_id(keys));
        let mut host = self.uncommitted_host.unwrap_or(UNKNOWN_WRITER).to_string();
        let mut queue = VecDeque::from(self.tips.clone());
        let mut all_readable = true;
        for _ in 0..MAX_COMMITS_SEARCHED {
            let Some(next) = queue.pop_front() else { return if all_readable { host } else { UNKNOWN_WRITER.into() } };
            let Ok(commit) = Commit::load(store, keys, &next).await else {
                all_readable = false;
                continue;
            };
            let old_entry = tree::get(store, keys, &commit.files, key).await;
            all_readable &= old_entry.is_ok();
            if old_entry.is_ok_and(|old_entry| old_entry.map(|entry| entry.content_id(keys)) == content) {
                // This commit already had the content, so follow its parents to find the first one that did.
                host = commit.host;
                all_readable = true;
                queue = commit.parents.iter().map(|parent| parent.commit).collect();
            }
        }
        UNKNOWN_WRITER.into()
    }

    /// Returns the last entry that the removed folder at the path `key` has had.
    pub(crate) async fn folder<S: NodeStore>(&self, store: &S, keys: &VaultKeys, key: &[u8]) -> Option<Entry> {
        let mut queue = VecDeque::from(self.tips.clone());
        let mut visited = HashSet::new();
        for _ in 0..MAX_COMMITS_SEARCHED {
            let Ok(commit) = Commit::load(store, keys, &queue.pop_front()?).await else { continue };
            if let Ok(Some((found, entry))) = tree::lookup(store, keys, &commit.files, key).await
                && found == key
            {
                return Some(entry.unwrap_or_else(Entry::dir));
            }
            queue.extend(commit.parents.iter().map(|parent| parent.commit).filter(|parent| visited.insert(parent.id)));
        }
        None
    }
}
