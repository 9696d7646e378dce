//! Repair's decisions. They are given the time, and use no network, so the simulation runs them too.

pub mod agenda;
pub mod audit_schedule;
pub mod budget;
pub mod census;
pub mod counts;
pub mod excess;
pub mod failed_audits;
pub mod grace;
pub mod ledger;
pub(crate) mod lines;
pub mod locations;
pub mod moves;
pub mod plan;
pub(crate) mod progress;
pub mod queue;
pub mod reason;
pub(crate) mod refresh;
pub mod refusals;
pub mod scores;
pub(crate) mod sharing;
pub(crate) mod shift;
pub mod situation;
pub(crate) mod speed;

#[cfg(test)]
mod tests;
