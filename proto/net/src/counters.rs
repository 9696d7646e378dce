//! An endpoint's counters, which the node exports as metrics.

/// An endpoint's counters since it was created. `connections` is a gauge; all others only grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EndpointStats {
    /// Connections open now.
    pub connections: u64,
    /// Connections made by this side.
    pub dialled: u64,
    /// Attempts to connect that failed.
    pub dial_failures: u64,
    /// Connections made by the other side.
    pub accepted: u64,
    /// Incoming connections turned away: over a limit, after a bad handshake, or for their certificate.
    pub rejected: u64,
    /// Calls made.
    pub calls: u64,
    /// Calls made that ended with an error.
    pub call_errors: u64,
    /// Requests served.
    pub(crate) requests: u64,
    /// Requests answered with an error.
    pub(crate) request_errors: u64,
    /// Bytes of requests and replies received.
    pub bytes_in: u64,
    /// Bytes of requests and replies sent.
    pub bytes_out: u64,
    /// Datagrams sent.
    pub datagrams_out: u64,
    /// Datagrams that could not be sent, or came from someone no longer admitted.
    pub datagrams_dropped: u64,
    /// Bytes of packets that were relayed for others.
    pub relayed_bytes: u64,
    /// Packets that the relay dropped because its budget was exhausted.
    pub relay_drops: u64,
}
