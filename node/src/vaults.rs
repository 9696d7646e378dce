//! What a node knows of each vault besides its shards. It can read none of a vault's contents.

pub mod endings;
pub mod heads;
pub(crate) mod history;
pub mod key_bundles;
pub mod live_sets;
pub(crate) mod promises;
pub mod quota;
pub(crate) mod shares;
