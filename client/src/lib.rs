//! The Potluck client: how it reaches its cluster, what a vault is made of, and the ways to use one.

pub mod archive;
pub mod cli;
pub mod cluster;
pub mod dates;
mod human;
mod lru;
pub mod mount;
mod mount_table;
pub mod session;
pub mod simulated;
pub mod vault;
