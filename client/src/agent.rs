//! The agent: one small process for each user, which starts the backups and serves the member's page.
//!
//! It opens no vault while nobody has the page open. Each backup and each look at the cluster is a process of its own,
//! so that it can be stopped, gives its memory back, and takes nothing with it if it crashes. The rules are in
//! [`potluck_engine::nightly`].

mod hung_shares;
pub(crate) mod resident;
mod worker;
