//! Claims: the signed requests with which the holder of a *short token* redeems it. A short token is an invite that
//! admits a node and a vault together, or adds a device to a vault.
//!
//! A claim names the newcomer's key, and is signed with a key that derives from the token's secret. So a member that
//! forwards it can neither redirect it to another key nor learn the secret. Layout: FORMAT.md, "Short tokens".

use bytes::Bytes;

use crate::cert::ZONE_LIMIT;
use crate::encoding::{DecodeError, Encoder};
use crate::id::ClusterId;
use crate::key::{PublicKey, SecretKey, SignatureContext};
use crate::signed::{check, seal, signed_part};
use crate::text::truncate_to_bytes;

const CLAIM_VERSION: u16 = 1;

/// What a claim asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClaimKind {
    /// A member certificate.
    Node = 1,
    /// A vault certificate.
    Vault = 2,
    /// A device's sealed keys.
    Device = 3,
    /// The cancellation of those parts of the invite that have not been redeemed.
    VoidRest = 4,
    /// The return of a member whose vault the cluster already has. The newcomer's node replaces that member's absent
    /// node.
    Rejoin = 5,
    /// A preview of the members and the invite's terms, which does not use the invite up.
    Preview = 6,
}

/// A decoded claim whose signature is valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenClaim {
    /// The token's cluster.
    pub cluster: ClusterId,
    /// The token's public key, which identifies the invite.
    pub token: PublicKey,
    /// What the claim asks for.
    pub kind: ClaimKind,
    /// The newcomer's key.
    pub key: PublicKey,
    /// The zone that a node asks for. If the invite names a zone, that one is used instead.
    pub zone: String,
}

impl TokenClaim {
    pub(super) fn sign(&self, token: &SecretKey) -> Bytes {
        let mut encoder = Encoder::new();
        encoder.u16(CLAIM_VERSION).raw(self.cluster.as_bytes()).raw(&self.token.0).u8(self.kind as u8);
        encoder.raw(&self.key.0).bytes(truncate_to_bytes(&self.zone, ZONE_LIMIT).as_bytes());
        seal(encoder, SignatureContext::TokenClaim, token)
    }

    /// Reads a claim and checks its signature by the token's key that it names.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "claim")?;
        decoder.version("claim", CLAIM_VERSION)?;
        let cluster = decoder.id("cluster")?;
        let token = decoder.id("token")?;
        let kind = match decoder.u8("kind")? {
            1 => ClaimKind::Node,
            2 => ClaimKind::Vault,
            3 => ClaimKind::Device,
            4 => ClaimKind::VoidRest,
            5 => ClaimKind::Rejoin,
            6 => ClaimKind::Preview,
            _ => return Err(DecodeError::Invalid { field: "kind", why: "not that of a claim" }),
        };
        let key = decoder.id("key")?;
        let zone = decoder.text("zone", ZONE_LIMIT)?.into();
        decoder.finish()?;
        check(bytes, SignatureContext::TokenClaim, token, "claim")?;
        Ok(Self { cluster, token, kind, key, zone })
    }
}
