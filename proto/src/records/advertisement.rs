//! A node's advertisement: its signed statement of its name, its reachability and its capabilities.
//!
//! Advertisements travel in the member table beside the member records, whose layout cannot be extended. They do not
//! affect the ring. Layout: FORMAT.md, "Advertisements". Error messages use their old name, "whereabouts".
//!
//! Some flags announce a feature that every current node has. A node still sets them, because version 0.6 reads them.

mod scheme_vote;

use std::net::IpAddr;

use bytes::Bytes;

pub use self::scheme_vote::SchemeVote;
pub(crate) use self::scheme_vote::{CapacityReserve, RingDecision, SchemeDecision};
use crate::encoding::{DecodeError, Encoder};
use crate::id::{ClusterId, NodeId};
use crate::key::{SecretKey, SignatureContext};
use crate::signed::{check, seal, signed_part};
use crate::text::node_name::NodeName;
pub use crate::wire::reach::Reachability;

/// The newest format version.
pub(crate) const ADVERTISEMENT_VERSION: u16 = 1;

/// The most host names that a node may advertise.
pub const MAX_HOST_NAMES: usize = 2;

/// The longest host name, in bytes (RFC 1035).
const MAX_HOST_NAME_LEN: usize = 255;

/// The stored uptime of a node that has not measured it. Readers treat every value above 100 alike.
const UPTIME_UNKNOWN: u8 = u8::MAX;

/// How many rendezvous nodes a node behind a NAT stays connected to. A caller tries one more, because the two sides
/// may disagree about which are up.
pub const RENDEZVOUS_NODES: usize = 3;

// The bits of the flags byte.
const FLAG_RELAYS: u8 = 1;
const FLAG_READS_DELEGATIONS: u8 = 1 << 1;
const FLAG_IS_HELPER: u8 = 1 << 2;
const FLAG_ACCEPTS_HELPER_SHARDS: u8 = 1 << 3;
const FLAG_ENFORCES_GRACE_PERIOD: u8 = 1 << 4;
const FLAG_SERVES_GIFTS: u8 = 1 << 5;
const FLAG_USES_DHT: u8 = 1 << 6;

/// The part of an advertisement that says how to reach the node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Advertisement {
    /// The reachability that the node has detected.
    pub reachability: Reachability,
    /// Whether the node relays packets for others.
    pub relays: bool,
    /// Whether the node accepts certificates from nodes that may invite, and short invite tokens.
    pub reads_delegations: bool,
    /// The node's host names, each with a port.
    pub host_names: Vec<(String, u16)>,
    /// The node's display name.
    pub display_name: Option<NodeName>,
}

/// The part of an advertisement that says which services the node offers, and how it votes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// The node's uptime over the last weeks, from 0 to 100. `None` until the node has measured it.
    pub uptime_percent: Option<u8>,
    /// Whether the node acts as a helper: it encodes stripes and distributes their shards for devices.
    pub is_helper: bool,
    /// Whether the node treats a shard from a helper like one from the device.
    pub accepts_helper_shards: bool,
    /// Whether the node enforces a vault's deletion grace period.
    pub enforces_grace_period: bool,
    /// Whether the node serves *gifts*, files that one vault shares with another, to their recipients.
    pub serves_gifts: bool,
    /// Whether the node's owner has switched the DHT on.
    pub uses_dht: bool,
    /// The erasure scheme that the node proposes for the cluster's new data. The median of all votes is in force.
    pub vote: Option<SchemeVote>,
}

/// An advertisement with its exact bytes and a verified signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedAdvertisement {
    /// How to reach the node.
    pub content: Advertisement,
    /// What the node offers.
    pub capabilities: Capabilities,
    /// Increases with each advertisement that the node signs. The highest number wins.
    pub number: u64,
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) bytes: Bytes,
}

impl Advertisement {
    /// Signs the advertisement with the node's key, without any capabilities.
    #[must_use]
    pub fn sign(self, cluster: ClusterId, number: u64, key: &SecretKey) -> SignedAdvertisement {
        self.sign_with(Capabilities::default(), cluster, number, key)
    }

    /// Signs the advertisement and the capabilities with the node's key.
    #[must_use]
    pub fn sign_with(
        self,
        capabilities: Capabilities,
        cluster: ClusterId,
        number: u64,
        key: &SecretKey,
    ) -> SignedAdvertisement {
        let mut encoder = Encoder::new();
        let node = NodeId::from(key.public());
        encoder.u16(ADVERTISEMENT_VERSION).raw(cluster.as_bytes()).raw(node.as_bytes()).u64(number);

        let mut flags = 0;
        for (is_set, flag) in [
            (self.relays, FLAG_RELAYS),
            (self.reads_delegations, FLAG_READS_DELEGATIONS),
            (capabilities.is_helper, FLAG_IS_HELPER),
            (capabilities.accepts_helper_shards, FLAG_ACCEPTS_HELPER_SHARDS),
            (capabilities.enforces_grace_period, FLAG_ENFORCES_GRACE_PERIOD),
            (capabilities.serves_gifts, FLAG_SERVES_GIFTS),
            (capabilities.uses_dht, FLAG_USES_DHT),
        ] {
            if is_set {
                flags |= flag;
            }
        }
        encoder.u8(self.reachability as u8).u8(flags).varint(self.host_names.len() as u64);
        for (name, port) in &self.host_names {
            encoder.bytes(name.as_bytes()).u16(*port);
        }

        // The remaining fields are optional, but each requires all before it.
        let uptime = match capabilities.uptime_percent {
            None if capabilities.vote.is_some() => Some(UPTIME_UNKNOWN),
            percent => percent,
        };
        if self.display_name.is_some() || uptime.is_some() {
            encoder.bytes(self.display_name.as_ref().map_or("", NodeName::as_str).as_bytes());
        }
        if let Some(percent) = uptime {
            encoder.u8(percent);
        }
        if let Some(vote) = capabilities.vote {
            vote.encode(&mut encoder);
        }
        SignedAdvertisement {
            content: self,
            capabilities,
            number,
            cluster,
            node,
            bytes: seal(encoder, SignatureContext::Advertisement, key),
        }
    }
}

impl SignedAdvertisement {
    /// Decodes an advertisement and verifies the node's signature. Fields that a later version appends are kept unread.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const MAX_LEN: usize = 1024;
        if bytes.len() > MAX_LEN {
            return Err(DecodeError::Invalid { field: "whereabouts", why: "longer than their limit" });
        }
        let mut decoder = signed_part(bytes, "whereabouts")?;
        decoder.version("whereabouts", ADVERTISEMENT_VERSION)?;
        let cluster = decoder.id("cluster")?;
        let node: NodeId = decoder.id("node")?;
        let number = decoder.u64("number")?;
        let reachability = Reachability::try_from(i32::from(decoder.u8("way")?)).unwrap_or_default();
        let flags = decoder.u8("flags")?;
        let relays = flags & FLAG_RELAYS != 0;
        let reads_delegations = flags & FLAG_READS_DELEGATIONS != 0;
        let host_names = (0..decoder.count("names", MAX_HOST_NAMES)?)
            .map(|_| Ok((decoder.text("name", MAX_HOST_NAME_LEN)?.into(), decoder.u16("port")?)))
            .collect::<Result<_, DecodeError>>()?;
        // An invalid name is ignored, and the rest is kept. Versions differ in which characters they accept, but their
        // member tables must still agree.
        let display_name = decoder.text("name", MAX_LEN).ok().and_then(|display_name| NodeName::new(display_name).ok());
        let uptime_percent = decoder.u8("uptime").ok().filter(|percent| *percent <= 100);
        check(bytes, SignatureContext::Advertisement, node.into(), "whereabouts")?;
        Ok(Self {
            content: Advertisement { reachability, relays, reads_delegations, host_names, display_name },
            capabilities: Capabilities {
                uptime_percent,
                is_helper: flags & FLAG_IS_HELPER != 0,
                accepts_helper_shards: flags & FLAG_ACCEPTS_HELPER_SHARDS != 0,
                enforces_grace_period: flags & FLAG_ENFORCES_GRACE_PERIOD != 0,
                serves_gifts: flags & FLAG_SERVES_GIFTS != 0,
                uses_dht: flags & FLAG_USES_DHT != 0,
                vote: SchemeVote::decode(&mut decoder),
            },
            number,
            cluster,
            node,
            bytes: Bytes::copy_from_slice(bytes),
        })
    }

    /// Orders the advertisements of one node: the greater rank wins.
    pub(crate) fn rank(&self) -> (u64, &[u8]) {
        (self.number, &self.bytes)
    }
}

impl Reachability {
    /// Whether the node is publicly reachable.
    #[must_use]
    pub fn is_public(self) -> bool {
        matches!(self, Self::Direct | Self::Mapped)
    }

    /// Whether the node is known to need hole punching or a relay, or to be unreachable.
    #[must_use]
    pub fn is_behind_nat(self) -> bool {
        matches!(self, Self::Punched | Self::Relayed | Self::Nobody)
    }

    /// Returns the name that tables and JSON show.
    #[must_use]
    pub fn name(self) -> String {
        self.as_str_name().to_lowercase()
    }
}

/// Whether an address is globally routable, rather than local to a network or machine.
#[must_use]
pub fn is_global(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            let [first, second, ..] = ip.octets();
            // The last range is carrier-grade NAT (RFC 6598).
            !(ip.is_private() || ip.is_loopback() || ip.is_link_local() || (first == 100 && second & 0xc0 == 64))
        }
        IpAddr::V6(ip) => !(ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local()),
    }
}

/// Whether an address is a globally routable IPv4 address.
#[must_use]
pub fn is_global_ipv4(ip: IpAddr) -> bool {
    ip.is_ipv4() && is_global(ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_invalid_name_is_ignored() {
        let key = SecretKey::from_seed(&[2; 32]);
        let nameless = Advertisement { reachability: Reachability::Direct, ..Advertisement::default() }.sign(
            ClusterId([1; 32]),
            7,
            &key,
        );
        for name in [&b""[..], b"\0", b"\x03a\nb", b"\x01\xff", b"\x09a", &[33; 34]] {
            let mut encoder = Encoder::new();
            encoder.raw(&nameless.bytes[..nameless.bytes.len() - 64]).raw(name);
            let read = SignedAdvertisement::decode(&seal(encoder, SignatureContext::Advertisement, &key));
            assert_eq!(read.unwrap().content, nameless.content);
        }
    }

    /// The layout is that of FORMAT.md, "Advertisements".
    #[test]
    fn the_layout_is_as_documented_and_every_changed_byte_is_refused() {
        let key = SecretKey::from_seed(&[2; 32]);
        let said = Advertisement {
            reachability: Reachability::Punched,
            relays: true,
            reads_delegations: true,
            host_names: vec![("nas".into(), 0x1234)],
            display_name: "pi".parse().ok(),
        };
        let signed = said.sign(ClusterId([1; 32]), 7, &key);
        let tail = [3, 3, 1, 3, b'n', b'a', b's', 0x34, 0x12, 2, b'p', b'i'];
        let expected = [&[1, 0][..], &[1; 32], &key.public().0, &7u64.to_le_bytes(), &tail].concat();
        assert_eq!(signed.bytes[..signed.bytes.len() - 64], expected);
        assert_eq!(SignedAdvertisement::decode(&signed.bytes).as_ref(), Ok(&signed));
        for at in 0..signed.bytes.len() {
            let mut changed = signed.bytes.to_vec();
            changed[at] ^= 1;
            assert!(SignedAdvertisement::decode(&changed).is_err(), "{at}");
        }
    }
}
