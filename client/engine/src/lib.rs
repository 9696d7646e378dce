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
//! | back up and restore | [`archive::back_up`] and [`archive::restore()`]; [`archive`] has the options |
//! | forget, undelete, tag, prune, recode, find, dump, drill, or ask whether the data is safe | [`tasks`] |
//! | read single files | [`Session::state`], then [`Session::reader`] |
//! | change single files | [`Session::writer`], then [`Writer::commit`] |
//!
//! The engine needs Tokio's multi-threaded runtime. It never prints, prompts or handles signals. The crate `potluck`
//! has whole programs in its `examples`. The other modules are public for Potluck's own front ends and tests,
//! and may change in any release.

pub mod archive;
pub mod cluster;
pub mod computers;
pub mod copy;
pub mod dates;
pub mod disks;
pub mod erase;
mod exit;
mod file_group;
pub mod health;
pub mod human;
mod known_paths;
pub mod local;
mod loss_rule;
mod lru;
pub mod message;
pub mod nightly;
pub mod os;
pub mod recovery;
pub mod session;
pub mod tasks;
pub mod vault;
pub mod volume;

#[doc(inline)]
pub use self::dates::CalendarDuration;
pub use self::exit::ExitCode;
pub use self::session::{Environment, ListedSnapshot, Reader, Session, SessionError, State, Writer};
#[doc(inline)]
pub use self::vault::{
    entry::{Entry, EntryKind},
    keyfile::Protection,
    snapshot::Snapshot,
};
pub use crate::local::home::Home;
