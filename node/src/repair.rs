//! Repair and rebalance. README.md in this module's folder tells how the parts work together.

// These decide. They are given the time, and use no network.
pub mod agenda;
pub mod budget;
pub mod census;
pub mod counts;
pub mod excess;
pub mod failed_audits;
pub mod grace;
pub mod ledger;
pub mod locations;
pub mod moves;
pub mod plan;
pub mod queue;
pub mod reason;
mod refresh;
pub mod refusals;
pub mod rota;
pub mod scores;
pub mod situation;

// These ask other nodes, and carry decisions out.
pub mod absence;
pub mod audit;
pub(crate) mod challenge;
mod departure;
mod notify;
pub(crate) mod poll;
pub(crate) mod rebuild;
pub mod survey;

#[cfg(test)]
mod tests;
