//! Looks after a vault as a whole: checks, mends, prunes and recodes it, names its losses, and admits its devices.

pub(super) mod checking;
pub(super) mod copies;
pub(super) mod devices;
pub(in crate::session) mod ending;
mod erased;
mod footprints;
mod last_backups;
pub(super) mod losses;
pub(super) mod lost_state;
pub(super) mod mending;
mod needs;
pub(super) mod pruning;
pub(super) mod recoding;
pub(super) mod repack;
pub(super) mod undoing;
pub(super) mod vault_policy;
