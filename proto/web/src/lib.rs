//! What Potluck's HTTP servers share: connection limits, TLS, and authorization. The node's dashboard, the agent's web
//! UI and the gateway use it. It has no routes of its own.
//!
//! Serve with a [`Bounded`] listener, and with [`Line`] as axum's connection info. Then call [`Access::admit`] before
//! each response that is not public.

mod access;
mod files;
mod listener;
pub mod look;
mod stream;

pub use self::access::{Access, Caller, Refusal};
pub use self::files::{FileError, tls_from};
pub use self::listener::{Bounded, Connection, Limits, Line};
