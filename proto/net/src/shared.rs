//! What all tasks of one endpoint share: its configuration, its pool, its budgets, and whether it still runs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, MutexGuard, OnceLock};
use std::time::Duration;

use potluck_proto::key::PublicKey;
use potluck_proto::peer::Directions;
use potluck_proto::sync::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use super::calls::budget::{Budget, Shares};
use super::connection::link::{Greeted, Link, Place};
use super::connection::pool::Pool;
use super::connection::{backoff, quic};
use super::counters::Stats;
use super::detour::switch::Switch;
use super::limits::{GOODBYE_POLL, GOODBYE_TIME, STRANGERS_ONE_IN, WAITING_DATAGRAMS};
use super::line::allowance::Allowance;
use super::{CallError, Gate, Limits, Service};

/// An endpoint's life cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Open,
    /// It refuses new calls and lets running ones end.
    Stopping,
    Closed,
    /// Its socket broke.
    Failed,
}

/// Sends a packet from a port other than the endpoint's own.
pub(crate) type SideDoor = Arc<dyn Fn(SocketAddr, &[u8]) + Send + Sync>;

pub(crate) struct Shared {
    pub(crate) quinn: quinn::Endpoint,
    pub(crate) key: PublicKey,
    pub(crate) gate: Arc<dyn Gate>,
    pub(crate) limits: Limits,
    pub(crate) service: OnceLock<Arc<dyn Service>>,
    pub(crate) stats: Mutex<Stats>,
    pub(crate) switch: Arc<Switch>,
    pub(crate) guide: OnceLock<Box<dyn Fn(PublicKey) -> Directions + Send + Sync>>,
    pub(crate) side_door: OnceLock<SideDoor>,
    /// Each node's and vault's allowance for rendezvous node calls.
    pub(crate) favours: Mutex<BTreeMap<[u8; 32], Allowance>>,
    pub(crate) state: watch::Sender<State>,
    /// Calls and requests under way.
    running: watch::Sender<usize>,
    /// Called with each new link, with no lock held.
    on_link: fn(&Arc<Shared>, &Arc<Link>),
    pool: Mutex<Pool>,
    rng: Mutex<StdRng>,
    /// Requests that may be served.
    slots: Budget,
    /// Strangers have separate slots. They can create any number of keys, and could hold all slots by sending slowly.
    stranger_slots: Budget,
    /// Bytes of requests that may be received.
    pub(crate) request_budget: Budget,
    /// Bytes of answers that may be made.
    pub(crate) answer_budget: Budget,
    /// Connections that may be made by this side.
    outgoing: Arc<Semaphore>,
    pub(crate) dials: Semaphore,
    /// Dials to hidden peers. They wait for dials to rendezvous nodes, so they must not take those dials' permits.
    pub(crate) detours: Semaphore,
    /// Datagrams that may wait for a connection.
    pub(crate) waiting: Arc<Semaphore>,
}

impl Shared {
    pub(crate) fn new(
        quinn: quinn::Endpoint,
        switch: Arc<Switch>,
        key: PublicKey,
        gate: Arc<dyn Gate>,
        limits: Limits,
        seed: [u8; 32],
        on_link: fn(&Arc<Shared>, &Arc<Link>),
    ) -> Self {
        let semaphore = |permits: usize| Semaphore::new(permits.clamp(1, u32::MAX as usize));
        Self {
            quinn,
            key,
            gate,
            service: OnceLock::new(),
            stats: Mutex::default(),
            switch,
            guide: OnceLock::new(),
            side_door: OnceLock::new(),
            favours: Mutex::default(),
            state: watch::Sender::new(State::Open),
            running: watch::Sender::new(0),
            on_link,
            pool: Mutex::new(Pool::new(key)),
            rng: Mutex::new(StdRng::from_seed(seed)),
            slots: Budget::in_thirds(limits.requests),
            stranger_slots: Budget::in_thirds(limits.requests / STRANGERS_ONE_IN),
            request_budget: Budget::in_thirds(limits.request_budget),
            answer_budget: Budget::in_quarters(limits.answer_budget),
            outgoing: Arc::new(semaphore(limits.connections)),
            dials: semaphore(limits.dials),
            detours: semaphore(limits.dials),
            waiting: Arc::new(semaphore(WAITING_DATAGRAMS)),
            limits,
        }
    }

    pub(crate) fn pool(&self) -> MutexGuard<'_, Pool> {
        self.pool.lock()
    }

    /// The error for new calls, unless the endpoint is open.
    pub(crate) fn stopped(&self) -> Option<CallError> {
        match *self.state.borrow() {
            State::Open => None,
            State::Stopping => Some(CallError::Stopped("it is closing")),
            State::Closed => Some(CallError::Stopped("it is closed")),
            State::Failed => Some(CallError::Stopped("its socket has failed")),
        }
    }

    /// Waits for a request slot.
    pub(crate) async fn slot(&self, link: &Link) -> Option<Vec<OwnedSemaphorePermit>> {
        if link.is_stranger() {
            return self.stranger_slots.take(&Shares::new(), 1).await;
        }
        self.slots.take(&link.slot_shares, 1).await
    }

    /// Counts a call or request as running until the guard is dropped.
    pub(crate) fn running(self: &Arc<Self>) -> Running {
        self.running.send_modify(|count| *count += 1);
        Running(self.clone())
    }

    /// Waits until nothing is under way, `time` at most.
    pub(crate) async fn settled(&self, time: Duration) {
        let mut running = self.running.subscribe();
        // The endpoint closes next, whether or not this times out.
        let _ = timeout(time, running.wait_for(|count| *count == 0)).await;
    }

    /// Turns a connection that passed its Hello into a link, adds it to the pool and passes it to `on_link`.
    pub(crate) fn admit(self: &Arc<Self>, greeted: Greeted, dialled: bool, place: Place) -> Arc<Link> {
        let now = Instant::now();
        let budgets = [&self.slots, &self.request_budget, &self.answer_budget];
        let shares = budgets.map(|budget| budget.shares_of(&greeted.caller));
        let link = Arc::new(Link::new(greeted, dialled, now, shares, place));
        if !link.is_stranger() {
            quic::widen(&link.connection, self.limits.requests_per_connection);
        } else {
            quic::widen_for_stranger(&link.connection);
        }
        link.stamp();
        self.pool().add(&link);
        (self.on_link)(self, &link);
        link
    }

    pub(crate) fn directions(&self, key: PublicKey) -> Directions {
        self.guide.get().map(|guide| guide(key)).unwrap_or_default()
    }

    /// Closes the connections relayed by a process that has stopped.
    pub(crate) fn close_relayed_by(&self, gone: SocketAddr) {
        let relayed: Vec<Arc<Link>> = self.pool().open().filter(|link| link.caller.is_relayed()).cloned().collect();
        for link in relayed {
            let route = self.switch.routes.lock().behind(link.caller.address);
            if route.is_some_and(|(relay, _)| relay.address == gone) {
                link.connection.close(super::connection::close_code::UNUSED, b"its relay has stopped");
            }
        }
    }

    /// An unpredictable non-zero number.
    pub(crate) fn token(&self) -> u64 {
        self.rng.lock().random_range(1..=u64::MAX)
    }

    /// Runs `dial` once the limits on dials and connections allow it.
    pub(crate) async fn dial_in_turn(
        self: &Arc<Self>,
        peer: PublicKey,
        turns: &Semaphore,
        dial: impl Future<Output = Result<Greeted, CallError>>,
    ) -> Result<Arc<Link>, CallError> {
        let busy = |what: &str| CallError::Unreachable { peer, reason: format!("too many {what}") };
        let time = self.limits.dial_timeout;
        let _dial = match timeout(time, turns.acquire()).await {
            Ok(Ok(permit)) => permit,
            _ => return Err(busy("dials at once")),
        };
        if self.outgoing.available_permits() == 0 {
            self.pool().close_unused(Instant::now());
        }
        let place = match timeout(time, self.outgoing.clone().acquire_owned()).await {
            Ok(Ok(permit)) => permit,
            _ => return Err(busy("connections")),
        };
        let greeted = dial.await?;
        self.stats.lock().dialled += 1;
        Ok(self.admit(greeted, true, Box::new(place)))
    }

    pub(crate) fn backoff(&self, failures: u32) -> Duration {
        let jitter = self.rng.lock().random_range(0.0..1.0);
        backoff::wait(failures, self.limits.backoff, jitter)
    }

    pub(crate) fn live_set(&self, now: Instant) {
        self.pool().live_set(&self.limits, now);
        let unused = self.limits.idle_timeout + self.limits.dial_timeout;
        self.switch.routes.lock().live_set(unused, now);
        self.switch.relay.lock().live_set(unused, |end| self.gate.still_admitted(end).is_ok(), now);
        self.favours.lock().retain(|_, allowance| !allowance.is_full(now));
    }

    /// Closes all connections and releases the socket. A lost close frame is not resent; that peer times out instead.
    /// Waiting for quinn to become idle would take three probe timeouts.
    pub(crate) async fn shut(&self, code: quinn::VarInt, reason: &[u8]) {
        let open: Vec<Arc<Link>> = self.pool().open().cloned().collect();
        let saying = open.into_iter().map(|link| {
            // Read the count first: the close frame may be sent before `close` returns.
            let sent = link.datagrams_sent();
            link.connection.close(code, reason);
            (link, sent)
        });
        let mut saying: Vec<(Arc<Link>, u64)> = saying.collect();
        self.quinn.close(code, reason);
        let said = async {
            loop {
                // The first packet after closing is the close frame. quinn has no event for it, so poll.
                saying.retain(|(link, sent)| link.closed_here() && link.datagrams_sent() == *sent);
                if saying.is_empty() {
                    return;
                }
                sleep(GOODBYE_POLL).await;
            }
        };
        let _ = timeout(GOODBYE_TIME, said).await;
        self.release_socket();
    }

    /// Releases the socket. Later packets are discarded.
    pub(crate) fn release_socket(&self) {
        let Ok(address) = self.quinn.local_addr() else { return };
        // quinn keeps the previous socket until a packet arrives, so only the second rebind drops the real one.
        for _ in 0..2 {
            if let Err(error) = self.quinn.rebind_abstract(Arc::new(super::line::silent::Silent(address))) {
                tracing::debug!(%error, "the socket stays open until its connections have ended");
            }
        }
    }
}

pub(crate) struct Running(Arc<Shared>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.running.send_modify(|count| *count -= 1);
    }
}
