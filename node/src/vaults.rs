//! What a node knows of each vault besides its shards. It can read none of a vault's contents.

pub mod endings;
pub(crate) mod head_reads;
pub mod heads;
pub(crate) mod history;
pub mod key_bundles;
pub(crate) mod last_backups;
pub mod live_sets;
pub(crate) mod promises;
pub mod quota;
pub(crate) mod scheme_vote;
pub(crate) mod shares;
