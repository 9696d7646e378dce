//! Requests and their replies over a connection, on the calling and on the serving side.

pub(crate) mod budget;
pub(crate) mod call;
pub(crate) mod exchange;
pub(crate) mod frame;
pub(crate) mod precedence;
mod redeem;
pub(crate) mod serve;
