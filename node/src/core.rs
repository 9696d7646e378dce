//! The state that a node's loops, its service and its page share. It starts none of them and names none.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use potluck_proto::durable;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::member::{MemberRecord, Standing};
use potluck_proto::transport::{Endpoint, Executor, Rate, Witness};
use prost::Message;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::WallClock;
use crate::capacity::{self, Announced};
use crate::config::Config;
use crate::endings::Endings;
use crate::gate::MemberGate;
use crate::heads::Heads;
use crate::identity::{Identity, TABLE};
use crate::invites::Invites;
use crate::mapping::Mapping;
use crate::membership::handle::SwimHandle;
use crate::membership::{Membership, View};
use crate::metrics::Metrics;
use crate::metrics::label::FoundBy;
use crate::quota::Quotas;
use crate::repair::budget::background_cost;
use crate::repair::counts::Counts;
use crate::repair::failed_audits::FailedAudits;
use crate::repair::refusals::Refusals;
use crate::repair::scores::Scores;
use crate::repair::situation::Situation;
use crate::store::segments::SegmentStore;
use crate::store::segments::disk::STORE_FOLDER;
use crate::store::segments::table::Table;
use crate::sweeps::Sweeps;

/// What this program calls itself to others.
pub const SOFTWARE: &str = concat!("potluck ", env!("CARGO_PKG_VERSION"));

/// Most stripes that wait to be looked at out of turn; the survey comes to all others anyway.
const ALERTS: usize = 65_536;

/// Of how many nodes it is kept that they hold other shards of one of these stripes than before.
const MOVED_TO: usize = 16;

/// The file in the data folder that says for how long its node has run.
pub const RUNNING: &str = "running";

/// Milliseconds that the node of a data folder has run in all, as it last wrote down; 0 if it did not, or if that is
/// damaged.
pub fn running_ms(folder: &Path) -> std::io::Result<u64> {
    let written = durable::read(&folder.join(RUNNING))?;
    Ok(written.and_then(|bytes| bytes[..].try_into().ok()).map_or(0, u64::from_le_bytes))
}

/// The file in the data folder that says where the running node listens, for its operator.
pub const LISTENING: &str = "listening";

/// Why a node makes a new record of itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// It has started: a new life.
    Start,
    /// Something in the record has changed.
    Change,
    /// Others know a record or a life of this node that is not from this process.
    Outdo,
    /// It holds nothing any more and is gone for good.
    Left,
}

/// Stripes to be looked at out of turn.
#[derive(Debug, Default)]
pub struct Alerts {
    stripes: Mutex<BTreeSet<StripeId>>,
    moved: Mutex<BTreeMap<StripeId, BTreeSet<NodeId>>>,
    wake: Notify,
}

impl Alerts {
    /// A shard of this stripe is known to be gone.
    pub fn add(&self, stripe: StripeId) {
        let mut stripes = self.stripes.lock().unwrap_or_else(PoisonError::into_inner);
        if stripes.len() < ALERTS {
            stripes.insert(stripe);
        }
        self.wake.notify_one();
    }

    /// Whether any waits.
    #[must_use]
    pub fn is_any(&self) -> bool {
        !self.stripes.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    /// All that wait.
    pub fn take(&self) -> BTreeSet<StripeId> {
        std::mem::take(&mut self.stripes.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// These nodes hold other shards of this stripe than before: no reason for haste. Of very many, the last are learned of when all
    /// are asked about again.
    pub fn add_moved(&self, stripe: StripeId, nodes: BTreeSet<NodeId>) {
        let mut moved = self.moved.lock().unwrap_or_else(PoisonError::into_inner);
        if moved.len() < ALERTS || moved.contains_key(&stripe) {
            let known = moved.entry(stripe).or_default();
            let room = MOVED_TO.saturating_sub(known.len());
            known.extend(nodes.into_iter().take(room));
        }
    }

    /// All stripes of which shards have moved since this was asked last, and the nodes that hold others now.
    pub fn take_moved(&self) -> BTreeMap<StripeId, BTreeSet<NodeId>> {
        std::mem::take(&mut self.moved.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns when there is something to take.
    pub async fn wait(&self) {
        self.wake.notified().await;
    }
}

/// What the parts of a node share.
pub struct Core {
    /// Keys and certificate.
    pub identity: Identity,
    /// The operator's choices.
    pub config: Config,
    /// The table and the view.
    pub membership: Arc<Membership>,
    /// Failure detection.
    pub swim: SwimHandle,
    /// The network.
    pub endpoint: Endpoint,
    /// The port that the router opens.
    pub mapping: Mapping,
    /// Disk and CPU work.
    pub executor: Executor,
    /// The shards.
    pub store: Arc<SegmentStore>,
    /// The vaults' heads.
    pub heads: Arc<Heads>,
    /// The vaults' sweeps.
    pub sweeps: Sweeps,
    /// What vaults at their quota may still store here.
    pub quotas: Quotas,
    /// Vaults that end, and for how long yet they are kept.
    pub endings: Endings,
    /// Invites made here.
    pub invites: Invites,
    /// All metrics.
    pub metrics: Metrics,
    /// Stripes to be looked at out of turn.
    pub alerts: Alerts,
    /// What is thought of the other nodes.
    pub scores: Scores,
    /// What they said that they hold and did not prove.
    pub failed_audits: FailedAudits,
    /// What they did not take.
    pub refusals: Refusals,
    /// Told when a put finds no space, and some can be had.
    pub space_wanted: Notify,
    /// What the background loops may read, send and write.
    pub budget: Rate,
    /// The time of day.
    pub clock: WallClock,
    /// Where the HTTP page is.
    pub http: Option<SocketAddr>,
    witnesses: Mutex<Vec<Witness>>,
    surveyed: Mutex<Option<Surveyed>>,
    announced: Mutex<Option<Announced>>,
    /// Why this process is to end.
    pub(crate) ended: watch::Sender<Option<Ended>>,
    leaving: AtomicBool,
    /// It has left, and others know.
    pub(crate) left: AtomicBool,
    started: Instant,
    /// Uptime in milliseconds at which a client was last served; 0: none was.
    client_ms: AtomicU64,
    /// Milliseconds that the node had run before this start.
    ran_before_ms: u64,
    seeds: Mutex<StdRng>,
}

/// The last survey of all stripes.
pub(crate) struct Surveyed {
    pub(crate) counts: Counts,
    /// Who was up when it began.
    pub(crate) up: BTreeSet<NodeId>,
    pub(crate) ended: Instant,
}

/// The parts of a [`Core`] that a starting node opens first.
pub(crate) struct Opened {
    pub identity: Identity,
    pub membership: Arc<Membership>,
    pub swim: SwimHandle,
    pub endpoint: Endpoint,
    pub executor: Executor,
    pub store: Arc<SegmentStore>,
    pub heads: Arc<Heads>,
    pub clock: WallClock,
    pub http: Option<SocketAddr>,
    pub seeds: StdRng,
}

impl Core {
    /// Reads the rest of the node's state from its data folder.
    pub(crate) fn open(config: Config, opened: Opened) -> std::io::Result<Self> {
        let Opened { identity, membership, swim, endpoint, executor, store, heads, clock, http, seeds } = opened;
        let folder = config.data.clone();
        // The trash stands in for a running time that is lost, and for no other: older records may name a time to come.
        let written = Some(running_ms(&folder)?).filter(|ms| *ms > 0);
        let ran_before_ms = written.unwrap_or_else(|| store.with_table(Table::last_trashed));
        let announced = Announced::read(&folder)?;
        let was_leaving = membership.view().table.record(&identity.node()).is_some_and(|record| record.leaving);
        Ok(Self {
            quotas: Quotas::open(&folder)?,
            endings: Endings::open(&folder)?,
            invites: Invites::open(&folder)?,
            identity,
            budget: Rate::new(config.background_budget),
            mapping: Mapping::new(&config, endpoint.local_address()),
            config,
            membership,
            swim,
            endpoint,
            witnesses: Mutex::default(),
            executor,
            sweeps: Sweeps::open(store.clone()),
            store,
            heads,
            metrics: Metrics::new().map_err(std::io::Error::other)?,
            alerts: Alerts::default(),
            scores: Scores::read(&folder)?,
            failed_audits: FailedAudits::default(),
            refusals: Refusals::default(),
            space_wanted: Notify::new(),
            clock,
            http,
            surveyed: Mutex::default(),
            announced: Mutex::new(announced),
            leaving: AtomicBool::new(was_leaving),
            left: AtomicBool::new(false),
            ended: watch::Sender::new(None),
            started: Instant::now(),
            client_ms: AtomicU64::new(0),
            ran_before_ms,
            seeds: Mutex::new(seeds),
        })
    }

    /// Where others are found, should the log be lost.
    pub(crate) fn write_contacts(&self) -> std::io::Result<()> {
        let table = self.membership.view().table.to_wire().encode_to_vec();
        durable::replace(&self.identity.folder.join(TABLE), &table)
    }

    pub(crate) fn write_running_time(&self) -> std::io::Result<()> {
        durable::replace(&self.identity.folder.join(RUNNING), &self.running_ms().to_le_bytes())
    }

    /// A source of randomness of its own.
    pub fn rng(&self) -> StdRng {
        StdRng::seed_from_u64(self.seeds.lock().unwrap_or_else(PoisonError::into_inner).next_u64())
    }

    /// What repair's decisions depend on, as of now.
    pub(crate) fn situation(&self) -> Situation<'_> {
        let (Self { scores, refusals, config, .. }, view) = (self, self.membership.view());
        Situation {
            view,
            scores,
            refusals,
            config,
            leaving: self.leaving(),
            uptime: self.uptime(),
            now: Instant::now(),
        }
    }

    /// Time since this start.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// A client gives or gets a shard.
    pub fn serves_client(&self) {
        self.client_ms.store((self.uptime().as_millis() as u64).max(1), Ordering::Relaxed);
    }

    /// How long ago a client last gave or got a shard.
    #[must_use]
    pub fn since_client(&self) -> Option<Duration> {
        let served = Some(self.client_ms.load(Ordering::Relaxed)).filter(|served| *served > 0)?;
        Some(self.uptime().saturating_sub(Duration::from_millis(served)))
    }

    /// Waits until `bytes` fit into the background budget. All loops share it, and it shrinks while clients are served.
    pub(crate) async fn pace(&self, bytes: usize) {
        self.pace_for(bytes, false).await;
    }

    /// As [`Core::pace`]. `urgent` work yields less to clients: a stripe has few shards left, or this node is leaving.
    pub(crate) async fn pace_for(&self, bytes: usize, urgent: bool) {
        let cost = background_cost(bytes, self.since_client(), urgent);
        tokio::time::sleep_until(self.budget.turn(cost, Instant::now())).await;
    }

    /// Milliseconds that the node has run in all: the clock by which the trash is emptied.
    #[must_use]
    pub fn running_ms(&self) -> u64 {
        self.ran_before_ms + self.uptime().as_millis() as u64
    }

    /// Bytes of live shards beyond what this node offers: its operator has given it less space than before.
    #[must_use]
    pub fn excess(&self) -> u64 {
        self.store.usage().live.saturating_sub(self.store.capacity())
    }

    /// Whether the node is on its way out.
    #[must_use]
    pub fn leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    /// A shard here did not match its hash: it was set aside, and its siblings' holders are told.
    pub fn found_corrupt(self: &Core, stripe: StripeId, found_by: FoundBy) {
        self.metrics.corrupt_shards.with(found_by).inc();
        self.alerts.add(stripe);
    }

    /// The result of a survey that has just ended, and who was up when it began.
    pub fn set_counts(&self, counts: Counts, up: BTreeSet<NodeId>) {
        *self.surveyed() = Some(Surveyed { counts, up, ended: Instant::now() });
    }

    /// The findings of the members that last tried to reach this node.
    pub(crate) fn witnesses(&self) -> MutexGuard<'_, Vec<Witness>> {
        self.witnesses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn surveyed(&self) -> MutexGuard<'_, Option<Surveyed>> {
        self.surveyed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The node cannot go on.
    pub fn end(&self, why: Ended) {
        self.ended.send_replace(Some(why));
    }

    /// Whether the node has left for good and others know, so that it may be switched off.
    #[must_use]
    pub fn left(&self) -> bool {
        self.left.load(Ordering::Relaxed)
    }

    /// Puts the node on its way out: off the ring, so that all its shards become surplus and move on.
    pub async fn leave(self: &Arc<Self>) -> std::io::Result<()> {
        self.leaving.store(true, Ordering::Relaxed);
        let core = self.clone();
        let renewed = self.executor.run(move || core.renew_record(Renewal::Change));
        renewed.await.map_err(std::io::Error::other)?
    }

    /// Makes a new record of this node. After an error the old one holds. Blocks on the disk.
    pub fn renew_record(&self, why: Renewal) -> std::io::Result<()> {
        let addresses = self.addresses();
        let capacity = self.capacity()?;
        // A record that another process made names a life of its own.
        let new_life = matches!(why, Renewal::Start | Renewal::Outdo) || self.membership.rival().is_some();
        self.membership.renew(|old| MemberRecord {
            cert: self.identity.cert.clone(),
            generation: 0,
            life: old.map_or(0, |old| old.life) + u64::from(new_life),
            addresses: self.mapping.added_to(addresses),
            capacity,
            left: why == Renewal::Left || old.is_some_and(|old| old.left),
            leaving: self.leaving(),
            full: self.store.full(),
            fill: self.fill(old.map(|old| old.fill), capacity),
            software: SOFTWARE.into(),
        })
    }

    /// Bytes that this node offers to the ring: what its operator says, else what it found and announced before.
    fn capacity(&self) -> std::io::Result<u64> {
        if let Some(capacity) = self.config.capacity {
            return Ok(capacity);
        }
        let mut announced = self.announced.lock().unwrap_or_else(PoisonError::into_inner);
        // It may have a disk of its own.
        let store = self.identity.folder.join(STORE_FOLDER);
        let disk = rustix::fs::statvfs(if store.is_dir() { &store } else { &self.identity.folder })?;
        let usage = self.store.usage();
        let measured = self.config.capacity_on(disk.f_bavail * disk.f_frsize, usage.live + usage.trash);
        let next = Announced::next(*announced, measured, self.running_ms());
        if *announced != Some(next) {
            next.write(&self.identity.folder)?;
            *announced = Some(next);
        }
        Ok(next.bytes)
    }

    /// The judgement of those who call.
    pub(crate) fn gate(&self) -> MemberGate {
        MemberGate::new(&self.identity, &self.membership, &self.clock)
    }

    fn fill(&self, before: Option<u8>, capacity: u64) -> u8 {
        capacity::fill(before, self.store.usage().live, capacity)
    }

    /// Renews the record if it says something that has become wrong. Blocks on the disk.
    pub(crate) fn refresh_record(&self) -> std::io::Result<()> {
        // A record that is not from here is outdone elsewhere, at a rate of its own.
        let is_due = self.record_is_stale()? && self.membership.rival().is_none();
        if is_due { self.renew_record(Renewal::Change) } else { Ok(()) }
    }

    fn record_is_stale(&self) -> std::io::Result<bool> {
        let view = self.membership.view();
        let Some(record) = view.table.record(&view.me) else { return Ok(true) };
        Ok(record.full != self.store.full()
            || record.addresses != self.mapping.added_to(self.addresses())
            || record.capacity != self.capacity()?
            || record.fill != self.fill(Some(record.fill), record.capacity)
            || is_lost(&view))
    }

    /// Where others reach this node: what the operator says, else what it finds out.
    fn addresses(&self) -> Vec<SocketAddr> {
        if !self.config.advertise.is_empty() {
            return self.config.advertise.clone();
        }
        let view = self.membership.view();
        let before = view.table.record(&view.me).map_or(&[][..], |record| &record.addresses);
        self.membership.outside.addresses(self.endpoint.local_address(), view.ring.len().saturating_sub(1), before)
    }
}

/// Whether this node is declared lost in its own table: a record of a higher generation revokes that.
pub(crate) fn is_lost(view: &View) -> bool {
    view.table.standing(&view.me) == Some(Standing::Lost)
}

/// Why a node cannot go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// Its network endpoint has failed.
    Network,
    /// Another process has run with its key for longer.
    Elsewhere,
    /// Its data folder is not there any more: it was deleted, or its disk taken away.
    Folder,
}
