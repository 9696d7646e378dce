//! A running node: its parts put together, its loops started, its end.

mod parts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use potluck_proto::durable;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::member::{MemberRecord, MemberTable, Standing};
use potluck_proto::transport::{BindError, Endpoint, Executor, Rate};
use potluck_proto::wire;
use prost::Message;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::capacity::{self, Announced};
use crate::config::Config;
use crate::endings::{self, Endings};
use crate::gate::MemberGate;
use crate::heads::Heads;
use crate::http;
use crate::identity::{self, FolderLock, Identity, IdentityError};
use crate::invites::Invites;
use crate::join::TABLE;
use crate::mapping::{self, Mapping};
use crate::membership::swim::{self, Swim, SwimHandle};
use crate::membership::{Membership, View, absence, exchange, rival};
use crate::metrics::Metrics;
use crate::metrics::label::FoundBy;
use crate::page::NodePage;
use crate::reach::{self, Reach};
use crate::repair::audit;
use crate::repair::disproved::Disproved;
use crate::repair::refusals::Refusals;
use crate::repair::scores::{Scores, Trust};
use crate::repair::survey;
use crate::repair::tally::Tally;
use crate::service::NodeService;
use crate::service::quota::Quotas;
use crate::store::StoreError;
use crate::store::segments::SegmentStore;
use crate::store::segments::disk::STORE_FOLDER;
use crate::store::segments::table::Table;
use crate::sweeps::{self, Sweeps};
use crate::{WallClock, beacon, import, trash, upkeep};

pub use self::parts::{Bind, OpenStore, Parts, TRACES, bind_udp, log_store, system_clock};
pub(crate) use self::parts::{fresh_store, has_store};

/// What this program calls itself to others.
pub const SOFTWARE: &str = concat!("potluck ", env!("CARGO_PKG_VERSION"));

/// How long a graceful stop lets running calls end.
const STOP_DEADLINE: Duration = Duration::from_secs(10);

/// Most stripes that wait to be looked at out of turn; the survey comes to all others anyway.
const ALERTS: usize = 65_536;

/// Of how many nodes it is kept that they hold other shards of one of these stripes than before.
const MOVED_TO: usize = 16;

/// How many others must know that this node has left before it says so: should one of them go too, its word is kept.
const WITNESSES: usize = 3;

/// Time between two attempts to tell others that this node has left.
const TELL_INTERVAL: Duration = Duration::from_secs(2);

/// Time between two writes of the running time to disk.
const RUNNING_INTERVAL: Duration = Duration::from_secs(60);

/// Why a node does not start. Nothing in its folder was changed.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data folder.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The endpoint.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The shard store.
    #[error("the shard store cannot be opened: {0}")]
    Store(#[from] StoreError),
    /// The HTTP page.
    #[error("cannot listen on http address {address}: {source}")]
    Http {
        /// The address.
        address: SocketAddr,
        /// What the system said.
        source: std::io::Error,
    },
    /// The operating system.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The configuration does not fit the certificate.
    #[error("{0}")]
    Config(String),
}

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
    /// How others get through to it.
    pub reach: Reach,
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
    pub disproved: Disproved,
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
    surveyed: Mutex<Option<Surveyed>>,
    announced: Mutex<Option<Announced>>,
    /// Why this process is to end.
    ended: watch::Sender<Option<Ended>>,
    leaving: AtomicBool,
    /// It has left, and others know.
    left: AtomicBool,
    started: Instant,
    /// Uptime in milliseconds at which a client was last served; 0: none was.
    client_ms: AtomicU64,
    /// Milliseconds that the node had run before this start.
    ran_before_ms: u64,
    seeds: Mutex<StdRng>,
}

/// The last survey of all stripes.
struct Surveyed {
    tally: Tally,
    /// Who was up when it began.
    up: BTreeSet<NodeId>,
    ended: Instant,
}

impl Core {
    /// A source of randomness of its own.
    pub fn rng(&self) -> StdRng {
        StdRng::seed_from_u64(self.seeds.lock().unwrap_or_else(PoisonError::into_inner).next_u64())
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
    pub fn set_tally(&self, tally: Tally, up: BTreeSet<NodeId>) {
        *self.surveyed() = Some(Surveyed { tally, up, ended: Instant::now() });
    }

    fn surveyed(&self) -> MutexGuard<'_, Option<Surveyed>> {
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

    fn doubted(&self, trust: Trust) -> Vec<Bytes> {
        let doubted = self.scores.doubted().into_iter().filter(|(_, found)| *found == trust);
        doubted.map(|(node, _)| Bytes::copy_from_slice(node.as_bytes())).collect()
    }

    /// The node's state, as peers, operators and the HTTP page see it.
    #[must_use]
    pub fn status(&self) -> wire::StatusReply {
        let view = self.membership.view();
        let (usage, stats) = (self.store.usage(), self.store.stats());
        let (tally, survey_age_ms, survey_outdated) = match &*self.surveyed() {
            Some(survey) => {
                let age = survey.ended.elapsed().as_millis() as u64;
                (survey.tally, age, !survey.up.iter().eq(view.up.keys()))
            }
            None => (Tally { unknown: usage.shards, ..Tally::default() }, u64::MAX, true),
        };
        let record = view.table.record(&view.me);
        wire::StatusReply {
            node: Bytes::copy_from_slice(view.me.as_bytes()),
            software: SOFTWARE.into(),
            zone: self.identity.cert.zone().into(),
            uptime_ms: self.uptime().as_millis() as u64,
            capacity: record.map_or(0, |record| record.weight()),
            used: usage.live,
            trash: usage.trash,
            trash_ready: self.store.ready(),
            shards: usage.shards,
            stripes_whole: tally.whole,
            stripes_waiting: tally.waiting,
            stripes_degraded: tally.degraded,
            stripes_at_risk: tally.at_risk,
            stripes_unreadable: tally.unreadable,
            stripes_unconfirmed: tally.unconfirmed,
            stripes_by_spare: tally.by_spare.to_vec(),
            stripes_malformed: tally.malformed,
            stripes_unknown: tally.unknown,
            short: tally.short_on_wire(Instant::now()),
            excess: self.excess(),
            excess_left_ms: match tally.is_stuck {
                true => u64::MAX,
                false => self.excess().saturating_mul(1000) / self.config.background_budget,
            },
            repair_queue: self.metrics.repair_queue.get().max(0) as u64,
            repaired_shards: self.metrics.repaired_shards.get(),
            repaired_bytes: self.metrics.repaired_bytes.get(),
            members: view.table.members().count() as u64,
            members_up: view.table.members().filter(|record| view.is_up(&record.node())).count() as u64,
            rebalanced_shards: self.metrics.rebalanced_shards.get(),
            moving_shards: self.metrics.moving_shards.get().max(0) as u64,
            corrupt_shards: self.store.lost(),
            full: self.store.full(),
            leaving: self.leaving(),
            left: self.left(),
            survey_age_ms,
            survey_outdated,
            http: self.http.map(|address| address.to_string()).unwrap_or_default(),
            up: view.up_on_wire(),
            repair_left_ms: tally.repair_bytes * 1000 / self.config.background_budget,
            suspect: self.doubted(Trust::Suspect),
            excluded: self.doubted(Trust::Excluded),
            clock_ahead_ms: self.membership.clocks.ahead_ms(self.membership.now()),
            key_also_at: self.membership.key_also_at().iter().map(ToString::to_string).collect(),
            reach: Some(reach::status(self)),
            store: Some(wire::StoreStatus {
                segments: stats.segments,
                bytes: stats.bytes,
                live: stats.live,
                indexed: stats.indexed,
                gaps: stats.gaps,
                unusable: stats.unusable,
                failures: stats.failures,
            }),
        }
    }
}

/// Whether this node is declared lost in its own table: a record of a higher generation revokes that.
fn is_lost(view: &View) -> bool {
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

/// A running node.
pub struct Node {
    core: Arc<Core>,
    stop: watch::Sender<bool>,
    tasks: tokio::sync::Mutex<JoinSet<()>>,
    /// Released when the node has ended, whoever still holds a part of it.
    _lock: FolderLock,
}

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

impl Node {
    /// Starts the node of a data folder; it serves when this returns.
    pub fn start(config: Config, parts: Parts) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::begin(config, parts))
    }

    async fn begin(config: Config, parts: Parts) -> Result<Self, StartError> {
        let (identity, lock) = Identity::open(&config.data)?;
        if let Some(zone) = &config.zone
            && !crate::zone::same(zone, identity.cert.zone())
        {
            // A container's disk may come to another machine, and its data with it.
            let joined = identity.cert.zone();
            tracing::warn!(joined, configured = zone, "a zone is chosen when a node joins, and stays");
        }
        let (folder, cluster) = (config.data.clone(), identity.cert.cluster());
        let mut seeds = match parts.seed {
            Some(seed) => StdRng::seed_from_u64(seed),
            None => StdRng::try_from_rng(&mut rand::rngs::SysRng)
                .map_err(|error| std::io::Error::other(format!("no randomness: {error}")))?,
        };
        let empty = MemberTable::new(cluster);
        import::refuse(&folder)?;
        let (stop, stopping) = watch::channel(false);
        let mut tasks = JoinSet::new();
        let page = Arc::new(NodePage::default());
        let http = serve_page(&config, page.clone(), &mut tasks, stopping.clone()).await?;
        let (open, place, settings, progress) =
            (parts.store.clone(), folder.clone(), config.clone(), page.opening.clone());
        let store = parts.executor.run(move || open(&place, &settings, progress)).await;
        let store = store.map_err(std::io::Error::other)??;
        import::take_in(&folder, cluster, &store)?;
        let membership = Membership::open(store.clone(), identity.key.clone(), empty, parts.clock.clone())?;
        let membership = Arc::new(membership);
        let gossip_seed = seeds.next_u64();
        let leap = (gossip_seed >> 32) as u32;
        let heads = Heads::open(store.clone(), parts.executor.clone(), membership.clone(), parts.clock.clone(), leap)?;
        let heads = Arc::new(heads);
        let gate = MemberGate::new(&identity, &membership, &parts.clock);
        let endpoint = (parts.bind)(&identity.key, Arc::new(gate), parts.limits.clone())?;
        // The trash stands in for a running time that is lost, and for no other: older records may name a time to come.
        let written = Some(running_ms(&folder)?).filter(|ms| *ms > 0);
        let ran_before_ms = written.unwrap_or_else(|| store.with_table(Table::last_trashed));
        let announced = Announced::read(&folder)?;
        let was_leaving = membership.view().table.record(&identity.node()).is_some_and(|record| record.leaving);
        let (handle, queue) = swim::queue();
        let core = Arc::new(Core {
            quotas: Quotas::open(&folder)?,
            endings: Endings::open(&folder)?,
            invites: Invites::open(&folder)?,
            identity,
            budget: Rate::new(config.background_budget),
            mapping: Mapping::new(&config, endpoint.local_address()),
            config,
            membership,
            swim: handle,
            endpoint,
            reach: Reach::default(),
            executor: parts.executor,
            sweeps: Sweeps::open(store.clone()),
            store,
            heads,
            metrics: Metrics::new().map_err(std::io::Error::other)?,
            alerts: Alerts::default(),
            scores: Scores::read(&folder)?,
            disproved: Disproved::default(),
            refusals: Refusals::default(),
            space_wanted: Notify::new(),
            clock: parts.clock,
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
        });
        // Neither is worth staying away for, on a disk that takes nothing: what is held is read all the same.
        let address = core.endpoint.local_address();
        if let Err(error) = durable::replace(&folder.join(LISTENING), address.to_string().as_bytes()) {
            tracing::error!(%error, %address, "the address cannot be written down: programs on this machine may not find this node");
        }
        if let Err(error) = core.renew_record(Renewal::Start) {
            if core.membership.view().table.record(&core.identity.node()).is_none() {
                return Err(error.into());
            }
            tracing::error!(%error, "this node's record cannot be renewed: others know the node as it was");
        }
        let refutations = core.metrics.refutations.clone();
        let swim = Swim::new(queue, core.membership.clone(), core.endpoint.clone(), refutations, gossip_seed);
        reach::guide(&core);
        core.endpoint.serve(Arc::new(NodeService(Arc::downgrade(&core))));
        tasks.spawn(swim.run(stopping.clone()));
        let parts = || (core.membership.clone(), core.swim.clone(), core.endpoint.clone(), core.rng());
        tasks.spawn(exchange::run(parts(), stopping.clone()));
        tasks.spawn(exchange::search(parts(), stopping.clone()));
        tasks.spawn(absence::run(core.clone(), stopping.clone()));
        tasks.spawn(reach::run(core.clone(), stopping.clone()));
        tasks.spawn(rival::run(core.clone(), stopping.clone()));
        tasks.spawn(core.heads.clone().run(core.endpoint.clone(), stopping.clone()));
        tasks.spawn(survey::run(core.clone(), stopping.clone()));
        tasks.spawn(audit::run(core.clone(), stopping.clone()));
        tasks.spawn(sweeps::run(core.clone(), stopping.clone()));
        tasks.spawn(endings::run(core.clone(), stopping.clone()));
        tasks.spawn(upkeep::scrub(core.clone(), stopping.clone()));
        tasks.spawn(trash::run(core.clone(), stopping.clone()));
        tasks.spawn(upkeep::compact(core.clone(), stopping.clone()));
        tasks.spawn(mapping::run(core.clone(), stopping.clone()));
        tasks.spawn(beacon::run(core.clone(), stopping.clone()));
        tasks.spawn(keep_time(core.clone(), stopping.clone()));
        tasks.spawn(tell_of_leaving(core.clone(), stopping));
        page.runs(core.clone());
        tracing::info!(
            node = %core.identity.node(),
            cluster = %cluster.short(),
            listen = %core.endpoint.local_address(),
            http = core.http.map(|address| address.to_string()).unwrap_or_else(|| "off".into()),
            "the node is running"
        );
        Ok(Self { core, stop, tasks: tokio::sync::Mutex::new(tasks), _lock: lock })
    }

    /// What the node's parts share.
    #[must_use]
    pub fn core(&self) -> &Arc<Core> {
        &self.core
    }

    /// The node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.core.identity.node()
    }

    /// Returns when the node is of no use any more.
    pub async fn failed(&self) -> Ended {
        let mut ended = self.core.ended.subscribe();
        let why = async { ended.wait_for(Option::is_some).await.ok().and_then(|why| *why) };
        tokio::select! {
            () = self.core.endpoint.failed() => Ended::Network,
            Some(why) = why => why,
        }
    }

    /// Says goodbye, lets running calls end, writes what is to be kept, and ends.
    pub async fn stop(self) {
        let _ = self.stop.send(true);
        let mut tasks = self.tasks.lock().await;
        let ended = async { while tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(STOP_DEADLINE, ended).await.is_err() {
            tracing::warn!("some loops did not end in time");
        }
        tasks.abort_all();
        // Last, so that the goodbye still goes out.
        self.core.endpoint.close(STOP_DEADLINE).await;
        let written = self.core.write_running_time().and_then(|()| self.core.membership.persist());
        let written = written.and_then(|()| self.core.scores.write(&self.core.identity.folder));
        if let Err(error) = written.and_then(|()| self.core.write_contacts()) {
            tracing::error!(%error, "the node's state cannot be written to disk");
        }
        let core = self.core.clone();
        if let Err(error) = self.core.executor.run(move || core.store.close()).await {
            tracing::error!(%error, "the store was not closed in order");
        }
        tracing::info!("the node has stopped");
    }

    /// Gone without a goodbye, as by a power cut: nothing more is sent or written.
    pub async fn kill(self) {
        self.core.endpoint.abort();
        let _ = self.stop.send(true);
        let mut tasks = self.tasks.lock().await;
        tasks.abort_all();
        while tasks.join_next().await.is_some() {}
    }
}

impl Core {
    /// Where others are found, should the log be lost.
    fn write_contacts(&self) -> std::io::Result<()> {
        let table = self.membership.view().table.to_wire().encode_to_vec();
        durable::replace(&self.identity.folder.join(TABLE), &table)
    }

    fn write_running_time(&self) -> std::io::Result<()> {
        durable::replace(&self.identity.folder.join(RUNNING), &self.running_ms().to_le_bytes())
    }
}

/// Writes the running time down, and renews the record when it has become wrong: at once when this node is declared
/// lost, else within the interval.
async fn keep_time(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    let mut changes = core.membership.watch();
    let mut next = Instant::now() + RUNNING_INTERVAL;
    // Tried once between two ticks, so that a disk that fails is not written to without end.
    let mut revoked = false;
    loop {
        let lost = async { changes.wait_for(|view| is_lost(view)).await.is_ok() };
        let lost = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            lost = lost, if !revoked => lost,
            () = tokio::time::sleep_until(next) => false,
        };
        revoked = lost;
        if lost {
            tracing::warn!("this node was declared lost: it says that it is back");
        } else {
            next = Instant::now() + RUNNING_INTERVAL;
        }
        let shared = core.clone();
        let written = core.executor.run(move || {
            if matches!(identity::exists(&shared.identity.folder), Ok(None)) {
                // Files that are open can still be read: to all others what is here looks safe, until this process ends.
                tracing::error!(folder = %shared.identity.folder.display(), "the data folder is gone: this node ends");
                shared.end(Ended::Folder);
                return Ok(());
            }
            shared.refresh_record()?;
            shared.write_running_time()
        });
        match written.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "the node's state cannot be written to disk"),
            Err(error) => tracing::error!(%error, "the node's state cannot be written to disk"),
        }
    }
}

/// When this node has left, tells enough others before it says so to its operator, who then switches it off.
async fn tell_of_leaving(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    let mut changes = core.membership.watch();
    let left = |view: &Arc<View>| view.table.record(&view.me).is_some_and(|record| record.left);
    let has_left = async { changes.wait_for(left).await.is_ok() };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => return,
        has_left = has_left => if !has_left { return },
    }
    let mut told = BTreeSet::new();
    loop {
        let view = core.membership.view();
        let members = view.table.members().filter(|record| record.node() != view.me).count();
        let untold: Vec<NodeId> = view.others_up().filter(|node| !told.contains(node)).collect();
        for node in untold {
            if told.len() >= WITNESSES.min(members) {
                break;
            }
            match exchange::with(&core.membership, &core.swim, &core.endpoint, node, None).await {
                Ok(()) => _ = told.insert(node),
                Err(error) => tracing::debug!(with = %node.short(), %error, "not told that this node has left"),
            }
        }
        if told.len() >= WITNESSES.min(members) {
            core.left.store(true, Ordering::Relaxed);
            tracing::info!(told = told.len(), "others know that this node has left: it may be switched off");
            return;
        }
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(TELL_INTERVAL) => {}
        }
    }
}

/// Shows the page, if there is to be one, until `stopping` is set. Returns where.
async fn serve_page(
    config: &Config,
    page: Arc<NodePage>,
    tasks: &mut JoinSet<()>,
    mut stopping: watch::Receiver<bool>,
) -> Result<Option<SocketAddr>, StartError> {
    let Some(address) = config.http else { return Ok(None) };
    let failed = |source| StartError::Http { address, source };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    tasks.spawn(async move {
        let stopped = async move {
            let _ = stopping.wait_for(|stop| *stop).await;
        };
        if let Err(error) = http::serve(listener, page, stopped).await {
            tracing::error!(%error, "the HTTP page has ended");
        }
    });
    Ok(Some(bound))
}
