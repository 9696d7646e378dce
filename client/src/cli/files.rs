//! The commands on a vault's present files.

pub(crate) mod change;
pub(crate) mod get;
pub(crate) mod input;
pub(crate) mod list;
pub(crate) mod put;
pub(crate) mod restored;
pub(crate) mod target;
