//! The guards of an HTTP server, for the node's page and for front ends of the client. It has no routes of its own.
//!
//! Serve with a [`Bounded`] listener, and with [`Line`] as axum's connection info. Then ask [`Access::admit`] before
//! each answer that is not for everybody.

mod access;
mod files;
mod listener;
pub mod look;
mod stream;

pub use self::access::{Access, Caller, Refusal};
pub use self::files::{FileError, tls_from};
pub use self::listener::{Bounded, Connection, Limits, Line};
