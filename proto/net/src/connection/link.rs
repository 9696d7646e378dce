//! One connection that passed its Hello.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use potluck_proto::key::PublicKey;
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

use super::close_code;
use crate::calls::budget::Shares;
use crate::calls::precedence::Precedence;
use crate::detour::routes::{Hop, canonical};
use crate::limits::{LIFE_ROUND_TRIPS, PING_AFTER, RETRY_DIRECT, SMALL_REQUEST, SPOILED_RTT, STAMP_INTERVAL};
use crate::line::congestion;
use crate::{Caller, Role};

/// What a Hello leaves, from which a [`Link`] is made.
pub(crate) struct Greeted {
    pub(super) connection: quinn::Connection,
    pub(crate) caller: Caller,
    pub(super) reads_stamps: bool,
}

/// One connection that passed its Hello. Either side may call over it.
pub(crate) struct Link {
    pub(crate) connection: quinn::Connection,
    pub(crate) caller: Caller,
    /// Whether this side made it.
    pub(super) dialled: bool,
    pub(super) made: Instant,
    pub(crate) precedence: Precedence,
    /// The peer's shares of the request slots, request bytes and answer bytes, common to all its connections.
    pub(crate) slot_shares: Shares,
    pub(crate) request_shares: Shares,
    pub(crate) answer_shares: Shares,
    wants_stamps: bool,
    /// When this side last sent a time stamp.
    stamped: Mutex<Option<Instant>>,
    life: Mutex<Life>,
    used: Mutex<Instant>,
    /// When a direct connection was last tried in its place.
    tried: Mutex<Instant>,
    busy: AtomicUsize,
    /// Its slot in the connection limits, released on drop.
    _place: Place,
}

/// Permits that a connection holds for its lifetime.
pub(crate) type Place = Box<dyn Send + Sync>;

impl Link {
    pub(crate) fn new(
        Greeted { connection, caller, reads_stamps }: Greeted,
        dialled: bool,
        now: Instant,
        [slot_shares, request_shares, answer_shares]: [Shares; 3],
        place: Place,
    ) -> Self {
        // No line is shared there, and a busy processor would look like a queue.
        let is_local = caller.address.ip().is_loopback() && !caller.is_relayed();
        if is_local {
            congestion::hurry(&connection);
        }
        Self {
            wants_stamps: reads_stamps && !is_local && caller.role != Role::Stranger,
            stamped: Mutex::new(None),
            connection,
            caller,
            dialled,
            made: now,
            precedence: Precedence::new(),
            slot_shares,
            request_shares,
            answer_shares,
            life: Mutex::new(Life { received: 0, heard: now, pinged: None }),
            used: Mutex::new(now),
            tried: Mutex::new(now),
            busy: AtomicUsize::new(0),
            _place: place,
        }
    }

    /// Whether the other side has shown no certificate.
    pub(crate) fn is_stranger(&self) -> bool {
        self.caller.role == Role::Stranger
    }

    pub(super) fn is_open(&self) -> bool {
        self.connection.close_reason().is_none()
    }

    /// Closes it if it has measured a pause of the machine as a round trip. Returns whether it did.
    pub(crate) fn close_if_spoiled(&self) -> bool {
        let is_spoiled = self.connection.rtt() >= SPOILED_RTT;
        if is_spoiled {
            self.connection.close(close_code::UNUSED, b"paused");
        }
        is_spoiled
    }

    /// Whether this side closed it, rather than the peer or a timeout.
    pub(crate) fn closed_here(&self) -> bool {
        self.connection.close_reason() == Some(quinn::ConnectionError::LocallyClosed)
    }

    pub(crate) fn datagrams_sent(&self) -> u64 {
        self.connection.stats().udp_tx.datagrams
    }

    /// Packet bytes sent and received.
    pub(crate) fn traffic(&self) -> u64 {
        let stats = self.connection.stats();
        stats.udp_tx.bytes + stats.udp_rx.bytes
    }

    /// Packet bytes sent, minus those lost.
    pub(crate) fn delivered(&self) -> u64 {
        let stats = self.connection.stats();
        stats.udp_tx.bytes.saturating_sub(stats.path.lost_bytes)
    }

    /// The caller, with the address that it has now.
    pub(crate) fn caller(&self) -> Caller {
        Caller { address: address_of(&self.connection), ..self.caller.clone() }
    }

    /// Where to send non-QUIC packets for the peer.
    pub(crate) fn hop(&self) -> Hop {
        Hop { address: address_of(&self.connection), local: self.connection.local_ip() }
    }

    /// Whether it is time to try a direct connection instead of this relayed one. The pauses double.
    pub(super) fn take_turn_to_improve(&self, now: Instant) -> bool {
        let mut tried = self.tried.lock();
        // The other side may get through where the dialler does not, so both try.
        let is_due = self.caller.is_relayed()
            && matches!(self.caller.role, Role::Node(_))
            && now >= *tried + (*tried - self.made).clamp(RETRY_DIRECT.0, RETRY_DIRECT.1);
        // A link that was idle since the last attempt is left to expire.
        let is_due = is_due && self.unused(now) <= now - *tried;
        if is_due {
            *tried = now;
        }
        is_due
    }

    /// The key of the side that dialled.
    pub(super) fn dialler(&self, own: PublicKey) -> PublicKey {
        if self.dialled { own } else { self.caller.key }
    }

    /// Pings the peer if it has been quiet for a while. Returns how long the ping has gone unanswered beyond normal
    /// round trips, or zero if the peer seems healthy.
    pub(crate) fn silence(&self) -> Duration {
        let received = self.connection.stats().udp_rx.datagrams;
        let now = Instant::now();
        let mut life = self.life.lock();
        if life.received != received {
            *life = Life { received, heard: now, pinged: None };
        }
        if let Some(pinged) = life.pinged {
            let patience = self.connection.rtt() * LIFE_ROUND_TRIPS;
            return now.saturating_duration_since(pinged).saturating_sub(patience);
        }
        // The ping is an empty datagram: QUIC must acknowledge it, and the peer ignores it.
        if now.saturating_duration_since(life.heard) >= PING_AFTER
            && self.connection.send_datagram(bytes::Bytes::new()).is_ok()
        {
            life.pinged = Some(now);
        }
        Duration::ZERO
    }

    /// Sends a time stamp now and then, so that the peer knows the way's delay without a queue.
    pub(crate) fn stamp(&self) {
        self.stamp_after(STAMP_INTERVAL.1);
    }

    /// Reads a frame of so many `bytes`. Meanwhile, time stamps tell its sender of a queue on this side's uplink.
    pub(crate) async fn receive<T>(&self, bytes: usize, read: impl Future<Output = T>) -> T {
        if !self.wants_stamps || bytes <= SMALL_REQUEST {
            return read.await;
        }
        let mut read = std::pin::pin!(read);
        loop {
            self.stamp_after(STAMP_INTERVAL.0);
            if let Ok(frame) = tokio::time::timeout(STAMP_INTERVAL.0, &mut read).await {
                return frame;
            }
        }
    }

    fn stamp_after(&self, pause: Duration) {
        let mut stamped = self.stamped.lock();
        let now = Instant::now();
        if self.wants_stamps && stamped.is_none_or(|stamped| now >= stamped + pause) {
            *stamped = Some(now);
            congestion::send_stamp(&self.connection, now - self.made);
        }
    }

    /// Restarts the silence timer at the start of a call, unless a ping is outstanding.
    pub(crate) fn listen(&self) {
        let mut life = self.life.lock();
        if life.pinged.is_none() {
            life.heard = Instant::now();
        }
    }

    /// Marks it as used now.
    pub(crate) fn touch(&self) {
        *self.used.lock() = Instant::now();
    }

    /// Marks it as in use until the guard is dropped.
    pub(crate) fn busy(self: &Arc<Self>) -> Busy {
        self.busy.fetch_add(1, Ordering::Relaxed);
        self.touch();
        Busy(self.clone())
    }

    /// How long it has been idle; zero while it is in use.
    pub(super) fn unused(&self, now: Instant) -> Duration {
        if self.busy.load(Ordering::Relaxed) > 0 {
            return Duration::ZERO;
        }
        now.saturating_duration_since(*self.used.lock())
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        let path = self.connection.stats().path;
        tracing::debug!(
            peer = ?self.caller.key,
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

/// What was last heard from the other side.
struct Life {
    /// UDP datagrams received, as of the last check.
    received: u64,
    /// When that number was last seen to grow.
    heard: Instant,
    /// When the outstanding ping was sent.
    pinged: Option<Instant>,
}

/// A link is in use while this lives.
pub(crate) struct Busy(Arc<Link>);

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.touch();
        self.0.busy.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The peer's current address, with an IPv4-mapped address converted to IPv4.
pub(super) fn address_of(connection: &quinn::Connection) -> std::net::SocketAddr {
    canonical(connection.remote_address())
}
