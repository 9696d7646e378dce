//! What people do with a vault, together with the rules that guard its data. A front end decides none of this.
//!
//! Options go in, and an outcome comes out. An outcome that is `Serialize` is what `--json` prints. Meanwhile an
//! [`Observer`] hears facts, for which it chooses the words. A task's own errors state facts too. The session's
//! errors, which it passes on, keep their released messages, and some of those name a command.

pub mod browse;
pub mod check;
pub mod delete;
pub mod deletions;
pub mod drill;
pub mod dump;
mod error;
pub mod find;
pub mod forget;
pub mod housekeeping;
pub mod json;
pub mod lookup;
pub mod moving;
mod observer;
pub mod pieces;
pub mod prune;
pub mod recode;
pub mod retag;
pub mod retention;
pub mod rollback;
pub mod selection;
pub mod storage;
pub mod tags;
pub mod theft;
pub mod undelete;

pub use self::error::TaskError;
pub(crate) use self::observer::NEWEST_STATE;
pub use self::observer::{Notice, Observer, PATIENCE, Unobserved, waiting};
