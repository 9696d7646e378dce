//! Stripes: their erasure scheme, their geometry and their signed header.
//!
//! The header has everything that a node needs in order to verify and rebuild any shard of the stripe, without the
//! vault's keys. It does not say where the shards are; the ring determines that. Layout: FORMAT.md, "Stripe header".

use std::fmt;
use std::str::FromStr;

use crate::cert::{DeviceCert, Rights};
use crate::encoding::{DecodeError, Decoder, Encoder};
use crate::id::{Digest, StripeId, VaultId};
use crate::key::{SIGNATURE_LEN, SecretKey, SignatureContext};
use crate::text::{excerpt, strip_blanks_and_quotes};

/// The most data in a stripe, in bytes: 16 MiB.
pub const DATA_LIMIT: usize = 16 << 20;

/// Shard lengths are multiples of this many bytes.
pub const SHARD_ALIGN: usize = 64;

/// The most shards in a stripe. The field GF(2^8) would allow 256, but no useful scheme needs more than this.
pub const SHARDS_LIMIT: usize = 128;

/// Newest format version of a stripe header.
pub(crate) const HEADER_VERSION: u16 = 1;

/// `k` data shards and `m` parity shards: any `k` of `n = k + m` give the data back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Scheme {
    k: u8,
    m: u8,
}

/// Why a scheme is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SchemeError {
    /// k must be at least 1, and k + m at most 128.
    #[error("a scheme needs k >= 1 and k + m <= {SHARDS_LIMIT}, not {0}+{1}")]
    Range(usize, usize),
    /// The text is not `k+m`.
    #[error("a scheme is written k+m, for example 5+3, not \"{0}\"")]
    Syntax(String),
}

impl Scheme {
    /// Creates the scheme with `k` data shards and `m` parity shards.
    pub fn new(k: usize, m: usize) -> Result<Self, SchemeError> {
        match (u8::try_from(k), u8::try_from(m)) {
            (Ok(small_k), Ok(small_m)) if k >= 1 && k + m <= SHARDS_LIMIT => Ok(Self { k: small_k, m: small_m }),
            _ => Err(SchemeError::Range(k, m)),
        }
    }

    /// Returns the number of data shards.
    #[must_use]
    pub fn k(self) -> usize {
        self.k.into()
    }

    /// Returns the number of parity shards, which is the number of failures that a stripe tolerates.
    #[must_use]
    pub fn m(self) -> usize {
        self.m.into()
    }

    /// Returns the total number of shards.
    #[must_use]
    pub fn n(self) -> usize {
        self.k() + self.m()
    }

    /// Returns how many shards an upload must store when fewer than `n` nodes are up: k + ceil(m/2).
    #[must_use]
    pub fn degraded_minimum(self) -> usize {
        self.k() + self.m().div_ceil(2)
    }

    /// Returns the most homes of a stripe that should be in one zone: max(1, ceil(m/2)).
    #[must_use]
    pub fn zone_cap(self) -> usize {
        self.m().div_ceil(2).max(1)
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.k, self.m)
    }
}

impl FromStr for Scheme {
    type Err = SchemeError;

    fn from_str(text: &str) -> Result<Self, SchemeError> {
        let (k, m) = strip_blanks_and_quotes(text).split_once('+').ok_or_else(|| SchemeError::Syntax(excerpt(text)))?;
        match (k.trim().parse(), m.trim().parse()) {
            (Ok(k), Ok(m)) => Self::new(k, m),
            _ => Err(SchemeError::Syntax(excerpt(text))),
        }
    }
}

/// The padded data length for `len` bytes of content. Size classes keep lengths from revealing much.
///
/// Classes are multiples of 1/8 of the next lower power of two, so padding is at most an eighth. The minimum is 512.
#[must_use]
pub fn padded_len(len: usize) -> usize {
    const SMALLEST: usize = 512;
    if len <= SMALLEST {
        return SMALLEST;
    }
    let step = ((len - 1).next_power_of_two() / 16).max(64);
    len.next_multiple_of(step).min(DATA_LIMIT.max(len))
}

/// Returns the length of each shard of a stripe with `data_len` bytes in `k` data shards.
#[must_use]
pub fn shard_len(data_len: usize, k: usize) -> usize {
    data_len.div_ceil(k).next_multiple_of(SHARD_ALIGN)
}

/// What a stripe's writer signed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StripeHeader {
    /// The vault that the stripe belongs to.
    pub vault: VaultId,
    /// The writer's certificate.
    pub device: DeviceCert,
    /// The number of the newest live set that the writer knew. Only a later live set can make the stripe garbage.
    pub born: u64,
    /// Milliseconds since 1970 by the writer's clock. Informational only.
    pub created_ms: u64,
    /// The erasure scheme.
    pub scheme: Scheme,
    /// Bytes of each shard.
    pub shard_len: u32,
    /// Bytes of data. The data shards are padded with zeros.
    pub data_len: u32,
    /// BLAKE3 of each of the n shards.
    pub shards: Vec<Digest>,
}

/// A header together with its exact bytes, its id and a checked signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedHeader {
    header: StripeHeader,
    bytes: bytes::Bytes,
    id: StripeId,
}

impl StripeHeader {
    fn encode_unsigned(&self) -> Encoder {
        let mut encoder = Encoder::new();
        encoder
            .u16(HEADER_VERSION)
            .raw(self.vault.as_bytes())
            .bytes(self.device.as_bytes())
            .u64(self.born)
            .u64(self.created_ms)
            .u8(self.scheme.k)
            .u8(self.scheme.m)
            .u32(self.shard_len)
            .u32(self.data_len);
        for shard in &self.shards {
            encoder.raw(shard.as_bytes());
        }
        encoder
    }

    /// Signs the header with the device key that its certificate names.
    #[must_use]
    pub fn sign(self, device: &SecretKey) -> SignedHeader {
        let bytes = crate::signed::seal(self.encode_unsigned(), SignatureContext::StripeHeader, device);
        let id = StripeId(*blake3::hash(&bytes).as_bytes());
        SignedHeader { header: self, bytes, id }
    }

    /// Returns the index of the data shard that holds data byte `offset`, and the offset within that shard.
    #[must_use]
    pub fn locate(&self, offset: u64) -> (usize, u64) {
        let len = u64::from(self.shard_len);
        ((offset / len) as usize, offset % len)
    }
}

impl SignedHeader {
    /// Reads a header and checks all that can be checked without the cluster: version, geometry, the device's
    /// certificate by its vault, its right to write, and the signature.
    pub fn decode(bytes: bytes::Bytes) -> Result<Self, DecodeError> {
        let header = StripeHeader::read(&bytes, DeviceCert::decode)?;
        crate::signed::check(&bytes, SignatureContext::StripeHeader, header.device.device().into(), "stripe header")?;
        let id = StripeId(*blake3::hash(&bytes).as_bytes());
        Ok(Self { header, bytes, id })
    }

    /// Reads the header of a stripe whose id comes from a trusted source: a reference in the vault's own data, or the
    /// local store, which checked the signature on arrival. The hash alone proves the bytes, so no signature is
    /// checked.
    pub fn decode_known(bytes: bytes::Bytes, id: &StripeId) -> Result<Self, DecodeError> {
        if blake3::hash(&bytes).as_bytes() != id.as_bytes() {
            return Err(DecodeError::Invalid { field: "stripe header", why: "does not match the stripe id" });
        }
        let header = StripeHeader::read(&bytes, DeviceCert::decode_unverified)?;
        Ok(Self { header, bytes, id: *id })
    }

    /// The stripe's id: BLAKE3 of these bytes.
    #[must_use]
    pub fn id(&self) -> StripeId {
        self.id
    }

    /// The exact bytes that were signed and hashed, signature included.
    #[must_use]
    pub fn bytes(&self) -> &bytes::Bytes {
        &self.bytes
    }
}

impl StripeHeader {
    /// Reads only the `born` field of an encoded header, without verifying anything.
    #[must_use]
    pub fn born_of(bytes: &[u8]) -> Option<u64> {
        let mut decoder = Decoder::new(bytes);
        decoder.version("stripe header", HEADER_VERSION).ok()?;
        let _: VaultId = decoder.id("vault").ok()?;
        decoder.bytes("device certificate", crate::cert::CERT_LIMIT).ok()?;
        decoder.u64("born").ok()
    }

    /// Reads and checks everything but the signature. `device` decodes the certificate.
    fn read(bytes: &[u8], device: impl Fn(&[u8]) -> Result<DeviceCert, DecodeError>) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        decoder.version("stripe header", HEADER_VERSION)?;
        let vault: VaultId = decoder.id("vault")?;
        let device = device(decoder.bytes("device certificate", crate::cert::CERT_LIMIT)?)?;
        let born = decoder.u64("born")?;
        let created_ms = decoder.u64("created")?;
        let k = decoder.u8("k")?;
        let m = decoder.u8("m")?;
        let scheme = Scheme::new(k.into(), m.into())
            .map_err(|_| DecodeError::Invalid { field: "scheme", why: "k or m out of range" })?;
        let shard_len = decoder.u32("shard length")?;
        let data_len = decoder.u32("data length")?;
        let mut shards = Vec::with_capacity(scheme.n());
        for _ in 0..scheme.n() {
            shards.push(decoder.id("shard hash")?);
        }
        decoder.raw("signature", SIGNATURE_LEN)?;
        decoder.finish()?;

        if data_len == 0 || data_len as usize > DATA_LIMIT {
            return Err(DecodeError::Invalid { field: "data length", why: "outside 1 byte to 16 MiB" });
        }
        if shard_len as usize != self::shard_len(data_len as usize, scheme.k()) {
            return Err(DecodeError::Invalid { field: "shard length", why: "not what data length and k give" });
        }
        if device.vault() != vault {
            return Err(DecodeError::Invalid { field: "device certificate", why: "of another vault" });
        }
        if !device.rights().contains(Rights::WRITE) {
            return Err(DecodeError::Invalid { field: "device certificate", why: "without the right to write" });
        }
        Ok(StripeHeader { vault, device, born, created_ms, scheme, shard_len, data_len, shards })
    }
}

impl std::ops::Deref for SignedHeader {
    type Target = StripeHeader;

    fn deref(&self) -> &StripeHeader {
        &self.header
    }
}
