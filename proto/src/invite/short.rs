//! Short tokens: invites of at most 200 characters, which admit a node and a vault together, or add a device to a
//! vault. A token holds a secret, the cluster's id and up to two *bootstrap addresses*, at which the newcomer finds the
//! cluster.
//!
//! The secret never leaves its holder. Two keys derive from it. One signs a [`TokenClaim`], the request that redeems
//! the token. The other decrypts the *key bundle*, the vault's keys that were left on a node for a new device. Layout:
//! FORMAT.md, "Short tokens".

use std::fmt;
use std::str::FromStr;

use bech32::primitives::decode::CheckedHrpstring;
use bech32::{Bech32m, Hrp};
use bytes::Bytes;
use zeroize::Zeroizing;

use super::claim::{ClaimKind, TokenClaim};
use super::{SECRET_LEN, TokenError};
use crate::encoding::{DecodeError, Decoder, Encoder, decode_address, encode_address};
use crate::human::Address;
use crate::id::ClusterId;
use crate::key::{PublicKey, SecretKey};
use crate::text::{has_token_prefix, tokens};
use crate::wire;

const PREFIX: &str = "potluck";

/// The most bootstrap addresses in a token.
pub(crate) const MAX_BOOTSTRAP_ADDRESSES: usize = 2;

/// The longest host name in a token, in bytes. It leaves space for an IPv6 address.
pub const HOST_LIMIT: usize = 35;

/// The most bytes of all addresses together, so that a token has at most 200 characters.
const MAX_ADDRESS_BYTES: usize = 58;

/// How many bytes of the inviter's id a token holds.
pub const INVITER_LEN: usize = 8;

/// What a short token gives access to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenScope {
    /// The cluster, for one node and one vault.
    Cluster {
        /// The first bytes of the id of the node that keeps the invite.
        inviter: [u8; INVITER_LEN],
    },
    /// An existing vault, for one more device.
    Device,
}

/// A token that is short enough to be typed or sent in a chat.
#[derive(Clone, PartialEq, Eq)]
pub struct ShortToken {
    /// What the token gives access to.
    pub scope: TokenScope,
    /// The cluster.
    pub cluster: ClusterId,
    /// The secret from which the token's keys derive.
    pub secret: [u8; SECRET_LEN],
    /// Addresses of members. Printing keeps at most `MAX_BOOTSTRAP_ADDRESSES` of them, as far as they fit.
    pub addresses: Vec<Address>,
}

impl ShortToken {
    fn key(&self) -> SecretKey {
        SecretKey::from_seed(&Zeroizing::new(blake3::derive_key("potluck 2026 token 1 signing key", &self.secret)))
    }

    /// Returns the public key by which nodes identify the token.
    #[must_use]
    pub fn public_key(&self) -> PublicKey {
        self.key().public()
    }

    /// Returns the key that encrypts a device's key bundle.
    #[must_use]
    pub fn sealing_key(&self) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(blake3::derive_key("potluck 2026 token 1 sealing key", &self.secret))
    }

    /// Builds the signed request that redeems the token for the newcomer's `key`. `zone` is the zone that a node asks
    /// for.
    #[must_use]
    pub fn claim(&self, kind: ClaimKind, key: PublicKey, zone: &str) -> wire::Claim {
        let claim = TokenClaim { cluster: self.cluster, token: self.public_key(), kind, key, zone: zone.into() };
        let inviter = match &self.scope {
            TokenScope::Cluster { inviter } => Bytes::copy_from_slice(inviter),
            TokenScope::Device => Bytes::new(),
        };
        wire::Claim { claim: claim.sign(&self.key()), inviter }
    }

    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        let scope = match decoder.u8("kind")? {
            1 => TokenScope::Cluster { inviter: decoder.array("inviter")? },
            2 => TokenScope::Device,
            found => return Err(DecodeError::Version { what: "token", found: found.into(), known: 2 }),
        };
        let cluster = decoder.id("cluster")?;
        let secret = decoder.array("secret")?;
        let addresses = (0..decoder.count("addresses", MAX_BOOTSTRAP_ADDRESSES)?)
            .map(|_| decode_bootstrap_address(&mut decoder))
            .collect::<Result<_, _>>()?;
        decoder.finish()?;
        Ok(Self { scope, cluster, secret, addresses })
    }
}

/// Decodes a host name and its port or, after an empty name, an IP address.
fn decode_bootstrap_address(decoder: &mut Decoder<'_>) -> Result<Address, DecodeError> {
    let host = decoder.text("host", HOST_LIMIT)?;
    if host.is_empty() {
        return decode_address(decoder).map(Address::Numeric);
    }
    match Address::parse(host, decoder.u16("port")?) {
        Ok(Address::Named(name, port)) if name == host => Ok(Address::Named(name, port)),
        _ => Err(DecodeError::Invalid { field: "host", why: "not a name" }),
    }
}

impl fmt::Display for ShortToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut encoder = Encoder::new();
        match &self.scope {
            TokenScope::Cluster { inviter } => encoder.u8(1).raw(inviter),
            TokenScope::Device => encoder.u8(2),
        };

        let mut count = 0;
        let mut addresses = Encoder::new();
        for address in &self.addresses {
            let mut encoded = Encoder::new();
            match address {
                Address::Numeric(address) => encode_address(encoded.bytes(b""), *address),
                Address::Named(host, _) if host.len() > HOST_LIMIT => continue,
                Address::Named(host, port) => {
                    encoded.bytes(host.as_bytes()).u16(*port);
                }
            }
            if count < MAX_BOOTSTRAP_ADDRESSES
                && addresses.as_slice().len() + encoded.as_slice().len() <= MAX_ADDRESS_BYTES
            {
                count += 1;
                addresses.raw(encoded.as_slice());
            }
        }

        encoder.raw(self.cluster.as_bytes()).raw(&self.secret).varint(count as u64).raw(addresses.as_slice());
        let bytes = Zeroizing::new(encoder.into_bytes());
        bech32::encode_to_fmt::<Bech32m, _>(f, Hrp::parse_unchecked(PREFIX), &bytes).map_err(|_| fmt::Error)
    }
}

impl fmt::Debug for ShortToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ShortToken({:?} of {:?})", self.scope, self.cluster)
    }
}

impl FromStr for ShortToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let prefix = format!("{PREFIX}1");
        let token = match &tokens(text, &prefix, |token| CheckedHrpstring::new::<Bech32m>(token).is_ok())[..] {
            [only] => only.clone(),
            [] if has_token_prefix(text, &prefix) => return Err(TokenError::Checksum),
            [] => return Err(TokenError::Prefix),
            _ => return Err(TokenError::Several),
        };
        let checked = CheckedHrpstring::new::<Bech32m>(&token).map_err(|_| TokenError::Checksum)?;
        Ok(Self::decode(&Zeroizing::new(checked.byte_iter().collect::<Vec<u8>>()))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invite::Invitation;

    fn token(addresses: [&str; 2]) -> ShortToken {
        let addresses = addresses.iter().map(|address| Address::parse(address, 4701).unwrap()).collect();
        ShortToken {
            scope: TokenScope::Cluster { inviter: [2; 8] },
            cluster: ClusterId([1; 32]),
            secret: [3; 16],
            addresses,
        }
    }

    #[test]
    fn the_longest_token_has_200_letters_at_most_and_is_found_in_a_mail() {
        let name = "n".repeat(HOST_LIMIT);
        assert_eq!(token([&name, &name]).to_string().parse::<ShortToken>().unwrap().addresses.len(), 1);
        for token in [[&name, "2001:db8::1"], ["nas.example.org", "192.0.2.1:9"]].map(token) {
            let text = token.to_string();
            assert!(text.len() <= 200, "{}", text.len());
            let mail = format!("Run potluck join “{}\r\n> {}”.", &text[..70], text[70..].to_uppercase());
            assert_eq!(mail.parse(), Ok(Invitation::Short(token)));
            assert_eq!(text[..text.len() - 1].parse::<Invitation>(), Err(TokenError::Checksum));
        }
        let device = ShortToken { scope: TokenScope::Device, ..token(["a.example", "b.example"]) };
        assert_eq!(device.to_string().parse::<Invitation>(), Err(TokenError::Device));
        assert_eq!(device.to_string().parse(), Ok(device));
    }

    #[test]
    fn a_claim_hides_the_secret_and_cannot_be_turned_to_another_key() {
        let token = token(["192.0.2.1", "192.0.2.2"]);
        let sent = token.claim(ClaimKind::Node, PublicKey([7; 32]), "attic").claim;
        assert!(!sent.windows(SECRET_LEN).any(|bytes| bytes == token.secret));
        let claim = TokenClaim::decode(&sent).unwrap();
        assert_eq!((claim.token, claim.key, &claim.zone[..]), (token.public_key(), PublicKey([7; 32]), "attic"));
        for at in 0..sent.len() {
            let mut changed = sent.to_vec();
            changed[at] ^= 3;
            assert!(TokenClaim::decode(&changed).is_err(), "byte {at}");
        }
    }
}
