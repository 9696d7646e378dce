//! The socket, and how fast packets may leave it. Nothing here knows a peer or a message.

pub(in crate::transport) mod allowance;
pub(in crate::transport) mod congestion;
pub(in crate::transport) mod plain;
pub(in crate::transport) mod rate;
pub(in crate::transport) mod silent;
pub(in crate::transport) mod socket;
pub(in crate::transport) mod throttle;
