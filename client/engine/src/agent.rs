//! The rules of the agent, which looks after a vault while nobody looks: when it works, and what it tells.
//!
//! `schedule` and `telling` are pure functions of the settings, the journals and the time. The program carries them
//! out, and [`crate::tasks::housekeeping`] decides what is deleted. Layout of the files: FORMAT.md, "The agent".

mod findings;
mod telling;
#[cfg(test)]
mod tests;

pub use self::findings::{Finding, Findings};
pub use self::telling::{Letter, Told};
pub use crate::nightly::{
    AgentError, AgentFile, Cause, Circumstances, Hold, Hours, Journal, Next, Outcome, Run, Settings, masked,
};
use crate::nightly::{DAY_MS, HOUR_MS, MINUTE_MS};
