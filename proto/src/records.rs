//! The signed records that travel in the member table, besides certificates and the member records themselves.
//!
//! Each module has one record's layout and signature. The module `member` merges and interprets them.

pub mod admin_record;
pub mod advertisement;
pub mod loss_vote;
pub mod vault_ending;
pub mod vault_policy;
