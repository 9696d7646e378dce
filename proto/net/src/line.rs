//! The socket, and how fast packets may leave it. Nothing here knows a peer or a message.

pub(crate) mod allowance;
pub(crate) mod congestion;
pub(crate) mod plain;
pub(crate) mod rate;
pub(crate) mod silent;
pub(crate) mod socket;
pub(crate) mod throttle;
