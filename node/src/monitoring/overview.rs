//! The latest overview of the whole cluster.
//!
//! Members are asked only when somebody looks, so an idle cluster sends nothing for this. `gather` asks them, and
//! `json` and `gauges` show the result.

pub mod gather;
mod gauges;
mod json;
