//! Spreads the member table by exchanging it with random peers (anti-entropy).
//!
//! In an exchange, each side sends the entries that the other lacks, so both end with equal tables. Three tasks run:
//! `run` exchanges after the start and after each change, and then at intervals that grow to a minute. `search` tries
//! members that are down. `greet` contacts members that send gossip but are missing from the table.
//!
//! A node has *caught up* once it has exchanged with a few peers after being off or suspended. Most calls wait for
//! that.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::select_ok;
use futures_util::stream::FuturesUnordered;
use potluck_net::{CallError, Endpoint};
use potluck_proto::id::NodeId;
use potluck_proto::member::peer::Peer;
use potluck_proto::member::{MemberStatus, TableSync};
use potluck_proto::verdict::CUT_OFF_ADVICE;
use potluck_proto::wire;
use potluck_proto::wire::{Code, reply, request};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use tokio::sync::watch;
use tokio::time::Instant;

use super::handle::SwimHandle;
use super::{Membership, View};

/// The time between two exchanges with a random member.
const MAX_INTERVAL: Duration = Duration::from_secs(60);

/// The time between attempts while no peer is up, as after a start or in a partition.
const ISOLATED_INTERVAL: Duration = Duration::from_secs(2);

/// The pause after the start, or after an exchange that changed the table. It doubles after each one that did not.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// How long changes are batched before they are sent.
const BATCH_DELAY: Duration = Duration::from_millis(200);

/// The number of peers to which a change is sent directly. They pass it on.
const FAN_OUT: usize = 3;

/// The number of peers that a node catches up with before it serves calls. A single one may be out of date, or lie.
const CATCH_UP_PEERS: usize = 3;

/// How long to retry if fewer peers answer. Calls over a link that has only just come back fail at once.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of members that are tried at once while no peer is up.
const ISOLATED_FAN_OUT: usize = 8;

/// The mean time between two attempts to reach a member that is not up. Every node searches, so the halves of a large
/// partitioned cluster meet at once, and those of the smallest within two intervals.
const SEARCH_INTERVAL: Duration = Duration::from_secs(15);

/// How long one exchange may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The time between two warnings that no peer answers.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// The arguments of an exchange task.
pub(crate) type ExchangeParts = (Arc<Membership>, SwimHandle, Endpoint, StdRng);

/// Answers an exchange or a probe. A stopping node refuses with `Code::Stopping`, so that probes find it down.
///
/// `caller` is `None` for a device. `from` is the caller's address, or `None` if the call was relayed.
pub(crate) fn answer(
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
        swim.report_contact(caller);
    }
    let view = membership.view();
    let digest = Bytes::copy_from_slice(view.digest.as_bytes());
    if call.probe {
        return Ok(wire::MembersReply { digest, ..Default::default() });
    }
    let differs = call.digest != digest;
    let reply = wire::MembersReply {
        table: None,
        entry_hashes: if differs && !call.pulls { view.entry_hashes().to_vec() } else { Vec::new() },
        digest,
        up: view.up_on_wire(),
        seen_from: from.map(|from| from.to_string()).unwrap_or_default(),
        time_ms: membership.now().wall_ms,
        more: false,
    };
    if differs { view.table.exchange().answer(call, reply, view.contacts()) } else { Ok(reply) }
}

/// Returns the request that only checks whether a peer is up.
pub(super) fn probe() -> request::Kind {
    request::Kind::Members(wire::Members { probe: true, ..Default::default() })
}

/// Exchanges tables with `node`, and learns which nodes it sees as up. `news` holds the entries that it probably lacks.
pub(crate) async fn with_node(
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
        let call = request::Kind::Members(sync.call(view.digest, view.entry_hashes().to_vec()));
        let began = Instant::now();
        let (answer, _) = endpoint.call(&peer, call, Vec::new(), CALL_TIMEOUT).await?;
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
            membership.public_addresses.record(node, seen);
        }
        membership.clocks.record(node, answer.time_ms, began.elapsed(), membership.now());
        swim.report_contact(node);
        swim.report_up(answer.up.iter().filter_map(|id| NodeId::from_slice(id)).collect());
        let view = membership.view();
        if sync.is_over(&view.table, view.digest, &answer)? {
            return Ok(());
        }
        // A long table comes in pages. Fetch them from one member at a time, so that no page is fetched twice.
        if answer.more && turn.is_none() {
            turn = Some(membership.paging.lock().await);
        }
    }
}

/// Exchanges tables with whichever member answers first at these addresses, and returns its id.
pub(crate) async fn at_addresses(
    membership: &Membership,
    swim: &SwimHandle,
    endpoint: &Endpoint,
    addresses: &[SocketAddr],
) -> Result<NodeId, CallError> {
    let met = |address| async move {
        let node = NodeId::from(endpoint.connect_to_address(address).await?);
        if node == membership.me {
            return Err(CallError::Unreachable { peer: node.into(), reason: "that is this node itself".into() });
        }
        with_node(membership, swim, endpoint, node, None).await.map(|()| node)
    };
    if addresses.is_empty() {
        return Err(CallError::BadRequest("no address is given".into()));
    }
    Ok(select_ok(addresses.iter().copied().map(met).map(Box::pin)).await?.0)
}

/// Logs a warning periodically while no peer answers, because all their addresses may have changed.
#[derive(Default)]
struct IsolationWarning {
    since: Option<Instant>,
}

impl IsolationWarning {
    fn update(&mut self, is_alone: bool) {
        let since = self.since.filter(|_| is_alone).unwrap_or_else(Instant::now);
        self.since = is_alone.then_some(since);
        if since.elapsed() >= WARNING_INTERVAL {
            tracing::warn!("none of the other nodes answers. {CUT_OFF_ADVICE}");
            self.since = None;
        }
    }
}

/// Exchanges tables with random peers until `stop` is set.
pub(crate) async fn run((membership, swim, endpoint, mut rng): ExchangeParts, mut stop: watch::Receiver<bool>) {
    let mut changes = membership.watch();
    let mut last_sent = membership.view();
    let mut next = Instant::now();
    let mut pauses = ExchangeSchedule::new();
    let mut isolation_warning = IsolationWarning::default();
    // When this node began trying to catch up.
    let mut catching_up_since: Option<Instant> = None;
    loop {
        let view = membership.view();
        let changed = view.digest != last_sent.digest;
        let wake = if changed { Instant::now() + BATCH_DELAY } else { next };
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = membership.catch_up_wanted() => {}
            () = tokio::time::sleep_until(wake) => {}
            _ = changes.changed(), if !changed => continue,
        }
        let view = membership.view();
        let began = membership.now();
        let up: Vec<NodeId> = view.others_up().collect();
        isolation_warning.update(up.is_empty() && possible_peers(&view).next().is_some());
        catching_up_since = if membership.is_caught_up() { None } else { catching_up_since.or(Some(Instant::now())) };
        // After a suspension, the list of nodes that are up is stale.
        let is_isolated = up.is_empty() || catching_up_since.is_some();
        let partners: Vec<NodeId> = if is_isolated {
            let known: Vec<NodeId> = possible_peers(&view).collect();
            known.sample(&mut rng, ISOLATED_FAN_OUT).copied().collect()
        } else {
            let count = if changed { FAN_OUT } else { 1 };
            up.sample(&mut rng, count).copied().collect()
        };
        let news = changed
            .then(|| view.table.exchange().entries_missing_from(last_sent.digest.as_bytes(), last_sent.entry_hashes()));
        last_sent = view.clone();
        let exchanges = partners.into_iter().map(|node| {
            let membership = &membership;
            let swim = &swim;
            let endpoint = &endpoint;
            let news = news.clone();
            async move {
                let exchanged = with_node(membership, swim, endpoint, node, news).await;
                exchanged.inspect_err(|error| tracing::debug!(with = %node.short(), %error, "no exchange of members"))
            }
        });
        let mut exchanges: FuturesUnordered<_> = exchanges.collect();
        let enough = CATCH_UP_PEERS.min(exchanges.len());
        let all = async {
            let mut successes = 0;
            while let Some(exchanged) = exchanges.next().await {
                successes += usize::from(exchanged.is_ok());
                if successes == CATCH_UP_PEERS {
                    membership.set_caught_up(began);
                }
            }
            if successes >= enough || catching_up_since.is_none_or(|since| since.elapsed() >= CATCH_UP_TIMEOUT) {
                membership.set_caught_up(began);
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
        next = Instant::now() + pauses.after(news, is_isolated);
    }
}

/// Returns the peers that may answer some day. A lost node may only be on the other side of a partition.
fn possible_peers(view: &View) -> impl Iterator<Item = NodeId> + '_ {
    let may_be_there =
        |node: &NodeId| matches!(view.table.status(node), Some(MemberStatus::Member | MemberStatus::Lost));
    view.table.records().map(|record| record.node()).filter(|node| *node != view.me).filter(may_be_there)
}

/// Tries members that are down, one at a time, until `stop` is set.
///
/// A returning node normally finds its peers by itself. It does not after a partition in which each side still has
/// peers, or after it has lost its table.
pub(crate) async fn search((membership, swim, endpoint, mut rng): ExchangeParts, mut stop: watch::Receiver<bool>) {
    loop {
        let pause = SEARCH_INTERVAL.mul_f64(rng.random_range(0.5..1.5));
        let update = async {
            tokio::time::sleep(pause).await;
            let view = membership.view();
            let Some(node) = possible_peers(&view).filter(|node| !view.is_up(node)).choose(&mut rng) else { return };
            if with_node(&membership, &swim, &endpoint, node, None).await.is_ok() {
                tracing::info!(node = %node.short(), "found again");
            }
        };
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = update => {}
        }
    }
}

/// Exchanges tables with members that send gossip but are missing from the table, until `stop` is set.
///
/// An old table may list only nodes that no longer answer, and peers would start an exchange only by chance.
pub(crate) async fn greet(
    membership: Arc<Membership>,
    swim: SwimHandle,
    endpoint: Endpoint,
    mut stop: watch::Receiver<bool>,
) {
    let mut unrecorded = membership.unknown_sender.subscribe();
    let greetings = async {
        while unrecorded.changed().await.is_ok() {
            let last = *unrecorded.borrow_and_update();
            let Some(node) = last.filter(|node| membership.view().table.record(node).is_none()) else { continue };
            if let Err(error) = with_node(&membership, &swim, &endpoint, node, None).await {
                tracing::debug!(with = %node.short(), %error, "no exchange with an unknown member");
            }
            tokio::time::sleep(ISOLATED_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = greetings => {}
    }
}

/// The growing pauses between exchanges. A small fan-out misses some nodes, so a node exchanges more often after a
/// change and after its own start.
struct ExchangeSchedule {
    next: Duration,
}

impl ExchangeSchedule {
    fn new() -> Self {
        Self { next: MIN_INTERVAL }
    }

    /// Returns the pause after an exchange. `news` means that the table changed, and `is_isolated` that no peer was up.
    fn after(&mut self, news: bool, is_isolated: bool) -> Duration {
        if news {
            self.next = MIN_INTERVAL;
        }
        if is_isolated {
            return ISOLATED_INTERVAL;
        }
        let pause = self.next;
        self.next = (2 * pause).min(MAX_INTERVAL);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(pauses: &mut ExchangeSchedule, count: usize) -> Vec<u64> {
        (0..count).map(|_| pauses.after(false, false).as_secs()).collect()
    }

    #[test]
    fn exchanges_come_at_growing_intervals_after_the_start_and_after_news() {
        let mut pauses = ExchangeSchedule::new();
        assert_eq!(seconds(&mut pauses, 8), [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(pauses.after(true, false), MIN_INTERVAL);
        assert_eq!(seconds(&mut pauses, 3), [2, 4, 8]);
        assert_eq!(pauses.after(true, false), MIN_INTERVAL);
        assert_eq!(seconds(&mut pauses, 1), [2]);
    }

    #[test]
    fn an_isolated_node_retries_often_and_then_restarts_the_backoff() {
        let mut pauses = ExchangeSchedule::new();
        for _ in 0..100 {
            assert_eq!(pauses.after(false, true), ISOLATED_INTERVAL);
        }
        assert_eq!(seconds(&mut pauses, 3), [1, 2, 4]);
        assert_eq!(pauses.after(true, true), ISOLATED_INTERVAL);
        assert_eq!(seconds(&mut pauses, 2), [1, 2]);
    }
}
