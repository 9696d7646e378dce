//! Finds a cluster's publicly reachable nodes through BitTorrent's Mainline DHT (BEP 5), after their addresses have
//! changed.
//!
//! Nodes announce themselves under a *topic*: an info hash derived from the cluster's or vault's id and the day.
//! Anybody can write to the DHT, so a result is only a *hint* where to dial; the peer's certificate decides. Potluck is
//! a read-only client, which keeps no routing table and no socket between its lookups. Layout: FORMAT.md, "DHT".

mod announcer;
mod krpc;
mod traversal;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, SocketAddrV4};

use futures_util::future::join_all;
use mainline::Id;
use potluck_proto::human::Address;
use potluck_proto::records::advertisement::is_global;
use potluck_proto::time_units::DAY_MS;
use rand::Rng;
use rand::seq::SliceRandom;

pub use self::announcer::Announcer;
pub use self::krpc::{PeersResponse, extract_token};
use self::traversal::{Responder, find_responders};
use super::lookup::look_up;

/// The environment variable that lists the DHT's bootstrap nodes, separated by commas. If it is empty, the DHT is never
/// used.
pub const BOOTSTRAP_VARIABLE: &str = "POTLUCK_DHT_BOOTSTRAP";
const BOOTSTRAP_PORT: u16 = 6881;

/// Most addresses that a search returns.
const MAX_HINTS: usize = 8;

/// Why the DHT cannot be used now.
#[derive(Debug, thiserror::Error)]
#[error("the DHT cannot be used: {0}")]
pub struct DhtError(String);

fn failed(why: impl ToString) -> DhtError {
    DhtError(why.to_string())
}

/// A client of the DHT.
pub struct Dht {
    bootstrap_nodes: Vec<SocketAddrV4>,
}

impl Dht {
    /// Returns false if the DHT is disabled by an empty list of bootstrap nodes.
    #[must_use]
    pub fn is_allowed() -> bool {
        !bootstrap_names().is_empty()
    }

    /// Looks up the addresses of the bootstrap nodes.
    async fn resolve_bootstrap_nodes() -> Result<Self, DhtError> {
        let addresses = bootstrap_names().into_iter().map(|name| Address::parse(&name, BOOTSTRAP_PORT));
        let addresses: Vec<_> =
            addresses.collect::<Result<_, _>>().map_err(|why| failed(format!("{BOOTSTRAP_VARIABLE}: {why}")))?;
        let found = join_all(addresses.iter().map(look_up)).await.into_iter().flatten().flatten();
        let bootstrap_nodes = Vec::from_iter(found.filter_map(|address| match address {
            SocketAddr::V4(address) => Some(address),
            SocketAddr::V6(_) => None,
        }));
        if bootstrap_nodes.is_empty() {
            return Err(failed("no bootstrap node has an IPv4 address"));
        }
        Ok(Self { bootstrap_nodes })
    }

    /// Looks a topic up, and returns the DHT nodes that have answered, the nearest first.
    async fn responders(&self, topic: Id) -> Vec<Responder> {
        let attempt = || find_responders(topic, &self.bootstrap_nodes, move |node| krpc::get_peers(node, topic));
        let responders = attempt().await;
        // With a single bootstrap node, one lost packet ends a lookup.
        if responders.is_empty() { attempt().await } else { responders }
    }

    /// Returns a few public addresses that were announced for `id`, the likeliest first. Searches the topics of three
    /// days, since clocks may differ.
    pub async fn hints(id: [u8; 32], now_ms: u64) -> Result<Vec<SocketAddr>, DhtError> {
        let dht = Self::resolve_bootstrap_nodes().await?;
        let today = now_ms / DAY_MS;
        let lookups = [today, today.saturating_sub(1), today + 1].map(|day| dht.responders(topic(&id, day)));
        let answers = join_all(lookups).await.into_iter().flatten().map(|responder| responder.peers).collect();
        Ok(choose_hints(answers, &mut rand::rng()))
    }
}

/// Picks the hints from the DHT nodes' answers. Half are the addresses that most nodes return, since a single node can
/// invent any number of them. The rest are random, since anybody can announce false addresses to all nodes.
fn choose_hints(answers: Vec<Vec<SocketAddrV4>>, rng: &mut impl Rng) -> Vec<SocketAddr> {
    let mut votes = BTreeMap::<_, usize>::new();
    for address in answers.into_iter().flat_map(BTreeSet::from_iter).filter(may_be_dialled) {
        *votes.entry(address).or_default() += 1;
    }
    let mut ranked = Vec::from_iter(votes);
    // Shuffle first, so that the stable sort breaks ties at random.
    ranked.shuffle(rng);
    ranked.sort_by_key(|&(_, votes)| Reverse(votes));
    if let Some(others) = ranked.get_mut(MAX_HINTS / 2..) {
        others.shuffle(rng);
    }
    ranked.into_iter().take(MAX_HINTS).map(|(address, _)| address.into()).collect()
}

fn bootstrap_names() -> Vec<String> {
    let named = std::env::var_os(BOOTSTRAP_VARIABLE).map(|names| names.to_string_lossy().into_owned());
    let names = named.unwrap_or_else(|| mainline::DEFAULT_BOOTSTRAP_NODES.join(","));
    names.split(',').map(str::trim).filter(|name| !name.is_empty()).map(String::from).collect()
}

/// Returns the info hash for `id` on `day`. Without the id, the hashes of two days cannot be linked.
fn topic(id: &[u8; 32], day: u64) -> Id {
    let mut hash = [0; 20];
    blake3::Hasher::new_derive_key("potluck 2027 dht topic")
        .update(id)
        .update(&day.to_le_bytes())
        .finalize_xof()
        .fill(&mut hash);
    hash.into()
}

/// Accepts only public unicast addresses: an untrusted hint must not direct packets into the LAN or at many machines at
/// once.
fn may_be_dialled(address: &SocketAddrV4) -> bool {
    // "This network", multicast and above, IETF protocol assignments, and benchmarking (RFC 6890).
    let is_special = matches!(address.ip().octets(), [0 | 224.., ..] | [192, 0, 0, _] | [198, 18 | 19, ..]);
    is_global((*address.ip()).into()) && !is_special && address.port() != 0
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    const CLUSTER: SocketAddrV4 = SocketAddrV4::new(std::net::Ipv4Addr::new(203, 0, 113, 7), 4701);

    fn false_addresses(count: u16) -> Vec<SocketAddrV4> {
        (1..=count).map(|port| SocketAddrV4::new([198, 51, 100, 1].into(), port)).collect()
    }

    #[test]
    fn an_address_from_two_nodes_outranks_many_from_one() {
        let answers = vec![false_addresses(100).repeat(3), vec![CLUSTER], vec![CLUSTER]];
        for seed in 0..50 {
            let hints = choose_hints(answers.clone(), &mut StdRng::seed_from_u64(seed));
            assert_eq!((hints[0], hints.len()), (CLUSTER.into(), MAX_HINTS), "seed {seed}");
        }
    }

    #[test]
    fn widely_announced_false_addresses_do_not_always_hide_the_cluster() {
        let answers = [vec![false_addresses(12); 8], vec![vec![CLUSTER]]].concat();
        let finds =
            |seed: &u64| choose_hints(answers.clone(), &mut StdRng::seed_from_u64(*seed)).contains(&CLUSTER.into());
        assert!((0..100).filter(finds).count() > 25);
    }

    #[test]
    fn no_hint_leads_into_a_private_network() {
        let is_dialled = |ip: &str| may_be_dialled(&SocketAddrV4::new(ip.parse().unwrap(), 4701));
        assert!(is_dialled("203.0.113.7"));
        let refused =
            "0.0.0.0 10.1.2.3 100.64.0.1 127.0.0.1 169.254.0.1 172.16.0.1 192.168.1.1 224.0.0.1 255.255.255.255";
        assert_eq!(refused.split(' ').find(|ip| is_dialled(ip)), None);
    }

    /// Golden: FORMAT.md, "DHT".
    #[test]
    fn a_topic_is_as_documented() {
        let material = [&[7; 32][..], &[1, 2, 0, 0, 0, 0, 0, 0]].concat();
        assert_eq!(topic(&[7; 32], 513).as_bytes()[..], blake3::derive_key("potluck 2027 dht topic", &material)[..20]);
    }
}
