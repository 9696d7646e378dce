//! A node's *record*: its signed description of itself, which is its entry in the member table.
//!
//! The record has what other nodes need in order to reach the node and to place shards on it. Whenever any of that
//! changes, the node signs a new record with a higher *generation*, which replaces the old one in every table.

use std::net::SocketAddr;

use bytes::Bytes;

use super::MEMBER_VERSION;
use crate::cert::MemberCert;
use crate::encoding::{DecodeError, Encoder, decode_address, encode_address};
use crate::id::NodeId;
use crate::key::{SecretKey, SignatureContext};
use crate::signed::{check, seal, signed_part};

/// The most addresses in a record.
pub const ADDRESS_LIMIT: usize = 8;

/// A node reports its used space in units of its capacity divided by this.
pub const FILL_PARTS: u64 = 16;

/// The longest software version text, in bytes.
const SOFTWARE_LIMIT: usize = 64;

/// A node's description of itself, signed by its own key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberRecord {
    /// The certificate that admits the node.
    pub cert: MemberCert,
    /// Increases with every record that the node signs. The highest wins.
    pub generation: u64,
    /// How often the node has started. Gossip uses this to tell its runs apart.
    pub start_count: u64,
    /// The node's addresses, the best first.
    pub addresses: Vec<SocketAddr>,
    /// The bytes that the node offers.
    pub capacity: u64,
    /// Whether the node has left for good, and holds nothing.
    pub left: bool,
    /// Whether the node is moving its shards elsewhere in order to leave.
    pub leaving: bool,
    /// Whether the node refuses new shards for lack of space.
    pub full: bool,
    /// The used capacity in rough sixteenths, 0 to 15. Others rely on this while the node is away.
    pub used_sixteenths: u8,
    /// The node's software and version, such as "potluck 0.7.0".
    pub software: String,
}

/// A record with its exact bytes and a checked signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedRecord {
    record: MemberRecord,
    pub(super) bytes: Bytes,
}

impl MemberRecord {
    /// Signs the record with the node's key.
    #[must_use]
    pub fn sign(self, node: &SecretKey) -> SignedRecord {
        let mut encoder = Encoder::new();
        encoder.u16(MEMBER_VERSION).bytes(self.cert.as_bytes()).u64(self.generation).u64(self.start_count);
        let addresses = &self.addresses[..self.addresses.len().min(ADDRESS_LIMIT)];
        encoder.varint(addresses.len() as u64);
        for address in addresses {
            encode_address(&mut encoder, *address);
        }
        // Bits 0 to 2 are the three flags, and the upper four bits are `used_sixteenths`.
        let flags =
            u8::from(self.left) | u8::from(self.leaving) << 1 | u8::from(self.full) << 2 | self.used_sixteenths << 4;
        encoder
            .u64(self.capacity)
            .u8(flags)
            .bytes(&self.software.as_bytes()[..self.software.len().min(SOFTWARE_LIMIT)]);
        SignedRecord { bytes: seal(encoder, SignatureContext::MemberRecord, node), record: self }
    }

    /// Whether the record names a release before 0.`minor`. Software with an unknown name counts as new.
    #[must_use]
    pub(crate) fn is_older_than(&self, minor: u32) -> bool {
        let version = self.software.strip_prefix("potluck 0.").and_then(|rest| rest.split('.').next()?.parse().ok());
        version.is_some_and(|version: u32| version < minor)
    }

    /// Returns the node's weight on the ring: the bytes that it offers, within the limit of its certificate.
    #[must_use]
    pub fn weight(&self) -> u64 {
        match self.cert.capacity_limit() {
            0 => self.capacity,
            limit => self.capacity.min(limit),
        }
    }

    /// Returns the bytes in use, accurate to a sixteenth of the capacity.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.capacity / FILL_PARTS * u64::from(self.used_sixteenths)
    }
}

impl SignedRecord {
    /// Reads a record; checks the cluster's signature in the certificate and the node's own over the whole.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "member record")?;
        decoder.version("member record", MEMBER_VERSION)?;
        let cert = MemberCert::decode(decoder.bytes("member certificate", crate::cert::CERT_LIMIT)?)?;
        let generation = decoder.u64("generation")?;
        let start_count = decoder.u64("life")?;
        let mut addresses = Vec::new();
        for _ in 0..decoder.count("addresses", ADDRESS_LIMIT)? {
            addresses.push(decode_address(&mut decoder)?);
        }
        let capacity = decoder.u64("capacity")?;
        let flags = decoder.u8("flags")?;
        let software = decoder.text("software", SOFTWARE_LIMIT)?.to_string();
        decoder.finish()?;
        check(bytes, SignatureContext::MemberRecord, cert.node().into(), "member record")?;
        let record = MemberRecord {
            cert,
            generation,
            start_count,
            addresses,
            capacity,
            left: flags & 1 != 0,
            leaving: flags & 2 != 0,
            full: flags & 4 != 0,
            used_sixteenths: flags >> 4,
            software,
        };
        Ok(Self { record, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// Returns the node that the record describes.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.record.cert.node()
    }

    /// The signed bytes.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// A node's record with the greater rank wins.
    pub(super) fn rank(&self) -> (u64, &[u8]) {
        (self.record.generation, &self.bytes)
    }
}

impl std::ops::Deref for SignedRecord {
    type Target = MemberRecord;

    fn deref(&self) -> &MemberRecord {
        &self.record
    }
}
