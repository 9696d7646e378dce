//! A router's answers in PCP, NAT-PMP, SSDP and UPnP, and a DHT node's. Only bytes are parsed; no socket is opened.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use potluck_net::dht::{PeersResponse, extract_token};
use potluck_node::network::mapping::{parse_pcp, parse_upnp};

/// Takes any bytes.
pub fn run(data: &[u8]) {
    parse(data);
}

/// Runs every parser for both IP versions. Returns whether any accepted the bytes.
pub(crate) fn parse(data: &[u8]) -> bool {
    let mut accepted = extract_token(data).is_some();
    accepted |= PeersResponse::parse(data).is_some();
    for own in [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()] {
        let (requests, has_value) = parse_upnp(own, data);
        for request in &requests {
            // A URL from an answer must not add a word or a line to the request.
            let separators: String = request.chars().filter(|letter| !letter.is_ascii_graphic()).collect();
            assert_eq!(separators, "  \r\n \r\n \r\n", "{request:?}");
        }
        accepted |= parse_pcp(own, data) || has_value || !requests.is_empty();
    }
    accepted
}
