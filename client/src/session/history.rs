//! Turns the heads on the nodes into one state: which is the newest, how certain that is, and how concurrent ones merge.

pub(super) mod ancestry;
pub(super) mod merging;
pub mod state;
