//! The one place that decides what is wrong with a member's files.
//!
//! `facts` gathers what this computer, the nodes and the vault know. [`Status::problems`], in `rules`, is a pure
//! function from those facts to a list of [`Problem`]s. The table in `policy` says what each kind of problem does to
//! the answer, and when it is told. `answer`, `page` and `telling` present the list, and judge nothing.

mod answer;
mod dismissals;
mod facts;
mod page;
mod policy;
mod problem;
mod rules;
mod summary;
mod telling;
#[cfg(test)]
mod tests;

pub use self::answer::Concern;
pub use self::dismissals::Dismissals;
pub use self::facts::{Backups, Computer, Guarded, LocalFacts, Reports, ScheduledBackup, Status, doubts};
pub use self::page::{FileRoom, PageStatus};
pub use self::policy::{Effect, Policy, ProblemKind};
pub use self::problem::Problem;
pub use self::telling::{Findings, Letter, Told};
pub use crate::message::Remedy;
