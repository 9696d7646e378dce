//! Decides what is wrong with a member's backups. `potluck status`, the web UI and the agent's notifications all use
//! it.
//!
//! `facts` gathers what this computer, the nodes and the vault report into a `HealthStatus`.
//! [`HealthStatus::problems`], in `rules`, is a pure function from those facts to a list of [`Problem`]s. The table in
//! `policy` defines how each kind of problem affects the *answer* to "is the data safe?", and when it triggers a
//! notification. `answer`, `web_ui` and `notifications` only present that list.

mod answer;
mod dismissals;
mod facts;
mod findings;
mod notifications;
mod policy;
mod problem;
mod rules;
mod summary;
#[cfg(test)]
mod tests;
mod web_ui;

pub use self::answer::Concern;
pub use self::dismissals::Dismissals;
pub use self::facts::{
    ComputerBackups, HealthStatus, LatestBackups, LocalFacts, NodeReports, ScheduledBackup, TheftProtection,
    staleness_warnings,
};
pub use self::findings::HealthFindings;
pub use self::notifications::{NotificationState, PendingNotification};
pub use self::policy::{Effect, Policy, ProblemKind};
pub use self::problem::Problem;
pub use self::web_ui::{SpaceUsage, WebUiStatus};
pub use crate::message::Remedy;
