//! Parses network addresses as people type them, with or without a port. Host names are not resolved here.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::{ParseFault, ParseValueError, parse_unquoted};
use crate::text::{is_blank, strip_blanks_and_quotes, trimmed};

/// The default UDP port of a node.
pub const NODE_PORT: u16 = 4701;

/// Longest name of a machine, in bytes (RFC 1035).
const MAX_HOST_NAME_BYTES: usize = 255;

/// A number after an IPv6 address was probably meant as a port if it has at least this many digits.
const MIN_LIKELY_PORT_DIGITS: usize = 4;

/// A machine and a port: `192.0.2.7`, `[2001:db8::7]:4701`, `nas.example.org:4701`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// An IP address.
    Numeric(SocketAddr),
    /// A host name, which must be resolved.
    Named(String, u16),
}

impl Address {
    /// Parses an address, which gets `default_port` if it names no port.
    pub fn parse(text: &str, default_port: u16) -> Result<Self, ParseValueError> {
        parse_unquoted(text, |text| parse_address(text, default_port))
    }

    /// Parses an address that needs no lookup: an IP address, or `localhost`.
    pub fn parse_numeric(text: &str, default_port: u16) -> Result<SocketAddr, ParseValueError> {
        parse_unquoted(text, |text| match parse_address(text, default_port)? {
            Self::Numeric(address) => Ok(address),
            Self::Named(name, port) if name.eq_ignore_ascii_case("localhost") => Ok((Ipv4Addr::LOCALHOST, port).into()),
            Self::Named(_, port) => Err(ParseFault::NameInsteadOfIp(port)),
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
                    || [".local", ".lan", ".home.arpa", ".internal"].iter().any(|suffix| host.ends_with(suffix))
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
    pub fn split_list(text: &str) -> impl Iterator<Item = &str> {
        strip_blanks_and_quotes(text)
            .split(|character| is_blank(character) || ",;\"'".contains(character))
            .filter(|entry| !entry.is_empty())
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

/// Tries the forms of an address, from the strictest to the loosest. Each fault carries a port for the example in its
/// message.
fn parse_address(text: &str, default_port: u16) -> Result<Address, ParseFault> {
    // An IP address with a port: `192.0.2.7:4701` or `[2001:db8::7]:4701`.
    if let Ok(address) = text.parse() {
        return Ok(Address::Numeric(address));
    }
    let (host, port_text) = match text.rsplit_once(':') {
        Some((host, port_text)) => (trimmed(host), Some(trimmed(port_text))),
        None => (text, None),
    };
    // `2001:db8::7:4701` is a valid IP address, but was probably meant as `[2001:db8::7]:4701`.
    if host.parse::<Ipv6Addr>().is_ok() && port_text.is_some_and(is_likely_port) {
        return Err(ParseFault::NeedsBrackets(default_port));
    }
    // An IP address alone: `192.0.2.7`, `2001:db8::7` or `[2001:db8::7]`.
    if let Some(ip) = parse_ip(text) {
        return Ok(Address::Numeric((ip, default_port).into()));
    }
    // A port alone: `4701` or `:4701`.
    if let Ok(port) = text.strip_prefix(':').unwrap_or(text).parse() {
        return Err(ParseFault::OnlyPort(port));
    }

    let parse_port =
        || port_text.map_or(Ok(default_port), str::parse).map_err(|_| ParseFault::InvalidPort(default_port));
    if let Some(ip) = parse_ip(host) {
        // An IP address with blanks before its port, or with an invalid port: `192.0.2.7 : 4701`.
        Ok(Address::Numeric((ip, parse_port()?).into()))
    } else if is_host_name(host) && !text.contains('/') {
        // A name, but not a URL: `nas.example.org` or `nas.example.org:4701`.
        Ok(Address::Named(host.into(), parse_port()?))
    } else {
        Err(ParseFault::NotAnAddress(default_port))
    }
}

/// Parses an IP address, which may be in brackets.
fn parse_ip(text: &str) -> Option<IpAddr> {
    let without_brackets = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    without_brackets.unwrap_or(text).parse().ok()
}

fn is_likely_port(text: &str) -> bool {
    text.len() >= MIN_LIKELY_PORT_DIGITS && text.parse::<u16>().is_ok()
}

/// Whether `host` can be a host name. It needs a letter, because a resolver would read `192.168.7` as 192.168.0.7, and
/// `010` as 8.
fn is_host_name(host: &str) -> bool {
    host.len() <= MAX_HOST_NAME_BYTES
        && host.contains(char::is_alphabetic)
        && host.chars().all(|character| character.is_alphanumeric() || "-_.".contains(character))
}
