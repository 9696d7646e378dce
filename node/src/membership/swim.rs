//! The failure detector: the SWIM gossip protocol, as the crate foca implements it, over QUIC datagrams.
//!
//! Gossip identifies a node by a `Life`: its id and an incarnation number. A node that is wrongly declared down
//! *refutes* that by switching to a higher incarnation. The upper bits of an incarnation are the number of starts in
//! the node's member record (its "life" number), and the lower 20 bits count the refutations since.
//!
//! foca trusts every peer, so this file adds three checks. A datagram counts only if it names the sender that TLS has
//! authenticated. A node that SWIM declares down is marked down only after a direct probe fails too. And a node that
//! is reported up, but has long been *silent* (without direct contact), is probed as well.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::num::{NonZeroU32, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use foca::{Codec, Foca, Identity, Member, NoCustomBroadcast, Notification, PostcardCodec, Runtime, State, Timer};
use potluck_net::{DATAGRAM_LIMIT, Endpoint};
use potluck_proto::id::NodeId;
use potluck_proto::member::peer::Peer;
use potluck_proto::sync::Mutex;
use prometheus::IntCounter;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;

use super::backoff::Backoff;
use super::handle::{SwimHandle, SwimInput, SwimQueue};
use super::{Membership, View, exchange};

/// The largest gossip datagram.
const PACKET_LIMIT: NonZeroUsize = NonZeroUsize::new(DATAGRAM_LIMIT).unwrap();

/// The time between two probes, each of a different node. At any cluster size, a node is probed about this often.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout before other nodes are asked to probe indirectly. A saturated home link is slow.
const DIRECT_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The time between two rounds of gossip while there is news, and the recipients per round.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(500);
const GOSSIP_FAN_OUT: NonZeroUsize = NonZeroUsize::new(3).unwrap();

/// The timeout for a confirming probe.
const CONFIRMING_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The minimum time between two probes of a node that SWIM has declared down but that still answers.
const REPROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Confirming probes are spread over this time for each node that is up. All nodes learn of a failure within seconds,
/// and probing together would saturate the target's link.
const PROBE_SPREAD: Duration = Duration::from_millis(10);

/// The maximum number of nodes that are contacted directly when a peer reports them up. Their answers cover the rest.
const MAX_ANNOUNCEMENTS: usize = 8;

/// The maximum number of peers that get the shutdown message ("goodbye") directly. Gossip carries it to the rest.
const MAX_GOODBYE_RECIPIENTS: usize = 256;

/// The timeout for goodbyes that need a new connection. It allows for one lost handshake packet.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often each goodbye is sent. A bad path loses 2 % of its datagrams.
const GOODBYE_ROUNDS: usize = 3;

/// Pause after each round of goodbyes, including the last: closing a connection drops its unsent datagrams.
const GOODBYE_PAUSE: Duration = Duration::from_millis(200);

/// Being declared down this long after a refutation counts as a new incident.
const REFUTATION_QUIET_PERIOD: Duration = Duration::from_secs(10);

/// After this many refutations in a row, a node starts a new life in its record.
const MAX_REFUTATIONS: u32 = 3;

/// In a cluster of N, a node contacts each peer about twice in N probe periods. A peer that is silent for
/// `SILENCE_ROUNDS` times as long, plus `SILENCE_MARGIN`, is probed, because only gossip may claim that it is up.
const SILENCE_ROUNDS: u32 = 3;
const SILENCE_MARGIN: Duration = Duration::from_secs(30);

/// The time between two checks for silent peers.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// After this many failed probes, a node counts as up only after direct contact.
const MAX_FAILED_PROBES: u32 = 3;

/// The maximum number of confirming probes at once.
const MAX_CONCURRENT_PROBES: usize = 16;

/// How many lives gossip may put a node ahead of its record, which may be stale here. Without a limit, a liar could
/// give it a life that it can never exceed.
const MAX_LIVES_AHEAD: u64 = 1024;

/// The maximum number of nodes accepted from gossip before their records arrive. The rest follow with their records,
/// within a minute. Without a limit, a liar could flood the gossip with made-up nodes.
const MAX_UNRECORDED_NODES: usize = 128;

/// A node's identity in gossip: its id and its incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Life {
    /// The node's id.
    pub node: [u8; 32],
    /// A higher number means a later life.
    pub incarnation: u64,
}

impl Life {
    /// Returns the first incarnation of the life with this number in the node's record. Refutations count up from
    /// there.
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

/// The failure detector's task and its state.
pub(crate) struct Swim {
    foca: Foca<Life, PostcardCodec, StdRng, NoCustomBroadcast>,
    input: mpsc::Receiver<SwimInput>,
    handle: SwimHandle,
    membership: Arc<Membership>,
    endpoint: Endpoint,
    probes: Arc<Semaphore>,
    suspects: Arc<Mutex<Suspects>>,
    /// When this node last had direct contact with each peer.
    last_contact: BTreeMap<NodeId, Instant>,
    /// The next check for silent peers.
    next_silence_check: Instant,
    effects: Effects,
    /// The cluster size that foca is configured for.
    size: u32,
    /// When to refute that this node is down; `None` if there is no need.
    refute_at: Option<Instant>,
    /// Spaces out repeated refutations.
    pace: Backoff,
    refutations: IntCounter,
    rng: StdRng,
}

/// The nodes that SWIM has declared down or that have long been silent, and that a probe has yet to confirm as down.
#[derive(Default)]
struct Suspects {
    nodes: BTreeSet<NodeId>,
    /// The number of probes that each node has failed since the last direct contact.
    failed: BTreeMap<NodeId, u32>,
    /// Nodes with a running probe task. Gossip may flip faster than a probe finishes.
    probed: BTreeSet<NodeId>,
}

/// The actions that foca requests while it handles one input.
#[derive(Default)]
struct Effects {
    send: Vec<(Life, Bytes)>,
    timers: BinaryHeap<Reverse<PendingTimer>>,
    /// When to forget each node's last ended life. A node has one such timer, however many lives gossip gives it.
    removals: BTreeMap<[u8; 32], (Instant, Life)>,
    sequence: u64,
    up: Vec<NodeId>,
    down: Vec<NodeId>,
    /// Peers consider this node down.
    defunct: bool,
}

/// A timer that foca has set. Timers are ordered by their due time.
struct PendingTimer {
    due: Instant,
    sequence: u64,
    timer: Timer<Life>,
}

impl PartialEq for PendingTimer {
    fn eq(&self, other: &Self) -> bool {
        (self.due, self.sequence) == (other.due, other.sequence)
    }
}

impl Eq for PendingTimer {}

impl PartialOrd for PendingTimer {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for PendingTimer {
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
        self.timers.push(Reverse(PendingTimer { due, sequence: self.sequence, timer }));
    }

    /// Takes the next timer that is due.
    fn due(&mut self, now: Instant) -> Option<Timer<Life>> {
        loop {
            self.timers.peek().filter(|Reverse(pending)| pending.due <= now)?;
            let Reverse(PendingTimer { timer, .. }) = self.timers.pop()?;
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
        probe_rtt: DIRECT_PROBE_TIMEOUT,
        periodic_gossip: Some(foca::PeriodicParams { frequency: GOSSIP_INTERVAL, num_members: GOSSIP_FAN_OUT }),
        ..foca::Config::new_lan(size)
    }
}

impl Swim {
    /// Sets up the protocol with the life in this node's current record, fed by `queue`.
    #[must_use]
    pub(crate) fn new(
        queue: SwimQueue,
        membership: Arc<Membership>,
        endpoint: Endpoint,
        refutations: IntCounter,
        seed: u64,
    ) -> Self {
        let view = membership.view();
        let life = view.table.record(&view.me).map_or(0, |record| record.start_count);
        let mut rng = StdRng::seed_from_u64(seed);
        let foca = Foca::new(Life::new(view.me, life), config(1), StdRng::from_rng(&mut rng), PostcardCodec);
        let SwimQueue(input, handle) = queue;
        Self {
            foca,
            input,
            handle,
            membership,
            endpoint,
            probes: Arc::new(Semaphore::new(MAX_CONCURRENT_PROBES)),
            suspects: Arc::default(),
            last_contact: BTreeMap::new(),
            next_silence_check: Instant::now() + SILENCE_CHECK_INTERVAL,
            effects: Effects::default(),
            size: 1,
            refute_at: None,
            pace: Backoff::new(REFUTATION_QUIET_PERIOD),
            refutations,
            rng,
        }
    }

    /// Runs until `stop` is set, then says goodbye.
    pub(crate) async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let mut changes = self.membership.watch();
        loop {
            let due = self.effects.timers.peek().map(|Reverse(pending)| pending.due);
            let due = due.into_iter().chain(self.refute_at).fold(self.next_silence_check, Instant::min);
            tokio::select! {
                            biased;
                            _ = stop.wait_for(|stop| *stop) => break,
                            // Timers come first, so that a flood of input cannot starve them.
                            () = tokio::time::sleep_until(due) => self.fire_timers(),
                            _ = changes.changed() => self.follow_life(),
                            input = self.input.recv() => match input {
            Some(input) => self.handle_input(input),
                                None => break,
                            },
                        }
            self.refute();
            self.apply_effects();
        }
        self.say_goodbye().await;
    }

    /// Notifies peers that this node is stopping. From now on it refuses their probes: see `SwimHandle::has_ended`.
    async fn say_goodbye(&mut self) {
        self.input.close();
        let view = self.membership.view();
        let mut recipients: Vec<Peer> = view.others_up().filter_map(|node| view.peer(&node)).collect();
        // Peers with an open connection, which have an MTU, come first.
        recipients.sort_by_key(|peer| self.endpoint.mtu(peer.key).is_none());
        recipients.truncate(MAX_GOODBYE_RECIPIENTS);
        let Some(goodbye) = write_goodbye(*self.foca.identity()) else { return };
        let end = Instant::now() + GOODBYE_TIMEOUT;
        for _ in 0..GOODBYE_ROUNDS {
            let sent = recipients.iter().map(|peer| self.endpoint.send_last_datagram(peer, goodbye.clone()));
            // Connected peers get it at once. Those that are not reached in time get it by gossip.
            let _ = tokio::time::timeout_at(end, futures_util::future::join_all(sent)).await;
            tokio::time::sleep(GOODBYE_PAUSE).await;
        }
    }

    fn handle_input(&mut self, input: SwimInput) {
        match input {
            SwimInput::Datagram(from, data) => self.handle_datagram(from, data),
            SwimInput::Contact(node) => {
                self.hear(node);
                self.handle_reported_up(vec![node]);
            }
            SwimInput::Up(nodes) => self.handle_reported_up(nodes),
        }
    }

    /// Validates a gossip datagram from the authenticated node `from`, and passes it to foca.
    fn handle_datagram(&mut self, from: NodeId, data: Bytes) {
        let header: Result<foca::Header<Life>, _> = PostcardCodec.decode_header(&data[..]);
        let Some(sender) = header.ok().map(|header| header.src).filter(|sender| sender.node == from.0) else {
            tracing::debug!(from = %from.short(), "a gossip datagram is damaged or names a false sender");
            return;
        };

        let members = read_members(&data);
        let view = self.membership.view();
        let recorded = |life: &Life| view.table.record(&NodeId(life.node)).map(|record| record.start_count);
        if recorded(&sender).is_none() {
            self.membership.unknown_sender.send_replace(Some(from));
        }
        let is_recorded = |member: &Member<Life>| recorded(member.id()).is_some();
        let is_plausible = |member: &Member<Life>| is_plausible_life(member.id(), recorded(member.id()).unwrap_or(0));
        if members.iter().any(|member| is_recorded(member) && !is_plausible(member)) {
            tracing::warn!(from = %from.short(), "a gossip datagram with a life that its node cannot have");
            return;
        }

        let data = if members.iter().all(is_recorded) {
            data
        } else {
            let unrecorded = self.foca.iter_membership_state().filter(|member| !is_recorded(member));
            let accepts_more = unrecorded.take(MAX_UNRECORDED_NODES).count() < MAX_UNRECORDED_NODES;
            filter_members(&data, |member| is_recorded(member) || (accepts_more && is_plausible(member)))
        };
        if let Err(error) = self.foca.handle_data(&data, &mut self.effects) {
            tracing::debug!(%error, from = %from.short(), "a gossip datagram was refused");
        }
        if says_goodbye(&members, &sender) {
            self.handle_goodbye(sender);
        } else {
            self.hear(from);
        }
    }

    /// Passes the nodes that a peer reports as up to foca.
    fn handle_reported_up(&mut self, nodes: Vec<NodeId>) {
        let view = self.membership.view();
        let lives: Vec<Life> = {
            let suspects = self.suspects.lock();
            let is_news = |node: &NodeId| *node != view.me && (!view.is_up(node) || suspects.nodes.contains(node));
            let life = |node| view.table.record(&node).map(|record| Life::new(node, record.start_count));
            nodes.into_iter().filter(is_news).filter_map(life).collect()
        };
        let members: Vec<_> = lives.iter().copied().map(Member::alive).collect();
        // `false`: do not broadcast these updates.
        if let Err(error) = self.foca.apply_many(members.into_iter(), false, &mut self.effects) {
            tracing::debug!(%error, "an exchange was refused");
        }
        // Also announce this node to them. The member record does not count a node's refutations, so its incarnation
        // may be outdated here, and foca ignores messages to an old one. An announcement is the exception: the node
        // answers it with its current incarnation.
        for life in lives.into_iter().take(MAX_ANNOUNCEMENTS) {
            if let Err(error) = self.foca.announce(life, &mut self.effects) {
                tracing::debug!(%error, "no announcement");
            }
        }
    }

    /// Records direct contact with a node. If SWIM agrees, the node is up, whatever probes failed before.
    fn hear(&mut self, node: NodeId) {
        self.last_contact.insert(node, Instant::now());
        let is_sure = {
            // While this lock is held, no failing probe can mark the node down.
            let mut suspects = self.suspects.lock();
            suspects.failed.remove(&node);
            !suspects.nodes.contains(&node) && self.membership.view().is_up(&node)
        };
        if !is_sure && self.foca.iter_members().any(|member| member.id().node == node.0) {
            self.effects.up.push(node);
        }
    }

    /// Probes the nodes that are said to be up but have long been silent.
    fn probe_silent_peers(&mut self, now: Instant) {
        self.next_silence_check = now + SILENCE_CHECK_INTERVAL;
        let view = self.membership.view();
        self.last_contact.retain(|node, _| view.table.record(node).is_some());
        self.suspects.lock().failed.retain(|node, _| view.table.record(node).is_some());
        let max_silence = SILENCE_MARGIN + SILENCE_ROUNDS * config(self.size).probe_period * self.size;
        let last = |node: &NodeId| self.last_contact.get(node).copied().max(view.up.get(node).copied());
        let silent = view.others_up().filter(|node| last(node).is_some_and(|last| now - last > max_silence));
        for node in silent.collect::<Vec<_>>() {
            self.confirm_down(node);
        }
    }

    /// Marks a node down on its own goodbye, without a probe, even if foca ignored it as addressed to another life.
    fn handle_goodbye(&mut self, life: Life) {
        let from = NodeId(life.node);
        if let Err(error) = self.foca.apply_many(std::iter::once(Member::down(life)), true, &mut self.effects) {
            tracing::debug!(%error, from = %from.short(), "a goodbye was refused");
        }
        // Ignore a goodbye from a past life. Gossip may have brought this one already, and a probe may be running.
        if !self.foca.iter_membership_state().any(|member| *member.id() == life && member.state() == State::Down) {
            return;
        }
        self.effects.down.retain(|node| *node != from);
        self.suspects.lock().nodes.remove(&from);
        if self.membership.set_up(from, false) {
            tracing::info!(node = %from.short(), "down: it has said goodbye");
        }
    }

    fn fire_timers(&mut self) {
        let now = Instant::now();
        while let Some(timer) = self.effects.due(now) {
            if let Err(error) = self.foca.handle_timer(timer, &mut self.effects) {
                tracing::debug!(%error, "a gossip timer failed");
            }
        }
        if self.next_silence_check <= now {
            self.probe_silent_peers(now);
        }
    }

    /// Switches to the life in this node's record, if that is newer.
    fn follow_life(&mut self) {
        let Some(made) = self.membership.last_signed_record() else { return };
        let life = Life::new(made.node(), made.start_count);
        if life.win_addr_conflict(self.foca.identity()) {
            self.switch_life(life);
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
        self.switch_life(Life { incarnation: newest.saturating_add(1), ..me });
        self.refutations.inc();
        tracing::info!("peers considered this node down: it announced that it is up");
        // Refuting has not helped, so peers must know a far newer life of this node.
        if self.pace.attempts() > MAX_REFUTATIONS {
            self.membership.set_outlived();
        }
    }

    /// Switches to another life and announces it.
    fn switch_life(&mut self, life: Life) {
        self.refute_at = None;
        let changed = self.foca.change_identity(life, &mut self.effects);
        // Any input makes foca resume probing.
        let woken = changed.and_then(|()| self.foca.apply_many(std::iter::empty(), false, &mut self.effects));
        if let Err(error) = woken {
            tracing::debug!(%error, "no new life");
        }
    }

    /// Performs the actions that foca has requested.
    fn apply_effects(&mut self) {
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
                let mut suspects = self.suspects.lock();
                if suspects.failed.get(&node).is_some_and(|failed| *failed >= MAX_FAILED_PROBES) {
                    continue;
                }
                suspects.nodes.remove(&node);
                self.membership.set_up(node, true)
            };
            if news {
                tracing::info!(node = %node.short(), "up");
            }
        }
        for node in std::mem::take(&mut self.effects.down) {
            self.confirm_down(node);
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

    /// Probes a suspect node, and marks it down if the probe fails. A node that answers stays suspect, and is probed
    /// again until it fails or SWIM considers it up.
    fn confirm_down(&mut self, node: NodeId) {
        {
            let mut suspects = self.suspects.lock();
            if !suspects.nodes.insert(node) || !suspects.probed.insert(node) {
                return;
            }
        }
        let membership = self.membership.clone();
        let endpoint = self.endpoint.clone();
        let probes = self.probes.clone();
        let suspects = self.suspects.clone();
        let handle = self.handle.clone();
        let spread = PROBE_SPREAD * self.size;
        let wait = spread.mul_f64(self.rng.random());
        tokio::spawn(async move {
            tokio::time::sleep(wait).await;
            loop {
                let Ok(permit) = probes.acquire().await else { return };
                let answers = answers_probe(&endpoint, &membership.view(), &node).await;
                drop(permit);
                let (is_over, is_news) = {
                    // Hold the lock until the node is marked down: SWIM may report it up right now, and only once.
                    let mut suspects = suspects.lock();
                    if !answers {
                        *suspects.failed.entry(node).or_default() += 1;
                    }
                    let is_over = !answers && suspects.nodes.remove(&node);
                    if is_over {
                        suspects.probed.remove(&node);
                    }
                    (is_over, is_over && membership.set_up(node, false))
                };
                if is_news {
                    tracing::info!(node = %node.short(), "down");
                    // A broken connection keeps backing off. Drop it, so that the next call dials afresh.
                    endpoint.disconnect(node.into());
                }
                if is_over {
                    return;
                }
                if answers {
                    handle.report_contact(node);
                }
                // Sleep even if SWIM has the node back, so that repeated false reports cause no extra probes.
                tokio::time::sleep(REPROBE_INTERVAL + spread).await;
                let mut suspects = suspects.lock();
                if !suspects.nodes.contains(&node) {
                    suspects.probed.remove(&node);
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
    // The number of member updates that follow.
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

/// Returns whether a datagram declares its sender's current life over. It may also mention past or made-up lives.
fn says_goodbye(members: &[Member<Life>], sender: &Life) -> bool {
    members.iter().any(|member| member.id() == sender && member.state() == State::Down)
}

/// Returns a copy of a gossip datagram with only the `wanted` member updates.
fn filter_members(data: &[u8], wanted: impl Fn(&Member<Life>) -> bool) -> Bytes {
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

/// Returns whether a life is plausible, given the node's latest known record. foca would accept any.
fn is_plausible_life(life: &Life, recorded: u64) -> bool {
    life.incarnation >> 20 <= recorded.saturating_add(MAX_LIVES_AHEAD)
}

/// Returns whether a node answers a small call.
async fn answers_probe(endpoint: &Endpoint, view: &View, node: &NodeId) -> bool {
    let Some(peer) = view.peer(node) else { return false };
    endpoint.call(&peer, exchange::probe(), Vec::new(), CONFIRMING_PROBE_TIMEOUT).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repair::policy::grace::UNRESPONSIVE_GRACE;

    #[test]
    fn a_failure_is_detected_before_repair_stops_waiting_for_a_silent_node() {
        for size in [3, 60, 500] {
            let config = config(size);
            // The first probe and its failure, the time to refute it, and the confirming probe.
            let longest =
                2 * config.probe_period + config.suspect_to_down_after + PROBE_SPREAD * size + CONFIRMING_PROBE_TIMEOUT;
            assert!(longest < UNRESPONSIVE_GRACE, "{longest:?} with {size} nodes");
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
        assert!(
            is_plausible_life(&renewed, 3) && is_plausible_life(&Life::new(node, 4), 3),
            "a record may be on its way"
        );
        assert!(is_plausible_life(&renewed, 0), "so may the first");
        assert!(!is_plausible_life(&Life { node: node.0, incarnation: u64::MAX }, 3));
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
        assert_eq!(filter_members(&data, |_| true), data);
        let one = filter_members(&data, |member| member.id().node == sender.0);
        assert_eq!(read_members(&one), said[1..]);
        assert_eq!(read_members(&filter_members(&one, |_| false)), []);
        assert!(says_goodbye(&said, &Life::new(sender, 1)));
        assert!(!says_goodbye(&said, &Life::new(sender, 2)), "it is in another life now");
        assert!(!says_goodbye(&said, &renewed));
        data.truncate(data.len() - 1);
        assert_eq!(read_members(&data), said[..1], "a datagram that was cut off");
    }
}
