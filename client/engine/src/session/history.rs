//! Turns the heads on the nodes into one state: which is newest, how certain that is, and how others merge into it.

pub(super) mod ancestry;
pub(super) mod merging;
pub(super) mod past;
pub mod state;
