//! `--erase` removes a path from all backups. This file decides which files the snapshots of other computers lose.
//!
//! Another computer may have different files at the same path, and its backups may be their only copy. So a file is
//! removed there only if the erasing computer has had the same contents at that path. A file group, such as a database
//! with its journals, is removed only as a whole.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use potluck_proto::id::Digest;

use super::rewriting::EraseTarget;
use crate::file_group::FileGroup;
use crate::session::{Reader, Session, SessionError};
use crate::vault::entry::{Entry, EntryKind};

/// The maximum number of contents that are remembered, in about 70 MB. Further ones stay in other computers' snapshots.
pub(super) const CONTENTS_LIMIT: usize = 1_000_000;

/// The fingerprints of the files that the erasing computer's snapshots and the live files have at the erased path.
#[derive(Debug, Default, Clone)]
pub(super) struct ErasedContents(HashSet<Digest>);

/// The files at the path in another computer's snapshot, divided into those that are erased and those that stay.
#[derive(Default)]
pub(super) struct ErasedAndKept {
    pub(super) erased: Vec<Bytes>,
    pub(super) erased_bytes: u64,
    /// The number of files that stay.
    pub(super) kept_count: u64,
}

/// Returns the hash by which two files count as the same. An empty file reveals only its name, so that is hashed
/// instead.
fn fingerprint(session: &Session, key: &[u8], entry: &Entry) -> Digest {
    if entry.size == 0 { Digest(*blake3::hash(key).as_bytes()) } else { session.snapshot_list().content_id(entry) }
}

impl ErasedContents {
    /// Adds the files that a tree has at the erased path.
    pub(super) async fn add(
        &mut self,
        session: &Session,
        target: &EraseTarget,
        tree: &Reader,
    ) -> Result<(), SessionError> {
        target
            .each_entry(tree, |key, entry| {
                if entry.kind != EntryKind::Dir && self.0.len() < CONTENTS_LIMIT {
                    self.0.insert(fingerprint(session, key, entry));
                }
            })
            .await
    }

    /// Splits the files that another computer's tree has at the erased path into those that are erased and those that
    /// stay.
    pub(super) async fn partition(
        &self,
        session: &Session,
        target: &EraseTarget,
        tree: &Reader,
    ) -> Result<ErasedAndKept, SessionError> {
        let mut files = ErasedAndKept::default();
        let mut same_contents = Vec::new();
        let mut kept_groups = BTreeSet::new();
        target
            .each_entry(tree, |key, entry| {
                if entry.kind == EntryKind::Dir {
                    return;
                }
                if self.0.contains(&fingerprint(session, key, entry)) {
                    same_contents.push((key.clone(), entry.size));
                } else {
                    files.kept_count += 1;
                    kept_groups.extend(FileGroup::of(key));
                }
            })
            .await?;

        for (key, size) in same_contents {
            // A file stays if another member of its group does. That includes members outside the erased path.
            let stays = |group: FileGroup| kept_groups.contains(&group) || !target.contains(group.root());
            if FileGroup::of(&key).is_some_and(stays) {
                files.kept_count += 1;
            } else {
                files.erased.push(key);
                files.erased_bytes = files.erased_bytes.saturating_add(size);
            }
        }
        Ok(files)
    }
}
