//! A vault in a folder, and the folders of stopped nodes. Each is one more source of stripes, and never a member.
//!
//! Nothing here has a key or asks a node. [`Session::update_copy`](crate::Session::update_copy) fills a copy, and
//! [`Session::read_from`](crate::Session::read_from) reads from one. Layout: FORMAT.md, "Copy".

mod error;
mod folder;
mod sources;
mod state;

pub use self::error::CopyError;
pub use self::folder::CopyFolder;
pub(crate) use self::folder::{BLOCKS, is_copy};
pub use self::sources::Sources;
pub(crate) use self::sources::Trust;
pub use self::state::Saved;
pub(crate) use self::state::of_vault;

#[cfg(test)]
mod tests;
