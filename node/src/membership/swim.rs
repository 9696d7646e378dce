//! Failure detection: foca's SWIM protocol over QUIC datagrams.
//!
//! When SWIM gives a node up, this node marks it down only after its own probe fails too. foca does not expect liars,
//! so a datagram counts only if it names the sender that TLS authenticated. A node that is said to be up but has long
//! been silent is probed as well.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::num::{NonZeroU32, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use foca::{Codec, Foca, Identity, Member, NoCustomBroadcast, Notification, PostcardCodec, Runtime, State, Timer};
use potluck_net::{DATAGRAM_LIMIT, Endpoint};
use potluck_proto::id::NodeId;
use potluck_proto::peer::Peer;
use potluck_proto::sync::Mutex;
use prometheus::IntCounter;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;

use super::handle::{Input, SwimHandle, SwimQueue};
use super::pace::Pace;
use super::{Membership, View, exchange};

/// Largest gossip datagram.
const PACKET_LIMIT: NonZeroUsize = NonZeroUsize::new(DATAGRAM_LIMIT).unwrap();

/// Time between two probes, each of a different node. At any cluster size, a node is probed about this often.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout before other nodes are asked to probe indirectly. A saturated home link is slow.
const PROBE_PATIENCE: Duration = Duration::from_secs(1);

/// Time between two rounds of gossip while there is news, and the recipients per round.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(500);
const GOSSIP_FAN_OUT: NonZeroUsize = NonZeroUsize::new(3).unwrap();

/// Timeout for a confirming probe.
const PROBE_DEADLINE: Duration = Duration::from_secs(3);

/// Minimum time between two probes of a node that SWIM gave up but that still answers. See `PROBE_SPREAD`.
const DOUBT_INTERVAL: Duration = Duration::from_secs(5);

/// Confirming probes are spread over this time per node that is up. All nodes hear of a failure within seconds, and
/// probing together would saturate the target's link.
const PROBE_SPREAD: Duration = Duration::from_millis(10);

/// Most nodes contacted directly when a peer reports them as up. Their answers tell of the rest.
const ANNOUNCES: usize = 8;

/// Most nodes that get a goodbye directly, connected ones first. They tell the rest.
const GOODBYES: usize = 256;

/// Timeout for goodbyes that need a new connection. It allows for one lost handshake packet.
const GOODBYE_DEADLINE: Duration = Duration::from_secs(2);

/// How often each goodbye is sent. A bad path loses 2 % of its datagrams.
const GOODBYE_ROUNDS: usize = 3;

/// Pause after each round of goodbyes, including the last: closing a connection drops its unsent datagrams.
const GOODBYE_PAUSE: Duration = Duration::from_millis(200);

/// Being declared down this long after a refutation counts as a new incident.
const TOLD_AGAIN: Duration = Duration::from_secs(10);

/// After this many refutations in a row, a node starts a new life in its record.
const FUTILE: u32 = 3;

/// In a cluster of N, a node contacts each peer about twice in N probe periods. A peer that is silent for
/// `UNHEARD_ROUNDS` times as long, plus `UNHEARD`, is probed: it may be up only by hearsay.
const UNHEARD_ROUNDS: u32 = 3;
const UNHEARD: Duration = Duration::from_secs(30);

/// Time between two checks for silent peers.
const UNHEARD_LOOK: Duration = Duration::from_secs(10);

/// After this many failed probes, a node counts as up only when it is heard directly.
const MISBELIEVED: u32 = 3;

/// Most confirming probes at once.
const PROBES: usize = 16;

/// How many lives gossip may put a node ahead of its record, which may be stale here. Without a limit, a liar could
/// give it a life that it can never exceed.
const AHEAD: u64 = 1024;

/// Most nodes accepted from gossip before their records arrive. The rest follow with their records, within a minute.
/// Without a limit, a liar could flood the gossip with made-up nodes.
const UNRECORDED: usize = 128;

/// A node in one of its lives, as gossip names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Life {
    /// The node's id.
    pub node: [u8; 32],
    /// A higher number means a later life.
    pub incarnation: u64,
}

impl Life {
    /// The life with this number in the node's record. Refutations count up from there.
    #[must_use]
    pub fn new(node: NodeId, life: u64) -> Self {
        Self { node: node.0, incarnation: life << 20 }
    }
}

impl Identity for Life {
    type Addr = [u8; 32];

    /// Never renews automatically: foca would answer each "down" message with several that provoke more of them.
    fn renew(&self) -> Option<Self> {
        None
    }

    fn addr(&self) -> [u8; 32] {
        self.node
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.incarnation > adversary.incarnation
    }
}

/// The protocol's state.
pub struct Swim {
    foca: Foca<Life, PostcardCodec, StdRng, NoCustomBroadcast>,
    input: mpsc::Receiver<Input>,
    handle: SwimHandle,
    membership: Arc<Membership>,
    endpoint: Endpoint,
    probes: Arc<Semaphore>,
    doubts: Arc<Mutex<Doubts>>,
    /// When this node last heard from each peer.
    heard: BTreeMap<NodeId, Instant>,
    /// The next check for silent peers.
    look_at: Instant,
    effects: Effects,
    size: u32,
    /// When to refute that this node is down; `None` if there is no need.
    refute_at: Option<Instant>,
    pace: Pace,
    refutations: IntCounter,
    rng: StdRng,
}

/// Nodes that SWIM has given up or that have long been silent, and that have not failed a probe yet.
#[derive(Default)]
struct Doubts {
    nodes: BTreeSet<NodeId>,
    /// How many probes each has failed since it was last heard.
    failed: BTreeMap<NodeId, u32>,
    /// Nodes with a running probe task. Gossip may flip faster than a probe finishes.
    probed: BTreeSet<NodeId>,
}

/// The actions that foca requests while it handles one input.
#[derive(Default)]
struct Effects {
    send: Vec<(Life, Bytes)>,
    timers: BinaryHeap<Reverse<Pending>>,
    /// When to forget each node's last ended life. A node has one such timer, however many lives gossip gives it.
    removals: BTreeMap<[u8; 32], (Instant, Life)>,
    sequence: u64,
    up: Vec<NodeId>,
    down: Vec<NodeId>,
    /// Peers consider this node down.
    defunct: bool,
}

struct Pending {
    due: Instant,
    sequence: u64,
    timer: Timer<Life>,
}

impl PartialEq for Pending {
    fn eq(&self, other: &Self) -> bool {
        (self.due, self.sequence) == (other.due, other.sequence)
    }
}

impl Eq for Pending {}

impl PartialOrd for Pending {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Pending {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.due, &self.timer, self.sequence).cmp(&(other.due, &other.timer, other.sequence))
    }
}

impl Runtime<Life> for &mut Effects {
    fn notify(&mut self, notification: Notification<'_, Life>) {
        match notification {
            Notification::MemberUp(life) => self.up.push(NodeId(life.node)),
            Notification::MemberDown(life) => self.down.push(NodeId(life.node)),
            Notification::Rename(..) | Notification::Active | Notification::Idle | Notification::Rejoin(_) => {}
            Notification::Defunct => self.defunct = true,
        }
    }

    fn send_to(&mut self, to: Life, data: &[u8]) {
        self.send.push((to, Bytes::copy_from_slice(data)));
    }

    fn submit_after(&mut self, timer: Timer<Life>, after: Duration) {
        let due = Instant::now() + after;
        if let Timer::RemoveDown(life) = timer
            && self.removals.insert(life.node, (due, life)).is_some()
        {
            return;
        }
        self.set(due, timer);
    }
}

impl Effects {
    fn set(&mut self, due: Instant, timer: Timer<Life>) {
        self.sequence += 1;
        self.timers.push(Reverse(Pending { due, sequence: self.sequence, timer }));
    }

    /// The next timer that is due.
    fn due(&mut self, now: Instant) -> Option<Timer<Life>> {
        loop {
            self.timers.peek().filter(|Reverse(pending)| pending.due <= now)?;
            let Reverse(Pending { timer, .. }) = self.timers.pop()?;
            let Timer::RemoveDown(life) = timer else { return Some(timer) };
            match self.removals.get(&life.node).copied() {
                // The node has ended another life since.
                Some((due, newest)) if due > now => self.set(due, Timer::RemoveDown(newest)),
                known => {
                    self.removals.remove(&life.node);
                    return Some(Timer::RemoveDown(known.map_or(life, |(_, newest)| newest)));
                }
            }
        }
    }
}

fn config(size: u32) -> foca::Config {
    let size = NonZeroU32::new(size).unwrap_or(NonZeroU32::MIN);
    foca::Config {
        max_packet_size: PACKET_LIMIT,
        // foca forgets nodes that have been down for a day, so `exchange::search` does this.
        periodic_announce_to_down_members: None,
        probe_period: PROBE_INTERVAL,
        probe_rtt: PROBE_PATIENCE,
        periodic_gossip: Some(foca::PeriodicParams { frequency: GOSSIP_INTERVAL, num_members: GOSSIP_FAN_OUT }),
        ..foca::Config::new_lan(size)
    }
}

impl Swim {
    /// Sets up the protocol with the life in this node's current record, fed by `queue`.
    #[must_use]
    pub fn new(
        queue: SwimQueue,
        membership: Arc<Membership>,
        endpoint: Endpoint,
        refutations: IntCounter,
        seed: u64,
    ) -> Self {
        let view = membership.view();
        let life = view.table.record(&view.me).map_or(0, |record| record.life);
        let mut rng = StdRng::seed_from_u64(seed);
        let foca = Foca::new(Life::new(view.me, life), config(1), StdRng::from_rng(&mut rng), PostcardCodec);
        let probes = Arc::new(Semaphore::new(PROBES));
        let doubts = Arc::default();
        let effects = Effects::default();
        let SwimQueue(input, handle) = queue;
        let size = 1;
        let refute_at = None;
        let pace = Pace::new(TOLD_AGAIN);
        let heard = BTreeMap::new();
        let look_at = Instant::now() + UNHEARD_LOOK;
        Self {
            foca,
            input,
            handle,
            membership,
            endpoint,
            probes,
            doubts,
            heard,
            look_at,
            effects,
            size,
            refute_at,
            pace,
            refutations,
            rng,
        }
    }

    /// Runs until `stop` is set, then says goodbye.
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let mut changes = self.membership.watch();
        loop {
            let due = self.effects.timers.peek().map(|Reverse(pending)| pending.due);
            let due = due.into_iter().chain(self.refute_at).fold(self.look_at, Instant::min);
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => break,
                // Timers come first, so that a flood of input cannot starve them.
                () = tokio::time::sleep_until(due) => self.expire(),
                _ = changes.changed() => self.follow_life(),
                input = self.input.recv() => match input {
                    Some(input) => self.take(input),
                    None => break,
                },
            }
            self.refute();
            self.carry_out();
        }
        self.say_goodbye().await;
    }

    /// Tells peers that this node is stopping. It refuses their probes from now on: see [`SwimHandle::has_ended`].
    async fn say_goodbye(&mut self) {
        self.input.close();
        let view = self.membership.view();
        let mut told: Vec<Peer> = view.others_up().filter_map(|node| view.peer(&node)).collect();
        told.sort_by_key(|peer| self.endpoint.mtu(peer.key).is_none());
        told.truncate(GOODBYES);
        let Some(goodbye) = write_goodbye(*self.foca.identity()) else { return };
        let end = Instant::now() + GOODBYE_DEADLINE;
        for _ in 0..GOODBYE_ROUNDS {
            let sent = told.iter().map(|peer| self.endpoint.send_last_datagram(peer, goodbye.clone()));
            // Connected peers get it at once. Those not reached in time hear it from others.
            let _ = tokio::time::timeout_at(end, futures_util::future::join_all(sent)).await;
            tokio::time::sleep(GOODBYE_PAUSE).await;
        }
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Datagram(from, data) => {
                let sender = PostcardCodec.decode_header(&data[..]).map(|header: foca::Header<Life>| header.src);
                match sender {
                    Ok(sender) if sender.node == from.0 => {
                        let members = read_members(&data);
                        let view = self.membership.view();
                        let recorded = |life: &Life| view.table.record(&NodeId(life.node)).map(|record| record.life);
                        if recorded(&sender).is_none() {
                            self.membership.unrecorded.send_replace(Some(from));
                        }
                        let is_recorded = |member: &Member<Life>| recorded(member.id()).is_some();
                        let may = |member: &Member<Life>| may_live(member.id(), recorded(member.id()).unwrap_or(0));
                        if members.iter().any(|member| is_recorded(member) && !may(member)) {
                            tracing::warn!(from = %from.short(), "a gossip datagram with a life that its node cannot have");
                            return;
                        }
                        let data = if members.iter().all(is_recorded) {
                            data
                        } else {
                            let unrecorded = self.foca.iter_membership_state().filter(|member| !is_recorded(member));
                            let room = unrecorded.take(UNRECORDED).count() < UNRECORDED;
                            only(&data, |member| is_recorded(member) || (room && may(member)))
                        };
                        if let Err(error) = self.foca.handle_data(&data, &mut self.effects) {
                            tracing::debug!(%error, from = %from.short(), "a gossip datagram was refused");
                        }
                        if says_goodbye(&members, &sender) {
                            self.take_goodbye(sender);
                        } else {
                            self.hear(from);
                        }
                    }
                    _ => tracing::debug!(from = %from.short(), "a gossip datagram is damaged or names a false sender"),
                }
            }
            Input::Heard(node) => {
                self.hear(node);
                self.take_up(vec![node]);
            }
            Input::Up(nodes) => self.take_up(nodes),
        }
    }

    /// Takes in nodes that are reported to be up.
    fn take_up(&mut self, nodes: Vec<NodeId>) {
        let view = self.membership.view();
        let lives: Vec<Life> = {
            let doubts = self.doubts.lock();
            let is_news = |node: &NodeId| *node != view.me && (!view.is_up(node) || doubts.nodes.contains(node));
            let life = |node| view.table.record(&node).map(|record| Life::new(node, record.life));
            nodes.into_iter().filter(is_news).filter_map(life).collect()
        };
        let members: Vec<_> = lives.iter().copied().map(Member::alive).collect();
        if let Err(error) = self.foca.apply_many(members.into_iter(), false, &mut self.effects) {
            tracing::debug!(%error, "an exchange was refused");
        }
        // A record does not count a node's refutations, and messages to a past life are ignored. An announcement is the
        // exception: the node answers it from its current life.
        for life in lives.into_iter().take(ANNOUNCES) {
            if let Err(error) = self.foca.announce(life, &mut self.effects) {
                tracing::debug!(%error, "no announcement");
            }
        }
    }

    /// Notes direct contact with a node. If SWIM agrees, the node is up, whatever probes failed before.
    fn hear(&mut self, node: NodeId) {
        self.heard.insert(node, Instant::now());
        let is_sure = {
            // While this lock is held, no failing probe can mark the node down.
            let mut doubts = self.doubts.lock();
            doubts.failed.remove(&node);
            !doubts.nodes.contains(&node) && self.membership.view().is_up(&node)
        };
        if !is_sure && self.foca.iter_members().any(|member| member.id().node == node.0) {
            self.effects.up.push(node);
        }
    }

    /// Probes the nodes that are said to be up but have long been silent.
    fn look_for_unheard(&mut self, now: Instant) {
        self.look_at = now + UNHEARD_LOOK;
        let view = self.membership.view();
        self.heard.retain(|node, _| view.table.record(node).is_some());
        self.doubts.lock().failed.retain(|node, _| view.table.record(node).is_some());
        let patience = UNHEARD + UNHEARD_ROUNDS * config(self.size).probe_period * self.size;
        let last = |node: &NodeId| self.heard.get(node).copied().max(view.up.get(node).copied());
        let unheard = view.others_up().filter(|node| last(node).is_some_and(|last| now - last > patience));
        unheard.collect::<Vec<_>>().into_iter().for_each(|node| self.confirm(node));
    }

    /// Believes a node's own goodbye without a probe, even if foca ignored it as not addressed to this life.
    fn take_goodbye(&mut self, life: Life) {
        let from = NodeId(life.node);
        if let Err(error) = self.foca.apply_many(std::iter::once(Member::down(life)), true, &mut self.effects) {
            tracing::debug!(%error, from = %from.short(), "a goodbye was refused");
        }
        // Ignore a goodbye from a past life. Gossip may have brought this one already, and a probe may be running.
        if !self.foca.iter_membership_state().any(|member| *member.id() == life && member.state() == State::Down) {
            return;
        }
        self.effects.down.retain(|node| *node != from);
        self.doubts.lock().nodes.remove(&from);
        if self.membership.set_up(from, false) {
            tracing::info!(node = %from.short(), "down: it has said goodbye");
        }
    }

    fn expire(&mut self) {
        let now = Instant::now();
        while let Some(timer) = self.effects.due(now) {
            if let Err(error) = self.foca.handle_timer(timer, &mut self.effects) {
                tracing::debug!(%error, "a gossip timer failed");
            }
        }
        if self.look_at <= now {
            self.look_for_unheard(now);
        }
    }

    /// Switches to the life in this node's record, if that is newer.
    fn follow_life(&mut self) {
        let Some(made) = self.membership.made() else { return };
        let life = Life::new(made.node(), made.life);
        if life.win_addr_conflict(self.foca.identity()) {
            self.live(life);
        }
    }

    /// Starts a new life when peers consider this node down. It backs off, since the cause may be another process with
    /// the same key, which refutes too.
    fn refute(&mut self) {
        let now = Instant::now();
        if std::mem::take(&mut self.effects.defunct) && self.refute_at.is_none() {
            self.refute_at = Some(now + self.pace.wait(now, self.rng.random()));
        }
        if self.refute_at.is_none_or(|at| at > now) {
            return;
        }
        let me = *self.foca.identity();
        // foca lists this node's other lives as if they were other nodes.
        let lives = self.foca.iter_membership_state().map(|member| *member.id()).filter(|life| life.node == me.node);
        let newest = lives.map(|life| life.incarnation).fold(me.incarnation, u64::max);
        self.live(Life { incarnation: newest.saturating_add(1), ..me });
        self.refutations.inc();
        tracing::info!("peers considered this node down: it announced that it is up");
        // Refuting has not helped, so peers know a far newer life than this node has heard of.
        if self.pace.row() > FUTILE {
            self.membership.set_outlived();
        }
    }

    /// Switches to another life and announces it.
    fn live(&mut self, life: Life) {
        self.refute_at = None;
        let changed = self.foca.change_identity(life, &mut self.effects);
        // Any input makes foca resume probing.
        let woken = changed.and_then(|()| self.foca.apply_many(std::iter::empty(), false, &mut self.effects));
        if let Err(error) = woken {
            tracing::debug!(%error, "no new life");
        }
    }

    fn carry_out(&mut self) {
        let view = self.membership.view();
        for (to, data) in std::mem::take(&mut self.effects.send) {
            if to.node == view.me.0 {
                continue;
            }
            if let Some(peer) = view.peer(&NodeId(to.node)) {
                self.endpoint.send_datagram(&peer, data);
            }
        }
        for node in std::mem::take(&mut self.effects.up) {
            let news = {
                let mut doubts = self.doubts.lock();
                if doubts.failed.get(&node).is_some_and(|failed| *failed >= MISBELIEVED) {
                    continue;
                }
                doubts.nodes.remove(&node);
                self.membership.set_up(node, true)
            };
            if news {
                tracing::info!(node = %node.short(), "up");
            }
        }
        for node in std::mem::take(&mut self.effects.down) {
            self.confirm(node);
        }
        let size = view.up.len() as u32;
        // The number of transmissions depends on the size; small changes do not matter.
        if size > self.size + self.size / 4 || size < self.size - self.size / 4 {
            self.size = size;
            if let Err(error) = self.foca.set_config(config(size)) {
                tracing::debug!(%error, "gossip keeps its settings");
            }
        }
    }

    /// Probes a node that SWIM gave up or that has long been silent, and marks it down if that fails. A node that
    /// answers stays in doubt, and is probed until it fails or SWIM considers it up.
    fn confirm(&mut self, node: NodeId) {
        {
            let mut doubts = self.doubts.lock();
            if !doubts.nodes.insert(node) || !doubts.probed.insert(node) {
                return;
            }
        }
        let membership = self.membership.clone();
        let endpoint = self.endpoint.clone();
        let probes = self.probes.clone();
        let doubts = self.doubts.clone();
        let handle = self.handle.clone();
        let spread = PROBE_SPREAD * self.size;
        let wait = spread.mul_f64(self.rng.random());
        tokio::spawn(async move {
            tokio::time::sleep(wait).await;
            loop {
                let Ok(permit) = probes.acquire().await else { return };
                let answers = reaches(&endpoint, &membership.view(), &node).await;
                drop(permit);
                let (is_over, is_news) = {
                    // Hold the lock until the node is marked down: SWIM may report it up right now, and only once.
                    let mut doubts = doubts.lock();
                    if !answers {
                        *doubts.failed.entry(node).or_default() += 1;
                    }
                    let is_over = !answers && doubts.nodes.remove(&node);
                    if is_over {
                        doubts.probed.remove(&node);
                    }
                    (is_over, is_over && membership.set_up(node, false))
                };
                if is_news {
                    tracing::info!(node = %node.short(), "down");
                    // A broken connection keeps backing off. Drop it, so that the next call dials afresh.
                    endpoint.forget(node.into());
                }
                if is_over {
                    return;
                }
                if answers {
                    handle.hear(node);
                }
                // Sleep even if SWIM has the node back, so that repeated false reports cause no extra probes.
                tokio::time::sleep(DOUBT_INTERVAL + spread).await;
                let mut doubts = doubts.lock();
                if !doubts.nodes.contains(&node) {
                    doubts.probed.remove(&node);
                    return;
                }
            }
        });
    }
}

/// The datagram that ends a node's life, the same for all peers. foca's own goodbye is addressed to their last known
/// lives, which may be over, and is sent only a limited number of times.
fn write_goodbye(life: Life) -> Option<Bytes> {
    let header = foca::Header { src: life, src_incarnation: 0, dst: life, message: foca::Message::Gossip };
    let mut data = Vec::new();
    PostcardCodec.encode_header(&header, &mut data).ok()?;
    data.put_u16(1);
    PostcardCodec.encode_member(&Member::down(life), &mut data).ok()?;
    Some(data.into())
}

/// The member updates in a gossip datagram, as far as they decode.
fn read_members(mut data: &[u8]) -> Vec<Member<Life>> {
    let header: Result<foca::Header<Life>, _> = PostcardCodec.decode_header(&mut data);
    let count = header.ok().and_then(|_| data.try_get_u16().ok()).unwrap_or(0);
    (0..count).map_while(|_| PostcardCodec.decode_member(&mut data).ok()).collect()
}

/// Whether a datagram declares its sender's current life over. It may also mention past or made-up lives.
fn says_goodbye(members: &[Member<Life>], sender: &Life) -> bool {
    members.iter().any(|member| member.id() == sender && member.state() == State::Down)
}

/// A gossip datagram with only the `wanted` member updates.
fn only(data: &[u8], wanted: impl Fn(&Member<Life>) -> bool) -> Bytes {
    let mut rest = data;
    let mut kept = Vec::with_capacity(data.len());
    let mut count = 0;
    let header: Result<foca::Header<Life>, _> = PostcardCodec.decode_header(&mut rest);
    let header_len = data.len() - rest.len();
    let said = header.ok().and_then(|_| rest.try_get_u16().ok()).unwrap_or(0);
    for _ in 0..said {
        let before = rest;
        let Ok(member) = PostcardCodec.decode_member(&mut rest) else { break };
        if wanted(&member) {
            kept.extend_from_slice(&before[..before.len() - rest.len()]);
            count += 1;
        }
    }
    [&data[..header_len], &u16::to_be_bytes(count), &kept, rest].concat().into()
}

/// Whether a life is plausible, given the node's latest known record. foca would accept any.
fn may_live(life: &Life, recorded: u64) -> bool {
    life.incarnation >> 20 <= recorded.saturating_add(AHEAD)
}

/// Whether a node answers a small call.
async fn reaches(endpoint: &Endpoint, view: &View, node: &NodeId) -> bool {
    let Some(peer) = view.peer(node) else { return false };
    endpoint.call(&peer, exchange::probe(), Vec::new(), PROBE_DEADLINE).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::grace::SILENCE_PATIENCE;

    #[test]
    fn a_death_is_noticed_before_what_it_took_is_repaired_in_haste() {
        for size in [3, 60, 500] {
            let config = config(size);
            // The first probe and its failure, the time to refute it, and the confirming probe.
            let longest = 2 * config.probe_period + config.suspect_to_down_after + PROBE_SPREAD * size + PROBE_DEADLINE;
            assert!(longest < SILENCE_PATIENCE, "{longest:?} with {size} nodes");
        }
    }

    #[test]
    fn however_many_lives_a_node_is_said_to_end_one_timer_forgets_it() {
        let mut effects = Effects::default();
        let life = |incarnation| Life { node: [7; 32], incarnation };
        for incarnation in 0..100 {
            (&mut effects).submit_after(Timer::RemoveDown(life(incarnation)), Duration::from_secs(1000 + incarnation));
        }
        assert_eq!(effects.timers.len(), 1);
        let later = |seconds| Instant::now() + Duration::from_secs(seconds);
        assert!(effects.due(later(1050)).is_none());
        assert!(matches!(effects.due(later(1200)), Some(Timer::RemoveDown(last)) if last == life(99)));
        assert!(effects.due(later(1200)).is_none() && effects.removals.is_empty());
    }

    #[test]
    fn nobody_is_given_a_life_that_it_cannot_outlive() {
        let node = NodeId([7; 32]);
        let renewed = Life { incarnation: Life::new(node, 3).incarnation + 5, ..Life::new(node, 3) };
        assert!(may_live(&renewed, 3) && may_live(&Life::new(node, 4), 3), "a record may be on its way");
        assert!(may_live(&renewed, 0), "so may the first");
        assert!(!may_live(&Life { node: node.0, incarnation: u64::MAX }, 3));
        let sender = NodeId([8; 32]);
        let header = foca::Header {
            src: Life::new(sender, 1),
            src_incarnation: 0,
            dst: Life::new(node, 3),
            message: foca::Message::Gossip,
        };
        let mut data = Vec::new();
        let said = [Member::alive(renewed), Member::down(Life::new(sender, 1))];
        PostcardCodec.encode_header(&header, &mut data).unwrap();
        data.put_u16(2);
        said.iter().for_each(|member| PostcardCodec.encode_member(member, &mut data).unwrap());
        assert_eq!(read_members(&data), said);
        assert_eq!(only(&data, |_| true), data);
        let one = only(&data, |member| member.id().node == sender.0);
        assert_eq!(read_members(&one), said[1..]);
        assert_eq!(read_members(&only(&one, |_| false)), []);
        assert!(says_goodbye(&said, &Life::new(sender, 1)));
        assert!(!says_goodbye(&said, &Life::new(sender, 2)), "it is in another life now");
        assert!(!says_goodbye(&said, &renewed));
        data.truncate(data.len() - 1);
        assert_eq!(read_members(&data), said[..1], "a datagram that was cut off");
    }
}
