//! The fuzz targets as plain functions: every parser of outside input, and the erasure code.
//!
//! A target panics when an invariant fails. `tests/fuzz/run` searches for such inputs, guided by coverage. This crate's
//! tests replay the files in `seeds/`, so that no target rots between runs.

pub mod codec;
pub mod inventory;
pub mod router;
pub mod signed;
pub mod store;
pub mod typed;
pub mod vault;
pub mod wire;

/// A function that takes any bytes.
pub type Target = fn(&[u8]);

/// The targets by name. A target's binary and seed folder have the same name.
pub const TARGETS: [(&str, Target); 9] = [
    ("signed", signed::run),
    ("wire", wire::run),
    ("vault", vault::run),
    ("store", store::run),
    ("codec", codec::run),
    ("typed", typed::run),
    ("router", router::run),
    ("inventory", inventory::run),
    ("gateway", potluck_gateway::parse_all),
];

#[cfg(test)]
mod tests;
