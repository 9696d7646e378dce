//! Makes a call: finds a connection, sends the request, reads the reply, all before the deadline.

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

/// Sends `request` to `peer` and waits for the reply.
pub(crate) async fn call(
    context: &Arc<EndpointContext>,
    peer: &Peer,
    request: request::Kind,
    payload: Vec<Bytes>,
    deadline: Duration,
) -> Result<(reply::Kind, Bytes), CallError> {
    let end = Instant::now() + deadline.min(MAX_DEADLINE);
    if let Some(error) = context.stop_error() {
        return Err(error);
    }
    let _running = context.count_as_running();
    let limit = reply_limit(&request);
    let message = wire::Request { kind: Some(request) };
    let (head, frame) = frame::encode(&message, payload).map_err(CallError::BadRequest)?;
    let exchange = |link: Arc<Link>| exchange(context, link, head, frame.clone(), limit, end);

    // Retry if a pooled connection turns out to be closed: it may be long dead, or the peer may have closed it while it
    // was idle.
    for _ in 0..MAX_LINKS_PER_PEER {
        let Connected { link, was_pooled } = connect(context, peer, end).await?;
        match exchange(link).await {
            Err(CallError::Closed(reason)) if was_pooled => {
                tracing::debug!(peer = ?peer.key, reason, "the connection was lost; trying another");
            }
            result => return result,
        }
    }
    exchange(connect(context, peer, end).await?.link).await
}
