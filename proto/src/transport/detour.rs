//! Reaches peers behind routers: introductions by a go-between, and the relay as a last resort.

pub(in crate::transport) mod between;
mod relay;
pub(in crate::transport) mod routes;
pub(in crate::transport) mod switch;
