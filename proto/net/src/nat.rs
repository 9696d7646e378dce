//! The packet level of NAT traversal, below QUIC: the relay, the addresses of relayed circuits, and the socket that
//! separates their packets from QUIC's.
//!
//! The calls that set these up are in `rpc::rendezvous`, and the dialling side is `connection::dial::traversal`.

pub(crate) mod demux;
pub(crate) mod relay;
pub(crate) mod routes;
