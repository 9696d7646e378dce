//! The Hello exchange on the first stream of each connection: both sides identify themselves and check each other.
//!
//! The dialler sends its Hello first, and no request is served until the exchange is complete. Each side refuses a peer
//! whose version is incompatible. It then asks its `Gate`, the admission policy, which role the peer gets.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use potluck_proto::id::NodeId;
use potluck_proto::key::PublicKey;
use potluck_proto::wire;
use potluck_proto::wire::{PROTOCOL_VERSIONS, reply, request};
use quinn::Connection;
use tokio::time::timeout;

use crate::limits::{CLOSE_TIMEOUT, STRANGER_MESSAGE_LIMIT};
use crate::link::{AdmittedConnection, address_of};
use crate::quic::frame::{FrameError, FrameLimit};
use crate::quic::{close_code, frame};
use crate::{CallError, Caller, Gate, PeerRole};

const SOFTWARE: &str = concat!("potluck ", env!("CARGO_PKG_VERSION"));

const HELLO_FRAME_LIMIT: FrameLimit = FrameLimit { message: STRANGER_MESSAGE_LIMIT, payload: 0 };

/// The most characters of a peer's software name that an error message repeats.
const MAX_SOFTWARE_CHARS: usize = 64;

/// The shortest time between two warnings about outdated peers. Such a peer keeps dialling, and anybody can pose as
/// one.
const OUTDATED_WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// Combines a connection with what the peer's Hello has established.
fn admitted_connection(
    connection: &Connection,
    key: PublicKey,
    role: PeerRole,
    hello: &wire::Hello,
) -> AdmittedConnection {
    let peer = Caller { key, role, address: address_of(connection) };
    AdmittedConnection { connection: connection.clone(), peer, peer_reads_timestamps: hello.reads_stamps }
}

/// Returns this process's Hello: the gate's credentials, plus the versions and capabilities of the transport.
fn own_hello(gate: &dyn Gate) -> wire::Hello {
    let (version_min, version_max) = PROTOCOL_VERSIONS;
    wire::Hello { version_min, version_max, software: SOFTWARE.into(), reads_stamps: true, ..gate.hello() }
}

/// Checks that the peer's version is compatible, then asks the gate for the peer's role.
fn check_peer(gate: &dyn Gate, key: PublicKey, hello: &wire::Hello) -> Result<PeerRole, wire::Error> {
    let (oldest, newest) = PROTOCOL_VERSIONS;
    if hello.version_min > newest || hello.version_max < oldest || hello.version_min > hello.version_max {
        let message = format!(
            "no protocol version in common: here {oldest} to {newest}, there {} to {} ({})",
            hello.version_min,
            hello.version_max,
            printable_software(hello)
        );
        return Err(wire::Error::new(wire::Code::UnsupportedVersion, message));
    }

    // All releases speak protocol version 1, but only those from 0.6 on set `reads_stamps`, which says that they
    // understand the timestamps for congestion control.
    if !hello.reads_stamps {
        // Users on both sides read this message, so it names both programs.
        let software = printable_software(hello);
        let message = format!("'{software}' is too old to work with '{SOFTWARE}': upgrade to 0.6 first");
        warn_of_outdated_peer(key, &message);
        return Err(wire::Error::new(wire::Code::UnsupportedVersion, message));
    }

    gate.admit(key, hello)
}

/// Returns the peer's software name in a form that is safe to log and to print.
fn printable_software(hello: &wire::Hello) -> String {
    hello.software.chars().filter(|letter| !letter.is_control()).take(MAX_SOFTWARE_CHARS).collect()
}

/// Logs the refusal, at most once per `OUTDATED_WARNING_INTERVAL` in this process. Without it, the operator would only
/// see that the peer is absent.
fn warn_of_outdated_peer(key: PublicKey, message: &str) {
    static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);

    let Ok(mut last_warning) = LAST_WARNING.lock() else { return };
    if last_warning.is_none_or(|time| time.elapsed() >= OUTDATED_WARNING_INTERVAL) {
        *last_warning = Some(Instant::now());
        tracing::warn!(peer = %NodeId(key.0).short(), "refused a peer: {message}");
    }
}

fn refuse(connection: &Connection, error: &wire::Error) {
    connection.close(close_code::REFUSED, error.code().as_str_name().as_bytes());
}

/// Runs the dialler's side of the exchange: sends this process's Hello, then checks the peer's.
pub(super) async fn send_hello(
    connection: &Connection,
    gate: &dyn Gate,
    key: PublicKey,
) -> Result<AdmittedConnection, CallError> {
    let lost = |reason: String| CallError::Closed(format!("during the Hello: {reason}"));
    let (mut send, mut recv) = connection.open_bi().await.map_err(|error| lost(error.to_string()))?;
    let message = wire::Request { kind: Some(request::Kind::Hello(own_hello(gate))) };
    let (_, frame) = frame::encode(&message, Vec::new()).map_err(CallError::BadRequest)?;
    frame::write(&mut send, frame).await.map_err(|error| lost(error.to_string()))?;

    let to_call_error = |error| match error {
        FrameError::Bad(reason) => CallError::BadReply(reason),
        FrameError::Gone(reason) => lost(reason),
    };
    let head = frame::read_header(&mut recv, HELLO_FRAME_LIMIT).await.map_err(to_call_error)?;
    let (message, _) = frame::read_body::<wire::Reply>(&mut recv, head).await.map_err(to_call_error)?;
    let hello = match message.kind {
        Some(reply::Kind::Hello(hello)) => hello,
        Some(reply::Kind::Error(error)) => return Err(CallError::Refused(error)),
        _ => return Err(CallError::BadReply("the answer to a Hello is something else".into())),
    };
    let role = check_peer(gate, key, &hello).map_err(|error| {
        refuse(connection, &error);
        CallError::Unaccepted(error)
    })?;
    Ok(admitted_connection(connection, key, role, &hello))
}

/// Runs the accepting side of the exchange. A peer that is refused gets the reason, and the connection is closed.
pub(super) async fn receive_hello(
    connection: &Connection,
    gate: &dyn Gate,
    key: PublicKey,
) -> Result<AdmittedConnection, String> {
    let (mut send, mut recv) = connection.accept_bi().await.map_err(|error| error.to_string())?;
    let outcome = match read_hello(&mut recv).await {
        Ok(hello) => check_peer(gate, key, &hello).map(|role| admitted_connection(connection, key, role, &hello)),
        Err(FrameError::Bad(reason)) => Err(wire::Error::new(wire::Code::BadRequest, reason)),
        Err(FrameError::Gone(reason)) => return Err(reason),
    };
    let kind = match &outcome {
        Ok(_) => reply::Kind::Hello(own_hello(gate)),
        Err(error) => reply::Kind::Error(error.clone()),
    };
    let (_, frame) = frame::encode(&wire::Reply { kind: Some(kind) }, Vec::new())?;
    frame::write(&mut send, frame).await.map_err(|error| error.to_string())?;
    match outcome {
        Ok(admitted) => Ok(admitted),
        Err(error) => {
            // Closing discards undelivered data, so wait until the peer has received the error.
            let _ = timeout(CLOSE_TIMEOUT, send.stopped()).await;
            refuse(connection, &error);
            Err(format!("refused: {}", error.message))
        }
    }
}

async fn read_hello(recv: &mut quinn::RecvStream) -> Result<wire::Hello, FrameError> {
    let head = frame::read_header(recv, HELLO_FRAME_LIMIT).await?;
    match frame::read_body::<wire::Request>(recv, head).await?.0.kind {
        Some(request::Kind::Hello(hello)) => Ok(hello),
        _ => Err(FrameError::Bad("the first request on a connection must be a Hello".into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Open;

    impl Gate for Open {
        fn hello(&self) -> wire::Hello {
            wire::Hello { version_min: 99, software: "made up".into(), ..Default::default() }
        }

        fn admit(&self, _: PublicKey, _: &wire::Hello) -> Result<PeerRole, wire::Error> {
            Ok(PeerRole::Stranger)
        }
    }

    #[test]
    fn versions_must_overlap_and_the_error_names_both() {
        let check = |version_min, version_max| {
            check_peer(&Open, PublicKey([1; 32]), &wire::Hello { version_min, version_max, ..own_hello(&Open) })
        };
        let (oldest, newest) = PROTOCOL_VERSIONS;
        assert_eq!(check(oldest, newest + 7), Ok(PeerRole::Stranger));
        let error = check(newest + 1, newest + 3).unwrap_err();
        assert_eq!(error.code(), wire::Code::UnsupportedVersion);
        assert!(error.message.contains(&format!("here {oldest} to {newest}, there {} to {}", newest + 1, newest + 3)));
        assert!(check(0, oldest - 1).is_err());
        assert!(check(newest + 1, oldest).is_err());
    }

    #[test]
    fn a_peer_before_0_6_is_refused_with_the_upgrade_step() {
        let of_0_6 = wire::Hello {
            version_min: 1,
            version_max: 1,
            software: "potluck 0.6.0".into(),
            reads_stamps: true,
            ..Default::default()
        };
        assert_eq!(check_peer(&Open, PublicKey([1; 32]), &of_0_6), Ok(PeerRole::Stranger));

        let of_0_5 = wire::Hello { software: "potluck 0.5.0\n".into(), reads_stamps: false, ..of_0_6 };
        let error = check_peer(&Open, PublicKey([1; 32]), &of_0_5).unwrap_err();
        assert_eq!(error.code(), wire::Code::UnsupportedVersion);
        assert_eq!(
            error.message,
            format!("'potluck 0.5.0' is too old to work with '{SOFTWARE}': upgrade to 0.6 first")
        );
    }

    #[test]
    fn the_transport_fills_in_versions_and_software() {
        let hello = own_hello(&Open);
        assert_eq!((hello.version_min, hello.version_max), PROTOCOL_VERSIONS);
        assert!(hello.software.starts_with("potluck "));
        assert!(hello.reads_stamps);
    }
}
