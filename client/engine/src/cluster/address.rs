//! Node addresses as users type them, for example after `--node`. They name a node that the member table may lack.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use potluck_net::look_up;
use potluck_proto::human::{Address, NODE_PORT};
use potluck_proto::id::NodeId;
use potluck_proto::text::strip_blanks_and_quotes;

use crate::vault::sheet::{NodeError, node_key};

/// A node's address: `photos.example.org`, `192.0.2.7:4701`, or a recovery sheet's line, which includes the key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddress {
    /// The public key that the node must have; `None` accepts any member of the cluster.
    pub(crate) key: Option<NodeId>,
    /// Names or addresses, each with its port.
    hosts: Vec<Address>,
}

/// The text is not a node address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}. A node is HOST, HOST:PORT, or KEY@HOST:PORT as on the recovery sheet")]
pub struct InvalidNodeAddress(NodeError);

impl FromStr for NodeAddress {
    type Err = InvalidNodeAddress;

    fn from_str(text: &str) -> Result<Self, InvalidNodeAddress> {
        let (key, places) = match strip_blanks_and_quotes(text).split_once('@') {
            Some((key, places)) => (Some(node_key(key).map_err(InvalidNodeAddress)?), places),
            None => (None, strip_blanks_and_quotes(text)),
        };
        let places = places.trim_end_matches(',').split([',', ';']).map(|host| Address::parse(host, NODE_PORT));
        Ok(Self { key, hosts: places.collect::<Result<_, _>>().map_err(|error| InvalidNodeAddress(error.into()))? })
    }
}

impl From<Address> for NodeAddress {
    fn from(host: Address) -> Self {
        Self { key: None, hosts: vec![host] }
    }
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.key.iter().try_for_each(|key| write!(f, "{key}@"))?;
        f.write_str(&Vec::from_iter(self.hosts.iter().map(ToString::to_string)).join(","))
    }
}

impl NodeAddress {
    /// Returns an address that accepts any member at one of these hosts.
    pub(crate) fn any_of(hosts: Vec<Address>) -> Self {
        Self { key: None, hosts }
    }

    /// Returns the host names and IP addresses.
    #[must_use]
    pub fn hosts(&self) -> &[Address] {
        &self.hosts
    }

    /// Restricts the address to the member with this key.
    #[must_use]
    pub fn with_key(self, node: NodeId) -> Self {
        Self { key: Some(node), ..self }
    }

    /// Removes the key, so that any member at these hosts is accepted.
    #[must_use]
    pub(crate) fn without_key(self) -> Self {
        Self { key: None, ..self }
    }

    /// Resolves the address. Names are not cached, because home connections change their addresses.
    pub(crate) async fn resolve(&self) -> Result<Vec<SocketAddr>, String> {
        let mut found = Vec::new();
        let mut failure = String::new();
        for host in &self.hosts {
            match look_up(host).await {
                Ok(addresses) => found.extend(addresses),
                Err(why) => failure = why,
            }
        }
        if found.is_empty() { Err(failure) } else { Ok(found) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_usual_spellings_are_parsed() {
        let key = NodeId([0xab; 32]);
        let read = |text: &str| text.parse::<NodeAddress>().map(|read| (read.key, read.hosts));
        let one = |host: &str, port| vec![Address::parse(host, port).unwrap()];
        assert_eq!(read("home.example.org"), Ok((None, one("home.example.org", NODE_PORT))));
        assert_eq!(read(" home.example.org:4811\n"), Ok((None, one("home.example.org", 4811))));
        assert_eq!(read("192.0.2.7"), Ok((None, one("192.0.2.7", NODE_PORT))));
        assert_eq!(read("[2001:db8::7]:4811"), Ok((None, one("2001:db8::7", 4811))));
        assert_eq!(read("2001:db8::7"), read("[2001:db8::7]"));
        let sheet = format!("{} @ 192.168.1.7:4811, 192.0.2.7:4811", key.to_string().to_uppercase());
        let both = [one("192.168.1.7", 4811), one("192.0.2.7", 4811)].concat();
        assert_eq!(read(&sheet), Ok((Some(key), both)));
        for wrong in ["", "@", "abc@192.0.2.7", "192.0.2.7:x", "192.0.2.7:99999", "http://home", "a b", ":4701"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
