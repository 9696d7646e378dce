//! Certificates and revocations. They admit nodes and vaults to a cluster, and devices to a vault.
//!
//! The *cluster key* is the secret key whose public half is the cluster's id. By a *delegation*, it can allow a node to
//! invite, which makes that node a *delegate*. The cluster key or a delegate signs the certificates of nodes and
//! vaults. A vault's key signs those of its devices. Decoding verifies the signature, but the caller must still check
//! that a certificate belongs to *this* cluster and is still in force. Layout: FORMAT.md, "Certificates".
//!
//! Decoding errors call a delegation by its old name, "mandate".

pub mod delegation;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use self::delegation::{Delegation, DelegationKind};
use crate::encoding::{DecodeError, Decoder, Encoder};
use crate::id::{ClusterId, DeviceId, NodeId, VaultId};
use crate::key::{PublicKey, SecretKey, SignatureContext};
pub use crate::signed::CERT_LIMIT;
use crate::signed::{check, seal, signed_part};
use crate::text::truncate_to_bytes;

/// The longest zone name, in bytes.
pub const ZONE_LIMIT: usize = 64;

/// The newest format version of all certificates and revocations.
pub(crate) const CERT_VERSION: u16 = 1;

/// The signer of a node's or a vault's certificate: the cluster key, or a delegate's key with its delegation.
#[derive(Debug, Clone, Copy)]
pub struct Issuer<'a> {
    /// The key that signs.
    pub key: &'a SecretKey,
    /// The delegate's permission to invite; `None` for the cluster key.
    pub delegation: Option<&'a Delegation>,
}

impl<'a> From<&'a SecretKey> for Issuer<'a> {
    fn from(key: &'a SecretKey) -> Self {
        Self { key, delegation: None }
    }
}

impl Issuer<'_> {
    pub(crate) fn cluster(self) -> ClusterId {
        self.delegation.map_or_else(|| self.key.public().into(), Delegation::cluster)
    }

    /// Completes a certificate by appending the delegation, if any, and the signature.
    pub(crate) fn seal(self, mut encoder: Encoder, context: SignatureContext) -> Bytes {
        encoder.varint(self.delegation.is_some().into());
        if let Some(delegation) = self.delegation {
            encoder.bytes(delegation.as_bytes());
        }
        seal(encoder, context, self.key)
    }
}

/// Decodes the end of a certificate. Returns its delegation, if any, and the key that must have signed it.
pub(crate) fn decode_signer(
    mut decoder: Decoder<'_>,
    cluster: ClusterId,
) -> Result<(Option<Arc<Delegation>>, PublicKey), DecodeError> {
    // This count is 0 or 1, and says whether a delegation follows.
    if decoder.count("delegates", 1)? == 0 {
        return decoder.finish().map(|()| (None, cluster.into()));
    }
    let delegation = Delegation::decode(decoder.bytes("mandate", CERT_LIMIT)?)?;
    decoder.finish()?;
    if delegation.cluster() != cluster || delegation.kind() != DelegationKind::MayInvite {
        return Err(DecodeError::Invalid { field: "mandate", why: "no right to invite into this cluster" });
    }
    let signer = delegation.node().into();
    Ok((Some(Arc::new(delegation)), signer))
}

/// A certificate by which the cluster key or a delegate admits a node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberCert {
    cluster: ClusterId,
    node: NodeId,
    zone: Arc<str>,
    capacity_limit: u64,
    pub(crate) issued_ms: u64,
    delegation: Option<Arc<Delegation>>,
    bytes: Bytes,
}

impl MemberCert {
    /// Admits `node` in `zone`, to offer at most `capacity_limit` bytes (0: no limit).
    #[must_use]
    pub fn issue<'a>(
        issuer: impl Into<Issuer<'a>>,
        node: NodeId,
        zone: &str,
        capacity_limit: u64,
        issued_ms: u64,
    ) -> Self {
        let issuer: Issuer<'_> = issuer.into();
        let zone: Arc<str> = truncate_to_bytes(zone, ZONE_LIMIT).into();
        let cluster = issuer.cluster();
        let mut encoder = Encoder::new();
        encoder
            .u16(CERT_VERSION)
            .raw(cluster.as_bytes())
            .raw(node.as_bytes())
            .bytes(zone.as_bytes())
            .u64(capacity_limit)
            .u64(issued_ms);
        let delegation = issuer.delegation.cloned().map(Arc::new);
        let bytes = issuer.seal(encoder, SignatureContext::MemberCert);
        Self { cluster, node, zone, capacity_limit, issued_ms, delegation, bytes }
    }

    /// Reads a certificate and checks that its signatures lead to the cluster key that it names.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "member certificate")?;
        decoder.version("member certificate", CERT_VERSION)?;
        let cluster: ClusterId = decoder.id("cluster")?;
        let node = decoder.id("node")?;
        let zone = decoder.text("zone", ZONE_LIMIT)?.into();
        let capacity_limit = decoder.u64("capacity limit")?;
        let issued_ms = decoder.u64("issued")?;
        let (delegation, signer) = decode_signer(decoder, cluster)?;
        check(bytes, SignatureContext::MemberCert, signer, "member certificate")?;
        Ok(Self { cluster, node, zone, capacity_limit, issued_ms, delegation, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// Returns the signer's delegation, if a delegate has signed. Only the member table shows whether it is still
    /// valid.
    #[must_use]
    pub fn delegation(&self) -> Option<&Delegation> {
        self.delegation.as_deref()
    }

    /// Returns the issuing cluster.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the admitted node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the node's failure domain.
    #[must_use]
    pub fn zone(&self) -> &str {
        &self.zone
    }

    /// Returns the most bytes that the node may offer. 0 means no limit, which only a founder's certificate has.
    #[must_use]
    pub fn capacity_limit(&self) -> u64 {
        self.capacity_limit
    }

    /// Whether this is the certificate of the node that founded the cluster.
    pub(crate) fn is_founder(&self) -> bool {
        self.capacity_limit == 0
    }

    /// Returns the signed bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }
}

/// A certificate by which the cluster key or a delegate admits a vault, and sets its quota.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VaultCert {
    cluster: ClusterId,
    vault: VaultId,
    quota: u64,
    issued_ms: u64,
    delegation: Option<Arc<Delegation>>,
    bytes: Bytes,
}

impl VaultCert {
    /// Admits `vault` with `quota` bytes of shards (0: no limit).
    #[must_use]
    pub fn issue<'a>(issuer: impl Into<Issuer<'a>>, vault: VaultId, quota: u64, issued_ms: u64) -> Self {
        let issuer: Issuer<'_> = issuer.into();
        let mut encoder = Encoder::new();
        let cluster = issuer.cluster();
        encoder.u16(CERT_VERSION).raw(cluster.as_bytes()).raw(vault.as_bytes()).u64(quota).u64(issued_ms);
        let delegation = issuer.delegation.cloned().map(Arc::new);
        let bytes = issuer.seal(encoder, SignatureContext::VaultCert);
        Self { cluster, vault, quota, issued_ms, delegation, bytes }
    }

    /// Reads a certificate and checks that its signatures lead to the cluster key that it names.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "vault certificate")?;
        decoder.version("vault certificate", CERT_VERSION)?;
        let cluster: ClusterId = decoder.id("cluster")?;
        let vault = decoder.id("vault")?;
        let quota = decoder.u64("quota")?;
        let issued_ms = decoder.u64("issued")?;
        let (delegation, signer) = decode_signer(decoder, cluster)?;
        check(bytes, SignatureContext::VaultCert, signer, "vault certificate")?;
        Ok(Self { cluster, vault, quota, issued_ms, delegation, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// See [`MemberCert::delegation`].
    #[must_use]
    pub fn delegation(&self) -> Option<&Delegation> {
        self.delegation.as_deref()
    }

    /// Returns the issuing cluster.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the admitted vault.
    #[must_use]
    pub fn vault(&self) -> VaultId {
        self.vault
    }

    /// Returns the most bytes of shards that the vault may store on all nodes together. 0 means no limit.
    #[must_use]
    pub fn quota(&self) -> u64 {
        self.quota
    }

    /// Returns the time of issue, in milliseconds since 1970. A later certificate replaces an earlier one.
    #[must_use]
    pub fn issued_ms(&self) -> u64 {
        self.issued_ms
    }

    /// Returns the signed bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }
}

/// What a device may do in its vault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rights(u8);

impl Rights {
    /// The right to list and restore.
    pub const READ: Rights = Rights(1);
    /// The right to store and commit.
    pub const WRITE: Rights = Rights(2);
    /// The right to remove snapshots and publish live sets.
    pub const PRUNE: Rights = Rights(4);
    /// All rights.
    pub const ALL: Rights = Rights(7);

    /// Returns the union of both sets of rights.
    #[must_use]
    pub fn union(self, other: Rights) -> Rights {
        Rights(self.0 | other.0)
    }

    /// Whether these rights include all of `other`.
    #[must_use]
    pub fn contains(self, other: Rights) -> bool {
        self.0 & other.0 == other.0
    }
}

/// A certificate by which a vault's key lets a device act for the vault.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeviceCert {
    vault: VaultId,
    device: DeviceId,
    rights: Rights,
    issued_ms: u64,
    expires_ms: u64,
    bytes: Bytes,
}

impl DeviceCert {
    /// Lets `device` act for the vault of this key, until `expires_ms` (0: no expiry).
    #[must_use]
    pub fn issue(vault: &SecretKey, device: DeviceId, rights: Rights, issued_ms: u64, expires_ms: u64) -> Self {
        let vault_id = VaultId::from(vault.public());
        let mut encoder = Encoder::new();
        encoder
            .u16(CERT_VERSION)
            .raw(vault_id.as_bytes())
            .raw(device.as_bytes())
            .u8(rights.0)
            .u64(issued_ms)
            .u64(expires_ms);
        let bytes = seal(encoder, SignatureContext::DeviceCert, vault);
        Self { vault: vault_id, device, rights, issued_ms, expires_ms, bytes }
    }

    /// Reads a certificate and checks its signature by the vault key that it names.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let cert = Self::decode_unverified(bytes)?;
        check(bytes, SignatureContext::DeviceCert, cert.vault.into(), "device certificate")?;
        Ok(cert)
    }

    /// Decodes a certificate without verifying it. Use this only inside data whose hash proves that it was verified.
    pub(crate) fn decode_unverified(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "device certificate")?;
        decoder.version("device certificate", CERT_VERSION)?;
        let vault: VaultId = decoder.id("vault")?;
        let device = decoder.id("device")?;
        let rights = Rights(decoder.u8("rights")?);
        let issued_ms = decoder.u64("issued")?;
        let expires_ms = decoder.u64("expires")?;
        decoder.finish()?;
        Ok(Self { vault, device, rights, issued_ms, expires_ms, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// Returns the vault that the device acts for.
    #[must_use]
    pub fn vault(&self) -> VaultId {
        self.vault
    }

    /// Returns the certified device.
    #[must_use]
    pub fn device(&self) -> DeviceId {
        self.device
    }

    /// Returns the device's rights.
    #[must_use]
    pub fn rights(&self) -> Rights {
        self.rights
    }

    /// Returns a *guest's* device number; `None` for the owner's devices. A head counts each device's commits under
    /// that device's number, and a guest's heads may name only its own.
    ///
    /// A guest is a device without the right to prune. Its number derives from its key, so its heads never replace
    /// another device's. The owner's devices decide what enters the vault from a guest's heads.
    #[must_use]
    pub fn guest_number(&self) -> Option<u64> {
        if self.rights.contains(Rights::PRUNE) {
            return None;
        }
        let [a, b, c, d, e, f, g, h, ..] = self.device.0;
        Some(u64::from_le_bytes([a, b, c, d, e, f, g, h]))
    }

    /// Returns the time of issue, in milliseconds since 1970.
    #[must_use]
    pub fn issued_ms(&self) -> u64 {
        self.issued_ms
    }

    /// Returns the time of expiry, in milliseconds since 1970. 0 means never.
    #[must_use]
    pub fn expires_ms(&self) -> u64 {
        self.expires_ms
    }

    /// Whether the certificate has expired at `now_ms`.
    #[must_use]
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms != 0 && now_ms >= self.expires_ms
    }

    /// Returns the signed bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }
}

/// A statement by which a vault's key revokes a device's certificate permanently.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revocation {
    vault: VaultId,
    device: DeviceId,
    pub(crate) issued_ms: u64,
    bytes: Bytes,
}

impl Revocation {
    /// The time of issue that marks a retirement (see `retire`). It sorts last, so the member table prefers any other
    /// revocation of the same device.
    const RETIRED: u64 = u64::MAX;

    /// Revokes a `device` that is no longer needed but was never compromised. Its snapshots stay trusted.
    #[must_use]
    pub fn retire(vault: &SecretKey, device: DeviceId) -> Self {
        Self::issue(vault, device, Self::RETIRED)
    }

    /// Whether this revocation was made by [`Revocation::retire`].
    #[must_use]
    pub(crate) fn is_retirement(&self) -> bool {
        self.issued_ms == Self::RETIRED
    }

    /// Revokes `device`.
    #[must_use]
    pub fn issue(vault: &SecretKey, device: DeviceId, issued_ms: u64) -> Self {
        let vault_id = VaultId::from(vault.public());
        let mut encoder = Encoder::new();
        encoder.u16(CERT_VERSION).raw(vault_id.as_bytes()).raw(device.as_bytes()).u64(issued_ms);
        Self { vault: vault_id, device, issued_ms, bytes: seal(encoder, SignatureContext::Revocation, vault) }
    }

    /// Reads a revocation and checks its signature by the vault key that it names.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "revocation")?;
        decoder.version("revocation", CERT_VERSION)?;
        let vault: VaultId = decoder.id("vault")?;
        let device = decoder.id("device")?;
        let issued_ms = decoder.u64("issued")?;
        decoder.finish()?;
        check(bytes, SignatureContext::Revocation, vault.into(), "revocation")?;
        Ok(Self { vault, device, issued_ms, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// Returns the vault whose key has signed.
    #[must_use]
    pub fn vault(&self) -> VaultId {
        self.vault
    }

    /// Returns the revoked device.
    #[must_use]
    pub fn device(&self) -> DeviceId {
        self.device
    }

    /// Returns the signed bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }
}

macro_rules! debug_as {
    ($($name:ident: $format:literal, $($field:ident),+;)*) => {$(
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "(", $format, ")"), $(self.$field),+)
            }
        }
    )*};
}

debug_as! {
    MemberCert: "{:?} in {:?} zone {:?}", node, cluster, zone;
    VaultCert: "{:?} in {:?}", vault, cluster;
    DeviceCert: "{:?} of {:?} {:?}", device, vault, rights;
    Revocation: "{:?} of {:?}", device, vault;
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, proptest};

    use super::*;

    fn key(byte: u8) -> SecretKey {
        SecretKey::from_seed(&[byte; 32])
    }

    #[test]
    fn certificates_round_trip() {
        let member = MemberCert::issue(&key(1), NodeId([2; 32]), "attic", 5, 6);
        assert_eq!(MemberCert::decode(member.as_bytes()), Ok(member.clone()));
        let vault = VaultCert::issue(&key(1), VaultId([2; 32]), 5, 6);
        assert_eq!(VaultCert::decode(vault.as_bytes()), Ok(vault));
        let device = DeviceCert::issue(&key(1), DeviceId([2; 32]), Rights::READ.union(Rights::WRITE), 6, 0);
        assert_eq!(DeviceCert::decode(device.as_bytes()), Ok(device.clone()));
        assert!(!device.rights().contains(Rights::PRUNE));
        let revocation = Revocation::issue(&key(1), DeviceId([2; 32]), 6);
        assert_eq!(Revocation::decode(revocation.as_bytes()), Ok(revocation));
    }

    #[test]
    fn one_changed_bit_is_refused_everywhere() {
        let cert = MemberCert::issue(&key(1), NodeId([2; 32]), "attic", 5, 6);
        for position in 0..cert.as_bytes().len() {
            let mut bytes = cert.as_bytes().to_vec();
            bytes[position] ^= 1;
            assert!(MemberCert::decode(&bytes).is_err(), "byte {position}");
        }
        assert!(MemberCert::decode(&cert.as_bytes()[1..]).is_err());
    }

    #[test]
    fn a_delegate_signs_only_with_its_own_delegation_to_invite() {
        let signed = |by: u8, says| {
            let (key, delegation) = (key(by), Delegation::issue(&key(1), key(3).public().into(), 1, says));
            let issuer = Issuer { key: &key, delegation: Some(&delegation) };
            let member = MemberCert::issue(issuer, NodeId([2; 32]), "attic", 5, 6);
            let vault = VaultCert::issue(issuer, VaultId([2; 32]), 5, 6);
            [MemberCert::decode(member.as_bytes()) == Ok(member), VaultCert::decode(vault.as_bytes()) == Ok(vault)]
        };
        assert_eq!(signed(3, DelegationKind::MayInvite), [true; 2]);
        for (by, says) in [
            (4, DelegationKind::MayInvite),
            (1, DelegationKind::MayInvite),
            (3, DelegationKind::Dismissed),
            (3, DelegationKind::Endorsed),
        ] {
            assert_eq!(signed(by, says), [false; 2], "{by} {says:?}");
        }
        let foreign = Delegation::issue(&key(9), key(3).public().into(), 1, DelegationKind::MayInvite);
        let mut encoder = Encoder::new();
        encoder.u16(CERT_VERSION).raw(&key(1).public().0).raw(&[2; 32]).u64(5).u64(6);
        let forged = Issuer { key: &key(3), delegation: Some(&foreign) }.seal(encoder, SignatureContext::VaultCert);
        assert!(VaultCert::decode(&forged).is_err(), "a mandate of another cluster");
    }

    #[test]
    fn one_kind_never_passes_for_another() {
        let vault = VaultCert::issue(&key(1), VaultId([2; 32]), 5, 6);
        assert!(MemberCert::decode(vault.as_bytes()).is_err());
        assert!(DeviceCert::decode(vault.as_bytes()).is_err());
    }

    #[test]
    fn long_zone_names_are_clipped_between_characters() {
        let cert = MemberCert::issue(&key(1), NodeId([2; 32]), &"ä".repeat(60), 0, 0);
        assert_eq!(cert.zone(), "ä".repeat(32));
        assert!(MemberCert::decode(cert.as_bytes()).is_ok());
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_without_panic(bytes in any::<Vec<u8>>()) {
            let _ = MemberCert::decode(&bytes);
            let _ = VaultCert::decode(&bytes);
            let _ = DeviceCert::decode(&bytes);
            let _ = Revocation::decode(&bytes);
        }
    }
}
