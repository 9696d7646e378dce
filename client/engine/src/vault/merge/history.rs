//! Asks earlier commits what a tree does not record: who wrote a file, and what a removed folder was like.
//!
//! The answers only name and describe things. So a commit that is pruned or unreadable ends a search without an error.

use std::collections::{HashSet, VecDeque};

use crate::vault::NodeStore;
use crate::vault::commit::{Commit, RootPointer};
use crate::vault::entry::Entry;
use crate::vault::keys::VaultKeys;
use crate::vault::tree;

/// Most commits that one search reads.
const SEARCHED: usize = 1000;

/// The writer in a conflict copy's name, if the commits do not tell.
pub(crate) const UNKNOWN_WRITER: &str = "unknown";

/// The commits that lead to a state.
pub(crate) struct History<'a> {
    /// The newest ones.
    pub(crate) tips: Vec<RootPointer>,
    /// The host of changes that no commit has yet, if there can be any.
    pub(crate) own: Option<&'a str>,
}

impl History<'_> {
    /// The host whose commit gave a file this content.
    pub(crate) async fn writer_of<S: NodeStore>(
        &self,
        store: &S,
        keys: &VaultKeys,
        key: &[u8],
        file: &Entry,
    ) -> String {
        let content = Some(file.content_id(keys));
        let mut host = self.own.unwrap_or(UNKNOWN_WRITER).to_string();
        let mut earlier = VecDeque::from(self.tips.clone());
        let mut is_whole = true;
        for _ in 0..SEARCHED {
            let Some(next) = earlier.pop_front() else { return if is_whole { host } else { UNKNOWN_WRITER.into() } };
            let Ok(commit) = Commit::load(store, keys, &next).await else {
                is_whole = false;
                continue;
            };
            let had = tree::get(store, keys, &commit.files, key).await;
            is_whole &= had.is_ok();
            if had.is_ok_and(|had| had.map(|entry| entry.content_id(keys)) == content) {
                (host, is_whole) = (commit.host, true);
                earlier = commit.parents.iter().map(|parent| parent.commit).collect();
            }
        }
        UNKNOWN_WRITER.into()
    }

    /// The last entry of a folder that is gone.
    pub(crate) async fn folder<S: NodeStore>(&self, store: &S, keys: &VaultKeys, key: &[u8]) -> Option<Entry> {
        let mut earlier = VecDeque::from(self.tips.clone());
        let mut met = HashSet::new();
        for _ in 0..SEARCHED {
            let Ok(commit) = Commit::load(store, keys, &earlier.pop_front()?).await else { continue };
            if let Ok(Some((found, entry))) = tree::lookup(store, keys, &commit.files, key).await
                && found == key
            {
                return Some(entry.unwrap_or_else(Entry::dir));
            }
            earlier.extend(commit.parents.iter().map(|parent| parent.commit).filter(|parent| met.insert(parent.id)));
        }
        None
    }
}
