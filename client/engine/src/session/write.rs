//! Changes a vault: a writer uploads, and its commit makes everything visible at once.

pub(super) mod chunks;
mod commit;
pub(super) mod copying;
mod dedup;
mod destination;
mod earlier;
pub(super) mod footing;
pub(super) mod group;
mod intake;
pub mod objects;
pub(super) mod outcome;
pub(super) mod quota;
mod recording;
mod reuse;
pub(in crate::session) mod scheme_choice;
mod sealers;
pub(super) mod snapshots;
pub(super) mod splice;
pub(super) mod unfinished;
pub(super) mod unpublished;
pub(super) mod upload;
pub(super) mod weighing;
pub mod writer;
