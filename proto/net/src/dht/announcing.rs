//! Announces a port to the few nodes that are nearest to a topic, and remembers them for the next time.
//!
//! The library searches anew for each announcement, which costs ten times as much. This file speaks only the two
//! queries of BEP 5 that a renewal needs.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use mainline::Id;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::{DAY_MS, Dht, DhtError, failed, topic};

/// So many nodes keep an announcement, as in BEP 5.
const KEEPERS: usize = 8;

/// The time that a node has to answer one query.
const ANSWER_DEADLINE: Duration = Duration::from_secs(3);

/// Most topics that are announced at once.
const AT_ONCE: usize = 8;

/// Longer tokens are refused. Real ones have 4 to 20 bytes.
const TOKEN_LIMIT: usize = 64;

/// Renews announcements. It holds no socket between two rounds.
#[derive(Debug, Default)]
pub struct Announcer {
    /// The nodes that have taken each of today's topics.
    keepers: BTreeMap<Id, Vec<SocketAddrV4>>,
}

impl Announcer {
    /// Says that the clusters or vaults with these ids are at this port of the address from which this machine is seen.
    pub async fn announce(&mut self, ids: &[[u8; 32]], port: u16, now_ms: u64) -> Result<(), DhtError> {
        let topics = Vec::from_iter(ids.iter().map(|id| topic(id, now_ms / DAY_MS)));
        self.renew(&topics, port).await;
        let open = Vec::from_iter(topics.into_iter().filter(|topic| !self.keepers.contains_key(topic)));
        if open.is_empty() {
            return Ok(());
        }
        let dht = &Dht::enter().await?;
        let searches = stream::iter(open).map(|topic| async move { (topic, find_keepers(dht, topic, port).await) });
        let mut outcome = Ok(());
        for (topic, found) in searches.buffer_unordered(AT_ONCE).collect::<Vec<_>>().await {
            match found {
                Ok(keepers) => drop(self.keepers.insert(topic, keepers)),
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Forgets the keepers of other topics, and those of which too few answer.
    async fn renew(&mut self, topics: &[Id], port: u16) {
        let known = std::mem::take(&mut self.keepers).into_iter().filter(|(topic, _)| topics.contains(topic));
        let renewals = stream::iter(Vec::from_iter(known)).map(|(topic, keepers)| async move {
            let is_renewed = tell(&keepers, topic, port).await.len() >= KEEPERS / 2;
            is_renewed.then_some((topic, keepers))
        });
        self.keepers = renewals.buffer_unordered(AT_ONCE).filter_map(std::future::ready).collect().await;
    }
}

/// Announces to the nearest nodes that answer, and returns them.
pub(super) async fn find_keepers(dht: &Dht, topic: Id, port: u16) -> Result<Vec<SocketAddrV4>, DhtError> {
    let nearest = dht.nearest(topic).await?;
    let mut untried = &nearest[..];
    let mut keepers = Vec::new();
    while keepers.len() < KEEPERS && !untried.is_empty() {
        let next;
        (next, untried) = untried.split_at(untried.len().min(KEEPERS - keepers.len()));
        keepers.extend(tell(next, topic, port).await);
    }
    if keepers.is_empty() { Err(failed("no node has taken the announcement")) } else { Ok(keepers) }
}

/// Returns the nodes that have taken the announcement.
async fn tell(nodes: &[SocketAddrV4], topic: Id, port: u16) -> Vec<SocketAddrV4> {
    let each = nodes.iter().map(|node| async move { tell_one(*node, topic, port).await.map(|()| *node) });
    join_all(each).await.into_iter().flatten().collect()
}

async fn tell_one(node: SocketAddrV4, topic: Id, port: u16) -> Option<()> {
    // A connected socket hears only that node, so its answers need no matching.
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await.ok()?;
    socket.connect(node).await.ok()?;
    let about = [text(b"id"), text(Id::random().as_bytes()), text(b"info_hash"), text(topic.as_bytes())].concat();
    let answer = ask(&socket, b"get_peers", &about).await?;
    let announcement = [about, text(b"port"), format!("i{port}e").into(), text(b"token"), text(token_in(&answer)?)];
    ask(&socket, b"announce_peer", &announcement.concat()).await.map(drop)
}

/// `None` for silence, and for an error. `ro` says that this machine serves nobody (BEP 43).
async fn ask(socket: &UdpSocket, query: &[u8], arguments: &[u8]) -> Option<Vec<u8>> {
    let parts: [&[u8]; 7] = [b"d1:ad", arguments, b"e1:q", &text(query), b"2:roi1e1:t", &text(&query[..2]), b"1:y1:qe"];
    socket.send(&parts.concat()).await.ok()?;
    let mut answer = vec![0; 2048];
    let length = timeout(ANSWER_DEADLINE, socket.recv(&mut answer)).await.ok()?.ok()?;
    answer.truncate(length);
    after(&answer, b"1:y1:r").is_some().then_some(answer)
}

/// A string in bencode.
fn text(bytes: &[u8]) -> Vec<u8> {
    [format!("{}:", bytes.len()).as_bytes(), bytes].concat()
}

fn after<'a>(bytes: &'a [u8], key: &[u8]) -> Option<&'a [u8]> {
    bytes.windows(key.len()).position(|window| window == key).map(|at| &bytes[at + key.len()..])
}

/// The token in an answer to `get_peers`. A node that hides the key in other data spoils only its own announcement.
#[must_use]
pub fn token_in(answer: &[u8]) -> Option<&[u8]> {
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
    async fn keeper(bytes: Arc<AtomicUsize>, taken: Arc<AtomicUsize>) -> SocketAddrV4 {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let SocketAddr::V4(address) = socket.local_addr().unwrap() else { unreachable!() };
        tokio::spawn(async move {
            let mut query = [0; 2048];
            while let Ok((length, from)) = socket.recv_from(&mut query).await {
                let mut values = [text(b"id"), text(&[1; 20])].concat();
                if after(&query[..length], b"4:porti4701e5:token4:abcde1:q13:announce_peer").is_some() {
                    taken.fetch_add(1, Ordering::Relaxed);
                } else {
                    values
                        .extend([text(b"nodes"), text(&[2; 208]), b"5:token4:abcd6:valuesl6:123456e".into()].concat());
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
        let nodes = join_all((0..KEEPERS).map(|_| keeper(bytes.clone(), taken.clone()))).await;
        let ids = Vec::from_iter((0..13).map(|number| [number; 32]));
        let mut announcer = Announcer { keepers: ids.iter().map(|id| (topic(id, 0), nodes.clone())).collect() };
        // Only the renewal is called for, so that no failure can lead to a search on the public DHT.
        let topics = Vec::from_iter(announcer.keepers.keys().copied());
        announcer.renew(&topics, 4701).await;
        assert_eq!((announcer.keepers.len(), taken.load(Ordering::Relaxed)), (13, 13 * KEEPERS));
        let daily = 72 * bytes.load(Ordering::Relaxed);
        assert!(daily < 7_000_000, "{daily} bytes a day");
    }

    #[test]
    fn a_token_is_whole_or_absent() {
        let answer = b"d1:rd2:id2:ab5:token4:a:cde1:y1:re";
        assert_eq!(token_in(answer), Some(&b"a:cd"[..]));
        assert!((0..26).all(|length| token_in(&answer[..length]).is_none()));
        assert_eq!([token_in(b"5:token99999999999999999999999:a"), token_in(b"5:tokeni3e1:y")], [None, None]);
    }
}
