//! Finds a cluster's open machines through BitTorrent's Mainline DHT (BEP 5), after their addresses have changed.
//!
//! Anybody can write to the DHT, so an answer is only a *hint* where to dial: the certificate there decides. A [`Dht`]
//! lives for one round, on a port of its own, and serves nobody. Layout: FORMAT.md, "DHT".

mod announcing;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, SocketAddrV4};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use mainline::Id;
use mainline::async_dht::AsyncDht;
use potluck_proto::advertisement::is_global;
use potluck_proto::human::Address;
use rand::Rng;
use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout};

pub use self::announcing::{Announcer, token_in};
use super::lookup::look_up;

/// Names the nodes through which the DHT is entered, with commas between them. If it is empty, the DHT is never used.
pub const BOOTSTRAP_VARIABLE: &str = "POTLUCK_DHT_BOOTSTRAP";
const BOOTSTRAP_PORT: u16 = 6881;

/// Timeout for one search or announcement.
const DEADLINE: Duration = Duration::from_secs(20);

/// Most answers that a search reads. Each is one packet from one node.
const ANSWERS: usize = 256;

/// Most addresses that a search returns.
const HINTS: usize = 8;

const DAY_MS: u64 = 86_400_000;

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
    /// Whether this machine's owner has left it any way into the DHT.
    #[must_use]
    pub fn is_allowed() -> bool {
        !bootstrap_names().is_empty()
    }

    /// Joins the DHT through its bootstrap nodes.
    pub async fn enter() -> Result<Self, DhtError> {
        let places = bootstrap_names().into_iter().map(|name| Address::read(&name, BOOTSTRAP_PORT));
        let places: Vec<_> =
            places.collect::<Result<_, _>>().map_err(|why| failed(format!("{BOOTSTRAP_VARIABLE}: {why}")))?;
        let found = join_all(places.iter().map(look_up)).await.into_iter().flatten().flatten();
        let nodes = Vec::from_iter(found.filter(SocketAddr::is_ipv4));
        if nodes.is_empty() {
            return Err(failed("no bootstrap node has an IPv4 address"));
        }
        Ok(Self(mainline::Dht::builder().bootstrap(&nodes).port(0).build().map_err(failed)?.as_async()))
    }

    /// Says that the cluster or the vault with this id is at this port of the address from which this machine is seen.
    pub async fn announce(&self, id: &[u8; 32], port: u16, now_ms: u64) -> Result<(), DhtError> {
        announcing::find_keepers(self, topic(id, now_ms / DAY_MS), port).await.map(drop)
    }

    /// The nodes that are nearest to a topic, the nearest first. Some may not answer.
    async fn nearest(&self, topic: Id) -> Result<Vec<SocketAddrV4>, DhtError> {
        let dht = self.0.clone();
        // The library panics if its thread has died. A task of its own turns that into an error.
        let search = tokio::spawn(timeout(DEADLINE, async move { dht.find_node(topic).await }));
        Ok(search.await.map_err(failed)?.map_err(failed)?.iter().map(mainline::Node::address).collect())
    }

    /// A few public addresses that were announced for this id, the likeliest first. Clocks may be a day apart.
    pub async fn hints(id: [u8; 32], now_ms: u64) -> Result<Vec<SocketAddr>, DhtError> {
        let Self(dht) = Self::enter().await?;
        let today = now_ms / DAY_MS;
        let search = async move {
            let days = [today, today.saturating_sub(1), today + 1].map(|day| dht.get_peers(topic(&id, day)));
            stream::select_all(days).take_until(sleep(DEADLINE)).take(ANSWERS).collect().await
        };
        Ok(choose(tokio::spawn(search).await.map_err(failed)?, &mut rand::rng()))
    }
}

/// Half of the hints are what most nodes name, since a single node can invent any number of addresses. The others are
/// drawn by chance, since anybody can announce false addresses to all nodes.
fn choose(answers: Vec<Vec<SocketAddrV4>>, rng: &mut impl Rng) -> Vec<SocketAddr> {
    let mut votes = BTreeMap::<_, usize>::new();
    for address in answers.into_iter().flat_map(BTreeSet::from_iter).filter(may_be_dialled) {
        *votes.entry(address).or_default() += 1;
    }
    let mut ranked = Vec::from_iter(votes);
    ranked.shuffle(rng);
    ranked.sort_by_key(|&(_, votes)| Reverse(votes));
    if let Some(others) = ranked.get_mut(HINTS / 2..) {
        others.shuffle(rng);
    }
    ranked.into_iter().take(HINTS).map(|(address, _)| address.into()).collect()
}

fn bootstrap_names() -> Vec<String> {
    let named = std::env::var_os(BOOTSTRAP_VARIABLE).map(|names| names.to_string_lossy().into_owned());
    let names = named.unwrap_or_else(|| mainline::DEFAULT_BOOTSTRAP_NODES.join(","));
    names.split(',').map(str::trim).filter(|name| !name.is_empty()).map(String::from).collect()
}

/// The info hash. Without the id, those of two days cannot be linked.
fn topic(id: &[u8; 32], day: u64) -> Id {
    let mut hash = [0; 20];
    blake3::Hasher::new_derive_key("potluck 2027 dht topic")
        .update(id)
        .update(&day.to_le_bytes())
        .finalize_xof()
        .fill(&mut hash);
    hash.into()
}

/// A stranger must not direct this machine's packets into its own network, or at many machines at once.
fn may_be_dialled(address: &SocketAddrV4) -> bool {
    let is_special = matches!(address.ip().octets(), [0 | 224.., ..] | [192, 0, 0, _] | [198, 18 | 19, ..]);
    is_global((*address.ip()).into()) && !is_special && address.port() != 0
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    const CLUB: SocketAddrV4 = SocketAddrV4::new(std::net::Ipv4Addr::new(203, 0, 113, 7), 4701);

    fn false_addresses(count: u16) -> Vec<SocketAddrV4> {
        (1..=count).map(|port| SocketAddrV4::new([198, 51, 100, 1].into(), port)).collect()
    }

    #[test]
    fn what_two_nodes_name_comes_before_all_that_one_node_invents_or_repeats() {
        let answers = vec![false_addresses(100).repeat(3), vec![CLUB], vec![CLUB]];
        for seed in 0..50 {
            let hints = choose(answers.clone(), &mut StdRng::seed_from_u64(seed));
            assert_eq!((hints[0], hints.len()), (CLUB.into(), HINTS), "seed {seed}");
        }
    }

    #[test]
    fn addresses_that_all_nodes_name_do_not_hide_the_club_from_every_search() {
        let answers = [vec![false_addresses(12); 8], vec![vec![CLUB]]].concat();
        let finds = |seed: &u64| choose(answers.clone(), &mut StdRng::seed_from_u64(*seed)).contains(&CLUB.into());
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
