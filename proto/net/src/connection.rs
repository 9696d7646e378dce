//! Establishes connections: dials peers, accepts incoming connections, and exchanges the *Hello*, the first message, in
//! which both sides show their certificates. A connection that has passed it is a *link*.

pub(crate) mod accept;
pub(crate) mod dial;
mod hello;
