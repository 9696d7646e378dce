//! Simulates a cluster under churn. Nodes go down for short or long periods, lose their disks and die, and new ones
//! join, while clients write and read. Some disks are slow. Occasionally a larger failure (a *blow*) is injected: a
//! zone or a third of all nodes fails, packets are lost or pass one way only, a partition flaps, or a disk corrupts a
//! shard.
//!
//! The checks read the disks, not the nodes' reports. A stripe with k shards on running nodes must read back correctly.
//! Once all surviving nodes are back, every stripe must be fully repaired, its damaged shards must be deleted, and the
//! vault must have every acknowledged file.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use potluck_engine::session::Session;
use potluck_net::EndpointLimits;
use potluck_node::config::Settings;
use potluck_node::store::ShardKey;
use potluck_proto::human::Span;
use potluck_proto::id::StripeId;
use potluck_proto::member::MemberStatus;
use potluck_proto::placement::ring::Ring;
use potluck_proto::stripe::Scheme;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep_until, timeout};

use crate::cluster::{SimCluster, quick};
use crate::shards::{StripeClient, whole};
use crate::sim::{NetConfig, Network, PortMapping, seed_of};
use crate::vaults;

/// The parameters of a run. Times are virtual.
#[derive(Debug, Clone)]
pub struct Churn {
    /// Nodes at the beginning.
    pub nodes: usize,
    /// Number of zones.
    pub zones: usize,
    /// How stripes are coded.
    pub scheme: Scheme,
    /// How long the churn lasts.
    pub time: Duration,
    /// The pause between the client's turns.
    pub pause: Duration,
    /// How often nodes leave and die.
    pub rates: FailureRates,
    /// Use default settings and realistic absences, instead of compressing a week into an hour.
    pub real: bool,
    /// Put 60 % of the nodes behind routers. A quarter of those routers use a new port for each destination.
    pub routers: bool,
}

/// Event rates, on a scale where a week passes in an hour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailureRates {
    /// The average time that a node is up.
    pub up: Duration,
    /// Roughly the percentages of departures in which a node loses its disk, and in which it never returns.
    pub deaths: [u32; 2],
    /// The average time between two blows.
    pub failure_interval: Duration,
}

impl FailureRates {
    /// A node is away a fifth of the time, and seldom dies.
    pub const USUAL: FailureRates =
        FailureRates { up: Duration::from_secs(800), deaths: [2, 1], failure_interval: Duration::from_secs(400) };

    /// Rough enough that every kind of event happens within a quarter of an hour.
    pub const STORMY: FailureRates =
        FailureRates { up: Duration::from_secs(700), deaths: [8, 8], failure_interval: Duration::from_secs(20) };
}

/// The results of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChurnReport {
    /// Stripes that were put, and acknowledged.
    pub puts: u64,
    /// Puts that were refused: too few nodes were up.
    pub refused: u64,
    /// Reads that returned the right bytes.
    pub reads: u64,
    /// Reads that failed because fewer than k shards were on running nodes.
    pub unreadable: u64,
    /// Times that a node went away.
    pub absences: u64,
    /// Nodes that lost their disk or never came back.
    pub deaths: u64,
    /// Nodes that joined meanwhile.
    pub joined: u64,
    /// Files that the vault acknowledged.
    pub files: u64,
    /// Files that it refused, for lack of nodes or of a head quorum.
    pub files_refused: u64,
    /// Reads of those files that returned the right bytes.
    pub files_read: u64,
    /// Shards rebuilt. `lost + asleep` of them were unavoidable; others belong to stripes that were too degraded to
    /// wait.
    pub rebuilt: u64,
    /// Shards on disks that are gone.
    pub lost: u64,
    /// Shards on nodes that were away for longer than repair waits.
    pub asleep: u64,
    /// Shards that were moved to their home nodes.
    pub moved: u64,
    /// Shards that had to move, because their home node was down during the put or the ring changed.
    pub misplaced: u64,
    /// Blows injected. The first [`FAILURE_KINDS`] are all of different kinds.
    pub failures: u64,
    /// The share of node-hours spent away, in thousandths.
    pub away: u64,
    /// Seconds from the return of all nodes until every stripe was whole.
    pub healing: u64,
    /// Packets on the network.
    pub packets: u64,
}

/// Temporary absences: kind, weight, and average length.
const ABSENCES: [(AbsenceKind, u32, Duration); 3] = [
    (AbsenceKind::Brief, 60, Duration::from_secs(30)),
    (AbsenceKind::Night, 30, Duration::from_secs(400)),
    (AbsenceKind::Long, 7, Duration::from_secs(2000)),
];

/// How long repair waits for an absent node.
const REPAIR_DELAY: Duration = Duration::from_secs(300);

/// Average time until a node returns with a new disk, and until the operator declares a dead node lost.
const DISK_REPLACEMENT_TIME: Duration = Duration::from_secs(60);
const DECLARE_LOST_TIME: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AbsenceKind {
    Brief,
    Night,
    Long,
    WithoutDisk,
    ForEver,
}

/// The number of kinds of blows.
pub const FAILURE_KINDS: u64 = 6;

/// How long a blow lasts.
const FAILURE_DURATION: Duration = Duration::from_secs(60);

/// The range of latencies between two nodes in milliseconds, from neighbouring to intercontinental.
const LATENCIES: Range<u64> = 5..150;

/// Packet loss during a blow.
const FAILURE_PACKET_LOSS: f64 = 0.05;

/// A slow disk's delay in milliseconds. One restart in eight gets a slow disk.
const SLOW: Range<u64> = 50..500;

/// On average, the client also uses the vault once in this many turns.
const VAULT_TURNS: u32 = 4;

/// How long a read that must succeed may be retried. Membership changes spread within seconds.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Time allowed for every stripe to become whole once all nodes are back.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

/// Time allowed after that for deleting damaged shards. A node visits them at least every ten minutes.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(1800);

/// The factor from compressed to realistic times.
const REAL_TIME_FACTOR: u32 = 168;

/// Default settings, or ones that compress a week into an hour.
fn settings(real: bool) -> Settings {
    let Settings { capacity, http, .. } = quick();
    if real {
        return Settings { capacity, http, ..Settings::default() };
    }
    Settings {
        repair_lazy_after: Some(Span(REPAIR_DELAY)),
        lost_after: Some(Span(Duration::from_secs(1000))),
        survey_interval: Some(Span(Duration::from_secs(180))),
        trash_time: Some(Span(Duration::from_secs(7200))),
        ..quick()
    }
}

/// Limits with rare keep-alives and no MTU discovery, which would otherwise dominate the cost of a run.
fn quiet() -> EndpointLimits {
    let keep_alive = Duration::from_secs(50);
    let idle_timeout = Duration::from_secs(150);
    EndpointLimits { keep_alive, idle_timeout, largest_packet: 1200, ..EndpointLimits::node() }
}

struct ChurnRun {
    seed: u64,
    churn: Churn,
    cluster: SimCluster,
    writer: StripeClient,
    rng: StdRng,
    /// When each node next leaves or returns, or, if it is dead, is declared lost.
    next: BTreeMap<usize, Instant>,
    gone: BTreeSet<usize>,
    /// When the next blow strikes, or when the current one ends.
    blow: Instant,
    blown: bool,
    blows_left: Vec<u64>,
    /// When each absent node left.
    since: BTreeMap<usize, Instant>,
    /// The ring as last seen.
    ring: Arc<Ring>,
    /// A flapping partition: its two sides, whether they are apart now, and when the flapping ends.
    flapping: Option<([Vec<IpAddr>; 2], bool, Instant)>,
    vault: Session,
    /// The files that the vault acknowledged.
    files: BTreeMap<String, Vec<u8>>,
    report: ChurnReport,
}

/// Runs the churn and checks the invariants.
///
/// # Errors
/// A stripe returned wrong bytes, was unreadable despite k reachable shards, or never became whole.
pub async fn run(network: Network, seed: u64, churn: Churn) -> anyhow::Result<ChurnReport> {
    let mut cluster = SimCluster::found_within(network, seed, settings(churn.real), quiet()).await?;
    if churn.routers {
        cluster.routers = |number| {
            (number % 5 >= 2).then_some(if number % 4 == 3 { PortMapping::Symmetric } else { PortMapping::Preserved })
        };
    }
    cluster.grow(churn.nodes, churn.zones).await?;
    let mut rng = StdRng::from_seed(seed_of(seed, 77));
    let ips: Vec<IpAddr> = (0..churn.nodes).map(|number| cluster.ip(number)).collect();
    for (number, one) in ips.iter().enumerate() {
        for other in &ips[..number] {
            let latency = Duration::from_millis(rng.random_range(LATENCIES));
            cluster.network.set_path(*one, *other, NetConfig { latency, ..NetConfig::homes() });
        }
    }
    cluster.settled(READ_TIMEOUT * 2).await?;
    let writer = StripeClient::admitted(&mut cluster, seed).await?;
    let vault = vaults::create(&mut cluster, churn.scheme).await?;
    let next = BTreeMap::new();
    let gone = BTreeSet::new();
    let files = BTreeMap::new();
    let since = BTreeMap::new();
    let ring = cluster.node(0).context("the founder is away")?.membership().view().ring.clone();
    let blow = Instant::now() + churn.rates.failure_interval;
    let blown = false;
    let flapping = None;
    let report = ChurnReport::default();
    let mut run = ChurnRun {
        seed,
        churn,
        cluster,
        writer,
        rng,
        next,
        gone,
        blow,
        blown,
        blows_left: Vec::new(),
        since,
        ring,
        flapping,
        vault,
        files,
        report,
    };
    run.churn().await.with_context(|| format!("seed {seed}, after {:?}", run.report))?;
    run.heal().await.with_context(|| format!("seed {seed}, after {:?}", run.report))?;
    Ok(run.report)
}

impl ChurnRun {
    /// Converts a compressed time to this run's scale.
    fn time(&self, hurried: Duration) -> Duration {
        if self.churn.real { REAL_TIME_FACTOR * hurried } else { hurried }
    }

    /// An exponentially distributed time with this average.
    fn random_duration(&mut self, average: Duration) -> Duration {
        self.time(average).mul_f64(-self.rng.random_range(f64::MIN_POSITIVE..1.0).ln())
    }

    async fn churn(&mut self) -> anyhow::Result<()> {
        let began = Instant::now();
        for number in 0..self.cluster.len() {
            let time = self.random_duration(self.churn.rates.up);
            self.next.insert(number, began + time);
        }
        let mut act = began;
        let mut looks = 0;
        let mut away = 0;
        while began.elapsed() < self.churn.time {
            let (number, at) =
                self.next.iter().map(|(number, at)| (*number, *at)).min_by_key(|(_, at)| *at).unwrap_or((0, act));
            if at <= act {
                sleep_until(at).await;
                self.change(number).await?;
                continue;
            }
            sleep_until(act).await;
            if self.blow <= Instant::now() {
                self.step_failure().await;
            }
            let living = self.cluster.len() - self.gone.len();
            (looks, away) = (looks + living, away + living - self.cluster.running().count());
            self.client().await?;
            act = Instant::now() + self.churn.pause;
        }
        self.report.away = (1000 * away / looks.max(1)) as u64;
        Ok(())
    }

    /// Takes a running node down, restarts a stopped one, or replaces a dead one.
    async fn change(&mut self, number: usize) -> anyhow::Result<()> {
        if self.gone.contains(&number) {
            return self.replace(number).await;
        }
        if self.cluster.node(number).is_none() {
            let slow_by = if self.rng.random_ratio(1, 8) { self.rng.random_range(SLOW) } else { 0 };
            self.cluster.slow_down(number, Duration::from_millis(slow_by));
            self.wake(number).await?;
            let time = self.random_duration(self.churn.rates.up);
            self.next.insert(number, Instant::now() + time);
            return Ok(());
        }
        let [disks, ends] = self.churn.rates.deaths;
        let deaths =
            [(AbsenceKind::WithoutDisk, disks, DISK_REPLACEMENT_TIME), (AbsenceKind::ForEver, ends, DECLARE_LOST_TIME)];
        let absences = deaths.into_iter().chain(ABSENCES);
        let mut roll = self.rng.random_range(0..absences.clone().map(|(_, often, _)| often).sum());
        let mut how = (AbsenceKind::Brief, ABSENCES[0].2);
        for (away, often, time) in absences {
            if roll < often {
                how = (away, time);
                break;
            }
            roll -= often;
        }
        // Only the founder can invite.
        if number == 0 && matches!(how.0, AbsenceKind::WithoutDisk | AbsenceKind::ForEver) {
            how = (AbsenceKind::Brief, ABSENCES[0].2);
        }
        self.report.absences += 1;
        self.count(number);
        self.since.insert(number, Instant::now());
        match how.0 {
            AbsenceKind::WithoutDisk | AbsenceKind::ForEver => {
                self.report.deaths += 1;
                self.report.lost += self.cluster.store(number).usage().shards;
                self.cluster.destroy(number).await;
            }
            _ if self.rng.random_bool(0.5) => self.cluster.stop(number).await,
            _ => self.cluster.kill(number).await,
        }
        if how.0 == AbsenceKind::ForEver {
            self.gone.insert(number);
        }
        let time = self.random_duration(how.1);
        self.next.insert(number, Instant::now() + time);
        Ok(())
    }

    /// Restarts a stopped node.
    async fn wake(&mut self, number: usize) -> anyhow::Result<()> {
        let waits = self.time(REPAIR_DELAY);
        if self.since.remove(&number).is_some_and(|since| since.elapsed() > waits) {
            self.report.asleep += self.cluster.store(number).usage().shards;
        }
        self.cluster.start(number).await
    }

    /// Counts the shards that must move because the ring changed.
    fn follow_ring(&mut self) {
        let Some(node) = self.cluster.running().next() else { return };
        let ring = node.membership().view().ring.clone();
        let old = std::mem::replace(&mut self.ring, ring);
        let scheme = self.churn.scheme;
        if !Arc::ptr_eq(&old, &self.ring) {
            let homes = |ring: &Ring, stripe| ring.stripe_preference_list(stripe, scheme).take(scheme.n());
            for stripe in self.writer.put.keys() {
                let before = homes(&old, stripe);
                let new = homes(&self.ring, stripe).into_iter().filter(|home| !before.contains(home));
                self.report.misplaced += new.count() as u64;
            }
        }
    }

    /// Counts the shards of a new stripe that must move because their home was away.
    fn note_put(&mut self, stripe: &StripeId) {
        let homes = self.ring.stripe_preference_list(stripe, self.churn.scheme).take(self.churn.scheme.n());
        let holds = |number: &usize| {
            homes.contains(&self.cluster.id(*number)) && !self.cluster.store(*number).shards_of(stripe).is_empty()
        };
        let at_home = (0..self.cluster.len()).filter(|number| self.cluster.node(*number).is_some()).filter(holds);
        self.report.misplaced += (homes.len() - at_home.count()) as u64;
    }

    /// Collects a node's counters before it stops.
    fn count(&mut self, number: usize) {
        if let Some(node) = self.cluster.node(number) {
            self.report.rebuilt += node.metrics().repaired_shards.get();
            self.report.moved += node.metrics().rebalanced_shards.get();
        }
    }

    /// Starts, continues or ends a blow.
    async fn step_failure(&mut self) {
        if let Some((sides, apart, until)) = &mut self.flapping
            && Instant::now() < *until
        {
            *apart = !*apart;
            if *apart {
                self.cluster.network.partition(&sides[0], &sides[1]);
            } else {
                self.cluster.network.heal();
            }
            return;
        }
        self.flapping = None;
        if std::mem::take(&mut self.blown) {
            self.cluster.network.heal();
            self.cluster.network.set_loss(NetConfig::homes().loss);
            self.blow = Instant::now() + self.random_duration(self.churn.rates.failure_interval);
            return;
        }
        (self.blown, self.blow) = (true, Instant::now() + self.time(FAILURE_DURATION));
        self.report.failures += 1;
        let running: Vec<usize> = (0..self.cluster.len()).filter(|node| self.cluster.node(*node).is_some()).collect();
        // Every kind strikes once before any repeats.
        if self.blows_left.is_empty() {
            self.blows_left = (0..FAILURE_KINDS).collect();
        }
        let kind = self.blows_left.swap_remove(self.rng.random_range(0..self.blows_left.len()));
        match kind {
            0 => {
                let zone = self.rng.random_range(0..self.churn.zones);
                self.kill_nodes(running.into_iter().filter(|node| node % self.churn.zones == zone).collect()).await;
            }
            1 => {
                let fall = running.into_iter().filter(|_| self.rng.random_ratio(1, 3)).collect();
                self.kill_nodes(fall).await;
            }
            2 => self.cluster.network.set_loss(FAILURE_PACKET_LOSS),
            3 => {
                let deaf = self.cluster.ip(running[self.rng.random_range(0..running.len())]);
                let ips: Vec<_> = running.iter().map(|node| self.cluster.ip(*node)).collect();
                let silent: Vec<_> = ips.into_iter().filter(|ip| *ip != deaf && self.rng.random()).collect();
                self.cluster.network.partition_one_way(&silent, &[deaf]);
            }
            4 => {
                let ips = running.iter().map(|node| self.cluster.ip(*node));
                let (one, other) = ips.partition(|_| self.rng.random_ratio(1, 4));
                // The partition toggles on each turn of the client.
                self.flapping = Some(([one, other], false, std::mem::replace(&mut self.blow, Instant::now())));
            }
            _ => self.corrupt_shard(&running),
        }
    }

    /// Kills these nodes until the blow is over.
    async fn kill_nodes(&mut self, nodes: Vec<usize>) {
        for node in nodes {
            self.count(node);
            self.since.insert(node, Instant::now());
            self.cluster.kill(node).await;
            self.next.insert(node, self.blow);
        }
    }

    /// Corrupts one shard of a stripe that has more than k + 1 reachable shards.
    fn corrupt_shard(&mut self, running: &[usize]) {
        let stripes: Vec<StripeId> = self.writer.put.keys().copied().collect();
        let held =
            |node: usize, stripe: &StripeId| self.cluster.store(node).shards_of(stripe).first().map(|held| held.index);
        let spare = |stripe: &&StripeId| self.reachable(stripe) > self.churn.scheme.k() + 1;
        let shards = stripes.iter().filter(spare).flat_map(|stripe| {
            running
                .iter()
                .filter_map(move |node| Some((*node, ShardKey { stripe: *stripe, index: held(*node, stripe)? })))
        });
        let shards: Vec<(usize, ShardKey)> = shards.collect();
        if !shards.is_empty() {
            let (node, key) = shards[self.rng.random_range(0..shards.len())];
            self.cluster.damage_one_byte(node, key);
        }
    }

    /// Declares a dead node lost and adds a new one.
    async fn replace(&mut self, gone: usize) -> anyhow::Result<()> {
        self.next.remove(&gone);
        if self.cluster.node(0).is_none() {
            self.cluster.start(0).await?;
        }
        // A node cannot be declared lost while it seems up.
        let id = self.cluster.id(gone);
        let is_down = |cluster: &SimCluster| cluster.node(0).is_some_and(|node| !node.membership().view().is_up(&id));
        self.cluster.until("the founder notices the absence", READ_TIMEOUT, is_down).await?;
        // The others may already have voted it lost.
        let founder = self.cluster.node(0).context("the founder is away")?;
        if founder.membership().view().table.status(&id) != Some(MemberStatus::Lost) {
            self.cluster.declare_lost(gone).await?;
        }
        let number = self.cluster.len();
        self.cluster.grow(number + 1, self.churn.zones).await?;
        self.report.joined += 1;
        let time = self.random_duration(self.churn.rates.up);
        self.next.insert(number, Instant::now() + time);
        Ok(())
    }

    /// Runs one turn of the client: it puts a stripe, reads a random one, and sometimes uses the vault.
    async fn client(&mut self) -> anyhow::Result<()> {
        let len = self.rng.random_range(1..100_000);
        self.follow_ring();
        match self.writer.put(self.churn.scheme, len).await {
            Ok((stripe, _)) => {
                self.report.puts += 1;
                self.note_put(&stripe);
            }
            Err(error) => {
                tracing::info!(%error, "a put was refused");
                self.report.refused += 1;
            }
        }
        let stripes: Vec<StripeId> = self.writer.put.keys().copied().collect();
        if !stripes.is_empty() {
            let stripe = stripes[self.rng.random_range(0..stripes.len())];
            self.read(&stripe).await?;
        }
        if self.rng.random_ratio(1, VAULT_TURNS) {
            self.store().await;
            self.look_up().await?;
        }
        Ok(())
    }

    /// Stores a file in the vault. A refused commit may still take effect, now or with the next one.
    async fn store(&mut self) {
        let name = format!("file {}", self.report.files + self.report.files_refused);
        let bytes = vaults::noise(self.rng.random(), self.rng.random_range(1..50_000));
        match vaults::try_store(&self.vault, &BTreeMap::from([(&name[..], bytes.clone())])).await {
            Ok(()) => {
                self.report.files += 1;
                self.files.insert(name, bytes);
            }
            Err(error) => {
                tracing::info!(%error, "the vault did not take a file");
                self.report.files_refused += 1;
            }
        }
    }

    /// Checks that an acknowledged file is intact in the newest state, if enough nodes are up to read it.
    async fn look_up(&mut self) -> anyhow::Result<()> {
        let Some((name, bytes)) = self.files.iter().nth(self.rng.random_range(0..self.files.len().max(1))) else {
            return Ok(());
        };
        let read = async {
            let reader = vaults::newest(&self.vault).await?;
            vaults::read(&reader, name).await
        };
        match timeout(2 * READ_TIMEOUT, read).await.context("a read of the vault hangs")? {
            Ok(read) => {
                ensure!(read.as_ref() == Some(bytes), "{name:?} differs or is missing");
                self.report.files_read += 1;
            }
            Err(error) => tracing::info!(%error, "the vault cannot be read"),
        }
        Ok(())
    }

    async fn read(&mut self, stripe: &StripeId) -> anyhow::Result<()> {
        let content = &self.writer.put[stripe];
        let began = Instant::now();
        loop {
            let reachable = self.reachable(stripe);
            let reading = self.writer.cluster.reader().read(*stripe, 0..content.len() as u64);
            match timeout(READ_TIMEOUT, reading).await.context("a read hangs")? {
                Ok(read) => {
                    ensure!(read[..] == content[..], "stripe {} returns wrong bytes", stripe.short());
                    self.report.reads += 1;
                    return Ok(());
                }
                Err(_) if reachable < self.churn.scheme.k() => {
                    self.report.unreadable += 1;
                    return Ok(());
                }
                Err(error) => ensure!(
                    began.elapsed() < READ_TIMEOUT,
                    "stripe {} cannot be read though {reachable} of its shards are there: {error}",
                    stripe.short()
                ),
            }
        }
    }

    /// The number of distinct shards of a stripe on running nodes.
    fn reachable(&self, stripe: &StripeId) -> usize {
        let running = (0..self.cluster.len()).filter(|number| self.cluster.node(*number).is_some());
        let held = running.flat_map(|number| self.cluster.store(number).shards_of(stripe));
        held.map(|held| held.index).collect::<BTreeSet<_>>().len()
    }

    /// Starts all living nodes, waits until every stripe is whole, and verifies all data.
    async fn heal(&mut self) -> anyhow::Result<()> {
        self.cluster.network.heal();
        self.cluster.network.set_loss(NetConfig::homes().loss);
        let asleep = |number: &usize| !self.gone.contains(number) && self.cluster.node(*number).is_none();
        for number in (0..self.cluster.len()).filter(asleep).collect::<Vec<_>>() {
            self.wake(number).await?;
        }
        let stripes = self.writer.put.keys().copied().collect::<Vec<_>>();
        let scheme = self.churn.scheme;
        let lacking = |cluster: &SimCluster| {
            stripes.iter().filter(|stripe| !whole(cluster, stripe, scheme)).copied().collect::<Vec<_>>()
        };
        let began = Instant::now();
        let healed = self
            .cluster
            .until("every stripe is whole", self.time(REPAIR_TIMEOUT), |cluster| lacking(cluster).is_empty())
            .await;
        healed.with_context(|| {
            let lacking = lacking(&self.cluster);
            let first = lacking.first().map(|stripe| (stripe.short().to_string(), self.reachable(stripe)));
            format!(
                "seed {}: {} of {} are not, the first and its shard count: {first:?}",
                self.seed,
                lacking.len(),
                stripes.len()
            )
        })?;
        (self.report.healing, self.report.packets) = (began.elapsed().as_secs(), self.cluster.network.stats().sent);
        let are_released = |cluster: &SimCluster| {
            cluster.running().all(|node| stripes.iter().all(|stripe| node.store().impaired_shards(stripe).is_empty()))
        };
        self.cluster.until("no damaged shard is left", CLEANUP_TIMEOUT, are_released).await?;
        (0..self.cluster.len()).for_each(|number| self.count(number));
        self.follow_ring();
        self.writer.cluster.refresh().await?;
        self.writer.read_all().await?;
        self.vault.cluster().refresh().await?;
        let files = self.files.iter().map(|(name, bytes)| (&name[..], bytes.clone())).collect();
        vaults::compare(&self.vault, &files).await;
        Ok(())
    }
}
