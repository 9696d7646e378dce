//! What a node knows of each vault besides its shards. It can read none of a vault's contents.

pub mod endings;
pub mod heads;
pub(crate) mod history;
pub mod parcels;
pub(crate) mod promises;
pub mod quota;
pub(crate) mod shares;
pub mod sweeps;
