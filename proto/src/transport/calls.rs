//! Requests and their replies over a connection, on the calling and on the serving side.

pub(in crate::transport) mod budget;
pub(in crate::transport) mod call;
pub(in crate::transport) mod exchange;
pub(in crate::transport) mod frame;
pub(in crate::transport) mod precedence;
mod redeem;
pub(in crate::transport) mod serve;
