//! The commands on snapshots, one in each module: making them, searching them, restoring from them and forgetting them.
//!
//! `drill` is a restore test, and `dump` writes a file or an archive to a pipe. `gaps` lists what a backup lacks, and
//! `gifts` shares stored files with another member. `pattern_files` and `selection` have flags that commands share.

pub(crate) mod backup;
pub(crate) mod drill;
pub(crate) mod dump;
pub(crate) mod find;
pub(crate) mod gaps;
pub(crate) mod gifts;
pub(crate) mod pattern_files;
pub(crate) mod restore;
pub(crate) mod selection;
pub(crate) mod snapshots;
pub(crate) mod undelete;
