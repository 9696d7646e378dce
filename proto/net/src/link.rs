//! A *link* is a QUIC connection whose peer has been admitted by the *Hello*, the first exchange, in which both sides
//! show their certificates. Either side may make calls over it.
//!
//! Besides the connection, a link tracks whether the peer is alive and whether the link is in use, and sends the
//! timestamps that the peer's congestion controller needs. The submodules hold the pool of links and each link's flow
//! control.

pub(crate) mod budget;
pub(crate) mod pool;
pub(crate) mod scheduler;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use potluck_proto::key::PublicKey;
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

use self::budget::Shares;
use self::scheduler::FrameScheduler;
use crate::limits::{
    IDLE_TIMESTAMP_INTERVAL, MAX_DIRECT_RETRY_INTERVAL, MAX_PLAUSIBLE_RTT, MIN_DIRECT_RETRY_INTERVAL, PING_AFTER,
    PING_ROUND_TRIPS, SMALL_REQUEST, TRANSFER_TIMESTAMP_INTERVAL,
};
use crate::nat::routes::{Hop, canonical};
use crate::quic::close_code;
use crate::udp::congestion;
use crate::{Caller, PeerRole};

/// A connection that has just passed its Hello, from which a `Link` is made.
pub(crate) struct AdmittedConnection {
    pub(crate) connection: quinn::Connection,
    /// The other side, whichever side has dialled.
    pub(crate) peer: Caller,
    /// Whether the peer has said in its Hello that it understands timestamps.
    pub(crate) peer_reads_timestamps: bool,
}

/// How much of this endpoint's resources one peer may hold at a time, so that no peer can starve the others. All links
/// to that peer count against the same limits.
pub(crate) struct PeerLimits {
    /// Limits the number of the peer's requests that are being served.
    pub(crate) request_slots: Shares,
    /// Limits the bytes of the peer's requests that are in memory.
    pub(crate) request_bytes: Shares,
    /// Limits the bytes of the replies to the peer that are in memory.
    pub(crate) response_bytes: Shares,
}

/// One connection that passed its Hello. Either side may call over it.
pub(crate) struct Link {
    pub(crate) connection: quinn::Connection,
    /// The other side, with the address that it had at the Hello.
    pub(crate) peer: Caller,
    /// Whether this side dialled.
    pub(crate) is_outgoing: bool,
    pub(crate) established_at: Instant,
    /// Decides in which order the outgoing requests and replies are sent.
    pub(crate) scheduler: FrameScheduler,
    pub(crate) peer_limits: PeerLimits,
    /// Whether this side sends timestamps, for the peer's congestion controller.
    sends_timestamps: bool,
    /// When this side last sent a timestamp.
    last_timestamp_sent: Mutex<Option<Instant>>,
    liveness: Mutex<Liveness>,
    last_used: Mutex<Instant>,
    /// When a direct connection was last tried as a replacement for this relayed one.
    last_direct_attempt: Mutex<Instant>,
    /// The number of calls and requests in progress.
    busy_count: AtomicUsize,
    /// Counts against the connection limits until the link is dropped.
    _permits: ConnectionPermits,
}

/// Permits that a connection holds for its lifetime.
pub(crate) type ConnectionPermits = Box<dyn Send + Sync>;

/// Which side opened a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Outgoing,
    Incoming,
}

impl Link {
    pub(crate) fn new(
        AdmittedConnection { connection, peer, peer_reads_timestamps }: AdmittedConnection,
        direction: Direction,
        now: Instant,
        peer_limits: PeerLimits,
        permits: ConnectionPermits,
    ) -> Self {
        // A link normally slows down when it sees queueing delay, to leave the uplink to other traffic. A *foreground*
        // link does not. Loopback is foreground: it has no uplink, and a busy processor would look like queueing delay.
        let is_local = peer.address.ip().is_loopback() && !peer.is_relayed();
        if is_local {
            congestion::set_foreground(&connection);
        }
        Self {
            sends_timestamps: peer_reads_timestamps && !is_local && peer.role != PeerRole::Stranger,
            last_timestamp_sent: Mutex::new(None),
            connection,
            peer,
            is_outgoing: direction == Direction::Outgoing,
            established_at: now,
            scheduler: FrameScheduler::new(),
            peer_limits,
            liveness: Mutex::new(Liveness { datagram_count: 0, last_received: now, ping_sent_at: None }),
            last_used: Mutex::new(now),
            last_direct_attempt: Mutex::new(now),
            busy_count: AtomicUsize::new(0),
            _permits: permits,
        }
    }

    /// Whether the other side has shown no certificate.
    pub(crate) fn is_stranger(&self) -> bool {
        self.peer.role == PeerRole::Stranger
    }

    pub(crate) fn is_open(&self) -> bool {
        self.connection.close_reason().is_none()
    }

    /// Closes the link if its round-trip time is so long that it must include a suspension of the machine. Returns
    /// whether the link was closed.
    pub(crate) fn close_if_rtt_inflated(&self) -> bool {
        let is_inflated = self.connection.rtt() >= MAX_PLAUSIBLE_RTT;
        if is_inflated {
            self.connection.close(close_code::UNUSED, b"paused");
        }
        is_inflated
    }

    /// Whether this side closed it, rather than the peer or a timeout.
    pub(crate) fn was_closed_locally(&self) -> bool {
        self.connection.close_reason() == Some(quinn::ConnectionError::LocallyClosed)
    }

    pub(crate) fn datagrams_sent(&self) -> u64 {
        self.connection.stats().udp_tx.datagrams
    }

    /// Returns the packet bytes sent and received.
    pub(crate) fn total_packet_bytes(&self) -> u64 {
        let stats = self.connection.stats();
        stats.udp_tx.bytes + stats.udp_rx.bytes
    }

    /// Returns the packet bytes sent, minus those lost.
    pub(crate) fn delivered_packet_bytes(&self) -> u64 {
        let stats = self.connection.stats();
        stats.udp_tx.bytes.saturating_sub(stats.path.lost_bytes)
    }

    /// Returns the peer with its current address, which changes when a connection migrates.
    pub(crate) fn current_peer(&self) -> Caller {
        Caller { address: address_of(&self.connection), ..self.peer.clone() }
    }

    /// Returns the peer's address and the local IP address that the peer knows. A relay needs both, because it forwards
    /// packets over the same socket, but outside the QUIC connection.
    pub(crate) fn hop(&self) -> Hop {
        Hop { address: address_of(&self.connection), local: self.connection.local_ip() }
    }

    /// Returns whether it is time to try to replace this relayed link with a direct one. If so, it records the attempt,
    /// which the caller must then make.
    ///
    /// The interval is the link's age at the last attempt, within fixed bounds. So each attempt comes when the link is
    /// twice as old as at the one before.
    pub(crate) fn claim_direct_attempt_if_due(&self, now: Instant) -> bool {
        // Both sides try, because one direction may get through where the other does not.
        if !self.peer.is_relayed() || !matches!(self.peer.role, PeerRole::Node(_)) {
            return false;
        }

        let mut last_direct_attempt = self.last_direct_attempt.lock();
        let age_at_last_attempt = *last_direct_attempt - self.established_at;
        let interval = age_at_last_attempt.clamp(MIN_DIRECT_RETRY_INTERVAL, MAX_DIRECT_RETRY_INTERVAL);
        // A link that was idle since the last attempt is left to expire.
        let was_used_since_last_attempt = || self.idle_time(now) <= now - *last_direct_attempt;
        let is_due = now >= *last_direct_attempt + interval && was_used_since_last_attempt();
        if is_due {
            *last_direct_attempt = now;
        }
        is_due
    }

    /// Returns the key of the side that dialled.
    pub(crate) fn dialler(&self, local_key: PublicKey) -> PublicKey {
        if self.is_outgoing { local_key } else { self.peer.key }
    }

    /// Pings the peer if it has been quiet for a while. Returns how long the ping has gone unanswered beyond normal
    /// round trips, or zero if the peer seems healthy.
    pub(crate) fn ping_and_measure_silence(&self) -> Duration {
        let datagram_count = self.connection.stats().udp_rx.datagrams;
        let now = Instant::now();
        let mut liveness = self.liveness.lock();
        let has_received_more = liveness.datagram_count != datagram_count;
        if has_received_more {
            *liveness = Liveness { datagram_count, last_received: now, ping_sent_at: None };
        }
        if let Some(ping_sent_at) = liveness.ping_sent_at {
            let allowance = self.connection.rtt() * PING_ROUND_TRIPS;
            return now.saturating_duration_since(ping_sent_at).saturating_sub(allowance);
        }
        // The ping is an empty datagram: QUIC must acknowledge it, and the peer ignores it.
        if now.saturating_duration_since(liveness.last_received) >= PING_AFTER
            && self.connection.send_datagram(bytes::Bytes::new()).is_ok()
        {
            liveness.ping_sent_at = Some(now);
        }
        Duration::ZERO
    }

    /// Sends a timestamp unless one was sent recently, so that the peer can measure the one-way delay of the idle path.
    pub(crate) fn send_idle_timestamp(&self) {
        self.send_timestamp_if_due(IDLE_TIMESTAMP_INTERVAL);
    }

    /// Awaits `read`, which receives a request or reply of `frame_len` bytes. If that is large, it sends timestamps
    /// meanwhile, from which the sender detects a queue on this side's uplink.
    pub(crate) async fn read_with_timestamps<T>(&self, frame_len: usize, read: impl Future<Output = T>) -> T {
        if !self.sends_timestamps || frame_len <= SMALL_REQUEST {
            return read.await;
        }
        let mut read = std::pin::pin!(read);
        loop {
            self.send_timestamp_if_due(TRANSFER_TIMESTAMP_INTERVAL);
            if let Ok(frame) = tokio::time::timeout(TRANSFER_TIMESTAMP_INTERVAL, &mut read).await {
                return frame;
            }
        }
    }

    fn send_timestamp_if_due(&self, interval: Duration) {
        let mut last_timestamp_sent = self.last_timestamp_sent.lock();
        let now = Instant::now();
        if self.sends_timestamps && last_timestamp_sent.is_none_or(|sent_at| now >= sent_at + interval) {
            *last_timestamp_sent = Some(now);
            congestion::send_timestamp(&self.connection, now - self.established_at);
        }
    }

    /// Restarts the silence timer at the start of a call, unless a ping is outstanding.
    pub(crate) fn start_liveness_check(&self) {
        let mut liveness = self.liveness.lock();
        if liveness.ping_sent_at.is_none() {
            liveness.last_received = Instant::now();
        }
    }

    /// Restarts the link's idle time.
    pub(crate) fn touch(&self) {
        *self.last_used.lock() = Instant::now();
    }

    /// Marks the link as in use until the guard is dropped.
    pub(crate) fn mark_busy(self: &Arc<Self>) -> BusyGuard {
        self.busy_count.fetch_add(1, Ordering::Relaxed);
        self.touch();
        BusyGuard(self.clone())
    }

    /// Returns how long the link has been idle; zero while it is in use.
    pub(crate) fn idle_time(&self, now: Instant) -> Duration {
        if self.busy_count.load(Ordering::Relaxed) > 0 {
            return Duration::ZERO;
        }
        now.saturating_duration_since(*self.last_used.lock())
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        let path = self.connection.stats().path;
        tracing::debug!(
            peer = ?self.peer.key,
            packets = path.sent_packets,
            lost = path.lost_packets,
            packet_size = path.current_mtu,
            black_holes = path.black_holes_detected,
            window = path.cwnd,
            rtt = ?path.rtt,
            "a connection ended"
        );
    }
}

/// When packets last arrived from the peer, and whether a ping is outstanding.
struct Liveness {
    /// UDP datagrams received, as of the last check.
    datagram_count: u64,
    /// When that number was last seen to grow.
    last_received: Instant,
    /// When the outstanding ping was sent.
    ping_sent_at: Option<Instant>,
}

/// Marks a link as in use until dropped.
pub(crate) struct BusyGuard(Arc<Link>);

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.touch();
        self.0.busy_count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The peer's current address, with an IPv4-mapped address converted to IPv4.
pub(crate) fn address_of(connection: &quinn::Connection) -> std::net::SocketAddr {
    canonical(connection.remote_address())
}
