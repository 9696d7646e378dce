//! How much can be stored: the choice of the cluster's erasure scheme, and each member's share of the space.
//!
//! `planner` evaluates schemes, `shares` divides the space, and `cluster` combines both to decide on changes.

pub mod cluster;
mod old_copies;
pub mod planner;
pub mod shares;
