//! The copy of the cluster's member table in a vault's folder. A command starts from it to find the nodes.
//!
//! The *nightly device*, which runs the scheduled backups, has a copy of its own. That is often newer than the copy of
//! the main device, which may not have been used for years.

use std::fs::{self, File};
use std::time::{Duration, SystemTime};

use potluck_proto::member::MemberTable;
use potluck_proto::wire;
use prost::Message;

use super::{DEFAULT_VAULT, HomeError, MEMBERS, VaultFolder, io_at};

impl VaultFolder {
    /// Returns the cached member table merged with the nightly device's, without verifying the records.
    /// Damaged tables are skipped.
    pub(crate) fn unverified_members(&self) -> Result<wire::Table, HomeError> {
        let nightly_table = self.nightly_home().vault(DEFAULT_VAULT)?.encoded_members();
        let mut all = wire::Table::default();
        for bytes in self.encoded_members()?.into_iter().chain(nightly_table.ok().flatten()) {
            // Decode into a copy, so that a damaged table leaves nothing behind.
            let mut merged = all.clone();
            if merged.merge(&bytes[..]).is_ok() {
                all = merged;
            }
        }
        Ok(all)
    }

    /// Returns the cached member table, verified.
    pub fn known_members(&self) -> Result<MemberTable, HomeError> {
        let mut table = MemberTable::new(self.settings()?.cluster);
        table.merge(&self.unverified_members()?);
        Ok(table)
    }

    /// Adds the valid records of a table to the cached one.
    pub fn add_members(&self, more: &wire::Table) -> Result<(), HomeError> {
        let mut table = self.known_members()?;
        table.merge(more);
        self.replace(MEMBERS, &table.to_wire().encode_to_vec())
    }

    /// Returns the cached member table, still encoded, or `None` if there is none.
    pub(crate) fn encoded_members(&self) -> Result<Option<Vec<u8>>, HomeError> {
        self.read(MEMBERS)
    }

    /// Saves an encoded table. The file's modification time records when the table was last confirmed.
    pub(crate) fn set_encoded_members(&self, bytes: &[u8]) -> Result<(), HomeError> {
        // Every command saves the table, but it seldom changes. Skip the sync if it is the same.
        if matches!(self.encoded_members(), Ok(Some(saved)) if saved == bytes) {
            let path = self.path.join(MEMBERS);
            let saved = File::options().append(true).open(&path);
            return saved.and_then(|file| file.set_modified(SystemTime::now())).map_err(io_at(&path));
        }
        self.replace(MEMBERS, bytes)
    }

    /// Returns whether the cached member table was confirmed within `age`.
    pub(crate) fn has_members_newer_than(&self, age: Duration) -> bool {
        let saved = fs::metadata(self.path.join(MEMBERS)).and_then(|saved| saved.modified());
        saved.is_ok_and(|at| at.elapsed().is_ok_and(|since| since < age))
    }
}
