//! WRITE A HEADER.

pub(crate) mod pause;
