//! Redeems an invitation token. This is the first call of a new node or device, made before it has a certificate.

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

fn unreachable(reason: String) -> CallError {
    CallError::Unreachable { peer: PublicKey([0; 32]), reason }
}

impl Endpoint {
    /// Redeems a token for this endpoint's key. `claimed` says what the caller wants, such as a node's or a vault's
    /// certificate. A node may ask for a `zone`. The call is idempotent.
    pub fn redeem<'a>(
        &'a self,
        token: &'a Invitation,
        claimed: ClaimKind,
        zone: &'a str,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<reply::Kind, CallError>> {
        Box::pin(async move {
            match token {
                // A long token names its inviter's key. A short one has only some members' addresses.
                Invitation::Single(token) => {
                    let inviter = Peer { key: token.inviter.into(), addresses: token.addresses.clone() };
                    let call = wire::Redeem {
                        secret: Bytes::copy_from_slice(&token.secret),
                        cluster: Bytes::copy_from_slice(token.cluster.as_bytes()),
                        vault: claimed == ClaimKind::Vault,
                        zone: zone.into(),
                        inviter: Bytes::copy_from_slice(token.inviter.as_bytes()),
                        reads_delegations: true,
                        ..wire::Redeem::default()
                    };
                    Ok(self.call(&inviter, request::Kind::Redeem(call), Vec::new(), deadline).await?.0)
                }
                Invitation::Short(token) => {
                    let call = request::Kind::Claim(token.claim(claimed, self.public_key(), zone));
                    self.call_first_available(&token.addresses, &call, deadline).await
                }
            }
        })
    }

    /// Sends a request to all the addresses in `doors` at once, and returns the first reply. The peers' keys are
    /// unknown, so only their certificates are checked. If all fail, a refusal is reported in preference to a network
    /// error.
    async fn call_first_available(
        &self,
        doors: &[Address],
        request: &request::Kind,
        deadline: Duration,
    ) -> Result<reply::Kind, CallError> {
        let mut lookups: FuturesUnordered<_> = doors.iter().map(look_up).collect();
        let mut calls = FuturesUnordered::new();
        let mut failure = unreachable("no address is known".into());
        loop {
            tokio::select! {
                            biased;
                            Some(answer) = calls.next() => match answer {
                                Ok(reply) => return Ok(reply),
                                Err(error) if failure.code().is_none() => failure = error,
                                Err(_) => {}
                            },
                            Some(found) = lookups.next() => match found {
            Ok(found) => { for address in found { calls.push(self.call_at(address, request, deadline)); } }
                                Err(why) if failure.code().is_none() => failure = unreachable(why),
                                Err(_) => {}
                            },
                            else => return Err(failure),
                        }
        }
    }

    async fn call_at(
        &self,
        address: SocketAddr,
        request: &request::Kind,
        deadline: Duration,
    ) -> Result<reply::Kind, CallError> {
        let peer = Peer { key: self.connect_to_address(address).await?, addresses: vec![address] };
        Ok(self.call(&peer, request.clone(), Vec::new(), deadline).await?.0)
    }
}
