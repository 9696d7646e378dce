//! Reads one state of a vault: lookups, listings and file contents. Every byte is verified before it is returned.

pub(super) mod fetch;
pub mod file;
pub(super) mod holes;
pub(super) mod lists;
pub(super) mod read_ahead;
pub mod reader;
pub(super) mod traversal;
