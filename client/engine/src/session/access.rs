//! Access control for a vault: its devices, its recovery sheet, and the vault policy that its recovery phrase signs.

pub mod devices;
pub mod phrase_check;
pub mod sheet;
pub mod vault_policy;
