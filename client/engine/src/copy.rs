//! Reads and writes a *copy*: a vault's encrypted stripes and heads in an ordinary folder, usually on an external disk.
//!
//! A session can also read from the data directories of stopped nodes. Both are extra sources of stripes, not cluster
//! members. This module has no keys and uses no network: `session` fills a copy and decrypts what is read from it.
//! FORMAT.md, "Copy", describes the layout.

mod error;
mod folder;
mod sources;
mod state;

pub use self::error::CopyError;
pub use self::folder::CopyFolder;
pub(crate) use self::folder::{STRIPES_FOLDER, is_copy};
pub(crate) use self::sources::BlockTrust;
pub use self::sources::FolderSources;
pub use self::state::CopyState;
pub(crate) use self::state::vault_entries;

#[cfg(test)]
mod tests;
