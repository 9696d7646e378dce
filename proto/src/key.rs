//! Ed25519 keys, and signatures with domain separation.
//!
//! Each kind of signed record has its own context string, so that a signature over one kind is never valid for another.
//! Secret keys are zeroed when dropped and never printed.

mod verified;

use std::fmt;

use ed25519_dalek::{Signer, SigningKey, VerifyingKey};

use self::verified::CacheKey;
use crate::id::{ClusterId, DeviceId, ID_LEN, NodeId, VaultId};

/// Length of a signature, in bytes.
pub(crate) const SIGNATURE_LEN: usize = 64;

/// An Ed25519 public key. It identifies a node, cluster, vault or device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublicKey(pub [u8; ID_LEN]);

/// The signature does not belong to these bytes, this context and this key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the signature does not match")]
pub(crate) struct BadSignature;

/// The kind of record that is signed. Its context string is a part of the signed message.
///
/// The strings can never change, so some keep old names, such as "decree" and "charter".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignatureContext {
    /// A `MemberCert`.
    MemberCert,
    /// A `VaultCert`.
    VaultCert,
    /// A `DeviceCert`.
    DeviceCert,
    /// A `MemberRecord`.
    MemberRecord,
    /// A `RemovalStatement`: a node is lost or evicted.
    RemovalStatement,
    /// A vote that a node is lost.
    Vote,
    /// A device `Revocation`.
    Revocation,
    /// A stripe header.
    StripeHeader,
    /// A head.
    Head,
    /// A `VaultEnding`.
    VaultEnding,
    /// A node's `Advertisement`.
    Advertisement,
    /// A `Delegation`.
    Delegation,
    /// A `TokenClaim`, which redeems a short token.
    TokenClaim,
    /// An `AdminRecord`.
    AdminRecord,
    /// A `VaultPolicy`.
    VaultPolicy,
    /// A `PrepareRequest` for a vault policy.
    PrepareRequest,
}

impl SignatureContext {
    fn prefix(self) -> &'static [u8] {
        match self {
            SignatureContext::MemberCert => b"potluck 1 member cert\0",
            SignatureContext::VaultCert => b"potluck 1 vault cert\0",
            SignatureContext::DeviceCert => b"potluck 1 device cert\0",
            SignatureContext::MemberRecord => b"potluck 1 member record\0",
            SignatureContext::RemovalStatement => b"potluck 1 statement\0",
            SignatureContext::Vote => b"potluck 1 vote\0",
            SignatureContext::Revocation => b"potluck 1 revocation\0",
            SignatureContext::StripeHeader => b"potluck 1 stripe header\0",
            SignatureContext::Head => b"potluck 1 head\0",
            SignatureContext::VaultEnding => b"potluck 1 ending\0",
            SignatureContext::Advertisement => b"potluck 1 whereabouts\0",
            SignatureContext::Delegation => b"potluck 1 mandate\0",
            SignatureContext::TokenClaim => b"potluck 1 claim\0",
            SignatureContext::AdminRecord => b"potluck 1 decree\0",
            SignatureContext::VaultPolicy => b"potluck 1 charter\0",
            SignatureContext::PrepareRequest => b"potluck 1 charter promise\0",
        }
    }

    fn message(self, bytes: &[u8]) -> Vec<u8> {
        [self.prefix(), bytes].concat()
    }
}

impl PublicKey {
    /// Checks that `signature` is this key's over `bytes` in `context`. Weak keys are refused. Successes are cached for
    /// the whole process, so checking the same record again is cheap.
    pub(crate) fn verify(&self, context: SignatureContext, bytes: &[u8], signature: &[u8]) -> Result<(), BadSignature> {
        let cache_key = CacheKey::of(self, context, bytes, signature);
        if cache_key.is_verified() {
            return Ok(());
        }
        let key = VerifyingKey::from_bytes(&self.0).map_err(|_| BadSignature)?;
        let signature = ed25519_dalek::Signature::from_slice(signature).map_err(|_| BadSignature)?;
        key.verify_strict(&context.message(bytes), &signature).map_err(|_| BadSignature)?;
        cache_key.remember();
        Ok(())
    }
}

impl From<[u8; ID_LEN]> for PublicKey {
    fn from(bytes: [u8; ID_LEN]) -> Self {
        Self(bytes)
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PublicKey({})", NodeId(self.0).short())
    }
}

/// An Ed25519 secret key. Zeroed when dropped.
#[derive(Clone)]
pub struct SecretKey(SigningKey);

impl SecretKey {
    /// Derives the key from a secret seed.
    #[must_use]
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        Self(SigningKey::from_bytes(seed))
    }

    /// Generates a new key from `rng`.
    #[must_use]
    pub fn generate(rng: &mut impl rand::Rng) -> Self {
        let mut seed = zeroize::Zeroizing::new([0u8; 32]);
        rng.fill_bytes(&mut *seed);
        Self::from_seed(&seed)
    }

    /// The 32 secret bytes. Anyone with them can act as this identity.
    #[must_use]
    pub fn seed(&self) -> zeroize::Zeroizing<[u8; 32]> {
        zeroize::Zeroizing::new(self.0.to_bytes())
    }

    /// The public half.
    #[must_use]
    pub fn public(&self) -> PublicKey {
        PublicKey(self.0.verifying_key().to_bytes())
    }

    /// Signs `bytes` in `context`.
    #[must_use]
    pub(crate) fn sign(&self, context: SignatureContext, bytes: &[u8]) -> [u8; SIGNATURE_LEN] {
        self.0.sign(&context.message(bytes)).to_bytes()
    }

    /// The key as a PKCS #8 document, as TLS libraries take it.
    #[must_use]
    pub fn to_pkcs8(&self) -> zeroize::Zeroizing<Vec<u8>> {
        // RFC 8410: version 0, algorithm 1.3.101.112, the seed as an OCTET STRING in an OCTET STRING.
        const PREFIX: [u8; 16] =
            [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];
        zeroize::Zeroizing::new([&PREFIX[..], &self.seed()[..]].concat())
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretKey of {:?}", self.public())
    }
}

macro_rules! named_by_key {
    ($($name:ident),*) => {$(
        impl From<$name> for PublicKey {
            fn from(id: $name) -> Self {
                PublicKey(id.0)
            }
        }

        impl From<PublicKey> for $name {
            fn from(key: PublicKey) -> Self {
                $name(key.0)
            }
        }
    )*};
}

named_by_key!(NodeId, ClusterId, VaultId, DeviceId);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_holds_for_its_bytes_context_and_key_only() {
        let key = SecretKey::from_seed(&[7; 32]);
        let signature = key.sign(SignatureContext::Head, b"bytes");
        // The second check hits the cache, and none of the later ones may.
        assert_eq!(key.public().verify(SignatureContext::Head, b"bytes", &signature), Ok(()));
        assert_eq!(key.public().verify(SignatureContext::Head, b"bytes", &signature), Ok(()));
        assert!(key.public().verify(SignatureContext::Head, b"other", &signature).is_err());
        assert!(key.public().verify(SignatureContext::VaultCert, b"bytes", &signature).is_err());
        let other = SecretKey::from_seed(&[8; 32]).public();
        assert!(other.verify(SignatureContext::Head, b"bytes", &signature).is_err());
        assert!(key.public().verify(SignatureContext::Head, b"bytes", &signature[..63]).is_err());
    }
}
