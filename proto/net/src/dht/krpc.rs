//! The two queries of BEP 5 that Potluck sends, `get_peers` and `announce_peer`, and the parsing of their responses.
//!
//! Responses are searched for their keys, without parsing the bencode. A node that embeds a key in other data only
//! garbles its own response, which is untrusted anyway.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use mainline::Id;
use tokio::net::UdpSocket;
use tokio::time::timeout;

/// The time that a node has to answer one query.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Longer tokens are refused. Real ones have 4 to 20 bytes.
const TOKEN_LIMIT: usize = 64;

const ID_LEN: usize = 20;

/// The bytes of an IPv4 address and a port.
const ADDRESS_LEN: usize = 6;

/// A DHT node, as another node names it. It may not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Contact {
    pub(super) id: Id,
    pub(super) address: SocketAddrV4,
}

/// A response to `get_peers`.
#[derive(Debug, PartialEq, Eq)]
pub struct PeersResponse {
    /// The responding node's id.
    pub(super) id: Id,
    /// The nodes that it knows near the topic.
    pub(super) nodes: Vec<Contact>,
    /// The addresses that were announced to it under the topic.
    pub(super) peers: Vec<SocketAddrV4>,
}

impl PeersResponse {
    /// Parses a packet. Returns `None` if it has no node id. Incomplete entries of its lists are ignored.
    #[must_use]
    pub fn parse(packet: &[u8]) -> Option<Self> {
        let id = Id::from_bytes(string_after(packet, b"2:id")?).ok()?;
        let nodes = string_after(packet, b"5:nodes").unwrap_or_default();
        let nodes = nodes.as_chunks::<{ ID_LEN + ADDRESS_LEN }>().0.iter().filter_map(|entry| {
            let (id, address) = entry.split_at(ID_LEN);
            Some(Contact { id: Id::from_bytes(id).ok()?, address: parse_address(address)? })
        });

        let mut peers = Vec::new();
        let mut list = after(packet, b"6:valuesl").unwrap_or_default();
        while let Some((entry, rest)) = split_string(list) {
            peers.extend(parse_address(entry));
            list = rest;
        }
        Some(Self { id, nodes: nodes.collect(), peers })
    }
}

/// Asks one node for the peers of `topic`. Returns `None` after a timeout or an error.
pub(super) async fn get_peers(node: SocketAddrV4, topic: Id) -> Option<PeersResponse> {
    let socket = connect(node).await?;
    PeersResponse::parse(&send_query(&socket, b"get_peers", &topic_arguments(topic)).await?)
}

/// Gets a write token from one node with `get_peers`, and sends it `announce_peer`. Returns `None` unless it accepts.
pub(super) async fn announce_peer(node: SocketAddrV4, topic: Id, port: u16) -> Option<()> {
    let socket = connect(node).await?;
    let common_arguments = topic_arguments(topic);
    let answer = send_query(&socket, b"get_peers", &common_arguments).await?;
    let announcement = [
        common_arguments,
        bencode(b"port"),
        format!("i{port}e").into(),
        bencode(b"token"),
        bencode(extract_token(&answer)?),
    ];
    send_query(&socket, b"announce_peer", &announcement.concat()).await.map(drop)
}

/// Opens a socket that receives only from `node`, so that answers need not be matched by transaction id.
async fn connect(node: SocketAddrV4) -> Option<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await.ok()?;
    socket.connect(node).await.ok()?;
    Some(socket)
}

/// Encodes the arguments with which both queries begin: a random id of the sender, and the topic.
fn topic_arguments(topic: Id) -> Vec<u8> {
    [bencode(b"id"), bencode(Id::random().as_bytes()), bencode(b"info_hash"), bencode(topic.as_bytes())].concat()
}

/// Sends one KRPC query and returns the response, or `None` after a timeout or an error. `ro` marks this client as
/// read-only (BEP 43).
async fn send_query(socket: &UdpSocket, query: &[u8], arguments: &[u8]) -> Option<Vec<u8>> {
    // A bencoded dictionary: the arguments (a), the query's name (q), ro, a transaction id (t), and the type "query"
    // (y). Some implementations accept only transaction ids of four bytes.
    let parts: [&[u8]; 7] =
        [b"d1:ad", arguments, b"e1:q", &bencode(query), b"2:roi1e1:t", &bencode(&query[..4]), b"1:y1:qe"];
    socket.send(&parts.concat()).await.ok()?;
    let mut answer = vec![0; 2048];
    let length = timeout(QUERY_TIMEOUT, socket.recv(&mut answer)).await.ok()?.ok()?;
    answer.truncate(length);
    // The type "r" is a response, as opposed to an error.
    after(&answer, b"1:y1:r").is_some().then_some(answer)
}

/// Encodes a bencode string.
pub(super) fn bencode(bytes: &[u8]) -> Vec<u8> {
    [format!("{}:", bytes.len()).as_bytes(), bytes].concat()
}

/// Returns the bytes after the first occurrence of `key`.
pub(super) fn after<'a>(bytes: &'a [u8], key: &[u8]) -> Option<&'a [u8]> {
    bytes.windows(key.len()).position(|window| window == key).map(|at| &bytes[at + key.len()..])
}

/// Returns the contents of the bencode string with which `bytes` begin, and the bytes after it.
fn split_string(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (digits, rest) = bytes.split_at(bytes.iter().position(|byte| *byte == b':')?);
    rest[1..].split_at_checked(str::from_utf8(digits).ok()?.parse().ok()?)
}

/// Returns the contents of the bencode string that follows `key`.
fn string_after<'a>(bytes: &'a [u8], key: &[u8]) -> Option<&'a [u8]> {
    split_string(after(bytes, key)?).map(|(contents, _)| contents)
}

fn parse_address(bytes: &[u8]) -> Option<SocketAddrV4> {
    let (ip, port) = bytes.split_first_chunk::<4>()?;
    Some(SocketAddrV4::new((*ip).into(), u16::from_be_bytes(port.try_into().ok()?)))
}

/// Extracts the write token from an answer to `get_peers`.
#[must_use]
pub fn extract_token(answer: &[u8]) -> Option<&[u8]> {
    string_after(answer, b"5:token").filter(|token| token.len() <= TOKEN_LIMIT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_whole_or_absent() {
        let answer = b"d1:rd2:id2:ab5:token4:a:cde1:y1:re";
        assert_eq!(extract_token(answer), Some(&b"a:cd"[..]));
        assert!((0..26).all(|length| extract_token(&answer[..length]).is_none()));
        assert_eq!([extract_token(b"5:token99999999999999999999999:a"), extract_token(b"5:tokeni3e1:y")], [None, None]);
    }

    #[test]
    fn a_response_yields_its_complete_nodes_and_ipv4_peers() {
        let packet =
            b"d2:ip6:1234561:rd2:id20:aaaaaaaaaaaaaaaaaaaa5:nodes28:bbbbbbbbbbbbbbbbbbbb\x01\x02\x03\x04\x1a\xe1cc\
            5:token1:t6:valuesl18:an address of IPv66:\x05\x06\x07\x08\x12\x5dee1:t4:get_1:y1:re";
        let expected = PeersResponse {
            id: [b'a'; ID_LEN].into(),
            nodes: vec![Contact { id: [b'b'; ID_LEN].into(), address: "1.2.3.4:6881".parse().unwrap() }],
            peers: vec!["5.6.7.8:4701".parse().unwrap()],
        };
        for length in 0..packet.len() {
            let Some(part) = PeersResponse::parse(&packet[..length]) else { continue };
            assert!(expected.nodes.starts_with(&part.nodes) && expected.peers.starts_with(&part.peers), "{length}");
        }
        assert_eq!(PeersResponse::parse(packet), Some(expected));
        assert_eq!(PeersResponse::parse(b"d1:rd2:id2:abe1:y1:re"), None);
    }
}
