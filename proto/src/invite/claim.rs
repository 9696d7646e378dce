//! A claim says which key is to get what a short token opens.
//!
//! The token's key signs it. So a member that passes it on can neither use it for another key nor learn the secret.
//! Layout: FORMAT.md, "Short tokens".

use bytes::Bytes;

use crate::cert::ZONE_LIMIT;
use crate::encoding::{DecodeError, Encoder};
use crate::id::ClusterId;
use crate::key::{Context, PublicKey, SecretKey};
use crate::signed::{check, seal, signed_part};
use crate::text::clip;

const CLAIM_VERSION: u16 = 1;

/// What is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claimed {
    /// A member certificate.
    Node = 1,
    /// A vault certificate.
    Vault = 2,
    /// A device's sealed keys.
    Device = 3,
    /// Nothing: the parts of the invite that nobody has redeemed become void.
    Nothing = 4,
    /// Nothing new, for a vault of this cluster. The token's node takes the place of the vault's absent machine.
    Return = 5,
    /// Nothing yet: the holder wants to see the members and the terms first.
    Preview = 6,
}

/// A claim whose signature was checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// The token's cluster.
    pub cluster: ClusterId,
    /// The token's public key, which names the invite.
    pub token: PublicKey,
    /// What is asked for.
    pub claimed: Claimed,
    /// The newcomer's key.
    pub key: PublicKey,
    /// The zone that a node asks for; the invite's own zone wins.
    pub zone: String,
}

impl Claim {
    pub(super) fn sign(&self, token: &SecretKey) -> Bytes {
        let mut encoder = Encoder::new();
        encoder.u16(CLAIM_VERSION).raw(self.cluster.as_bytes()).raw(&self.token.0).u8(self.claimed as u8);
        encoder.raw(&self.key.0).bytes(clip(&self.zone, ZONE_LIMIT).as_bytes());
        seal(encoder, Context::Claim, token)
    }

    /// Reads a claim and checks its signature by the token's key that it names.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "claim")?;
        decoder.version("claim", CLAIM_VERSION)?;
        let cluster = decoder.id("cluster")?;
        let token = decoder.id("token")?;
        let claimed = match decoder.u8("kind")? {
            1 => Claimed::Node,
            2 => Claimed::Vault,
            3 => Claimed::Device,
            4 => Claimed::Nothing,
            5 => Claimed::Return,
            6 => Claimed::Preview,
            _ => return Err(DecodeError::Invalid { field: "kind", why: "not that of a claim" }),
        };
        let key = decoder.id("key")?;
        let zone = decoder.text("zone", ZONE_LIMIT)?.into();
        decoder.finish()?;
        check(bytes, Context::Claim, token, "claim")?;
        Ok(Self { cluster, token, claimed, key, zone })
    }
}
