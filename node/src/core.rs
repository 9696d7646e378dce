//! The state that a node's loops, its service and its page share. It starts none of them and names none.

pub(crate) mod activity;
mod blocking;
pub(crate) mod mapping;
pub(crate) mod overview;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use potluck_net::{Endpoint, Rate, Witness};
use potluck_proto::clocks::Stamp;
use potluck_proto::id::{NodeId, StripeId, VaultId};
use potluck_proto::wire::RebuildingReply;
use potluck_sys::durable;
use potluck_sys::executor::Executor;
use prost::Message;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::activity::Activity;
use self::mapping::Mapping;
use self::overview::Latest;
use crate::WallClock;
pub use crate::alerts::Alerts;
use crate::config::Config;
use crate::context::stopwatch;
use crate::identity::{Identity, TABLE};
pub use crate::identity::{LISTENING, RUNNING};
use crate::inventory::Inventory;
use crate::membership::Membership;
use crate::membership::gate::MemberGate;
use crate::membership::handle::SwimHandle;
use crate::membership::invites::Invites;
use crate::membership::own_record::OwnRecord;
pub use crate::membership::own_record::Renewal;
pub(crate) use crate::membership::own_record::is_lost;
use crate::membership::own_record::uptime::Attendance;
use crate::metrics::Metrics;
use crate::metrics::label::FoundBy;
use crate::policy::budget::{background_cost, seek_pause};
use crate::policy::census::live_indices;
use crate::policy::counts::Counts;
use crate::policy::failed_audits::FailedAudits;
use crate::policy::progress::Repair;
use crate::policy::refusals::Refusals;
use crate::policy::scores::Scores;
use crate::policy::sharing::Awaited;
use crate::policy::situation::Situation;
use crate::repair::uploads::Uploads;
use crate::rpc::spread::budget::Helping;
use crate::store::Held;
use crate::store::segments::SegmentStore;
use crate::store::segments::table::Table;
pub use crate::throttle::pause::{LONGEST_PAUSE_MS, PAUSE};
use crate::vaults::endings::Endings;
use crate::vaults::heads::Heads;
use crate::vaults::key_bundles::KeyBundles;
use crate::vaults::live_sets::LiveSets;
use crate::vaults::promises::Promises;
use crate::vaults::quota::Quotas;
use crate::vaults::shares::Bookkeeper;

/// The name and version that this program reports to peers.
pub const SOFTWARE: &str = concat!("potluck ", env!("CARGO_PKG_VERSION"));

/// The total running time saved in a data folder, in milliseconds; 0 if the file is missing or damaged.
pub fn running_ms(folder: &Path) -> std::io::Result<u64> {
    let written = durable::read(&folder.join(RUNNING))?;
    Ok(written.and_then(|bytes| bytes[..].try_into().ok()).map_or(0, u64::from_le_bytes))
}

/// The state that the parts of a node share.
///
/// Its public fields are released, and so are the loops that take all of it. A new loop takes only the parts it needs.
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
    /// The vaults' live sets.
    pub live_sets: LiveSets,
    /// The ranks that are kept free for the vaults' next vault policies.
    pub(crate) promises: Promises,
    /// The vaults' acknowledged stripes, and their holders.
    pub(crate) inventory: Inventory,
    /// How far repair has come.
    pub(crate) repair: Repair,
    /// The reserves of vaults that have reached their quota.
    pub quotas: Quotas,
    /// What the members give and take.
    pub(crate) shares: Bookkeeper,
    /// Ended vaults, and how much longer they are kept.
    pub endings: Endings,
    /// Invites made here.
    pub invites: Invites,
    /// The sealed keys that wait for new devices.
    pub key_bundles: KeyBundles,
    /// What this node did and saw lately.
    pub(crate) activity: Activity,
    /// How much of the time it runs.
    pub(crate) attendance: Attendance,
    /// It may publish its address although its owner was never asked.
    pub(crate) dht_follows_founder: bool,
    /// The stripes that it spreads for devices.
    pub(crate) helping: Helping,
    /// All metrics.
    pub metrics: Metrics,
    /// Stripes that need a look out of turn.
    pub alerts: Alerts,
    pub(crate) awaited: Awaited,
    pub(crate) uploads: Uploads,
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
    witnesses: Mutex<(Vec<Witness>, Option<Instant>)>,
    pub(crate) overview: Latest,
    surveyed: Mutex<Option<Surveyed>>,
    record: OwnRecord,
    /// Why this process must exit.
    pub(crate) ended: watch::Sender<Option<Ended>>,
    /// The folder whose loss has ended it.
    pub missing_folder: std::sync::OnceLock<std::path::PathBuf>,
    started: stopwatch::Stopwatch,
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
    pub dht_follows_founder: bool,
}

impl Core {
    /// Reads the rest of the node's state from its data folder.
    pub(crate) fn open(config: Config, opened: Opened) -> std::io::Result<Self> {
        let Opened {
            identity,
            membership,
            swim,
            endpoint,
            executor,
            store,
            heads,
            clock,
            http,
            mut seeds,
            dht_follows_founder,
        } = opened;
        let folder = config.data.clone();
        heads.load_history(&folder);
        // Use the trash's times only if the running time is lost: older records may hold a time in the future.
        let written = Some(running_ms(&folder)?).filter(|ms| *ms > 0);
        let ran_before_ms = written.unwrap_or_else(|| store.with_table(Table::last_trashed));
        Ok(Self {
            record: OwnRecord::open(&folder, &membership.view())?,
            activity: Activity::open(&folder),
            attendance: Attendance::open(&folder)?,
            dht_follows_founder,
            helping: Helping::new(config.helper_budget),
            // A simulation gives each run of a node the same seed.
            inventory: Inventory::open(&folder, seeds.next_u64() ^ clock()),
            repair: Repair::default(),
            promises: Promises::open(&folder)?,
            quotas: Quotas::open(&folder)?,
            shares: Bookkeeper::open(&folder)?,
            endings: Endings::open(&folder)?,
            invites: Invites::open(&folder)?,
            key_bundles: KeyBundles::open(&folder)?,
            identity,
            budget: Rate::new(config.background_budget),
            mapping: Mapping::new(&config, endpoint.local_address()),
            config,
            membership,
            swim,
            endpoint,
            witnesses: Mutex::default(),
            executor,
            live_sets: LiveSets::open(store.clone()),
            store,
            heads,
            metrics: Metrics::new().map_err(std::io::Error::other)?,
            alerts: Alerts::default(),
            awaited: Awaited::default(),
            uploads: Uploads::default(),
            scores: Scores::read(&folder)?,
            failed_audits: FailedAudits::default(),
            refusals: Refusals::default(),
            space_wanted: Notify::new(),
            clock,
            http,
            overview: Latest::default(),
            surveyed: Mutex::default(),
            ended: watch::Sender::new(None),
            missing_folder: std::sync::OnceLock::new(),
            started: stopwatch::Stopwatch::start(),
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
        let running_ms = self.running_ms();
        durable::replace(&self.identity.folder.join(RUNNING), &running_ms.to_le_bytes())?;
        self.attendance.sample((self.clock)(), running_ms)
    }

    /// A new, independent random generator.
    pub fn rng(&self) -> StdRng {
        StdRng::seed_from_u64(self.seeds.lock().unwrap_or_else(PoisonError::into_inner).next_u64())
    }

    /// What repair's decisions depend on, as of now.
    pub(crate) fn situation(&self) -> Situation<'_> {
        let Self { scores, refusals, config, .. } = self;
        let view = self.membership.view();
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

    /// The local shards of a stripe. They count as complete if the inventory lists the stripe.
    pub(crate) fn held(&self, stripe: &StripeId) -> Vec<Held> {
        let mut held = self.store.held(stripe);
        held.iter_mut().for_each(|held| held.complete = held.complete || self.inventory.lists(held.vault, stripe));
        held
    }

    /// Tells a `node` that `takes` so long whether to rebuild a shard for this one.
    pub(crate) fn assign_rebuild(&self, shard: (StripeId, usize), node: NodeId, takes: Duration) -> RebuildingReply {
        let is_held = live_indices(&self.store.held(&shard.0)).any(|held| held == shard.1);
        // The caller may know that the held shard is damaged.
        RebuildingReply { is_held, is_awaited: !self.awaited.assign(shard, node, takes, Instant::now()) }
    }

    /// The bytes of a vault's shards here that count in its share or quota.
    pub(crate) fn charged(&self, vault: &VaultId) -> u64 {
        let uncharged = self.shares.uncharged.lock().of(vault);
        self.store.owned(vault).saturating_sub(uncharged)
    }

    /// Time since this start.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Says that a simulation's clock is about to jump by a sleep, as `Instant` does on Windows.
    #[cfg(feature = "testing")]
    pub fn sleep_through(&self, time: Duration) {
        *self.started.slept.lock() += time;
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
        self.charge(bytes, false).await;
    }

    /// As [`Core::pace`], for a transfer, which also waits out a pause. `urgent` work, for a stripe at risk or a
    /// leaving node, yields less to clients.
    pub(crate) async fn pace_for(&self, bytes: usize, urgent: bool) {
        self.resumed().await;
        self.charge(bytes, urgent).await;
    }

    /// How long background work should pause after so many seeks. It is zero unless clients are being served.
    pub(crate) fn seek_pause(&self, seeks: u64) -> Duration {
        seek_pause(seeks, self.since_client())
    }

    /// Waits for that pause, or until no client is served any more.
    pub(crate) async fn yield_disk(&self, seeks: u64) {
        let over = Instant::now() + self.seek_pause(seeks);
        while Instant::now() < over && !self.seek_pause(1).is_zero() {
            tokio::time::sleep(self.seek_pause(1)).await;
        }
    }

    async fn charge(&self, bytes: usize, urgent: bool) {
        let cost = background_cost(bytes, self.since_client(), urgent);
        tokio::time::sleep_until(self.budget.turn(cost, Instant::now())).await;
    }

    /// The node's total running time in milliseconds. The trash expires by this clock.
    #[must_use]
    pub fn running_ms(&self) -> u64 {
        self.ran_before_ms + self.uptime().as_millis() as u64
    }

    /// This moment, for spans that no wrong clock may cut short.
    pub(crate) fn stamp(&self) -> Stamp {
        Stamp { wall_ms: self.membership.clocks.confirmed_ms(self.membership.now()), running_ms: self.running_ms() }
    }

    /// Whether nobody would miss a stripe: its vault is ending, or only the vault's delay keeps it.
    pub(crate) fn is_on_its_way_out(&self, stripe: &StripeId, held: &[Held]) -> bool {
        self.endings.is_ending(held) || self.live_sets.is_waiting(stripe, held)
    }

    /// Bytes of live shards beyond the node's capacity, after its operator has lowered that.
    #[must_use]
    pub fn excess(&self) -> u64 {
        self.store.usage().live.saturating_sub(self.store.capacity())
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

    /// The findings of the members that last tried to reach this node, and their time.
    pub(crate) fn witnesses(&self) -> MutexGuard<'_, (Vec<Witness>, Option<Instant>)> {
        self.witnesses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn surveyed(&self) -> MutexGuard<'_, Option<Surveyed>> {
        self.surveyed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Signals that the node cannot continue.
    pub fn end(&self, why: Ended) {
        self.ended.send_replace(Some(why));
    }

    /// The gate that admits callers.
    pub(crate) fn gate(&self) -> MemberGate {
        MemberGate::new(&self.identity, &self.membership, &self.clock)
    }
}

/// Why a node cannot continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// Its network endpoint has failed.
    Network,
    /// An older process is running with the same key.
    Elsewhere,
    /// Its data folder was deleted, or one of its disks was removed.
    Folder,
}
