//! Establishes connections: dials peers, accepts incoming connections, and exchanges the Hello that turns either into a
//! link.

pub(crate) mod accept;
pub(crate) mod dial;
mod hello;
