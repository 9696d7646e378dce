//! Exchanges member tables: at the start and after each change, then at intervals that grow to a minute. Now and then
//! it also tries a member that is not up.
//!
//! Gossip spreads liveness, and this spreads signed facts. Each side sends the entries that the other lacks, so both
//! end with equal tables.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::select_ok;
use futures_util::stream::FuturesUnordered;
use potluck_net::{CallError, Endpoint};
use potluck_proto::id::NodeId;
use potluck_proto::member::{Standing, TableSync};
use potluck_proto::peer::Peer;
use potluck_proto::verdict::CUT_OFF;
use potluck_proto::wire::{self, Code, reply, request};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use tokio::sync::watch;
use tokio::time::Instant;

use super::handle::SwimHandle;
use super::{Membership, View};

/// Time between two exchanges with a random member.
const INTERVAL: Duration = Duration::from_secs(60);

/// Time between attempts while no peer is up, as after a start or in a partition.
const LONELY_INTERVAL: Duration = Duration::from_secs(2);

/// Pause after the start or an exchange with news. It doubles after each exchange without.
const NEWS_INTERVAL: Duration = Duration::from_secs(1);

/// How long changes are gathered before they are sent.
const GATHER: Duration = Duration::from_millis(200);

/// Members that are sent a change directly. They pass it on.
const FAN_OUT: usize = 3;

/// Members that a node catches up with before it serves, if that many answer. A single one may know little, or lie.
const INFORMERS: usize = 3;

/// How long to retry if fewer answer. Calls over a link that has only just come back fail at once.
const INFORM_PATIENCE: Duration = Duration::from_secs(5);

/// Members tried at once while no peer is up.
const LONELY_FAN_OUT: usize = 8;

/// Mean time between two attempts to reach a member that is not up. Every node searches, so the halves of a large
/// partitioned cluster meet at once, and those of the smallest within two intervals.
const SEARCH_INTERVAL: Duration = Duration::from_secs(15);

/// How long one exchange may take.
const DEADLINE: Duration = Duration::from_secs(10);

/// Time between two warnings that no peer answers.
const ADVICE_INTERVAL: Duration = Duration::from_secs(600);

/// The parts that an exchange loop needs.
pub type Parts = (Arc<Membership>, SwimHandle, Endpoint, StdRng);

/// Answers an exchange or a probe. After its goodbye a node refuses with STOPPING, so that probes find it gone.
/// `caller` is `None` for a vault's device.
pub fn answer(
    membership: &Membership,
    swim: &SwimHandle,
    (caller, from): (Option<NodeId>, Option<IpAddr>),
    call: &wire::Members,
) -> Result<wire::MembersReply, wire::Error> {
    if swim.has_ended() {
        return Err(wire::Error::new(Code::Stopping, "this node is stopping"));
    }
    if let Some(table) = &call.table {
        membership.merge(table);
    }
    if let Some(caller) = caller {
        swim.hear(caller);
    }
    let view = membership.view();
    let digest = Bytes::copy_from_slice(view.digest.as_bytes());
    if call.probe {
        return Ok(wire::MembersReply { digest, ..Default::default() });
    }
    let differs = call.digest != digest;
    let reply = wire::MembersReply {
        table: None,
        marks: if differs && !call.pulls { view.marks().to_vec() } else { Vec::new() },
        digest,
        up: view.up_on_wire(),
        seen_from: from.map(|from| from.to_string()).unwrap_or_default(),
        time_ms: membership.now().wall_ms,
        more: false,
    };
    if differs { view.table.exchange().answer(call, reply, view.contacts()) } else { Ok(reply) }
}

/// The call that only checks whether the peer is up.
pub(super) fn probe() -> request::Kind {
    request::Kind::Members(wire::Members { probe: true, ..Default::default() })
}

/// Syncs tables with a peer and learns which nodes it reaches. `news` holds the entries that it probably lacks.
pub async fn with(
    membership: &Membership,
    swim: &SwimHandle,
    endpoint: &Endpoint,
    node: NodeId,
    news: Option<wire::Table>,
) -> Result<(), CallError> {
    let linked = || endpoint.is_connected(node.into()).then(|| Peer { key: node.into(), addresses: Vec::new() });
    let Some(peer) = membership.view().peer(&node).or_else(linked) else { return Ok(()) };
    let mut sync = TableSync::new(news);
    let mut turn = None;
    loop {
        let view = membership.view();
        let call = request::Kind::Members(sync.call(view.digest, view.marks().to_vec()));
        let began = Instant::now();
        let (answer, _) = endpoint.call(&peer, call, Vec::new(), DEADLINE).await?;
        let reply::Kind::Members(answer) = answer else {
            return Err(CallError::BadReply("not an answer to an exchange of members".into()));
        };
        if let Some(theirs) = &answer.table {
            let merged = membership.merge(theirs);
            if merged.refused > 0 {
                tracing::warn!(from = %node.short(), refused = merged.refused, "records that are not genuine");
            }
        }
        if let Ok(seen) = answer.seen_from.parse() {
            membership.outside.heard(node, seen);
        }
        membership.clocks.heard(node, answer.time_ms, began.elapsed(), membership.now());
        swim.hear(node);
        swim.hear_up(answer.up.iter().filter_map(|id| NodeId::from_slice(id)).collect());
        let view = membership.view();
        if sync.is_over(&view.table, view.digest, &answer)? {
            return Ok(());
        }
        if answer.more && turn.is_none() {
            turn = Some(membership.paging.lock().await);
        }
    }
}

/// Syncs tables with whichever member answers first at these addresses, and returns it.
pub(crate) async fn at(
    membership: &Membership,
    swim: &SwimHandle,
    endpoint: &Endpoint,
    addresses: &[SocketAddr],
) -> Result<NodeId, CallError> {
    let met = |address| async move {
        let node = NodeId::from(endpoint.meet(address).await?);
        if node == membership.me {
            return Err(CallError::Unreachable { peer: node.into(), reason: "that is this node itself".into() });
        }
        with(membership, swim, endpoint, node, None).await.map(|()| node)
    };
    if addresses.is_empty() {
        return Err(CallError::BadRequest("no address is given".into()));
    }
    Ok(select_ok(addresses.iter().copied().map(met).map(Box::pin)).await?.0)
}

/// Logs advice now and then while no peer answers, since all their addresses may have changed.
#[derive(Default)]
struct Alone {
    since: Option<Instant>,
}

impl Alone {
    fn look(&mut self, is_alone: bool) {
        let since = self.since.filter(|_| is_alone).unwrap_or_else(Instant::now);
        self.since = is_alone.then_some(since);
        if since.elapsed() >= ADVICE_INTERVAL {
            tracing::warn!("none of the other nodes answers. {CUT_OFF}");
            self.since = None;
        }
    }
}

/// Exchanges until `stop` is set.
pub async fn run((membership, swim, endpoint, mut rng): Parts, mut stop: watch::Receiver<bool>) {
    let mut changes = membership.watch();
    let mut told = membership.view();
    let mut next = Instant::now();
    let mut pauses = Pauses::new();
    let mut alone = Alone::default();
    // When this node began trying to catch up.
    let mut uninformed_since: Option<Instant> = None;
    loop {
        let view = membership.view();
        let changed = view.digest != told.digest;
        let wake = if changed { Instant::now() + GATHER } else { next };
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = membership.uninformed() => {}
            () = tokio::time::sleep_until(wake) => {}
            _ = changes.changed(), if !changed => continue,
        }
        let view = membership.view();
        let began = membership.now();
        let up: Vec<NodeId> = view.others_up().collect();
        alone.look(up.is_empty() && others(&view).next().is_some());
        uninformed_since = if membership.is_informed() { None } else { uninformed_since.or(Some(Instant::now())) };
        // After a sleep, the list of nodes that are up is stale.
        let lonely = up.is_empty() || uninformed_since.is_some();
        let partners: Vec<NodeId> = if lonely {
            let known: Vec<NodeId> = others(&view).collect();
            known.sample(&mut rng, LONELY_FAN_OUT).copied().collect()
        } else {
            let count = if changed { FAN_OUT } else { 1 };
            up.sample(&mut rng, count).copied().collect()
        };
        let news = changed.then(|| view.table.exchange().news_to(told.digest.as_bytes(), told.marks()));
        told = view.clone();
        let exchanges = partners.into_iter().map(|node| {
            let membership = &membership;
            let swim = &swim;
            let endpoint = &endpoint;
            let news = news.clone();
            async move {
                let exchanged = with(membership, swim, endpoint, node, news).await;
                exchanged.inspect_err(|error| tracing::debug!(with = %node.short(), %error, "no exchange of members"))
            }
        });
        let mut exchanges: FuturesUnordered<_> = exchanges.collect();
        let enough = INFORMERS.min(exchanges.len());
        let all = async {
            let mut informers = 0;
            while let Some(exchanged) = exchanges.next().await {
                informers += usize::from(exchanged.is_ok());
                if informers == INFORMERS {
                    membership.set_informed(began);
                }
            }
            if informers >= enough || uninformed_since.is_none_or(|since| since.elapsed() >= INFORM_PATIENCE) {
                membership.set_informed(began);
            }
        };
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = all => {}
        }
        let news = changed || view.digest != membership.view().digest;
        if news && let Err(error) = membership.persist() {
            tracing::error!(%error, "the member table cannot be written to disk");
        }
        next = Instant::now() + pauses.after(news, lonely);
    }
}

/// The nodes that may answer some day. A lost node may only be on the other side of a partition.
fn others(view: &View) -> impl Iterator<Item = NodeId> + '_ {
    let may_be_there = |node: &NodeId| matches!(view.table.standing(node), Some(Standing::Member | Standing::Lost));
    view.table.records().map(|record| record.node()).filter(|node| *node != view.me).filter(may_be_there)
}

/// Tries members that are not up, one at a time, until `stop` is set. A returning node normally finds its peers itself,
/// but not after a partition, when each side has company, or after it has lost its table.
pub async fn search((membership, swim, endpoint, mut rng): Parts, mut stop: watch::Receiver<bool>) {
    loop {
        let pause = SEARCH_INTERVAL.mul_f64(rng.random_range(0.5..1.5));
        let look = async {
            tokio::time::sleep(pause).await;
            let view = membership.view();
            let Some(node) = others(&view).filter(|node| !view.is_up(node)).choose(&mut rng) else { return };
            if with(&membership, &swim, &endpoint, node, None).await.is_ok() {
                tracing::info!(node = %node.short(), "found again");
            }
        };
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = look => {}
        }
    }
}

/// Exchanges with members that speak to this node but are not in its table, until `stop` is set. An old table may name
/// nobody who answers, and peers that have seen no change would ask only by chance.
pub(crate) async fn greet(
    membership: Arc<Membership>,
    swim: SwimHandle,
    endpoint: Endpoint,
    mut stop: watch::Receiver<bool>,
) {
    let mut unrecorded = membership.unrecorded.subscribe();
    let greetings = async {
        while unrecorded.changed().await.is_ok() {
            let last = *unrecorded.borrow_and_update();
            let Some(node) = last.filter(|node| membership.view().table.record(node).is_none()) else { continue };
            if let Err(error) = with(&membership, &swim, &endpoint, node, None).await {
                tracing::debug!(with = %node.short(), %error, "no exchange with an unknown member");
            }
            tokio::time::sleep(LONELY_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = greetings => {}
    }
}

/// The pauses between exchanges. A small fan-out misses some nodes, so a node asks around at growing intervals after
/// news and after its own start.
struct Pauses {
    next: Duration,
}

impl Pauses {
    fn new() -> Self {
        Self { next: NEWS_INTERVAL }
    }

    /// The pause after an exchange. `lonely` means that no peer was up.
    fn after(&mut self, news: bool, lonely: bool) -> Duration {
        if news {
            self.next = NEWS_INTERVAL;
        }
        if lonely {
            return LONELY_INTERVAL;
        }
        let pause = self.next;
        self.next = (2 * pause).min(INTERVAL);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(pauses: &mut Pauses, count: usize) -> Vec<u64> {
        (0..count).map(|_| pauses.after(false, false).as_secs()).collect()
    }

    #[test]
    fn exchanges_come_at_growing_intervals_after_the_start_and_after_news() {
        let mut pauses = Pauses::new();
        assert_eq!(seconds(&mut pauses, 8), [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(pauses.after(true, false), NEWS_INTERVAL);
        assert_eq!(seconds(&mut pauses, 3), [2, 4, 8]);
        assert_eq!(pauses.after(true, false), NEWS_INTERVAL);
        assert_eq!(seconds(&mut pauses, 1), [2]);
    }

    #[test]
    fn who_is_alone_tries_often_and_asks_around_once_he_is_not() {
        let mut pauses = Pauses::new();
        for _ in 0..100 {
            assert_eq!(pauses.after(false, true), LONELY_INTERVAL);
        }
        assert_eq!(seconds(&mut pauses, 3), [1, 2, 4]);
        assert_eq!(pauses.after(true, true), LONELY_INTERVAL);
        assert_eq!(seconds(&mut pauses, 2), [1, 2]);
    }
}
