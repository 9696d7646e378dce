//! Changes a vault: a writer uploads, and its commit makes everything visible at once.

pub mod chunks;
pub mod commit;
pub mod copying;
pub mod dedup;
pub mod destination;
pub mod earlier;
pub mod footing;
pub mod intake;
pub mod objects;
pub mod outcome;
pub mod recording;
pub mod reuse;
pub mod scheme_choice;
pub mod sealers;
pub mod snapshots;
pub mod splice;
pub mod unfinished;
pub mod unpublished;
pub mod upload;
pub mod weighing;
pub mod writer;
