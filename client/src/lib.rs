//! The Potluck client: how it reaches its cluster, what a vault is made of, and the ways to use one.

pub mod archive;
pub mod cli;
pub mod cluster;
pub mod dates;
pub mod exit;
mod human;
mod lru;
pub mod mount;
pub mod os;
pub mod session;
pub mod tasks;
pub mod vault;
pub mod volume;
