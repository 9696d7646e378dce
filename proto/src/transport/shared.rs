//! What all tasks of one endpoint share: its configuration, its pool, its budgets, and whether it still runs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use super::allowance::Allowance;
use super::budget::{Budget, Shares};
use super::counters::Counters;
use super::limits::{GOODBYE_POLL, GOODBYE_TIME, STRANGERS_ONE_IN, WAITING_DATAGRAMS};
use super::link::{Link, Place};
use super::pool::Pool;
use super::switch::{Switch, locked};
use super::{CallError, Caller, Directions, Gate, Limits, Service, backoff, quic};
use crate::key::PublicKey;

/// Whether an endpoint runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// It does.
    Open,
    /// It refuses new calls and lets running ones end.
    Stopping,
    /// It was closed.
    Closed,
    /// Its socket broke.
    Failed,
}

/// Sends a packet from another port than the endpoint's own.
pub(super) type SideDoor = Arc<dyn Fn(SocketAddr, &[u8]) + Send + Sync>;

/// What all tasks of one endpoint share.
pub(super) struct Shared {
    pub(super) quinn: quinn::Endpoint,
    pub(super) key: PublicKey,
    pub(super) gate: Arc<dyn Gate>,
    pub(super) limits: Limits,
    pub(super) service: OnceLock<Arc<dyn Service>>,
    pub(super) counters: Counters,
    pub(super) switch: Arc<Switch>,
    pub(super) guide: OnceLock<Box<dyn Fn(PublicKey) -> Directions + Send + Sync>>,
    pub(super) side_door: OnceLock<SideDoor>,
    /// What each node and vault may still ask of this process as a go-between.
    pub(super) favours: Mutex<BTreeMap<[u8; 32], Allowance>>,
    pub(super) state: watch::Sender<State>,
    /// Calls and requests under way.
    running: watch::Sender<usize>,
    /// Called with each new link, with no lock held.
    on_link: fn(&Arc<Shared>, &Arc<Link>),
    pool: Mutex<Pool>,
    rng: Mutex<StdRng>,
    /// Requests that may be served.
    slots: Budget,
    /// The same for strangers, who can make any number of keys: they could else take all by sending slowly.
    stranger_slots: Budget,
    /// Bytes of requests that may be received.
    pub(super) request_budget: Budget,
    /// Bytes of answers that may be made.
    pub(super) answer_budget: Budget,
    /// Connections that may be made by this side.
    outgoing: Arc<Semaphore>,
    pub(super) dials: Semaphore,
    /// Dials to hidden peers. They wait for dials to go-betweens, whose places they must not take.
    pub(super) detours: Semaphore,
    /// Datagrams that may wait for a connection.
    pub(super) waiting: Arc<Semaphore>,
}

impl Shared {
    pub(super) fn new(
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
            counters: Counters::default(),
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

    pub(super) fn pool(&self) -> MutexGuard<'_, Pool> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Why no call can be made, if so.
    pub(super) fn stopped(&self) -> Option<CallError> {
        match *self.state.borrow() {
            State::Open => None,
            State::Stopping => Some(CallError::Stopped("it is closing")),
            State::Closed => Some(CallError::Stopped("it is closed")),
            State::Failed => Some(CallError::Stopped("its socket has failed")),
        }
    }

    /// A place among the requests that are served at once.
    pub(super) async fn slot(&self, link: &Link) -> Option<Vec<OwnedSemaphorePermit>> {
        if link.is_stranger() {
            return self.stranger_slots.take(&Shares::new(), 1).await;
        }
        self.slots.take(&link.slot_shares, 1).await
    }

    /// Counts something under way until the guard is dropped.
    pub(super) fn running(self: &Arc<Self>) -> Running {
        self.running.send_modify(|count| *count += 1);
        Running(self.clone())
    }

    /// Waits until nothing is under way, `time` at most.
    pub(super) async fn settled(&self, time: Duration) {
        let mut running = self.running.subscribe();
        // Late or not, what follows is the same: closing.
        let _ = timeout(time, running.wait_for(|count| *count == 0)).await;
    }

    /// Takes in a connection that passed its Hello and begins to serve it.
    pub(super) fn admit(
        self: &Arc<Self>,
        connection: quinn::Connection,
        caller: Caller,
        dialled: bool,
        place: Place,
    ) -> Arc<Link> {
        let now = Instant::now();
        let budgets = [&self.slots, &self.request_budget, &self.answer_budget];
        let shares = budgets.map(|budget| budget.shares_of(&caller));
        let link = Arc::new(Link::new(connection, caller, dialled, now, shares, place));
        if !link.is_stranger() {
            quic::widen(&link.connection, self.limits.requests_per_connection);
        } else {
            quic::widen_for_stranger(&link.connection);
        }
        self.pool().add(&link);
        (self.on_link)(self, &link);
        link
    }

    pub(super) fn directions(&self, key: PublicKey) -> Directions {
        self.guide.get().map(|guide| guide(key)).unwrap_or_default()
    }

    /// Ends the connections that went through a process which has stopped.
    pub(super) fn close_relayed_by(&self, gone: SocketAddr) {
        let relayed: Vec<Arc<Link>> = self.pool().open().filter(|link| link.caller.is_relayed()).cloned().collect();
        for link in relayed {
            let route = locked(&self.switch.routes).behind(link.caller.address);
            if route.is_some_and(|(relay, _)| relay.address == gone) {
                link.connection.close(super::close_code::UNUSED, b"its relay has stopped");
            }
        }
    }

    /// A number that nobody can guess, and not 0.
    pub(super) fn token(&self) -> u64 {
        locked(&self.rng).random_range(1..=u64::MAX)
    }

    /// Makes a connection once there is room for one more.
    pub(super) async fn dial_in_turn(
        self: &Arc<Self>,
        peer: PublicKey,
        turns: &Semaphore,
        dial: impl Future<Output = Result<(quinn::Connection, Caller), CallError>>,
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
        let (connection, caller) = dial.await?;
        self.counters.dialled.one();
        Ok(self.admit(connection, caller, true, Box::new(place)))
    }

    pub(super) fn backoff(&self, failures: u32) -> Duration {
        let jitter = self.rng.lock().unwrap_or_else(PoisonError::into_inner).random_range(0.0..1.0);
        backoff::wait(failures, self.limits.backoff, jitter)
    }

    pub(super) fn sweep(&self, now: Instant) {
        self.pool().sweep(&self.limits, now);
        let unused = self.limits.idle_timeout + self.limits.dial_timeout;
        locked(&self.switch.routes).sweep(unused, now);
        locked(&self.switch.relay).sweep(unused, |end| self.gate.still_admitted(end).is_ok(), now);
        locked(&self.favours).retain(|_, allowance| !allowance.is_full(now));
    }

    /// Says goodbye on all connections and gives the socket back. A goodbye that gets lost is not said again: the other
    /// side then learns it by the silence. To be idle, quinn would listen for late packets for three probe timeouts.
    pub(super) async fn shut(&self, code: quinn::VarInt, reason: &[u8]) {
        let open: Vec<Arc<Link>> = self.pool().open().cloned().collect();
        let saying = open.into_iter().map(|link| {
            // Read before: the goodbye may be gone by the time that this call returns.
            let sent = link.datagrams_sent();
            link.connection.close(code, reason);
            (link, sent)
        });
        let mut saying: Vec<(Arc<Link>, u64)> = saying.collect();
        self.quinn.close(code, reason);
        let said = async {
            loop {
                // The first packet that a closed connection sends is its goodbye; nothing tells of it.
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

    /// Lets go of the socket: whatever is sent from now on goes nowhere.
    pub(super) fn release_socket(&self) {
        let Ok(address) = self.quinn.local_addr() else { return };
        // quinn keeps the socket before the current one until a packet arrives: the second change drops the real one.
        for _ in 0..2 {
            if let Err(error) = self.quinn.rebind_abstract(Arc::new(super::silent::Silent(address))) {
                tracing::debug!(%error, "the socket stays open until its connections have ended");
            }
        }
    }
}

/// Something is under way while this lives.
pub(super) struct Running(Arc<Shared>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.running.send_modify(|count| *count -= 1);
    }
}
