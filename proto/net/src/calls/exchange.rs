//! One request and its reply over a given connection. It never dials and never retries.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::blocks::BLOCK_LEN;
use potluck_proto::wire;
use potluck_proto::wire::{reply, request};
use quinn::WriteError;
use tokio::time::{Instant, timeout_at};

use super::frame::{self, FrameError, FrameLimit, Head};
use crate::CallError;
use crate::connection::close_code;
use crate::connection::link::Link;
use crate::limits::{DEAD_AFTER, LISTEN_INTERVAL, UNREACHABLE_AFTER};
use crate::shared::Shared;

/// Sends a request without a payload over the given link.
pub(crate) async fn over(
    shared: &Shared,
    link: Arc<Link>,
    request: request::Kind,
    deadline: Duration,
) -> Result<reply::Kind, CallError> {
    let limit = reply_limit(&request);
    let (head, frame) =
        frame::encode(&wire::Request { kind: Some(request) }, Vec::new()).map_err(CallError::BadRequest)?;
    Ok(exchange(shared, link, head, frame, limit, Instant::now() + deadline).await?.0)
}

/// The limit for the reply. Only `GetShard` returns a payload, and no more than the requested blocks.
pub(super) fn reply_limit(request: &request::Kind) -> FrameLimit {
    let payload = match request {
        request::Kind::GetShard(get) | request::Kind::GetGivenShard(get) if get.length > 0 => {
            let blocks = get.length.saturating_add(2 * BLOCK_LEN as u64);
            usize::try_from(blocks).map_or(wire::PAYLOAD_LIMIT, |blocks| blocks.min(wire::PAYLOAD_LIMIT))
        }
        request::Kind::GetShard(_) | request::Kind::GetGivenShard(_) => wire::PAYLOAD_LIMIT,
        _ => 0,
    };
    FrameLimit { message: wire::MESSAGE_LIMIT, payload }
}

pub(super) async fn exchange(
    shared: &Shared,
    link: Arc<Link>,
    head: Head,
    frame: Vec<Bytes>,
    limit: FrameLimit,
    end: Instant,
) -> Result<(reply::Kind, Bytes), CallError> {
    let _busy = link.busy();
    link.listen();
    let mut talk = pin!(converse(shared, &link, head, frame, limit));
    loop {
        let look = end.min(Instant::now() + LISTEN_INTERVAL);
        if let Ok(result) = timeout_at(look, &mut talk).await {
            return result;
        }
        if link.close_if_spoiled() {
            return Err(CallError::Closed("its connection has outlasted a pause".into()));
        }
        let silence = link.silence();
        let late = Instant::now() >= end;
        if silence >= DEAD_AFTER {
            link.connection.close(close_code::UNUSED, b"silent");
            if link.caller.is_relayed() && !late {
                // The relay may be gone rather than the peer, so another relay is worth a try.
                return Err(CallError::Closed("its relayed connection has fallen silent".into()));
            }
        } else if !late {
            continue;
        } else if silence < UNREACHABLE_AFTER {
            return Err(CallError::Deadline);
        }
        let reason = "its connection has fallen silent".into();
        return Err(CallError::Unreachable { peer: link.caller.key, reason });
    }
}

async fn converse(
    shared: &Shared,
    link: &Link,
    head: Head,
    frame: Vec<Bytes>,
    limit: FrameLimit,
) -> Result<(reply::Kind, Bytes), CallError> {
    let _unanswered = link.precedence.admit(head.frame_len()).await;
    let (send, mut recv) = link.connection.open_bi().await.map_err(|error| CallError::Closed(error.to_string()))?;
    let mut send = Sending { stream: send, whole: false, answered: false };
    match link.precedence.write(&mut send.stream, frame).await {
        Ok(()) => {
            send.whole = true;
            shared.stats.lock().bytes_out += head.frame_len() as u64;
        }
        // The other side wants no more of the request; its answer says why.
        Err(WriteError::Stopped(_)) => {}
        Err(error) => return Err(CallError::Closed(error.to_string())),
    }
    let not_understood = |error| match error {
        FrameError::Bad(reason) => CallError::BadReply(reason),
        FrameError::Gone(reason) => CallError::Closed(reason),
    };
    let head = frame::read_head(&mut recv, limit).await.map_err(not_understood)?;
    send.answered = true;
    let body = link.receive(head.frame_len(), frame::read_body::<wire::Reply>(&mut recv, head));
    let (message, payload) = body.await.map_err(not_understood)?;
    shared.stats.lock().bytes_in += head.frame_len() as u64;
    match message.kind {
        Some(reply::Kind::Error(error)) => Err(CallError::Refused(error)),
        Some(kind) => Ok((kind, payload)),
        None => Err(CallError::BadReply("its kind is unknown".into())),
    }
}

/// Resets an abandoned request. Otherwise quinn would send megabytes of buffered data that nobody wants, and would
/// finish a partial request as if it were complete.
struct Sending {
    stream: quinn::SendStream,
    /// The whole request was handed to quinn.
    whole: bool,
    answered: bool,
}

impl Drop for Sending {
    fn drop(&mut self) {
        if !self.whole || !self.answered {
            // This fails only if the peer has already stopped the stream, which is just as good.
            let _ = self.stream.reset(close_code::GIVEN_UP);
        }
    }
}
