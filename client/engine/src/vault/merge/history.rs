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
    /// Returns the host whose commit gave the file at `path` the content of `file`, or `UNKNOWN_WRITER`.
    ///
    /// It walks back through the commits for as long as they have that content. The oldest such commit wrote it, unless
    /// one of its parents cannot be read and so may have had the content too.
    pub(crate) async fn writer_of<S: NodeStore>(
        &self,
        store: &S,
        vault_keys: &VaultKeys,
        path: &[u8],
        file: &Entry,
    ) -> String {
        let content_id = file.content_id(vault_keys);
        let mut oldest_host_with_content = self.uncommitted_host.unwrap_or(UNKNOWN_WRITER).to_string();
        let mut unchecked_parents = VecDeque::from(self.tips.clone());
        let mut are_parents_readable = true;
        for _ in 0..MAX_COMMITS_SEARCHED {
            let Some(parent) = unchecked_parents.pop_front() else {
                return if are_parents_readable { oldest_host_with_content } else { UNKNOWN_WRITER.into() };
            };
            let Ok(commit) = Commit::load(store, vault_keys, &parent).await else {
                are_parents_readable = false;
                continue;
            };
            match tree::get(store, vault_keys, &commit.files, path).await {
                // This commit already had the content, so start over with its parents.
                Ok(Some(entry)) if entry.content_id(vault_keys) == content_id => {
                    oldest_host_with_content = commit.host;
                    unchecked_parents = commit.parents.iter().map(|parent| parent.commit).collect();
                    are_parents_readable = true;
                }
                Ok(_) => {}
                Err(_) => are_parents_readable = false,
            }
        }
        UNKNOWN_WRITER.into()
    }

    /// Returns the last entry that the removed folder at `path` has had.
    pub(crate) async fn last_entry_of_folder<S: NodeStore>(
        &self,
        store: &S,
        vault_keys: &VaultKeys,
        path: &[u8],
    ) -> Option<Entry> {
        let mut queue = VecDeque::from(self.tips.clone());
        let mut visited = HashSet::new();
        for _ in 0..MAX_COMMITS_SEARCHED {
            let Ok(commit) = Commit::load(store, vault_keys, &queue.pop_front()?).await else { continue };
            // The lookup also finds a file of that name, whose path lacks the final slash. A folder that exists only as
            // the parent of other paths has no entry, and gets a default one.
            if let Ok(Some((found_path, entry))) = tree::lookup(store, vault_keys, &commit.files, path).await
                && found_path == path
            {
                return Some(entry.unwrap_or_else(Entry::dir));
            }
            queue.extend(commit.parents.iter().map(|parent| parent.commit).filter(|parent| visited.insert(parent.id)));
        }
        None
    }
}
