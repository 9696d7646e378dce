//! Changes a vault: a writer uploads, and its commit makes everything visible at once.

mod commit;
mod copying;
mod dedup;
mod destination;
mod earlier;
pub(super) mod footing;
pub(super) mod group;
mod intake;
pub mod objects;
pub(super) mod outcome;
pub(super) mod quota;
pub(in crate::session) mod scheme_choice;
mod sealers;
pub(super) mod snapshots;
pub(super) mod splice;
pub(super) mod upload;
pub(super) mod weighing;
pub mod writer;
