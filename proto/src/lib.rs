//! What Potluck's nodes and clients share.
//!
//! Everything here is pure: a function of its arguments, without a clock, a disk or a socket. The crates `potluck-sys`
//! and `potluck-net` have the system calls and the transport.

pub mod assignment;
pub mod blocks;
pub mod cert;
pub mod charter;
pub mod clocks;
pub mod club;
pub mod codec;
pub mod decree;
pub mod encoding;
pub mod ending;
pub mod head;
pub mod human;
pub mod id;
pub mod invite;
pub mod key;
pub mod mandate;
pub mod member;
pub mod name;
pub mod node_folder;
pub mod notice;
pub mod peer;
pub mod planner;
pub mod proof;
pub mod quorum;
pub mod replica;
pub mod ring;
pub mod schedule;
pub mod scheme;
pub mod shares;
pub mod short;
mod signed;
pub mod stripe;
pub mod sweep;
pub mod sync;
pub mod text;
pub mod verdict;
pub mod vote;
pub mod whereabouts;
pub mod wire;

#[cfg(test)]
mod format_tests;
