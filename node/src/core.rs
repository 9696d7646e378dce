//! The state that a node's loops, its service and its page share. It starts none of them and names none.

mod blocking;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::member::{MemberRecord, Standing};
use potluck_proto::transport::{Endpoint, Executor, Rate, Witness};
use potluck_proto::{durable, os};
use prost::Message;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::WallClock;
use crate::config::Config;
use crate::identity::{Identity, TABLE};
use crate::membership::gate::MemberGate;
use crate::membership::handle::SwimHandle;
use crate::membership::invites::Invites;
use crate::membership::{Membership, View};
use crate::monitoring::activity::Activity;
use crate::monitoring::metrics::Metrics;
use crate::monitoring::metrics::label::FoundBy;
use crate::monitoring::overview::Latest;
use crate::network::mapping::Mapping;
use crate::repair::decide::budget::background_cost;
use crate::repair::decide::counts::Counts;
use crate::repair::decide::failed_audits::FailedAudits;
use crate::repair::decide::refusals::Refusals;
use crate::repair::decide::scores::Scores;
use crate::repair::decide::situation::Situation;
use crate::store::Held;
use crate::store::segments::SegmentStore;
use crate::store::segments::disk::STORE_FOLDER;
use crate::store::segments::table::Table;
use crate::upkeep::capacity::{self, Announced};
use crate::vaults::endings::Endings;
use crate::vaults::heads::Heads;
use crate::vaults::parcels::Parcels;
use crate::vaults::quota::Quotas;
use crate::vaults::roll::Rolls;
use crate::vaults::sweeps::Sweeps;

/// The name and version that this program reports to peers.
pub const SOFTWARE: &str = concat!("potluck ", env!("CARGO_PKG_VERSION"));

/// Most stripes with a pending alert. The survey reaches the others in time.
const ALERTS: usize = 65_536;

/// Most nodes remembered per stripe as holding different shards than before.
const MOVED_TO: usize = 16;

/// The file in the data folder that holds the node's total running time.
pub const RUNNING: &str = "running";

/// The total running time saved in a data folder, in milliseconds; 0 if the file is missing or damaged.
pub fn running_ms(folder: &Path) -> std::io::Result<u64> {
    let written = durable::read(&folder.join(RUNNING))?;
    Ok(written.and_then(|bytes| bytes[..].try_into().ok()).map_or(0, u64::from_le_bytes))
}

/// The file in the data folder that tells the operator's commands where the node listens.
pub const LISTENING: &str = "listening";

/// Why a node signs a new record of itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// It has started, which begins a new life.
    Start,
    /// Something in the record has changed.
    Change,
    /// Peers know a record or a life of this node that this process did not make, or shards that it has lost.
    Outdo,
    /// It is empty and has left for good, unless its leave was called off meanwhile.
    Left,
    /// Its leave is called off, unless it has left meanwhile.
    Stay,
}

/// Stripes that need a look out of turn.
#[derive(Debug, Default)]
pub struct Alerts {
    stripes: Mutex<BTreeSet<StripeId>>,
    moved: Mutex<BTreeMap<StripeId, BTreeSet<NodeId>>>,
    wake: Notify,
    /// Notified when a move is reported.
    pub(crate) move_reported: Notify,
}

impl Alerts {
    /// Reports that a shard of this stripe is gone.
    pub fn add(&self, stripe: StripeId) {
        let mut stripes = self.stripes.lock().unwrap_or_else(PoisonError::into_inner);
        if stripes.len() < ALERTS {
            stripes.insert(stripe);
        }
        self.wake.notify_one();
    }

    /// Whether any loss is pending.
    #[must_use]
    pub fn is_any(&self) -> bool {
        !self.stripes.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    /// Takes all pending losses.
    pub fn take(&self) -> BTreeSet<StripeId> {
        std::mem::take(&mut self.stripes.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Reports that `nodes` hold different shards of a stripe than before. Reports over the limits are dropped, and
    /// the periodic refresh finds those moves.
    pub fn add_moved(&self, stripe: StripeId, nodes: BTreeSet<NodeId>) {
        let mut moved = self.moved.lock().unwrap_or_else(PoisonError::into_inner);
        if moved.len() < ALERTS || moved.contains_key(&stripe) {
            let known = moved.entry(stripe).or_default();
            let room = MOVED_TO.saturating_sub(known.len());
            known.extend(nodes.into_iter().take(room));
        }
        self.move_reported.notify_one();
    }

    /// Whether any move is pending.
    pub(crate) fn has_moved(&self) -> bool {
        !self.moved.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    /// Takes the moves reported since the last call.
    pub fn take_moved(&self) -> BTreeMap<StripeId, BTreeSet<NodeId>> {
        std::mem::take(&mut self.moved.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Waits until a loss is reported.
    pub async fn wait(&self) {
        self.wake.notified().await;
    }
}

/// The state that the parts of a node share.
pub struct Core {
    /// Keys and certificate.
    pub identity: Identity,
    /// The operator's settings.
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
    /// The vaults' acknowledged stripes.
    pub(crate) rolls: Rolls,
    /// The reserves of vaults that have reached their quota.
    pub quotas: Quotas,
    /// Ended vaults, and how much longer they are kept.
    pub endings: Endings,
    /// Invites made here.
    pub invites: Invites,
    /// The sealed keys that wait for new devices.
    pub parcels: Parcels,
    /// What this node did and saw lately.
    pub(crate) activity: Activity,
    /// All metrics.
    pub metrics: Metrics,
    /// Stripes that need a look out of turn.
    pub alerts: Alerts,
    /// How far each peer is trusted.
    pub scores: Scores,
    /// Shards that peers claimed and did not prove.
    pub failed_audits: FailedAudits,
    /// Peers that refused shards lately.
    pub refusals: Refusals,
    /// Notified when a put lacks space that the trash could free.
    pub space_wanted: Notify,
    /// The rate at which background loops may read, send and write.
    pub budget: Rate,
    /// The time of day.
    pub clock: WallClock,
    /// The address of the HTTP page.
    pub http: Option<SocketAddr>,
    witnesses: Mutex<Vec<Witness>>,
    pub(crate) overview: Latest,
    surveyed: Mutex<Option<Surveyed>>,
    announced: Mutex<Option<Announced>>,
    /// Why this process must exit.
    pub(crate) ended: watch::Sender<Option<Ended>>,
    leaving: AtomicBool,
    /// The node has left, and its peers know.
    pub(crate) left: AtomicBool,
    started: Instant,
    /// Uptime in milliseconds when a client was last served; 0 if none was.
    client_ms: AtomicU64,
    /// Milliseconds that the node had run before this start.
    ran_before_ms: u64,
    seeds: Mutex<StdRng>,
}

/// The result of the survey's last pass.
pub(crate) struct Surveyed {
    pub(crate) counts: Counts,
    /// The nodes that were up when it began.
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
        // Use the trash's times only if the running time is lost: older records may hold a time in the future.
        let written = Some(running_ms(&folder)?).filter(|ms| *ms > 0);
        let ran_before_ms = written.unwrap_or_else(|| store.with_table(Table::last_trashed));
        let announced = Announced::read(&folder)?;
        let was_leaving = membership.view().table.record(&identity.node()).is_some_and(|record| record.leaving);
        Ok(Self {
            activity: Activity::open(&folder),
            rolls: Rolls::open(&folder),
            quotas: Quotas::open(&folder)?,
            endings: Endings::open(&folder)?,
            invites: Invites::open(&folder)?,
            parcels: Parcels::open(&folder)?,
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
            overview: Latest::default(),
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

    /// Saves the member table outside the log, so that the node finds its peers if the log is lost.
    pub(crate) fn write_contacts(&self) -> std::io::Result<()> {
        let table = self.membership.view().table.to_wire().encode_to_vec();
        durable::replace(&self.identity.folder.join(TABLE), &table)
    }

    pub(crate) fn write_running_time(&self) -> std::io::Result<()> {
        durable::replace(&self.identity.folder.join(RUNNING), &self.running_ms().to_le_bytes())
    }

    /// A new, independent random generator.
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

    /// The local shards of a stripe. They count as complete if the stripe is on its vault's roll.
    pub(crate) fn held(&self, stripe: &StripeId) -> Vec<Held> {
        let mut held = self.store.held(stripe);
        held.iter_mut().for_each(|held| held.complete = held.complete || self.rolls.has(held.vault, stripe));
        held
    }

    /// Time since this start.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Notes that a client is storing or reading a shard.
    pub fn serves_client(&self) {
        self.client_ms.store((self.uptime().as_millis() as u64).max(1), Ordering::Relaxed);
    }

    /// Time since a client last stored or read a shard.
    #[must_use]
    pub fn since_client(&self) -> Option<Duration> {
        let served = Some(self.client_ms.load(Ordering::Relaxed)).filter(|served| *served > 0)?;
        Some(self.uptime().saturating_sub(Duration::from_millis(served)))
    }

    /// Waits until `bytes` fit the background budget. All loops share it, and it shrinks while clients are served.
    pub(crate) async fn pace(&self, bytes: usize) {
        self.pace_for(bytes, false).await;
    }

    /// As [`Core::pace`]. `urgent` work, for a stripe at risk or a leaving node, yields less to clients.
    pub(crate) async fn pace_for(&self, bytes: usize, urgent: bool) {
        let cost = background_cost(bytes, self.since_client(), urgent);
        tokio::time::sleep_until(self.budget.turn(cost, Instant::now())).await;
    }

    /// The node's total running time in milliseconds. The trash expires by this clock.
    #[must_use]
    pub fn running_ms(&self) -> u64 {
        self.ran_before_ms + self.uptime().as_millis() as u64
    }

    /// Bytes of live shards beyond the node's capacity, after its operator has lowered that.
    #[must_use]
    pub fn excess(&self) -> u64 {
        self.store.usage().live.saturating_sub(self.store.capacity())
    }

    /// Whether the node is leaving the cluster.
    #[must_use]
    pub fn leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    /// Reports a local shard that failed its hash and was set aside, so that its stripe gets repaired.
    pub fn found_corrupt(self: &Core, stripe: StripeId, found_by: FoundBy) {
        self.metrics.corrupt_shards.with(found_by).inc();
        self.alerts.add(stripe);
    }

    /// Publishes the counts of a finished pass, with the nodes that were up when it began.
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

    /// Signals that the node cannot continue.
    pub fn end(&self, why: Ended) {
        self.ended.send_replace(Some(why));
    }

    /// Whether the node has left and its peers know, so that it may be switched off.
    #[must_use]
    pub fn left(&self) -> bool {
        self.left.load(Ordering::Relaxed)
    }

    /// Starts leaving: the node goes off the ring, so all its shards become surplus and move away.
    pub async fn leave(self: &Arc<Self>) -> std::io::Result<()> {
        self.leaving.store(true, Ordering::Relaxed);
        self.renew_course(Renewal::Change).await
    }

    /// Calls the leave off: the node goes back on the ring. Returns false if it has left already.
    pub async fn stay(self: &Arc<Self>) -> std::io::Result<bool> {
        self.renew_course(Renewal::Stay).await.map(|()| !self.leaving())
    }

    /// Publishes whether this node is leaving. After an error it goes on as its record says.
    async fn renew_course(self: &Arc<Self>, why: Renewal) -> std::io::Result<()> {
        self.blocking(move |core| core.renew_record(why)).await.flatten().inspect_err(|_| {
            let view = self.membership.view();
            self.leaving.store(view.table.record(&view.me).is_some_and(|record| record.leaving), Ordering::Relaxed);
        })
    }

    /// Signs a new record of this node. After an error the old one stays in force. Blocks on the disk.
    pub fn renew_record(&self, why: Renewal) -> std::io::Result<()> {
        let addresses = self.addresses();
        let capacity = self.capacity()?;
        // Another process's record has its own life, which the new record must exceed.
        let new_life = matches!(why, Renewal::Start | Renewal::Outdo) || self.membership.rival().is_some();
        self.membership.renew(|old| {
            // Renewals take turns, so only one of `Left` and `Stay` takes effect.
            let left = (why == Renewal::Left && self.leaving()) || old.is_some_and(|old| old.left);
            if why == Renewal::Stay && !left {
                if self.leaving() {
                    self.rolls.note_return();
                }
                self.leaving.store(false, Ordering::Relaxed);
            }
            MemberRecord {
                cert: self.identity.cert.clone(),
                generation: 0,
                life: old.map_or(0, |old| old.life) + u64::from(new_life),
                addresses: self.mapping.added_to(addresses),
                capacity,
                left,
                leaving: self.leaving(),
                full: self.store.full(),
                fill: self.fill(old.map(|old| old.fill), capacity),
                software: SOFTWARE.into(),
            }
        })
    }

    /// Bytes that this node offers to the ring: as configured, or from the free space and its last announcement.
    fn capacity(&self) -> std::io::Result<u64> {
        if let Some(capacity) = self.config.capacity {
            return Ok(capacity);
        }
        let mut announced = self.announced.lock().unwrap_or_else(PoisonError::into_inner);
        // The store may be on a separate disk.
        let store = self.identity.folder.join(STORE_FOLDER);
        let disk = os::disk_space(if store.is_dir() { &store } else { &self.identity.folder })?;
        let usage = self.store.usage();
        let measured = self.config.capacity_on(disk.free, usage.live + usage.trash);
        let next = Announced::next(*announced, measured, self.running_ms());
        if *announced != Some(next) {
            next.write(&self.identity.folder)?;
            *announced = Some(next);
        }
        Ok(next.bytes)
    }

    /// The gate that admits callers.
    pub(crate) fn gate(&self) -> MemberGate {
        MemberGate::new(&self.identity, &self.membership, &self.clock)
    }

    fn fill(&self, before: Option<u8>, capacity: u64) -> u8 {
        capacity::fill(before, self.store.usage().live, capacity)
    }

    /// Renews the record if it is stale. Blocks on the disk.
    pub(crate) fn refresh_record(&self) -> std::io::Result<()> {
        // A rival's record is superseded elsewhere, at a limited rate.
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

    /// This node's addresses: the configured ones, or else the discovered ones.
    fn addresses(&self) -> Vec<SocketAddr> {
        if !self.config.advertise.is_empty() {
            return self.config.advertise.clone();
        }
        let view = self.membership.view();
        let before = view.table.record(&view.me).map_or(&[][..], |record| &record.addresses);
        self.membership.outside.addresses(self.endpoint.local_address(), view.ring.len().saturating_sub(1), before)
    }
}

/// Whether this node's own table declares it lost. A record of a higher generation revokes that.
pub(crate) fn is_lost(view: &View) -> bool {
    view.table.standing(&view.me) == Some(Standing::Lost)
}

/// Why a node cannot continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// Its network endpoint has failed.
    Network,
    /// An older process is running with the same key.
    Elsewhere,
    /// Its data folder was deleted, or the disk was removed.
    Folder,
}
