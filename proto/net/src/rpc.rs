//! Remote procedure calls over established connections: making a call, serving one, and the calls for NAT traversal
//! that the transport answers itself.

pub(crate) mod call;
pub(crate) mod rendezvous;
pub(crate) mod serve;
