//! Access control for a vault: its devices, its recovery sheet (the printed recovery phrase, with some node addresses),
//! and the vault policy that the phrase signs.

pub mod devices;
pub mod phrase_check;
pub mod sheet;
pub mod vault_policy;
