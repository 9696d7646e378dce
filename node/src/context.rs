//! WRITE A HEADER.

pub(crate) mod stopwatch;
