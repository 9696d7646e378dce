//! Configures QUIC: packet sizes, flow-control windows and timeouts. The submodules add TLS, framing and close codes.
//!
//! A connection starts with narrow limits. They are raised after the *Hello*, the first exchange, in which both sides
//! show their certificates.
//!
//! `tests/bench transport_config` measured the alternatives below. It moves shards between two processes on loopback,
//! and compares speed and both sides' CPU time per GB with one endless raw QUIC stream. Each figure is from one run on
//! a machine with 25 % noise. Only the difference for the packet size exceeds the noise.
//!
//! | setting | current | tried | speed / raw QUIC's | CPU / raw QUIC's |
//! |---|---|---|---|---|
//! | all unchanged | | | 0.86 to 1.06 put, 0.92 get | 1.05 to 1.2 |
//! | `LARGEST_PACKET` | 6,500 bytes | 1,452 | 0.49 | 2.3 |
//! | packets per acknowledgement | 2 | 10; 30 | 0.93; 0.79 | 1.1; 1.2 |
//! | `SEND_WINDOW` | 8 MB | 2; 16 | 0.88; 0.98 | 1.05 |
//! | `STREAM_WINDOW` | 8 MB | 2 | 1.04 to 1.3 | 0.8 to 1.0 |
//! | socket buffers | 4 MB | 1; 8 | 0.77; 0.91 | 1.2 |
//!
//! So only the packet size is known to matter on one machine. The windows are for long paths, where 2 MB would allow
//! only 20 MB/s at 100 ms.

pub(crate) mod close_code;
pub(crate) mod frame;
pub(crate) mod tls;

use std::sync::Arc;
use std::time::Duration;

use potluck_proto::key::SecretKey;
use quinn::{ClientConfig, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, ServerConfig, TransportConfig, VarInt};
use quinn_proto::HashedConnectionIdGenerator;

use self::tls::{ResetKey, Tls};
use crate::limits::{CONNECTION_WINDOW, EARLY_WINDOW, MAX_STRANGER_REQUESTS, SEND_WINDOW, SMALLEST_PACKET};
use crate::udp::congestion::CongestionFactory;
use crate::{BindError, EndpointLimits};

/// Precision of path MTU discovery, in bytes: on Ethernet it stops at 1448 of 1472. Each probe costs both sides a full
/// packet on every new connection.
const MTU_STEP: u16 = 100;

/// The most that one stream may send ahead of its reader, in bytes: 8 MB lets a stream run at 80 MB/s over 100 ms.
const STREAM_WINDOW: u32 = 8 << 20;

/// Bytes of datagrams queued in each direction: about 200 of the largest. The oldest are dropped.
const DATAGRAM_BUFFER: usize = 256 << 10;

/// First guess of the round-trip time: a lost first packet is sent again after three times this.
const INITIAL_RTT: Duration = Duration::from_millis(100);

/// Limits on connections that wait to be accepted: their number, buffered bytes of each, and buffered bytes in total.
const MAX_INCOMING: usize = 256;
const INCOMING_BUFFER: u64 = 64 << 10;
const TOTAL_INCOMING_BUFFER: u64 = 4 << 20;

/// The quinn configurations of one endpoint.
pub(crate) struct QuicConfig {
    pub(crate) endpoint: EndpointConfig,
    pub(crate) client: ClientConfig,
    pub(crate) server: ServerConfig,
}

impl QuicConfig {
    pub(crate) fn new(
        identity: &SecretKey,
        limits: &EndpointLimits,
        rng_seed: Option<[u8; 32]>,
    ) -> Result<Self, BindError> {
        let unusable = |error: &dyn std::fmt::Display| BindError::Tls(error.to_string());
        let tls = Tls::new(identity).map_err(|error| unusable(&error))?;
        let reset_key = ResetKey::new(identity);
        let connection_ids = reset_key.connection_ids();

        let mut endpoint = EndpointConfig::new(Arc::new(reset_key));
        endpoint.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(connection_ids)));
        endpoint.max_udp_payload_size(limits.largest_packet).map_err(|error| unusable(&error))?;
        // Relayed and hole-punching packets share the socket. They have this bit clear, so QUIC's own must have it set.
        endpoint.grease_quic_bit(false);
        endpoint.rng_seed(rng_seed);

        let idle = IdleTimeout::try_from(limits.idle_timeout).map_err(|error| unusable(&error))?;
        let congestion = Arc::new(CongestionFactory::default());
        // Until the peer's certificate is checked in the Hello, allow one stream for that on the accepting side, and
        // none on the dialling side.
        let mut client = ClientConfig::new(tls.client);
        client.transport_config(Arc::new(transport_config(limits, idle, 0, congestion.clone())));
        let mut server = ServerConfig::with_crypto(tls.server);
        let mut accepting = transport_config(limits, idle, 1, congestion);
        // The dialler sends its keep-alive slightly earlier, so one packet serves both sides.
        accepting.keep_alive_interval(Some(limits.keep_alive + limits.keep_alive / 10));
        server.transport_config(Arc::new(accepting));
        server
            .max_incoming(MAX_INCOMING)
            .incoming_buffer_size(INCOMING_BUFFER)
            .incoming_buffer_size_total(TOTAL_INCOMING_BUFFER);
        Ok(Self { endpoint, client, server })
    }
}

/// Returns the settings with which a connection starts. `streams` is how many streams the peer may open at once.
fn transport_config(
    limits: &EndpointLimits,
    idle: IdleTimeout,
    streams: u32,
    congestion: Arc<CongestionFactory>,
) -> TransportConfig {
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(limits.largest_packet).minimum_change(MTU_STEP);
    let mut config = TransportConfig::default();
    config
        .initial_mtu(SMALLEST_PACKET)
        .mtu_discovery_config(Some(discovery))
        .initial_rtt(INITIAL_RTT)
        .congestion_controller_factory(congestion)
        .max_concurrent_bidi_streams(VarInt::from_u32(streams))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::from_u32(EARLY_WINDOW))
        .send_window(SEND_WINDOW)
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER))
        .datagram_send_buffer_size(DATAGRAM_BUFFER)
        .keep_alive_interval(Some(limits.keep_alive))
        .max_idle_timeout(Some(idle));
    config
}

/// Raises the narrow initial limits once the peer is admitted.
pub(crate) fn raise_limits(connection: &quinn::Connection, streams: u32) {
    connection.set_receive_window(VarInt::from_u32(CONNECTION_WINDOW));
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(streams));
}

/// Allows a peer without a certificate a few short requests at a time.
pub(crate) fn raise_limits_for_stranger(connection: &quinn::Connection) {
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(MAX_STRANGER_REQUESTS));
}
