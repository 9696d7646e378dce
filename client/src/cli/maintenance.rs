//! The maintenance commands, which work on a whole vault: `check`, `copy`, `prune`, `stats` and `vault recode`.

pub(crate) mod check;
pub(crate) mod copy;
pub(crate) mod prune;
pub(crate) mod recode;
