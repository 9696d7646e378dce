//! The operations that a user runs on a vault (forget, prune, find, undelete and so on), with their safety checks.
//!
//! The command line, the web UI and the agent all call these tasks, so no front end has safety rules of its own. A
//! task takes options and returns an outcome; an outcome that is `Serialize` is what `--json` prints. While it runs,
//! it reports events to an [`Observer`], which chooses the wording. A task's errors state facts and leave the advice
//! to the front end, except for some `SessionError`s, whose messages name a command.

pub mod auto_maintenance;
pub mod browse;
pub mod check;
pub mod delete;
pub mod deletions;
pub mod drill;
pub mod dump;
mod error;
pub mod find;
pub mod forget;
pub mod json;
pub mod lookup;
pub mod move_vault;
mod observer;
pub mod prune;
pub mod recode;
pub mod retag;
pub mod retention;
pub mod rollback;
pub mod selection;
pub mod shards;
pub mod storage;
pub mod tags;
pub mod theft;
pub mod undelete;

pub use self::error::TaskError;
pub(crate) use self::observer::NEWEST_STATE;
pub use self::observer::{Notice, Observer, SLOW_WAIT_THRESHOLD, Unobserved, waiting};
