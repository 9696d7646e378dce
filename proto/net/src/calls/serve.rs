//! Serves one connection: its requests, each in its own task, and its datagrams.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use potluck_proto::wire;
use potluck_proto::wire::{Code, reply, request};
use potluck_sys::executor::message;
use quinn::{RecvStream, SendStream};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, timeout};

use super::frame::{self, FrameError, FrameLimit, HEAD_LEN};
use crate::connection::close_code;
use crate::connection::link::Link;
use crate::detour::between;
use crate::limits::{
    DECODED_FACTOR, FRAME_TIME, LISTEN_INTERVAL, SMALL_REQUEST, STRANGER_MESSAGE_LIMIT, UNREACHABLE_AFTER, frame_time,
};
use crate::line::congestion;
use crate::shared::{Running, Shared, State};
use crate::{Answer, Role};

/// Begins to serve `link`, until it ends.
pub(crate) fn start(shared: &Arc<Shared>, link: &Arc<Link>) {
    tokio::spawn(requests(shared.clone(), link.clone()));
    tokio::spawn(datagrams(shared.clone(), link.clone()));
}

async fn requests(shared: Arc<Shared>, link: Arc<Link>) {
    let reason = loop {
        let (send, recv) = match link.connection.accept_bi().await {
            Ok(stream) => stream,
            Err(error) => break error,
        };
        // Accept no further stream while this one waits for a slot. QUIC's limits then hold the peer back.
        let slot = shared.slot(&link).await;
        tokio::spawn(answer(shared.clone(), link.clone(), send, recv, slot, shared.running()));
    };
    tracing::debug!(peer = ?link.caller.key, %reason, "connection ended");
    shared.pool().remove(&link);
    if matches!(reason, quinn::ConnectionError::ApplicationClosed(close) if close.error_code == close_code::STOPPING) {
        shared.close_relayed_by(link.hop().address);
    }
}

async fn datagrams(shared: Arc<Shared>, link: Arc<Link>) {
    while let Ok(data) = link.connection.read_datagram().await {
        if let Some(stamp) = congestion::stamps::decode(&data) {
            congestion::stamped(&link.connection, Instant::now().into_std(), stamp);
            continue;
        }
        let Some(service) = shared.service.get() else { continue };
        // An empty datagram is a ping, which QUIC's acknowledgement answers.
        if data.is_empty() {
            continue;
        }
        if shared.gate.still_admitted(&link.caller).is_err() {
            shared.stats.lock().datagrams_dropped += 1;
            continue;
        }
        link.touch();
        if let Err(panic) = std::panic::catch_unwind(AssertUnwindSafe(|| service.datagram(&link.caller(), data))) {
            tracing::error!(panic = message(&*panic), "a datagram made the service panic");
        }
    }
}

/// Why the service did not answer a request.
enum Failure {
    /// The caller gets this error.
    Tell(wire::Error),
    /// The caller is gone.
    Gone,
}

impl From<wire::Error> for Failure {
    fn from(error: wire::Error) -> Self {
        Failure::Tell(error)
    }
}

impl From<FrameError> for Failure {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::Bad(reason) => wire::Error::new(Code::BadRequest, reason).into(),
            FrameError::Gone(_) => Failure::Gone,
        }
    }
}

async fn answer(
    shared: Arc<Shared>,
    link: Arc<Link>,
    mut send: SendStream,
    mut recv: RecvStream,
    slot: Option<Vec<OwnedSemaphorePermit>>,
    _running: Running,
) {
    let _busy = link.busy();
    shared.stats.lock().requests += 1;
    let served = match &slot {
        Some(_) => serve(&shared, &link, &mut recv).await,
        None => Err(overloaded("requests").into()),
    };
    let (answer, _budget) = match served {
        Ok(served) => served,
        Err(Failure::Tell(error)) => {
            shared.stats.lock().request_errors += 1;
            (Answer::of(reply::Kind::Error(error)), None)
        }
        Err(Failure::Gone) => {
            shared.stats.lock().request_errors += 1;
            // Without a reset, quinn would finish the stream as if it held a complete, empty answer.
            let _ = send.reset(close_code::GIVEN_UP);
            return;
        }
    };
    // Unread data would occupy the connection's window. This does nothing if all was read.
    let _ = recv.stop(close_code::GIVEN_UP);
    let (head, frame) = match frame::encode(&wire::Reply { kind: Some(answer.reply) }, answer.payload) {
        Ok(encoded) => encoded,
        Err(reason) => {
            tracing::error!(reason, "the service's answer is longer than the protocol allows");
            let error = wire::Error::new(Code::Internal, "the answer is longer than the protocol allows");
            let kind = Some(reply::Kind::Error(error));
            let Ok(encoded) = frame::encode(&wire::Reply { kind }, Vec::new()) else { return };
            encoded
        }
    };
    let sent = async {
        if link.precedence.write(&mut send, frame).await.is_ok() {
            shared.stats.lock().bytes_out += head.frame_len() as u64;
            // The answer stays in memory until it is acknowledged, and closing would lose it.
            tokio::select! {
                biased;
                _ = send.stopped() => {}
                () = is_gone_at_the_end(&shared, &link) => {}
            }
        }
    };
    if timeout(frame_time(head.frame_len()), sent).await.is_err() {
        let _ = send.reset(close_code::GIVEN_UP);
    }
}

/// Returns once this endpoint is stopping and the peer is silent. A vanished caller must not delay the shutdown.
async fn is_gone_at_the_end(shared: &Shared, link: &Link) {
    let _ = shared.state.subscribe().wait_for(|state| *state != State::Open).await;
    while link.silence() < UNREACHABLE_AFTER {
        sleep(LISTEN_INTERVAL).await;
    }
}

fn overloaded(what: &str) -> wire::Error {
    wire::Error::new(Code::Overloaded, format!("too many {what} here; come back later"))
}

/// Reads the request and calls the service. Also returns the permits taken from the answer budget.
async fn serve(
    shared: &Arc<Shared>,
    link: &Link,
    recv: &mut RecvStream,
) -> Result<(Answer, Option<Vec<OwnedSemaphorePermit>>), Failure> {
    let limit = if link.is_stranger() {
        FrameLimit { message: STRANGER_MESSAGE_LIMIT, payload: 0 }
    } else {
        FrameLimit { message: wire::MESSAGE_LIMIT, payload: wire::PAYLOAD_LIMIT }
    };
    let slow = || wire::Error::new(Code::BadRequest, "the request comes too slowly");
    let head = timeout(FRAME_TIME, frame::read_head(recv, limit)).await.map_err(|_| slow())??;

    // Held until the service has answered.
    let _budget = if head.message + head.payload > SMALL_REQUEST {
        // Check before the request takes budget, and again once it has arrived, which may take minutes.
        shared.gate.still_admitted(&link.caller)?;
        let bytes = head.payload.saturating_add(head.message.saturating_mul(DECODED_FACTOR));
        let taken = shared.request_budget.take(&link.request_shares, bytes).await;
        Some(taken.ok_or_else(|| overloaded("bytes of requests"))?)
    } else {
        None
    };
    let body = link.receive(head.frame_len(), frame::read_body::<wire::Request>(recv, head));
    let (message, payload) = timeout(frame_time(head.frame_len()), body).await.map_err(|_| slow())??;
    shared.stats.lock().bytes_in += (HEAD_LEN + head.message + head.payload) as u64;

    if !matches!(*shared.state.borrow(), State::Open) {
        return Err(wire::Error::new(Code::Stopping, "this process is stopping").into());
    }
    shared.gate.still_admitted(&link.caller)?;
    let Some(service) = shared.service.get() else {
        return Err(wire::Error::new(Code::NotAdmitted, "this process serves nobody").into());
    };
    let own = |reply| Ok((Answer::of(reply), None));
    let request = match message.kind {
        Some(request::Kind::Hello(_)) => {
            return Err(wire::Error::new(Code::BadRequest, "a connection has one Hello").into());
        }
        Some(request::Kind::Introduce(wish)) => return own(Box::pin(between::introduce(shared, link, wish)).await?),
        Some(request::Kind::Summon(summon)) => return own(between::summon(shared, link, &summon)?),
        Some(request::Kind::Knock(wish)) => return own(between::knock(shared, link, &wish)?),
        Some(request) => request,
        None => return Err(wire::Error::new(Code::BadRequest, "a request of a kind that is not known here").into()),
    };
    let budget = match service.answer_bytes(&request) {
        0 => None,
        bytes => {
            // A person waits for what a device reads. But a relay's household has not asked for that.
            if matches!(link.caller.role, Role::Device(_)) && !link.caller.is_relayed() {
                congestion::hurry(&link.connection);
            }
            let taken = shared.answer_budget.take(&link.answer_shares, bytes).await;
            Some(taken.ok_or_else(|| overloaded("bytes of answers"))?)
        }
    };
    Ok((run(shared, link, request, payload).await?, budget))
}

async fn run(shared: &Shared, link: &Link, request: request::Kind, payload: Bytes) -> Result<Answer, wire::Error> {
    let Some(service) = shared.service.get().cloned() else {
        return Err(wire::Error::new(Code::NotAdmitted, "this process serves nobody"));
    };
    let caller = link.caller();
    // The call itself is made inside, so that a panic before the first await is caught too.
    let call = AssertUnwindSafe(async move { service.call(caller, request, payload).await }).catch_unwind();
    match timeout(shared.limits.service_timeout, call).await {
        Ok(Ok(result)) => result.inspect_err(|_| shared.stats.lock().request_errors += 1),
        Ok(Err(panic)) => {
            tracing::error!(panic = message(&*panic), "a request made the service panic");
            Err(wire::Error::new(Code::Internal, "the request failed here; the log says more"))
        }
        Err(_) => Err(wire::Error::new(Code::Internal, "the request took too long here")),
    }
}
