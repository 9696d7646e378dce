//! The data formats and the pure rules that Potluck's nodes and clients share.
//!
//! Everything here is a function of its arguments: nothing reads a clock, a disk or a socket. The crates `potluck-sys`
//! and `potluck-net` have the system calls and the transport. FORMAT.md defines every stored or signed byte.

pub mod admin_record;
pub mod advertisement;
pub mod assignment;
pub mod blocks;
pub mod capacity;
pub mod cert;
pub mod clocks;
pub mod club;
pub mod codec;
pub mod coding;
pub mod delegation;
pub mod encoding;
pub mod ending;
pub mod head;
pub mod human;
pub mod id;
pub mod invite;
pub mod key;
pub mod live_set;
pub mod member;
pub mod name;
pub mod node_folder;
pub mod notice;
pub mod peer;
pub mod placement;
pub mod planner;
pub mod proof;
pub mod quorum;
pub mod records;
pub mod replica;
pub mod ring;
pub mod schedule;
pub mod scheme;
pub mod shares;
pub mod short;
mod signed;
pub mod stripe;
pub mod sync;
pub mod text;
pub mod time_units;
pub mod vault_policy;
pub mod verdict;
pub mod vote;
pub mod wire;

#[cfg(test)]
mod format_tests;
