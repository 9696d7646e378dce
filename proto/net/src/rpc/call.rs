//! Makes a call: finds a link, sends the request and reads the reply, all before the deadline.
//!
//! A *link* is an authenticated QUIC connection to a peer. Links are kept in a pool, and reused by later calls.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::member::peer::Peer;
use potluck_proto::wire;
use potluck_proto::wire::{reply, request};
use tokio::time::Instant;

use crate::CallError;
use crate::connection::dial::{Connected, connect};
use crate::context::EndpointContext;
use crate::exchange::{exchange, reply_limit};
use crate::limits::{MAX_DEADLINE, MAX_LINKS_PER_PEER};
use crate::link::Link;
use crate::quic::frame;

/// Sends `request` and its `payload` to `peer`, and returns the reply with its payload. The `timeout` covers the whole
/// call, including dialling and retries.
pub(crate) async fn call(
    context: &Arc<EndpointContext>,
    peer: &Peer,
    request: request::Kind,
    payload: Vec<Bytes>,
    timeout: Duration,
) -> Result<(reply::Kind, Bytes), CallError> {
    let deadline = Instant::now() + timeout.min(MAX_DEADLINE);
    if let Some(error) = context.stop_error() {
        return Err(error);
    }
    let _running = context.count_as_running();
    let max_reply_size = reply_limit(&request);
    let message = wire::Request { kind: Some(request) };
    let (frame_header, frame) = frame::encode(&message, payload).map_err(CallError::BadRequest)?;
    let send_on = |link: Arc<Link>| exchange(context, link, frame_header, frame.clone(), max_reply_size, deadline);

    // A pooled link may turn out to be closed, for example because the peer has restarted. That can be true of every
    // link that the pool has to this peer, so allow one retry for each.
    for _ in 0..MAX_LINKS_PER_PEER {
        let Connected { link, was_pooled } = connect(context, peer, deadline).await?;
        match send_on(link).await {
            Err(CallError::Closed(reason)) if was_pooled => {
                tracing::debug!(peer = ?peer.key, reason, "the connection was lost; trying another");
            }
            result => return result,
        }
    }
    // The result of the last attempt stands, even if its link is closed too.
    send_on(connect(context, peer, deadline).await?.link).await
}
