//! Repair and rebalance. README.md in this module's folder tells how the parts work together.

pub mod act;
pub mod decide;

#[doc(hidden)]
pub use crate::released::repair::*;

#[cfg(test)]
mod tests;
