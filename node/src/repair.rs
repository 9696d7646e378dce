//! The loops that ask other nodes, and carry out what [`crate::policy`] decides: repair, rebalance and audits.
//!
//! README.md in this module's folder tells how the parts work together.

pub mod audit;
pub(crate) mod challenge;
pub(crate) mod damaged;
mod departure;
mod notify;
pub(crate) mod poll;
pub(crate) mod rebuild;
mod retrial;
pub mod survey;
pub(crate) mod uploads;
