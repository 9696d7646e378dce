//! Redeems an invitation token. This is the first call of a new node or device, made before it has a certificate.
//!
//! A token has one of two forms. A *single* token admits either a node or a vault. It names its inviter's key, and is
//! redeemed with the RPC `Redeem`. A *short* token admits a node and a vault. It names only some members' addresses,
//! and is redeemed with the RPC `Claim` at whichever of them answers.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::human::Address;
use potluck_proto::invite::{ClaimKind, Invitation};
use potluck_proto::key::PublicKey;
use potluck_proto::member::peer::Peer;
use potluck_proto::wire;
use potluck_proto::wire::{reply, request};

use crate::endpoint::Endpoint;
use crate::{CallError, look_up};

/// Placeholder in errors for a peer whose key is unknown.
const UNKNOWN_KEY: PublicKey = PublicKey([0; 32]);

fn unreachable(reason: String) -> CallError {
    CallError::Unreachable { peer: UNKNOWN_KEY, reason }
}

/// Replaces `failure` by a later error, unless it is a refusal. A refusal explains more than a network error does.
fn record_failure(failure: &mut CallError, later_error: CallError) {
    if !failure.has_refusal_code() {
        *failure = later_error;
    }
}

impl Endpoint {
    /// Redeems a token for this endpoint's key. `claim_kind` says what the caller wants, such as a node's or a vault's
    /// certificate. A node may ask for a `zone`. The call is idempotent.
    pub fn redeem<'a>(
        &'a self,
        invitation: &'a Invitation,
        claim_kind: ClaimKind,
        zone: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<reply::Kind, CallError>> {
        Box::pin(async move {
            match invitation {
                Invitation::Single(token) => {
                    let inviter = Peer { key: token.inviter.into(), addresses: token.addresses.clone() };
                    let request = wire::Redeem {
                        secret: Bytes::copy_from_slice(&token.secret),
                        cluster: Bytes::copy_from_slice(token.cluster.as_bytes()),
                        vault: claim_kind == ClaimKind::Vault,
                        zone: zone.into(),
                        inviter: Bytes::copy_from_slice(token.inviter.as_bytes()),
                        // Always set, because inviters of version 0.6 still check this flag.
                        reads_delegations: true,
                        ..wire::Redeem::default()
                    };
                    self.call_without_payload(&inviter, request::Kind::Redeem(request), timeout).await
                }
                Invitation::Short(token) => {
                    let request = request::Kind::Claim(token.claim(claim_kind, self.public_key(), zone));
                    self.call_first_available(&token.addresses, &request, timeout).await
                }
            }
        })
    }

    /// Sends a request to all `addresses`, each as soon as its DNS lookup has finished, and returns the first reply.
    async fn call_first_available(
        &self,
        addresses: &[Address],
        request: &request::Kind,
        timeout: Duration,
    ) -> Result<reply::Kind, CallError> {
        let mut lookups: FuturesUnordered<_> = addresses.iter().map(look_up).collect();
        let mut calls = FuturesUnordered::new();
        let mut failure = unreachable("no address is known".into());
        loop {
            tokio::select! {
                biased;
                Some(result) = calls.next() => match result {
                    Ok(reply) => return Ok(reply),
                    Err(error) => record_failure(&mut failure, error),
                },
                Some(result) = lookups.next() => match result {
                    Ok(resolved_addresses) => {
                        for address in resolved_addresses {
                            calls.push(self.call_address(address, request, timeout));
                        }
                    }
                    Err(reason) => record_failure(&mut failure, unreachable(reason)),
                },
                else => return Err(failure),
            }
        }
    }

    /// Calls whichever peer answers at `address`. Its key is unknown, so only its certificate is checked.
    async fn call_address(
        &self,
        address: SocketAddr,
        request: &request::Kind,
        timeout: Duration,
    ) -> Result<reply::Kind, CallError> {
        let peer = Peer { key: self.connect_to_address(address).await?, addresses: vec![address] };
        self.call_without_payload(&peer, request.clone(), timeout).await
    }

    async fn call_without_payload(
        &self,
        peer: &Peer,
        request: request::Kind,
        timeout: Duration,
    ) -> Result<reply::Kind, CallError> {
        let (reply, _payload) = self.call(peer, request, Vec::new(), timeout).await?;
        Ok(reply)
    }
}
