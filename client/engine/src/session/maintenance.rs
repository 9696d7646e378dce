//! Jobs that work on a whole vault: check, repair after a loss, prune, recode (rewrite old data with the current
//! scheme) and undo.
//!
//! The `Maintenance` handle has the operations that read a state or plan a job. Most operations that change the vault
//! are functions that take a `Writer`. Their callers are the commands in `tasks`.

pub mod checking;
pub mod erased;
pub mod last_backups;
pub mod losses;
pub mod pruning;
pub mod recoding;
pub mod repack;
pub mod tree_repair;
pub mod undoing;

use super::Session;

/// A handle for checking the vault, planning prunes and recodes, and undoing changes.
#[derive(Clone, Copy)]
pub struct Maintenance<'a> {
    pub(crate) session: &'a Session,
}

impl Session {
    /// Returns the handle for checks, prunes, recodes and undos.
    #[must_use]
    pub fn maintenance(&self) -> Maintenance<'_> {
        Maintenance { session: self }
    }
}
