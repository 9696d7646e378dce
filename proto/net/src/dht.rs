//! Finds a cluster's publicly reachable nodes through BitTorrent's Mainline DHT (BEP 5), after their addresses have
//! changed.
//!
//! Nodes announce themselves under a *topic*: an info hash derived from the cluster's or vault's id and the day.
//! Anybody can write to the DHT, so a result is only a *hint* where to dial; the peer's certificate decides. A `Dht` is
//! a short-lived, read-only client on a port of its own. Layout: FORMAT.md, "DHT".

mod announcer;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, SocketAddrV4};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use mainline::Id;
use mainline::async_dht::AsyncDht;
use potluck_proto::human::Address;
use potluck_proto::records::advertisement::is_global;
use potluck_proto::time_units::DAY_MS;
use rand::Rng;
use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout};

pub use self::announcer::{Announcer, extract_token};
use super::lookup::look_up;

/// The environment variable that lists the DHT's bootstrap nodes, separated by commas. If it is empty, the DHT is never
/// used.
pub const BOOTSTRAP_VARIABLE: &str = "POTLUCK_DHT_BOOTSTRAP";
const BOOTSTRAP_PORT: u16 = 6881;

/// Timeout for one search or announcement.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);

/// Most answers that a search reads. Each is one packet from one node.
const MAX_ANSWERS: usize = 256;

/// Most addresses that a search returns.
const MAX_HINTS: usize = 8;

/// Why the DHT cannot be used now.
#[derive(Debug, thiserror::Error)]
#[error("the DHT cannot be used: {0}")]
pub struct DhtError(String);

fn failed(why: impl ToString) -> DhtError {
    DhtError(why.to_string())
}

/// A client of the DHT. Its thread ends when it is dropped.
pub struct Dht(AsyncDht);

impl Dht {
    /// Returns false if the DHT is disabled by an empty list of bootstrap nodes.
    #[must_use]
    pub fn is_allowed() -> bool {
        !bootstrap_names().is_empty()
    }

    /// Joins the DHT through its bootstrap nodes.
    pub(crate) async fn join() -> Result<Self, DhtError> {
        let addresses = bootstrap_names().into_iter().map(|name| Address::parse(&name, BOOTSTRAP_PORT));
        let addresses: Vec<_> =
            addresses.collect::<Result<_, _>>().map_err(|why| failed(format!("{BOOTSTRAP_VARIABLE}: {why}")))?;
        let found = join_all(addresses.iter().map(look_up)).await.into_iter().flatten().flatten();
        let nodes = Vec::from_iter(found.filter(SocketAddr::is_ipv4));
        if nodes.is_empty() {
            return Err(failed("no bootstrap node has an IPv4 address"));
        }
        Ok(Self(mainline::Dht::builder().bootstrap(&nodes).port(0).build().map_err(failed)?.as_async()))
    }

    /// Returns the DHT nodes that are nearest to a topic, the nearest first. Some may not answer.
    async fn nearest(&self, topic: Id) -> Result<Vec<SocketAddrV4>, DhtError> {
        let dht = self.0.clone();
        // The library panics if its thread has died. A task of its own turns that into an error.
        let search = tokio::spawn(timeout(SEARCH_TIMEOUT, async move { dht.find_node(topic).await }));
        Ok(search.await.map_err(failed)?.map_err(failed)?.iter().map(mainline::Node::address).collect())
    }

    /// Returns a few public addresses that were announced for `id`, the likeliest first. Searches the topics of three
    /// days, since clocks may differ.
    pub async fn hints(id: [u8; 32], now_ms: u64) -> Result<Vec<SocketAddr>, DhtError> {
        let Self(dht) = Self::join().await?;
        let today = now_ms / DAY_MS;
        let search = async move {
            let days = [today, today.saturating_sub(1), today + 1].map(|day| dht.get_peers(topic(&id, day)));
            stream::select_all(days).take_until(sleep(SEARCH_TIMEOUT)).take(MAX_ANSWERS).collect().await
        };
        Ok(choose_hints(tokio::spawn(search).await.map_err(failed)?, &mut rand::rng()))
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
