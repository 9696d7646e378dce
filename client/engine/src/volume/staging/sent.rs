//! Remembers what a mount's commits have sent, until the outcome of each commit is recorded in the *staging*, the
//! mount's journal of uncommitted changes.
//!
//! After a crash or a timeout, the vault may or may not have a commit. If it has, the next attempt must not mistake it
//! for another device's work and make conflict copies. So the file `sent` maps each *key* (path) to the *versions*
//! (content hashes) that were sent for it, as in `"a.txt" -> [(version 1, 100), (version 2, 250)]`. The number is the
//! *position* (offset in the journal) at which that commit took its copy of the changes, the `FrozenChanges`.
//!
//! The same map lists this mount's *unpublished uploads*: hidden records in the vault that keep a prune from deleting
//! the data of files which are still being written. They share the map because they too must be on disk before the
//! commit is sent, and a later commit must know them in order to remove them.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;

use super::format::{SentVersion, SentVersions};
use super::{ContentVersion, FrozenChanges, SENT_FILE, StagedChange, Staging, format};
use crate::local::home::is_full;

/// The prefix of an unpublished upload's key in [`SentVersions`]. No file's key begins with it.
const UNPUBLISHED_PREFIX: &[u8] = b"\0";

/// Returns the key under which [`SentVersions`] lists an unpublished upload, given its record's key in the vault. It
/// stays listed until a commit has removed the upload.
pub(in crate::volume) fn unpublished_key(record_key: &[u8]) -> Bytes {
    [UNPUBLISHED_PREFIX, record_key].concat().into()
}

/// If a commit has sent this version for `key`, returns the position at which it copied the changes.
fn commit_position_of(sent: &SentVersions, key: &[u8], version: ContentVersion) -> Option<u64> {
    let sent_version = sent.get(key)?.iter().find(|sent_version| sent_version.version == version)?;
    Some(sent_version.commit_position)
}

impl FrozenChanges {
    /// Whether an earlier commit attempt has sent this version for `key`.
    pub(in crate::volume) fn has_sent(&self, key: &Bytes, version: ContentVersion) -> bool {
        commit_position_of(&self.sent_versions, key, version).is_some()
    }

    /// Whether an earlier attempt has sent this version, and `change` has not been modified since that attempt began.
    pub(in crate::volume) fn has_sent_latest(
        &self,
        key: &Bytes,
        change: &StagedChange,
        version: ContentVersion,
    ) -> bool {
        let last_modified_position = change.frame_position;
        commit_position_of(&self.sent_versions, key, version)
            .is_some_and(|commit_position| last_modified_position < commit_position)
    }

    /// Returns the keys of the unpublished uploads that this staging has made, each with its version.
    pub(in crate::volume) fn unpublished_uploads(&self) -> impl Iterator<Item = (Bytes, ContentVersion)> {
        let records = self.sent_versions.iter().take_while(|(key, _)| key.starts_with(UNPUBLISHED_PREFIX));
        records.filter_map(|(key, versions)| {
            let record_key = key.slice(UNPUBLISHED_PREFIX.len()..);
            Some((record_key, versions.first()?.version))
        })
    }
}

impl Staging {
    /// Whether a commit whose outcome is not recorded yet has sent this version for `key`.
    pub(in crate::volume) fn has_sent(&self, key: &Bytes, version: ContentVersion) -> bool {
        commit_position_of(&self.sent_versions, key, version).is_some()
    }

    /// Adds the `versions` that the commit of `frozen` is about to send. Returns a job that saves the map to the disk.
    ///
    /// A full disk does not stop the commit. A crash right after it may then make needless conflict copies.
    pub(in crate::volume) fn record_sent(
        &mut self,
        frozen: &FrozenChanges,
        versions: Vec<(Bytes, ContentVersion)>,
    ) -> impl FnOnce() -> io::Result<()> + use<> {
        // A program may have renamed a folder since the commit began. `versions` has the paths from before that, so add
        // them to the copy of the map from that time.
        self.sent_versions.clone_from(&frozen.sent_versions);
        for (key, version) in versions {
            if !self.has_sent(&key, version) {
                self.sent_versions
                    .entry(key)
                    .or_default()
                    .push(SentVersion { version, commit_position: frozen.position });
            }
        }
        // Save those old paths along with their position, and only then apply the later renames to the map in memory. A
        // recovery applies the same renames to what it reads from the file.
        let bytes = format::encode_sent(frozen.position, &self.sent_versions);
        self.apply_moves_to_sent_since(frozen.position);
        let disk = self.journal.disk.clone();
        move || match disk.replace(SENT_FILE, &bytes) {
            Err(error) if is_full(&error) => Ok(()),
            result => result,
        }
    }

    /// Updates the paths, which were valid at `position`, for the folder renames since then.
    pub(super) fn apply_moves_to_sent_since(&mut self, position: u64) {
        let mut sent = std::mem::take(&mut self.sent_versions);
        for folder_move in self.moves_since(position) {
            folder_move.rekey(&mut sent);
        }
        self.sent_versions = sent;
    }

    /// Called after a commit. Forgets all versions, except those of the changes that the commit has left out (for
    /// example because their upload has failed), and of the unpublished uploads that the vault still has.
    pub(super) fn forget_sent_after_commit(
        &mut self,
        left_out_keys: &BTreeSet<Bytes>,
        remaining_record_keys: &BTreeSet<Bytes>,
    ) {
        self.sent_versions.retain(|key, _| match key.strip_prefix(UNPUBLISHED_PREFIX) {
            Some(record_key) => remaining_record_keys.contains(record_key),
            None => left_out_keys.contains(key),
        });
    }
}
