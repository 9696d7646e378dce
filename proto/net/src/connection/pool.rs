//! Which connection to use for a peer, and when to make one. Synchronous: it moves no bytes and waits for nothing.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::key::PublicKey;
use potluck_proto::peer::Peer;
use tokio::sync::watch;
use tokio::time::Instant;

use super::backoff::Backoff;
use super::close_code;
use super::link::Link;
use crate::limits::{DETOUR_TIME, DIAL_ROUND_TRIPS, LINKS_PER_PEER, SIMULTANEOUS, SPARE_TIME};
use crate::{CallError, Limits, Role};

/// A dial's result, shared by all its waiters.
pub(super) type DialResult = Option<Result<Arc<Link>, CallError>>;

/// What a caller should do.
pub(crate) enum Next {
    /// There is a connection.
    Use(Arc<Link>),
    /// There is no connection, and no dial should start now.
    Fail(CallError),
    /// A dial is already running.
    Wait(watch::Receiver<DialResult>),
    /// Dial, tell [`Pool::dialled`], and wait.
    Dial(watch::Receiver<DialResult>),
}

#[derive(Default)]
struct Entry {
    links: Vec<Arc<Link>>,
    dial: Option<Dial>,
    backoff: Option<Backoff>,
}

/// An attempt to connect that is under way.
struct Dial {
    begun: Instant,
    /// The peer is up, and needs a rendezvous node.
    is_detour: bool,
    /// The addresses that it tries; `None` once a second dial tries others.
    addresses: Option<Vec<SocketAddr>>,
    told: watch::Sender<DialResult>,
}

/// The connections, dials and back-offs of all peers.
pub(crate) struct Pool {
    own: PublicKey,
    peers: BTreeMap<PublicKey, Entry>,
}

impl Pool {
    pub(crate) fn new(own: PublicKey) -> Self {
        Self { own, peers: BTreeMap::new() }
    }

    /// What to do for a call to `peer`.
    pub(crate) fn next(&mut self, peer: &Peer, now: Instant) -> Next {
        let unreachable = |reason: &str| CallError::Unreachable { peer: peer.key, reason: reason.into() };
        let own = self.own;
        if let Some(entry) = self.peers.get(&peer.key) {
            if let Some(link) = best(own, &entry.links) {
                return Next::Use(link.clone());
            }
            if let Some(dial) = &entry.dial {
                return Next::Wait(dial.told.subscribe());
            }
            if let Some(backoff) = &entry.backoff
                && now < backoff.until
                && backoff.addresses == peer.addresses
            {
                return Next::Fail(backoff.error.clone());
            }
        }
        if peer.addresses.is_empty() {
            return Next::Fail(unreachable("it has no known address and has made no connection"));
        }
        let (told, receiver) = watch::channel(None);
        let addresses = Some(peer.addresses.clone());
        self.peers.entry(peer.key).or_default().dial = Some(Dial { begun: now, is_detour: false, addresses, told });
        Next::Dial(receiver)
    }

    /// Whether the running dial lacks an address of `peer`. That is said once for each dial.
    pub(super) fn take_move(&mut self, peer: &Peer) -> bool {
        let dial = self.peers.get_mut(&peer.key).and_then(|entry| entry.dial.as_mut());
        let lacks = |tried: &mut Vec<SocketAddr>| peer.addresses.iter().any(|address| !tried.contains(address));
        dial.and_then(|dial| dial.addresses.take_if(lacks)).is_some()
    }

    /// The connection in use for `key`.
    pub(crate) fn used(&self, key: PublicKey) -> Option<Arc<Link>> {
        best(self.own, &self.peers.get(&key)?.links).cloned()
    }

    /// The same, unless it is relayed.
    pub(crate) fn direct(&self, key: PublicKey) -> Option<Arc<Link>> {
        self.used(key).filter(|link| !link.caller.is_relayed())
    }

    /// The nodes to which there is a connection without a relay, the nearest first.
    pub(super) fn direct_nodes(&self) -> Vec<PublicKey> {
        let mut links: Vec<_> = self.peers.keys().filter_map(|key| self.direct(*key)).collect();
        links.retain(|link| matches!(link.caller.role, Role::Node(_)));
        links.sort_by_cached_key(|link| link.connection.rtt());
        links.iter().map(|link| link.caller.key).collect()
    }

    /// Notes that the dial to `key` needs a rendezvous node and will take longer.
    pub(super) fn expect_detour(&mut self, key: PublicKey) {
        if let Some(dial) = self.peers.get_mut(&key).and_then(|entry| entry.dial.as_mut()) {
            dial.is_detour = true;
        }
    }

    /// The relayed peers that are due for an attempt at a direct connection.
    pub(crate) fn to_improve(&self, now: Instant) -> Vec<PublicKey> {
        let used = self.peers.values().filter_map(|entry| best(self.own, &entry.links));
        used.filter(|link| link.take_turn_to_improve(now)).map(|link| link.caller.key).collect()
    }

    /// How long `key` has left a dial or call unanswered, beyond normal round trips. It is zero while no peer is
    /// connected: the fault may be local, and there is no round-trip time to compare with.
    pub(crate) fn silence(&self, key: PublicKey, now: Instant) -> Duration {
        if let Some(link) = self.used(key) {
            return link.silence();
        }
        let Some(dial) = self.peers.get(&key).and_then(|entry| entry.dial.as_ref()) else { return Duration::ZERO };
        let farthest = self.open().map(|link| link.connection.rtt()).max();
        farthest.map_or(Duration::ZERO, |farthest| {
            let usual = farthest * DIAL_ROUND_TRIPS;
            now.saturating_duration_since(dial.begun).saturating_sub(if dial.is_detour {
                3 * usual + DETOUR_TIME
            } else {
                usual
            })
        })
    }

    /// Records a dial's result. `wait` maps the number of consecutive failures to the back-off.
    pub(super) fn dialled(
        &mut self,
        key: PublicKey,
        addresses: Vec<SocketAddr>,
        result: Result<Arc<Link>, CallError>,
        now: Instant,
        wait: impl FnOnce(u32) -> Duration,
    ) {
        let entry = self.peers.entry(key).or_default();
        match &result {
            Ok(_) => entry.backoff = None,
            // The peer has connected to this side meanwhile, so no back-off is needed.
            Err(_) if best(self.own, &entry.links).is_some() => {}
            Err(error) => {
                let failures = entry.backoff.as_ref().map_or(0, |backoff| backoff.failures).saturating_add(1);
                let until = now + wait(failures);
                entry.backoff = Some(Backoff { failures, until, addresses, error: error.clone() });
            }
        }
        if let Some(dial) = entry.dial.take() {
            // An incoming connection may have given the waiters their result already.
            dial.told.send_if_modified(|slot| slot.is_none() && slot.replace(result).is_none());
        }
    }

    /// Adds a new link and hands it to the callers that wait for one.
    pub(crate) fn add(&mut self, link: &Arc<Link>) {
        let own = self.own;
        let entry = self.peers.entry(link.caller.key).or_default();
        entry.backoff = None;
        entry.links.retain(|link| link.is_open());
        entry.links.push(link.clone());
        if let Some(dial) = &entry.dial {
            dial.told.send_if_modified(|slot| slot.is_none() && slot.replace(Ok(link.clone())).is_none());
        }
        if entry.links.len() > LINKS_PER_PEER {
            let keep = best(own, &entry.links).cloned();
            let worst = entry.links.iter().position(|link| keep.as_ref().is_none_or(|keep| !Arc::ptr_eq(keep, link)));
            if let Some(worst) = worst {
                entry.links.remove(worst).connection.close(close_code::UNUSED, b"spare");
            }
        }
    }

    /// Forgets a connection that has ended.
    pub(crate) fn remove(&mut self, link: &Arc<Link>) {
        if let Some(entry) = self.peers.get_mut(&link.caller.key) {
            entry.links.retain(|other| !Arc::ptr_eq(other, link));
        }
    }

    /// Removes and returns all links to `key`, and clears its back-off.
    pub(crate) fn forget(&mut self, key: PublicKey) -> Vec<Arc<Link>> {
        let Some(entry) = self.peers.get_mut(&key) else { return Vec::new() };
        entry.backoff = None;
        std::mem::take(&mut entry.links)
    }

    pub(crate) fn open(&self) -> impl Iterator<Item = &Arc<Link>> {
        self.peers.values().flat_map(|entry| &entry.links).filter(|link| link.is_open())
    }

    /// Closes idle and spare connections that this side dialled, and drops peers with no state left.
    pub(crate) fn live_set(&mut self, limits: &Limits, now: Instant) {
        let own = self.own;
        self.peers.retain(|_, entry| {
            // A spoiled link works until its first lost packet, and the other side cannot tell why it stalls.
            entry.links.retain(|link| link.is_open() && !link.close_if_spoiled());
            let used = best(own, &entry.links).cloned();
            for link in entry.links.iter().filter(|link| link.dialled) {
                let spare = used.as_ref().is_some_and(|used| !Arc::ptr_eq(used, link));
                let keep = if spare { SPARE_TIME } else { limits.unused_timeout };
                if link.unused(now) >= keep {
                    link.connection.close(close_code::UNUSED, b"unused");
                }
            }
            let away = entry.backoff.as_ref().is_some_and(|backoff| now < backoff.until + limits.backoff.1 * 4);
            !entry.links.is_empty() || entry.dial.is_some() || away
        });
    }

    /// Closes the outgoing connection that has been idle longest, to make room for another.
    pub(crate) fn close_unused(&mut self, now: Instant) {
        let links = self.peers.values().flat_map(|entry| &entry.links);
        let unused = links.filter(|link| link.dialled && link.is_open()).max_by_key(|link| link.unused(now));
        if let Some(link) = unused.filter(|link| !link.unused(now).is_zero()) {
            link.connection.close(close_code::UNUSED, b"making place");
        }
    }
}

/// The open link to use: the newest. Between two made at about the same time, a direct one wins, then the one that the
/// lower key dialled. Both sides therefore agree after a simultaneous dial.
fn best(own: PublicKey, links: &[Arc<Link>]) -> Option<&Arc<Link>> {
    links.iter().filter(|link| link.is_open()).reduce(|old, new| {
        let simultaneous = new.made.saturating_duration_since(old.made) < SIMULTANEOUS;
        let rank = |link: &Link| (link.caller.is_relayed(), link.dialler(own));
        if simultaneous && rank(old) < rank(new) { old } else { new }
    })
}
