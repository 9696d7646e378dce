//! The rules of the agent, which looks after a vault while nobody looks: when it works, and what it tells.
//!
//! `schedule` and `telling` are pure functions of the settings, the journals and the time. The program carries them
//! out, and [`crate::tasks::housekeeping`] decides what is deleted. Layout of the files: FORMAT.md, "The agent".

mod cause;
mod files;
mod findings;
mod journal;
mod schedule;
mod settings;
mod telling;
#[cfg(test)]
mod tests;

pub use self::cause::Cause;
pub use self::files::{AgentError, AgentFile};
pub use self::findings::{Finding, Findings};
pub use self::journal::{Journal, Outcome, Run};
pub use self::schedule::{Circumstances, Hold, Next};
pub use self::settings::{Hours, Settings, masked};
pub use self::telling::{Letter, Told};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
