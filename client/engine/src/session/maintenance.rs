//! Looks after a vault as a whole: checks, mends, prunes and recodes it, names its losses, and admits its devices.

pub mod checking;
pub mod erased;
pub mod last_backups;
pub mod losses;
pub mod mending;
pub mod pruning;
pub mod recoding;
pub mod repack;
pub mod undoing;

use super::Session;

/// Checks the vault, plans prunes and recodes, and undoes changes.
#[derive(Clone, Copy)]
pub struct Maintenance<'a> {
    pub(crate) session: &'a Session,
}

impl Session {
    /// Checks the vault, plans prunes and recodes, and undoes changes.
    #[must_use]
    pub fn maintenance(&self) -> Maintenance<'_> {
        Maintenance { session: self }
    }
}
