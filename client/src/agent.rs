//! The agent: one small resident process for each user, which schedules backups and serves the web UI.
//!
//! It opens no vault unless the web UI is in use. Each backup and each health check runs in a child process, which can
//! be stopped, returns its memory, and cannot crash the agent. The scheduling rules are in `potluck_engine::nightly`.

mod hung_shares;
pub(crate) mod supervisor;
mod worker;
