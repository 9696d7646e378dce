//! The engine under every front end of Potluck: the command line, the mount, and your program.
//!
//! A [`Session`] is one device at work on a vault. Open it from the folder that `potluck join` has made:
//!
//! ```no_run
#![doc = include_str!("../examples/first_backup.rs")]
//! ```
//!
//! | to | use |
//! |---|---|
//! | back up and restore | [`archive`] |
//! | forget, undelete, tag, prune, recode, find, dump, drill, or ask whether the data is safe | [`tasks`] |
//! | read single files | [`Session::state`], then [`Session::reader`] |
//! | change single files | [`Session::writer`], then [`Writer::commit`] |
//!
//! The engine needs Tokio's multi-threaded runtime. It never prints, prompts or handles signals. The crate `potluck`
//! has whole programs in its `examples`. The modules that this page leaves out are public for Potluck's own front
//! ends and tests, and for programs that were written against earlier versions.

#[doc(hidden)]
pub mod agent;
pub mod archive;
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod computers;
#[doc(hidden)]
pub mod copy;
#[doc(hidden)]
pub mod dates;
#[doc(hidden)]
pub mod disks;
#[doc(hidden)]
pub mod erase;
mod exit;
mod file_group;
#[doc(hidden)]
pub mod health;
#[doc(hidden)]
pub mod human;
mod known_paths;
mod loss_rule;
mod lru;
#[doc(hidden)]
pub mod message;
#[doc(hidden)]
pub mod nightly;
#[doc(hidden)]
pub mod os;
#[doc(hidden)]
pub mod recovery;
mod released;
pub mod session;
pub mod tasks;
#[doc(hidden)]
pub mod vault;
#[doc(hidden)]
pub mod volume;

#[doc(inline)]
pub use self::dates::Within;
pub use self::exit::ExitCode;
pub use self::session::{Environment, Home, ListedSnapshot, Reader, Session, SessionError, State, Writer};
#[doc(inline)]
pub use self::vault::{
    entry::{Entry, Kind},
    keyfile::Protection,
    snapshot::Snapshot,
};
