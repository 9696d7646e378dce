//! The decisions of repair, separated from the tasks that carry them out. The time is an argument and nothing here uses
//! the network, so the simulator and the unit tests run the same rules as a node.
//!
//! The `ledger` holds repair's state, and ties the modules together:
//!
//! 1. A *pass* visits every local stripe, and puts those that may need work on the `agenda`.
//! 2. An *assessment* asks peers about a batch from the agenda. The answers for a stripe are its `census`.
//! 3. `plan` computes the stripe's condition and the shards to rebuild. A stripe that lacks shards is *short*.
//! 4. After a `grace` period the stripe enters the `queue`, and `moves` picks the sources and targets.
//!
//! `locations` caches the holders, and `refresh` picks healthy stripes to ask about anyway. `refusals` and
//! `failed_audits` remember what peers have refused or failed to prove, and `audit_schedule` times the audits. `links`,
//! `uplink` and `sharing` spread the work by bandwidth, and `excess` empties an overfull node. `counts`, `reason`,
//! `progress` and `speed` give the figures for the node's status.
//!
//! A stripe's *preference list* is the ring's order of nodes for it. The first `n` are its homes, and later ones serve
//! as *fallback* nodes. Its *leaders* are its reachable holders in that order; the first one is responsible for it.

pub mod agenda;
pub mod audit_schedule;
pub mod census;
pub mod context;
pub mod counts;
pub mod excess;
pub mod failed_audits;
pub mod grace;
pub mod ledger;
pub(crate) mod links;
pub mod locations;
pub mod moves;
pub mod plan;
pub(crate) mod progress;
pub mod queue;
pub mod reason;
pub(crate) mod refresh;
pub mod refusals;
pub(crate) mod sharing;
pub(crate) mod speed;
pub(crate) mod uplink;

#[cfg(test)]
mod tests;
