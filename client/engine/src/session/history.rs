//! Turns the heads on the nodes into one state: which is newest, how certain that is, and how others merge into it.

pub mod ancestry;
pub mod lost_state;
pub mod merging;
pub mod state;

use super::Session;

/// Reads the vault's heads and merges them into states.
#[derive(Clone, Copy)]
pub struct History<'a> {
    pub(in crate::session) session: &'a Session,
}

impl Session {
    /// Reads the vault's heads and merges them into states.
    #[must_use]
    pub fn history(&self) -> History<'_> {
        History { session: self }
    }
}
