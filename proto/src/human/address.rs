//! Parses network addresses as people type them, with or without a port. Host names are not resolved here.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::{ParseFault, ParseValueError, parsed};
use crate::text::{bare, is_blank, trimmed};

/// The default UDP port of a node.
pub const NODE_PORT: u16 = 4701;

/// Longest name of a machine, in bytes (RFC 1035).
const NAME_LIMIT: usize = 255;

/// A machine and a port: `192.0.2.7`, `[2001:db8::7]:4701`, `nas.example.org:4701`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// An IP address.
    Numeric(SocketAddr),
    /// A host name, which must be resolved.
    Named(String, u16),
}

impl Address {
    /// Parses an address. `port` is the default port.
    pub fn read(text: &str, port: u16) -> Result<Self, ParseValueError> {
        parsed(text, |text| address(text, port))
    }

    /// Parses an address that needs no lookup: an IP address, or `localhost`.
    pub fn numeric(text: &str, port: u16) -> Result<SocketAddr, ParseValueError> {
        parsed(text, |text| match address(text, port)? {
            Self::Numeric(address) => Ok(address),
            Self::Named(name, port) if name.eq_ignore_ascii_case("localhost") => Ok((Ipv4Addr::LOCALHOST, port).into()),
            Self::Named(_, port) => Err(ParseFault::Name(port)),
        })
    }

    /// Whether the address works only within its own network, like a private IP address or a `.local` name.
    #[must_use]
    pub fn is_lan_only(&self) -> bool {
        match self {
            Self::Numeric(address) => !crate::records::advertisement::is_global(address.ip()),
            Self::Named(host, _) => {
                let host = host.trim_end_matches('.').to_ascii_lowercase();
                !host.contains('.')
                    || [".local", ".lan", ".home.arpa", ".internal"].iter().any(|end| host.ends_with(end))
            }
        }
    }

    /// Returns the port.
    #[must_use]
    pub fn port(&self) -> u16 {
        match self {
            Self::Numeric(address) => address.port(),
            Self::Named(_, port) => *port,
        }
    }

    /// Splits a list at commas, semicolons, quotes and blanks.
    pub fn list(text: &str) -> impl Iterator<Item = &str> {
        bare(text).split(|letter| is_blank(letter) || ",;\"'".contains(letter)).filter(|entry| !entry.is_empty())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Numeric(address) => address.fmt(f),
            Self::Named(name, port) => write!(f, "{name}:{port}"),
        }
    }
}

impl serde::Serialize for Address {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

fn address(text: &str, default_port: u16) -> Result<Address, ParseFault> {
    if let Ok(address) = text.parse() {
        return Ok(Address::Numeric(address));
    }
    let (host, port) = text.rsplit_once(':').map_or((text, None), |(host, port)| (trimmed(host), Some(trimmed(port))));
    // `2001:db8::7:4701` is a valid address, but probably not the intended one.
    if host.parse::<Ipv6Addr>().is_ok() && port.is_some_and(|port| port.len() >= 4 && port.parse::<u16>().is_ok()) {
        return Err(ParseFault::Brackets(default_port));
    }
    let ip = |text: &str| text.strip_prefix('[').and_then(|ip| ip.strip_suffix(']')).unwrap_or(text).parse::<IpAddr>();
    if let Ok(ip) = ip(text) {
        return Ok(Address::Numeric((ip, default_port).into()));
    }
    if let Ok(port) = text.strip_prefix(':').unwrap_or(text).parse() {
        return Err(ParseFault::OnlyPort(port));
    }
    let port = port.map_or(Ok(default_port), str::parse).map_err(|_| ParseFault::Port(default_port));
    // A name needs a letter: a resolver would read `192.168.7` as 192.168.0.7, and `010` as 8.
    let is_name = host.len() <= NAME_LIMIT
        && host.contains(char::is_alphabetic)
        && host.chars().all(|letter| letter.is_alphanumeric() || "-_.".contains(letter));
    match ip(host) {
        Ok(ip) => Ok(Address::Numeric((ip, port?).into())),
        Err(_) if is_name && !text.contains('/') => Ok(Address::Named(host.into(), port?)),
        Err(_) => Err(ParseFault::Address(default_port)),
    }
}
