//! Looks after a vault as a whole: checks, mends, prunes and recodes it, names its losses, and admits its devices.

pub mod checking;
pub mod copies;
pub mod devices;
pub mod ending;
pub mod erased;
pub mod footprints;
pub mod last_backups;
pub mod losses;
pub mod lost_state;
pub mod mending;
pub mod needs;
pub mod pruning;
pub mod recoding;
pub mod repack;
pub mod undoing;
pub mod vault_policy;

use super::Session;

/// Checks the vault, plans prunes and recodes, and undoes changes.
#[derive(Clone, Copy)]
pub struct Maintenance<'a> {
    pub(in crate::session) session: &'a Session,
}

impl Session {
    /// Checks the vault, plans prunes and recodes, and undoes changes.
    #[must_use]
    pub fn maintenance(&self) -> Maintenance<'_> {
        Maintenance { session: self }
    }
}
