//! The commands on a vault's *live files*: the tree that `put`, a mount or the gateway changes in place, as opposed to
//! the snapshots that backups make.

pub(crate) mod change;
pub(crate) mod get;
pub(crate) mod input;
pub(crate) mod list;
pub(crate) mod put;
pub(crate) mod restored;
pub(crate) mod target;
