//! What Potluck sets up on this machine: a node with its service, a vault, and a nightly backup with its agent.
//!
//! `join` and `leave` hold the order of the steps and their guards. Nothing here asks or prints. A front end brings
//! the answers, and finds the words for each notice and the advice for each error.

pub(crate) mod agent;
mod error;
#[cfg(feature = "embedded")]
pub(crate) mod host;
pub(crate) mod job;
#[cfg(feature = "embedded")]
pub(crate) mod join;
#[cfg(feature = "embedded")]
pub(crate) mod leave;
pub(crate) mod line;
#[cfg(feature = "embedded")]
mod nightly;
#[cfg(feature = "embedded")]
pub(crate) mod node;
pub(crate) mod os;
#[cfg(feature = "embedded")]
mod retiring;
pub(crate) mod scheduled;
#[cfg(feature = "embedded")]
pub(crate) mod service;
mod waiting;

pub(crate) use self::error::{MachineError, Obstacle};
pub(crate) use self::os::power;
