//! Remembers which *versions* (content hashes) a mount's commits have sent for each *key* (path), until the outcome of
//! each commit is recorded in the *staging*, the mount's journal of uncommitted changes.
//!
//! After a crash or a timeout, the vault may or may not have those versions. If it has them, the next attempt must not
//! mistake them for another device's work and make conflict copies. The list is kept in the file `sent`.
//!
//! The list also names this mount's *unpublished uploads*: records in the vault that keep the data of a file that is
//! still being written, without showing it to other devices. `FrozenChanges` is the copy of the changes that one commit
//! uploads, and a *position* is an offset in the journal.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;

use super::format::SentVersions;
use super::{ContentVersion, FrozenChanges, SENT, StagedChange, Staging, format};
use crate::local::home::is_full;

/// The prefix of an unpublished upload's key in [`SentVersions`]. No file's key begins with it.
const UNPUBLISHED_PREFIX: &[u8] = b"\0";

/// Returns the key in [`SentVersions`] of an unpublished upload. It stays there until a commit has removed the upload.
pub(in crate::volume) fn unpublished_key(record: &[u8]) -> Bytes {
    [UNPUBLISHED_PREFIX, record].concat().into()
}

/// Returns the position up to which the commit that sent this version went, if any has sent it.
fn position_of(sent: &SentVersions, key: &[u8], version: ContentVersion) -> Option<u64> {
    sent.get(key)?.iter().find(|(other, _)| *other == version).map(|(_, position)| *position)
}

impl FrozenChanges {
    /// Whether an earlier commit attempt has sent this version for `key`.
    pub(in crate::volume) fn has_sent(&self, key: &Bytes, version: ContentVersion) -> bool {
        position_of(&self.sent, key, version).is_some()
    }

    /// Whether an earlier attempt has sent this version, and `change` has not been modified since.
    pub(in crate::volume) fn has_sent_all(&self, key: &Bytes, change: &StagedChange, version: ContentVersion) -> bool {
        position_of(&self.sent, key, version).is_some_and(|frozen| change.frame_position < frozen)
    }

    /// Returns the keys of the unpublished uploads that this staging has made, each with its version.
    pub(in crate::volume) fn unpublished(&self) -> impl Iterator<Item = (Bytes, ContentVersion)> {
        let records = self.sent.iter().take_while(|(key, _)| key.starts_with(UNPUBLISHED_PREFIX));
        records.filter_map(|(key, versions)| Some((key.slice(UNPUBLISHED_PREFIX.len()..), versions.first()?.0)))
    }
}

impl Staging {
    /// Whether a commit whose outcome is not recorded yet has sent this version for `key`.
    pub(in crate::volume) fn has_sent(&self, key: &Bytes, version: ContentVersion) -> bool {
        position_of(&self.sent, key, version).is_some()
    }

    /// Returns a job that records the versions that are about to be committed.
    ///
    /// A full disk does not stop the commit. A crash right after it may then make needless conflict copies.
    pub(in crate::volume) fn record_sent(
        &mut self,
        frozen: &FrozenChanges,
        versions: Vec<(Bytes, ContentVersion)>,
    ) -> impl FnOnce() -> io::Result<()> + use<> {
        self.sent.clone_from(&frozen.sent);
        for (key, version) in versions {
            if !self.has_sent(&key, version) {
                self.sent.entry(key).or_default().push((version, frozen.position));
            }
        }
        let bytes = format::encode_sent(frozen.position, &self.sent);
        self.rekey_sent(frozen.position);
        let disk = self.journal.disk.clone();
        move || disk.replace(SENT, &bytes).or_else(|error| if is_full(&error) { Ok(()) } else { Err(error) })
    }

    /// Updates the keys, which were valid at `position`, for the folder moves since then.
    pub(super) fn rekey_sent(&mut self, position: u64) {
        let mut sent = std::mem::take(&mut self.sent);
        for folder_move in self.moves_since(position) {
            folder_move.rekey(&mut sent);
        }
        self.sent = sent;
    }

    /// Called after a commit. Forgets all versions except those of the `held` keys, which the commit has left out, and
    /// the `unpublished` uploads that the vault still has.
    pub(super) fn settle_sent(&mut self, held: &BTreeSet<Bytes>, unpublished: &BTreeSet<Bytes>) {
        self.sent.retain(|key, _| match key.strip_prefix(UNPUBLISHED_PREFIX) {
            Some(record) => unpublished.contains(record),
            None => held.contains(key),
        });
    }
}
