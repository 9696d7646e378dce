//! What fuzzing feeds with bytes, as plain functions: all that Potluck parses from outside, and its erasure code.
//!
//! Each panics where something does not hold. `tests/fuzz/run` looks for such bytes, guided by coverage; the tests of this
//! crate feed each function the small files in `seeds/`, so that none of them rots between two such runs.

pub mod codec;
pub mod router;
pub mod signed;
pub mod store;
pub mod typed;
pub mod vault;
pub mod wire;

/// A function that takes any bytes.
pub type Target = fn(&[u8]);

/// Each target by its name, which its program and its folder of seeds have too.
pub const TARGETS: [(&str, Target); 7] = [
    ("signed", signed::run),
    ("wire", wire::run),
    ("vault", vault::run),
    ("store", store::run),
    ("codec", codec::run),
    ("typed", typed::run),
    ("router", router::run),
];

#[cfg(test)]
mod tests;
