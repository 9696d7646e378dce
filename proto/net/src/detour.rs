//! Reaches peers behind routers: introductions by a rendezvous node, and the relay as a last resort.

pub(crate) mod between;
mod relay;
pub(crate) mod routes;
pub(crate) mod switch;
