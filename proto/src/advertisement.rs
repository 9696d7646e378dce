//! A node's signed statement of its name, and of how it can be reached.
//!
//! It is a separate entry in the member table, because released nodes refuse records with new fields. It does not
//! affect the ring. Layout: FORMAT.md, "Whereabouts".

mod scheme_vote;

use std::net::IpAddr;

use bytes::Bytes;

pub use self::scheme_vote::SchemeVote;
pub(crate) use self::scheme_vote::{Decision, Reserve, RingDecision};
use crate::encoding::{DecodeError, Encoder};
use crate::id::{ClusterId, NodeId};
use crate::key::{Context, SecretKey};
use crate::name::NodeName;
use crate::signed::{check, seal, signed_part};
pub use crate::wire::reach::Way;

/// Newest format version.
pub const ADVERTISEMENT_VERSION: u16 = 1;

/// Most host names of a node.
pub const NAMES_LIMIT: usize = 2;

/// Longest host name, in bytes (RFC 1035).
const NAME_LIMIT: usize = 255;

/// Rendezvous nodes that a node stays connected to. A caller tries one more, as the two may disagree on which are up.
pub const RENDEZVOUS_NODES: usize = 3;

/// How a node says that it can be reached.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Advertisement {
    /// The way that it has detected.
    pub way: Way,
    /// It relays packets for others.
    pub relays: bool,
    /// It accepts delegates' certificates, and takes short tokens.
    pub reads_delegations: bool,
    /// Its host names, each with a port.
    pub names: Vec<(String, u16)>,
    /// What people call it.
    pub name: Option<NodeName>,
}

/// What a node says about its work. Versions up to 0.2.0 say nothing, which is the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// How much of the last weeks it has run, from 0 to 100. `None` until it has measured that.
    pub uptime_percent: Option<u8>,
    /// It spreads stripes for devices.
    pub helps: bool,
    /// It counts a helper's shard like a device's.
    pub takes_help: bool,
    /// It keeps to the delay in a vault's policy.
    pub delays: bool,
    /// It serves the recipients of gifts.
    pub serves_gifts: bool,
    /// Its owner has switched the DHT on.
    pub uses_dht: bool,
    /// Its vote on the cluster's scheme.
    pub vote: Option<SchemeVote>,
}

/// [`Advertisement`] with their exact bytes and a checked signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedAdvertisement {
    /// The contents.
    pub said: Advertisement,
    /// The rest of the contents.
    pub capabilities: Capabilities,
    /// Grows with each entry that the node makes. The highest wins.
    pub number: u64,
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) bytes: Bytes,
}

impl Advertisement {
    /// Signs it with the node's key.
    #[must_use]
    pub fn sign(self, cluster: ClusterId, number: u64, key: &SecretKey) -> SignedAdvertisement {
        self.sign_with(Capabilities::default(), cluster, number, key)
    }

    /// Signs it together with the node's habits.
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
        let flags = u8::from(self.relays) | u8::from(self.reads_delegations) << 1;
        let flags = flags
            | u8::from(capabilities.helps) << 2
            | u8::from(capabilities.takes_help) << 3
            | u8::from(capabilities.delays) << 4;
        let flags = flags | u8::from(capabilities.serves_gifts) << 5 | u8::from(capabilities.uses_dht) << 6;
        encoder.u8(self.way as u8).u8(flags).varint(self.names.len() as u64);
        self.names.iter().for_each(|(name, port)| _ = encoder.bytes(name.as_bytes()).u16(*port));
        // A later field needs all before it. An uptime above 100 is none.
        let uptime = capabilities.uptime_percent.or(capabilities.vote.map(|_| u8::MAX));
        if self.name.is_some() || uptime.is_some() {
            encoder.bytes(self.name.as_ref().map_or("", NodeName::as_str).as_bytes());
        }
        if let Some(percent) = uptime {
            encoder.u8(percent);
        }
        if let Some(vote) = capabilities.vote {
            vote.encode(&mut encoder);
        }
        SignedAdvertisement {
            said: self,
            capabilities,
            number,
            cluster,
            node,
            bytes: seal(encoder, Context::Advertisement, key),
        }
    }
}

impl SignedAdvertisement {
    /// Decodes an entry and checks the node's signature. Fields that a later version appends are passed on unread.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const LIMIT: usize = 1024;
        if bytes.len() > LIMIT {
            return Err(DecodeError::Invalid { field: "whereabouts", why: "longer than their limit" });
        }
        let mut decoder = signed_part(bytes, "whereabouts")?;
        decoder.version("whereabouts", ADVERTISEMENT_VERSION)?;
        let cluster = decoder.id("cluster")?;
        let node: NodeId = decoder.id("node")?;
        let number = decoder.u64("number")?;
        let way = Way::try_from(i32::from(decoder.u8("way")?)).unwrap_or_default();
        let flags = decoder.u8("flags")?;
        let relays = flags & 1 != 0;
        let reads_delegations = flags & 2 != 0;
        let names = (0..decoder.count("names", NAMES_LIMIT)?)
            .map(|_| Ok((decoder.text("name", NAME_LIMIT)?.into(), decoder.u16("port")?)))
            .collect::<Result<_, DecodeError>>()?;
        // A bad name does not void the entry: versions differ in the characters that they know, but tables must agree.
        let name = decoder.text("name", LIMIT).ok().and_then(|name| NodeName::new(name).ok());
        let uptime_percent = decoder.u8("uptime").ok().filter(|percent| *percent <= 100);
        check(bytes, Context::Advertisement, node.into(), "whereabouts")?;
        Ok(Self {
            said: Advertisement { way, relays, reads_delegations, names, name },
            capabilities: Capabilities {
                uptime_percent,
                helps: flags & 4 != 0,
                takes_help: flags & 8 != 0,
                delays: flags & 16 != 0,
                serves_gifts: flags & 32 != 0,
                uses_dht: flags & 64 != 0,
                vote: SchemeVote::decode(&mut decoder),
            },
            number,
            cluster,
            node,
            bytes: Bytes::copy_from_slice(bytes),
        })
    }

    /// A node's entry with the greater rank wins.
    pub(crate) fn rank(&self) -> (u64, &[u8]) {
        (self.number, &self.bytes)
    }
}

impl Way {
    /// Whether anybody can dial the node.
    #[must_use]
    pub fn is_open(self) -> bool {
        matches!(self, Self::Direct | Self::Mapped)
    }

    /// Whether it is known that others cannot simply dial the node.
    #[must_use]
    pub fn is_hidden(self) -> bool {
        matches!(self, Self::Punched | Self::Relayed | Self::Nobody)
    }

    /// One word, for tables and JSON.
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

/// Whether an address is globally routable without IPv6.
#[must_use]
pub fn is_global_ipv4(ip: IpAddr) -> bool {
    ip.is_ipv4() && is_global(ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_bad_name_is_no_name_and_the_rest_counts() {
        let key = SecretKey::from_seed(&[2; 32]);
        let nameless = Advertisement { way: Way::Direct, ..Advertisement::default() }.sign(ClusterId([1; 32]), 7, &key);
        for name in [&b""[..], b"\0", b"\x03a\nb", b"\x01\xff", b"\x09a", &[33; 34]] {
            let mut encoder = Encoder::new();
            encoder.raw(&nameless.bytes[..nameless.bytes.len() - 64]).raw(name);
            let read = SignedAdvertisement::decode(&seal(encoder, Context::Advertisement, &key));
            assert_eq!(read.unwrap().said, nameless.said);
        }
    }

    /// Golden: FORMAT.md, "Whereabouts".
    #[test]
    fn advertisement_are_as_documented_and_no_byte_can_be_changed() {
        let key = SecretKey::from_seed(&[2; 32]);
        let said = Advertisement {
            way: Way::Punched,
            relays: true,
            reads_delegations: true,
            names: vec![("nas".into(), 0x1234)],
            name: "pi".parse().ok(),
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
