//! Decides for each Git repository as a whole whether a recovery restores it in place or *puts it aside* (restores it
//! into a separate folder), so that the states of two computers are never mixed.
//!
//! A repository's *members* are the files in its `.git` folder. All are *significant* except those that Git rewrites
//! while it only reads, such as locks and the index. A difference in a significant member means that the repository has
//! changed. The *ledger* is the recovery's record of the files that it has restored, and of the repositories that it
//! has decided to put aside.
//!
//! A `PartSource` reads one backed-up path from one snapshot. Its `target` is the files' normal location, and its
//! `aside` is the separate folder.

use std::path::Path;

use bytes::Bytes;

use super::ledger::{FileLocation, RecoveryLedger, ShortHash, short_hash};
use super::local_file::LocalFile;
use super::source::{Destination, PartSource};
use crate::archive::{LocalRepository, UnreadableParts};
use crate::file_group::FileGroup;
use crate::session::{SessionError, is_loss};
use crate::vault::entry::{Entry, EntryKind};

/// What the recovery does with the members of one stored repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RepositoryAction {
    /// Restore them at their own paths. The local repository has nothing that the backups lack.
    InPlace,
    /// Put them all aside, because this computer has another state of the repository.
    Aside,
    /// Add nothing. They were all restored, and the repository has been used since.
    AlreadyRestored,
    /// Ignore them, because the recovery restores a newer state of the repository from another backup.
    Superseded,
}

/// How a local file is matched against the stored one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MatchBy {
    Contents,
    /// Only a file whose size or time differs is read.
    SizeAndTime,
}

/// The decision about one stored repository.
pub(super) struct RepositoryPlan {
    pub(super) group: FileGroup,
    pub(super) action: RepositoryAction,
    /// Whether nothing is left to restore: the ledger lists all significant members, or the repository is superseded.
    pub(super) needs_no_restore: bool,
    /// Identifies the repository's key and the contents of its significant members.
    version: ShortHash,
}

impl RepositoryPlan {
    /// Compares a stored repository with the ledger and the local one, and decides what to do. A decision to put it
    /// aside is recorded in the ledger and in `source`.
    pub(super) async fn decide(
        source: &PartSource<'_>,
        group: FileGroup,
        ledger: &mut RecoveryLedger,
        match_by: MatchBy,
    ) -> Result<Self, SessionError> {
        let git_folder = group.root().clone();
        if source.has_newer_repository(&git_folder).await? {
            return Ok(Self {
                group,
                action: RepositoryAction::Superseded,
                needs_no_restore: true,
                version: ShortHash::default(),
            });
        }

        let members = significant_members(source, &group).await?;
        let version = version_of(source, &git_folder, &members);
        let are_all_members_at = |location| {
            members
                .iter()
                .all(|(key, entry)| ledger.get(member_ledger_key(source, version, key, entry)) == Some(location))
        };
        let was_restored_in_place = are_all_members_at(FileLocation::InPlace);
        let was_restored_aside = are_all_members_at(FileLocation::Aside);

        // The source remembers repositories only for one run, so repeat an earlier run's decision to put this one
        // aside.
        if ledger.get(version) == Some(FileLocation::Aside) {
            source.put_repository_aside(&git_folder);
        }
        // `is_always_put_aside` is now true for such a repository, and for one in a folder that always goes aside.
        let action = if source.is_always_put_aside(&git_folder) {
            RepositoryAction::Aside
        } else {
            let action = action_by_comparison(source, &group, match_by, was_restored_in_place).await?;
            if action == RepositoryAction::Aside {
                // Record the decision, so that the rest is put aside too even if the local repository is deleted
                // meanwhile.
                ledger.set(version, Some(FileLocation::Aside));
                source.put_repository_aside(&git_folder);
            }
            action
        };
        // Nothing is left to restore if all members are aside. If all are in place, that is enough unless the
        // repository must now be put aside.
        let needs_no_restore = was_restored_aside || (was_restored_in_place && action != RepositoryAction::Aside);
        Ok(Self { group, action, needs_no_restore, version })
    }

    /// Returns the key under which the ledger records a member.
    pub(super) fn ledger_key(&self, source: &PartSource<'_>, key: &[u8], entry: &Entry) -> ShortHash {
        member_ledger_key(source, self.version, key, entry)
    }
}

/// Chooses the action for a repository by comparing it with the local one at its own path.
async fn action_by_comparison(
    source: &PartSource<'_>,
    group: &FileGroup,
    match_by: MatchBy,
    was_restored_in_place: bool,
) -> Result<RepositoryAction, SessionError> {
    Ok(if !source.is_repository_changed(group, &source.target, match_by).await? {
        RepositoryAction::InPlace
    } else if was_restored_in_place {
        RepositoryAction::AlreadyRestored
    } else if source.aside.is_some() {
        RepositoryAction::Aside
    } else {
        // The target already lies in the separate folder, so there is nowhere else to go.
        RepositoryAction::InPlace
    })
}

/// Returns a hash of the key of a repository's `.git` folder, and of its significant `members`.
fn version_of(source: &PartSource<'_>, git_folder: &[u8], members: &[(Bytes, Entry)]) -> ShortHash {
    let mut version = short_hash(git_folder);
    for (key, entry) in members {
        version = short_hash(&[&version[..], &member_hash(source, key, entry)].concat());
    }
    version
}

/// Returns a member's ledger key. It depends on the repository's `version`, so that each version is restored in full.
fn member_ledger_key(source: &PartSource<'_>, version: ShortHash, key: &[u8], entry: &Entry) -> ShortHash {
    short_hash(&[&member_hash(source, key, entry)[..], &version].concat())
}

/// Returns a hash of a member's path and content.
fn member_hash(source: &PartSource<'_>, key: &[u8], entry: &Entry) -> ShortHash {
    short_hash(&[key, b"\0", &entry.content_id(source.reader.keys()).0[..]].concat())
}

async fn significant_members(source: &PartSource<'_>, group: &FileGroup) -> Result<Vec<(Bytes, Entry)>, SessionError> {
    let mut members = Vec::new();
    let mut scan = source.reader.scan_whole(group.root().clone());
    // Unreadable parts of the tree are ignored here, because `comparison` scans the same keys and reports them.
    while let Some((key, entry)) = UnreadableParts::default().next_entry(&mut scan).await? {
        let has_contents = matches!(entry.kind, EntryKind::File | EntryKind::Symlink);
        if has_contents && group.is_significant(&key, entry.size) && !source.skips(&key) {
            members.push((key, entry));
        }
    }
    Ok(members)
}

impl PartSource<'_> {
    /// Returns whether the local repository has a significant member that is not from any backup of this recovery.
    pub(super) async fn is_repository_changed(
        &self,
        group: &FileGroup,
        destination: &Destination,
        match_by: MatchBy,
    ) -> Result<bool, SessionError> {
        let local = LocalRepository::list(group, &destination.local_path(group.root()));
        for (key, local_path) in local.significant(group) {
            tokio::task::consume_budget().await;
            match self.is_from_backup(key, local_path, match_by).await {
                Ok(true) => {}
                Ok(false) => return Ok(true),
                // The cluster cannot provide this member. That is reported later, when the member itself is checked.
                Err(error) if is_loss(&error) => {}
                Err(error) => return Err(error),
            }
        }
        // Files that could not be listed may have changed.
        Ok(local.is_incomplete)
    }

    /// Returns whether a local file has nothing that the backups lack: it is the stored version, an earlier or partly
    /// written one that this recovery has restored, or no longer exists.
    async fn is_from_backup(&self, key: &Bytes, local_path: &Path, match_by: MatchBy) -> Result<bool, SessionError> {
        let Some(local) = LocalFile::at(local_path) else { return Ok(true) };
        let entry = self.reader.get(key).await?;
        if let Some(entry) = &entry {
            let matches_by_metadata = match_by == MatchBy::SizeAndTime && local.has_size_and_time_of(entry);
            if matches_by_metadata || local.has_content_of(&self.reader, entry).await? {
                return Ok(true);
            }
        }
        self.is_obsolete(key, entry.as_ref(), &local).await
    }
}
