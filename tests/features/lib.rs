//! No code. This crate's manifest gives the tests of a single crate the same features as those of the whole workspace.
