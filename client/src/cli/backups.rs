//! The commands on snapshots: making them, finding files in them, getting those back, and forgetting them.

pub(crate) mod backup;
pub(crate) mod drill;
pub(crate) mod dump;
pub(crate) mod find;
pub(crate) mod gifts;
pub(crate) mod restore;
pub(crate) mod selection;
pub(crate) mod snapshots;
pub(crate) mod typed;
pub(crate) mod undelete;
