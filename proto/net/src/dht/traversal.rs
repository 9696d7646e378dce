//! Kademlia's iterative lookup: finds the DHT nodes that are nearest to a topic and answer.
//!
//! The nodes that a response names are only *candidates*. The lookup ends when no candidate is nearer than the nearest
//! *responders*, so dead or invented nodes delay it but cannot end it. The lookup of the `mainline` crate ends when it
//! has asked the 20 nearest candidates, all of which a single node can supply.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mainline::Id;
use tokio::time::{Instant, timeout};

use super::krpc::{Contact, PeersResponse};
use super::may_be_dialled;

/// The number of nearest responders that a lookup seeks. It is twice the number that store an announcement, so that a
/// search still reaches those after nearer nodes have joined.
const NEAREST_COUNT: usize = 16;

/// Most candidates that are taken from one response, as in BEP 5.
const MAX_CANDIDATES_PER_RESPONSE: usize = 8;

/// Most queries that await a response. One response's candidates cannot occupy them all.
const MAX_PENDING_QUERIES: usize = 2 * MAX_CANDIDATES_PER_RESPONSE;

/// Most nodes that one lookup asks.
const MAX_QUERIES: usize = 256;

/// Each finished query starts the next one. So does a silence of this length, since many nodes never answer.
const QUERY_INTERVAL: Duration = Duration::from_millis(100);

/// After this time, a lookup returns the responders that it has.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);

/// A node that has answered.
#[derive(Debug)]
pub(super) struct Responder {
    pub(super) address: SocketAddrV4,
    /// The addresses that were announced to it under the topic.
    pub(super) peers: Vec<SocketAddrV4>,
}

/// A node's place in the order of a lookup. The smallest is the best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Whether the id is not derived from the IP address (BEP 42). Anybody can choose such an id next to a topic.
    has_arbitrary_id: bool,
    distance: Id,
    address: SocketAddrV4,
}

impl Rank {
    fn of(Contact { id, address }: Contact, topic: Id) -> Self {
        Self { has_arbitrary_id: !id.is_valid_for_ip(*address.ip()), distance: id.xor(&topic), address }
    }
}

/// The state of one lookup.
struct Traversal {
    topic: Id,
    candidates: BTreeSet<Rank>,
    asked: BTreeSet<SocketAddrV4>,
    responders: BTreeMap<Rank, Responder>,
}

impl Traversal {
    /// Returns the next node to ask, or `None` if no candidate could be among the nearest responders.
    fn next_to_ask(&mut self) -> Option<SocketAddrV4> {
        let last_of_nearest = self.responders.keys().nth(NEAREST_COUNT - 1);
        while self.asked.len() < MAX_QUERIES {
            let candidate = self.candidates.pop_first()?;
            if last_of_nearest.is_some_and(|last| *last < candidate) {
                return None;
            }
            if self.asked.insert(candidate.address) {
                return Some(candidate.address);
            }
        }
        None
    }

    fn record_response(&mut self, address: SocketAddrV4, response: PeersResponse) {
        // One host must not count as many nodes by answering on many ports.
        if self.responders.values().any(|known| known.address.ip() == address.ip()) {
            return;
        }
        // A public node must not direct queries into the LAN. A private one is part of a private DHT.
        let is_private_dht = !may_be_dialled(&address);
        let named = response.nodes.into_iter().filter(|node| is_private_dht || may_be_dialled(&node.address));
        let named = BTreeSet::from_iter(named.map(|node| Rank::of(node, self.topic)));
        self.candidates.extend(named.into_iter().take(MAX_CANDIDATES_PER_RESPONSE));

        let rank = Rank::of(Contact { id: response.id, address }, self.topic);
        self.responders.insert(rank, Responder { address, peers: response.peers });
    }
}

/// Looks `topic` up, starting at the `bootstrap` nodes. Returns all nodes that have answered, the nearest first.
/// `get_peers` asks one node.
pub(super) async fn find_responders<F: Future<Output = Option<PeersResponse>>>(
    topic: Id,
    bootstrap: &[SocketAddrV4],
    get_peers: impl Fn(SocketAddrV4) -> F,
) -> Vec<Responder> {
    let ask = |address| {
        let response = get_peers(address);
        async move { (address, response.await) }
    };
    let asked = BTreeSet::from_iter(bootstrap.iter().copied());
    let mut pending = FuturesUnordered::new();
    for address in &asked {
        pending.push(ask(*address));
    }
    let mut traversal = Traversal { topic, candidates: BTreeSet::new(), asked, responders: BTreeMap::new() };

    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    while !pending.is_empty() && Instant::now() < deadline {
        if let Ok(Some((address, Some(response)))) = timeout(QUERY_INTERVAL, pending.next()).await {
            traversal.record_response(address, response);
        }
        if pending.len() < MAX_PENDING_QUERIES
            && let Some(address) = traversal.next_to_ask()
        {
            pending.push(ask(address));
        }
    }
    traversal.responders.into_values().collect()
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::net::Ipv4Addr;

    use rand::rngs::StdRng;
    use rand::seq::index::sample;
    use rand::{Rng, SeedableRng};
    use tokio::time::sleep;

    use super::super::krpc::QUERY_TIMEOUT;
    use super::*;

    /// The model has a node for each number of this many bits. The number is the start of its id.
    const BITS: u32 = 23;
    const FIRST_IP: u32 = 0x0a00_0000;
    const BOOTSTRAP: u32 = 1;
    const ROUND_TRIP: Duration = Duration::from_millis(150);

    fn contact(number: u32) -> Contact {
        let mut id = [0; 20];
        id[..4].copy_from_slice(&(number << (32 - BITS)).to_be_bytes());
        Contact { id: id.into(), address: SocketAddrV4::new((FIRST_IP + number).into(), 6881) }
    }

    /// A third of the nodes are dead, and so are all addresses beyond the model's.
    fn is_alive(number: u32) -> bool {
        number == BOOTSTRAP || (number < 1 << BITS && blake3::hash(&number.to_le_bytes()).as_bytes()[0] > 85)
    }

    /// The eight nodes that an honest node names: its bucket for `goal`, or the nearest of all if it is near itself.
    fn neighbours(number: u32, goal: u32) -> Vec<Contact> {
        let bit = (number ^ goal).checked_ilog2().unwrap_or(0);
        if bit < 4 {
            return (0..8).map(|distance| contact(goal ^ distance)).collect();
        }
        let bucket = sample(&mut StdRng::seed_from_u64(number.into()), 1 << bit, 8);
        bucket.into_iter().map(|low_bits| contact((goal >> bit << bit) | low_bits as u32)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn dead_neighbours_of_one_node_do_not_hide_the_nearest_nodes() {
        for seed in 0..40 {
            let goal = StdRng::seed_from_u64(seed).next_u32() >> (32 - BITS);
            let topic = contact(goal).id;
            let has_lied = &Cell::new(false);
            let query_count = &Cell::new(0);
            let get_peers = |address: SocketAddrV4| async move {
                query_count.set(query_count.get() + 1);
                let number = address.ip().to_bits() - FIRST_IP;
                if !is_alive(number) {
                    sleep(QUERY_TIMEOUT).await;
                    return None;
                }
                sleep(ROUND_TRIP).await;
                // The first node near the topic names only dead nodes, which are nearer than any real one.
                let nodes = if number ^ goal < 4096 && !has_lied.replace(true) {
                    (0..20).map(|index| Contact { id: topic, ..contact((1 << BITS) + index) }).collect()
                } else {
                    neighbours(number, goal)
                };
                Some(PeersResponse { id: contact(number).id, nodes, peers: Vec::new() })
            };
            let responders = find_responders(topic, &[contact(BOOTSTRAP).address], get_peers).await;

            let nearest = (0..8).map(|distance| goal ^ distance).filter(|number| is_alive(*number));
            let nearest = Vec::from_iter(nearest.map(|number| contact(number).address));
            let found = Vec::from_iter(responders.iter().map(|responder| responder.address));
            assert!(has_lied.get() && found.starts_with(&nearest), "seed {seed}: {found:?}");
            assert!(query_count.get() < 128, "seed {seed}: {} queries", query_count.get());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_public_node_leads_neither_into_the_lan_nor_through_all_its_own_ports() {
        let host = Ipv4Addr::new(203, 0, 113, 7);
        let topic = contact(0).id;
        let asked = RefCell::new(Vec::new());
        let get_peers = |address: SocketAddrV4| {
            asked.borrow_mut().push(address);
            let next_port = Contact { id: topic, address: SocketAddrV4::new(host, address.port() + 1) };
            std::future::ready(Some(PeersResponse { id: topic, nodes: vec![contact(5), next_port], peers: Vec::new() }))
        };
        let responders = find_responders(topic, &[SocketAddrV4::new(host, 1)], get_peers).await;
        assert_eq!(responders.len(), 1);
        assert_eq!(asked.into_inner(), [1, 2].map(|port| SocketAddrV4::new(host, port)));
    }
}
