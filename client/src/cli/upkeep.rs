//! The commands that look after a whole vault: prune, check and recode.

pub(crate) mod check;
pub(crate) mod copy;
pub(crate) mod prune;
pub(crate) mod recode;
