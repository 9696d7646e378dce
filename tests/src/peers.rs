//! Stub peers for transport tests and benchmarks: a gate that admits everyone, and a service that accepts and returns
//! bytes without storing them.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use potluck_net::{Caller, Gate, PeerRole, Service, ServiceResponse};
use potluck_proto::cert::MemberCert;
use potluck_proto::key::{PublicKey, SecretKey};
use potluck_proto::wire::{self, reply, request};
use tokio::time::sleep;

/// The identity of the peer with this number.
#[must_use]
pub fn key(number: u8) -> SecretKey {
    SecretKey::from_seed(&[number; 32])
}

/// A gate that admits every peer as a node.
pub struct OpenGate(
    /// The public key of the gate's own endpoint.
    pub PublicKey,
);

impl Gate for OpenGate {
    fn hello(&self) -> wire::Hello {
        let cert = MemberCert::issue(&key(200), self.0.into(), "zone", 0, 0);
        wire::Hello { member_cert: cert.as_bytes().clone(), ..Default::default() }
    }

    fn admit(&self, _: PublicKey, hello: &wire::Hello) -> Result<PeerRole, wire::Error> {
        Ok(PeerRole::Node(MemberCert::decode(&hello.member_cert)?))
    }
}

/// The payload for gets. It is allocated once, so that benchmarks do not measure that.
static BYTES: LazyLock<Bytes> = LazyLock::new(|| vec![7; wire::PAYLOAD_LIMIT].into());

/// Answers a put after `index` seconds, and a get with `length` bytes.
pub struct StubService;

impl Service for StubService {
    fn call(
        self: Arc<Self>,
        _: Caller,
        request: request::Kind,
        _: Bytes,
    ) -> BoxFuture<'static, Result<ServiceResponse, wire::Error>> {
        Box::pin(async move {
            match request {
                request::Kind::PutShard(put) => {
                    if put.index > 0 {
                        sleep(Duration::from_secs(put.index.into())).await;
                    }
                    Ok(ServiceResponse::without_payload(reply::Kind::PutShard(wire::PutShardReply::default())))
                }
                request::Kind::GetShard(get) => Ok(ServiceResponse {
                    reply: reply::Kind::GetShard(wire::GetShardReply::default()),
                    payload: vec![BYTES.slice(..(get.length as usize).min(BYTES.len()))],
                }),
                _ => Err(wire::Error::new(wire::Code::NotFound, "only put and get")),
            }
        })
    }

    fn datagram(&self, _: &Caller, _: Bytes) {}
}

/// A put that is answered after `seconds`.
#[must_use]
pub fn put(seconds: u32) -> request::Kind {
    request::Kind::PutShard(wire::PutShard { index: seconds, ..Default::default() })
}

/// A get of `length` bytes.
#[must_use]
pub fn get(length: u64) -> request::Kind {
    request::Kind::GetShard(wire::GetShard { length, ..Default::default() })
}
