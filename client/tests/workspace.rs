//! No test, but a note at the end of a bare `cargo test`, which would otherwise pass for the whole suite.
//!
//! This crate is the only default member. With the others, `cargo run` would also turn on their test features.

fn main() {
    eprintln!("note: without --workspace, cargo tests only the crate potluck. Try cargo test --workspace.");
}
