//! The loops that ask other nodes, and carry repair's decisions out.

pub mod absence;
pub mod audit;
pub(crate) mod challenge;
mod departure;
mod notify;
pub(crate) mod poll;
pub(crate) mod rebuild;
pub mod survey;
