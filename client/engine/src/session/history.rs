//! Turns the heads on the replicas into one *state* of the vault: its files and snapshots at one moment.
//!
//! `state` reads the heads and detects rollbacks, `merging` merges concurrent ones, `ancestry` finds the base for such
//! a merge, and `lost_state` recovers from a head whose commit is lost.

pub mod ancestry;
pub mod lost_state;
mod merge_store;
pub mod merging;
pub(super) mod quorum;
pub mod state;

use super::Session;

/// Reads the vault's heads and merges them into states.
#[derive(Clone, Copy)]
pub struct VaultHistory<'a> {
    pub(in crate::session) session: &'a Session,
}

impl Session {
    /// Returns the handle for reading the vault's heads and states.
    #[must_use]
    pub fn history(&self) -> VaultHistory<'_> {
        VaultHistory { session: self }
    }
}
