//! The data formats and the pure rules that Potluck's nodes and clients share.
//!
//! Everything here is a function of its arguments: nothing reads a clock, a disk or a socket. The crates `potluck-sys`
//! and `potluck-net` have the system calls and the transport. FORMAT.md defines every stored or signed byte.

pub mod capacity;
pub mod cert;
pub mod clocks;
pub mod coding;
pub mod encoding;
pub mod head;
pub mod human;
pub mod id;
pub mod invite;
pub mod key;
pub mod live_set;
pub mod member;
pub mod node_folder;
pub mod notification;
pub mod placement;
pub mod records;
pub mod replica;
mod signed;
pub mod stripe;
pub mod sync;
pub mod text;
pub mod time_units;
pub mod verdict;
pub mod wire;
