//! Finds a club's open machines through BitTorrent's Mainline DHT (BEP 5), after their addresses have changed.
//!
//! Anybody can write to the DHT, so an answer is only a *hint* where to dial: the certificate there decides. A [`Dht`]
//! lives for one round, on a port of its own, and serves nobody. Layout: FORMAT.md, "DHT".

use std::collections::BTreeSet;
use std::net::{SocketAddr, SocketAddrV4};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use mainline::Id;
use mainline::async_dht::AsyncDht;
use rand::seq::IteratorRandom;
use tokio::time::{sleep, timeout};

use super::lookup::look_up;
use crate::human::Address;
use crate::whereabouts::is_global;

/// Names the nodes through which the DHT is entered, with commas between them. If it is empty, the DHT is never used.
pub const BOOTSTRAP_VARIABLE: &str = "POTLUCK_DHT_BOOTSTRAP";
const BOOTSTRAP_PORT: u16 = 6881;

/// Timeout for one search or announcement.
const DEADLINE: Duration = Duration::from_secs(20);

/// Most addresses that a search collects, and most that it returns. It picks by chance, so that false ones cannot hide
/// the true one from every search.
const COLLECTED: usize = 256;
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
        let dht = self.0.clone();
        let topic = topic(id, now_ms / DAY_MS);
        let announced = async move {
            // Nodes without BEP 44 hand out their tokens only in this search.
            dht.get_peers(topic).count().await;
            dht.announce_peer(topic, Some(port)).await
        };
        // The library panics if its thread has died. A task of its own turns that into an error.
        tokio::spawn(timeout(DEADLINE, announced)).await.map_err(failed)?.map_err(failed)?.map(drop).map_err(failed)
    }

    /// A few public addresses that were announced for this id. It allows for clocks that are a day apart.
    pub async fn hints(id: [u8; 32], now_ms: u64) -> Result<Vec<SocketAddr>, DhtError> {
        let Self(dht) = Self::enter().await?;
        let today = now_ms / DAY_MS;
        let search = async move {
            let days = [today, today.saturating_sub(1), today + 1].map(|day| dht.get_peers(topic(&id, day)));
            let mut answers = stream::select_all(days).take_until(Box::pin(sleep(DEADLINE)));
            let mut found = BTreeSet::new();
            while let Some(peers) = answers.next().await {
                found.extend(peers.into_iter().filter(may_be_dialled).take(COLLECTED - found.len()));
            }
            found
        };
        let found = tokio::spawn(search).await.map_err(failed)?;
        Ok(found.into_iter().map(SocketAddr::V4).sample(&mut rand::rng(), HINTS))
    }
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
    use super::*;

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
