//! Repair and rebalance: [`survey`] finds out who holds what, [`plan`] decides what a stripe needs,
//! [`patience`] how long it may wait, and `rebuild` acts. [`inventory`] remembers what need not be asked again, [`audit`] makes
//! others prove what they say, and [`scores`] what that says of them.

pub mod absence;
pub mod audit;
pub(crate) mod challenge;
mod departure;
pub mod disproved;
pub mod excess;
pub(crate) mod holdings;
pub mod inventory;
mod newcomers;
pub mod patience;
pub mod plan;
pub mod queue;
pub mod reason;
pub(crate) mod rebuild;
mod refresh;
pub mod refusals;
pub mod scores;
pub mod survey;
pub mod tally;
mod telling;
