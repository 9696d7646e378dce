//! Announces this node's port on BitTorrent's DHT, under a *topic*: an info hash derived from a cluster's or vault's id
//! and the day. The few DHT nodes that are nearest to the topic store the announcement. This file remembers those
//! *holders*, so that renewals need no search.
//!
//! The `mainline` crate searches anew for each announcement, which costs ten times as much traffic. This file
//! implements only the two queries of BEP 5 that a renewal needs.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use mainline::Id;
use potluck_proto::time_units::DAY_MS;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::{Dht, DhtError, failed, topic};

/// The number of DHT nodes that store an announcement, as in BEP 5.
const HOLDERS: usize = 8;

/// The time that a node has to answer one query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Most topics that are announced at once.
const MAX_CONCURRENT_TOPICS: usize = 8;

/// Longer tokens are refused. Real ones have 4 to 20 bytes.
const TOKEN_LIMIT: usize = 64;

/// Renews announcements. It holds no socket between two rounds.
#[derive(Debug, Default)]
pub struct Announcer {
    /// The DHT nodes that have accepted each of today's topics.
    holders: BTreeMap<Id, Vec<SocketAddrV4>>,
}

impl Announcer {
    /// Announces the clusters or vaults `ids` at `port` of this machine's external address.
    pub async fn announce(&mut self, ids: &[[u8; 32]], port: u16, now_ms: u64) -> Result<(), DhtError> {
        let topics = Vec::from_iter(ids.iter().map(|id| topic(id, now_ms / DAY_MS)));
        self.renew(&topics, port).await;
        let unannounced = Vec::from_iter(topics.into_iter().filter(|topic| !self.holders.contains_key(topic)));
        if unannounced.is_empty() {
            return Ok(());
        }
        let dht = &Dht::join().await?;
        let searches =
            stream::iter(unannounced).map(|topic| async move { (topic, announce_to_nearest(dht, topic, port).await) });
        let mut outcome = Ok(());
        for (topic, found) in searches.buffer_unordered(MAX_CONCURRENT_TOPICS).collect::<Vec<_>>().await {
            match found {
                Ok(holders) => {
                    self.holders.insert(topic, holders);
                }
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Announces `topics` again to their known holders. Forgets other topics, and those for which fewer than half of
    /// the holders answer.
    async fn renew(&mut self, topics: &[Id], port: u16) {
        let known = std::mem::take(&mut self.holders).into_iter().filter(|(topic, _)| topics.contains(topic));
        let renewals = stream::iter(Vec::from_iter(known)).map(|(topic, holders)| async move {
            let is_renewed = announce_to(&holders, topic, port).await.len() >= HOLDERS / 2;
            is_renewed.then_some((topic, holders))
        });
        self.holders = renewals.buffer_unordered(MAX_CONCURRENT_TOPICS).filter_map(std::future::ready).collect().await;
    }
}

/// Announces to the nearest nodes that answer, and returns them.
pub(super) async fn announce_to_nearest(dht: &Dht, topic: Id, port: u16) -> Result<Vec<SocketAddrV4>, DhtError> {
    let nearest = dht.nearest(topic).await?;
    let mut untried = &nearest[..];
    let mut holders = Vec::new();
    while holders.len() < HOLDERS && !untried.is_empty() {
        let next;
        (next, untried) = untried.split_at(untried.len().min(HOLDERS - holders.len()));
        holders.extend(announce_to(next, topic, port).await);
    }
    if holders.is_empty() { Err(failed("no node has taken the announcement")) } else { Ok(holders) }
}

/// Announces to `nodes`, and returns those that accepted.
async fn announce_to(nodes: &[SocketAddrV4], topic: Id, port: u16) -> Vec<SocketAddrV4> {
    let each = nodes.iter().map(|node| async move { announce_to_node(*node, topic, port).await.map(|()| *node) });
    join_all(each).await.into_iter().flatten().collect()
}

/// Gets a write token from one node with `get_peers`, and sends it `announce_peer`.
async fn announce_to_node(node: SocketAddrV4, topic: Id, port: u16) -> Option<()> {
    // A connected socket receives only from that node, so answers need not be matched by transaction id.
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await.ok()?;
    socket.connect(node).await.ok()?;
    let common_arguments =
        [bencode(b"id"), bencode(Id::random().as_bytes()), bencode(b"info_hash"), bencode(topic.as_bytes())].concat();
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

/// Sends one KRPC query and returns the response, or `None` after a timeout or an error. `ro` marks this client as
/// read-only (BEP 43).
async fn send_query(socket: &UdpSocket, query: &[u8], arguments: &[u8]) -> Option<Vec<u8>> {
    // A bencoded dictionary: the arguments (a), the query's name (q), ro, a transaction id (t), and the type "query"
    // (y).
    let parts: [&[u8]; 7] =
        [b"d1:ad", arguments, b"e1:q", &bencode(query), b"2:roi1e1:t", &bencode(&query[..2]), b"1:y1:qe"];
    socket.send(&parts.concat()).await.ok()?;
    let mut answer = vec![0; 2048];
    let length = timeout(QUERY_TIMEOUT, socket.recv(&mut answer)).await.ok()?.ok()?;
    answer.truncate(length);
    // The type "r" is a response, as opposed to an error.
    after(&answer, b"1:y1:r").is_some().then_some(answer)
}

/// Encodes a bencode string.
fn bencode(bytes: &[u8]) -> Vec<u8> {
    [format!("{}:", bytes.len()).as_bytes(), bytes].concat()
}

/// Returns the bytes after the first occurrence of `key`.
fn after<'a>(bytes: &'a [u8], key: &[u8]) -> Option<&'a [u8]> {
    bytes.windows(key.len()).position(|window| window == key).map(|at| &bytes[at + key.len()..])
}

/// Extracts the write token from an answer to `get_peers`, without parsing the bencode. A node that embeds the key in
/// other data only breaks the announcement to itself.
#[must_use]
pub fn extract_token(answer: &[u8]) -> Option<&[u8]> {
    let value = after(answer, b"5:token")?;
    let (digits, rest) = value.split_at(value.iter().position(|byte| *byte == b':')?);
    let length = str::from_utf8(digits).ok()?.parse().ok().filter(|length| *length <= TOKEN_LIMIT)?;
    rest[1..].get(..length)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// A node that answers as libtorrent's do, and counts the bytes in both directions with their headers.
    async fn mock_holder(bytes: Arc<AtomicUsize>, taken: Arc<AtomicUsize>) -> SocketAddrV4 {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let SocketAddr::V4(address) = socket.local_addr().unwrap() else { unreachable!() };
        tokio::spawn(async move {
            let mut query = [0; 2048];
            while let Ok((length, from)) = socket.recv_from(&mut query).await {
                let mut values = [bencode(b"id"), bencode(&[1; 20])].concat();
                if after(&query[..length], b"4:porti4701e5:token4:abcde1:q13:announce_peer").is_some() {
                    taken.fetch_add(1, Ordering::Relaxed);
                } else {
                    values.extend(
                        [bencode(b"nodes"), bencode(&[2; 208]), b"5:token4:abcd6:valuesl6:123456e".into()].concat(),
                    );
                }
                let answer = [b"d2:ip6:1234561:rd", &values[..], b"e1:t2:aa1:v4:LT201:y1:re"].concat();
                bytes.fetch_add(length + answer.len() + 2 * 28, Ordering::Relaxed);
                socket.send_to(&answer, from).await.unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn renewing_a_cluster_and_twelve_vaults_every_twenty_minutes_takes_under_seven_mb_a_day() {
        let (bytes, taken) = <(Arc<AtomicUsize>, Arc<AtomicUsize>)>::default();
        let nodes = join_all((0..HOLDERS).map(|_| mock_holder(bytes.clone(), taken.clone()))).await;
        let ids = Vec::from_iter((0..13).map(|number| [number; 32]));
        let mut announcer = Announcer { holders: ids.iter().map(|id| (topic(id, 0), nodes.clone())).collect() };
        // Only the renewal is called for, so that no failure can lead to a search on the public DHT.
        let topics = Vec::from_iter(announcer.holders.keys().copied());
        announcer.renew(&topics, 4701).await;
        assert_eq!((announcer.holders.len(), taken.load(Ordering::Relaxed)), (13, 13 * HOLDERS));
        let daily = 72 * bytes.load(Ordering::Relaxed);
        assert!(daily < 7_000_000, "{daily} bytes a day");
    }

    #[test]
    fn a_token_is_whole_or_absent() {
        let answer = b"d1:rd2:id2:ab5:token4:a:cde1:y1:re";
        assert_eq!(extract_token(answer), Some(&b"a:cd"[..]));
        assert!((0..26).all(|length| extract_token(&answer[..length]).is_none()));
        assert_eq!([extract_token(b"5:token99999999999999999999999:a"), extract_token(b"5:tokeni3e1:y")], [None, None]);
    }
}
