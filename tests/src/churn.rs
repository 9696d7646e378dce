//! A cluster in which somebody is always away: nodes nap, sleep for nights, stay away for long, lose their disks, and die; new
//! ones join; clients put and read all the while. Now and then a blow hits many at once: a zone or a third of all goes, packets get
//! lost or pass in one direction only, a part of the network comes and goes, a disk spoils what it holds. Some disks are slow.
//!
//! What must hold is judged by what lies on the disks, not by what nodes say: a stripe of which k shards are on nodes that run can
//! be read, and gives what was put; once everyone who lives is back, every stripe becomes whole, and a vault has every file of which a
//! commit was acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use potluck::session::Session;
use potluck_node::config::Settings;
use potluck_node::store::ShardKey;
use potluck_proto::human::Span;
use potluck_proto::id::StripeId;
use potluck_proto::member::Standing;
use potluck_proto::ring::Ring;
use potluck_proto::stripe::Scheme;
use potluck_proto::transport::Limits;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep_until, timeout};

use crate::cluster::{SimCluster, quick};
use crate::shards::{Writer, whole};
use crate::sim::{NetConfig, Network, Ports, seed_of};
use crate::vaults;

/// What a run is like. Times are virtual.
#[derive(Debug, Clone)]
pub struct Churn {
    /// Nodes at the beginning.
    pub nodes: usize,
    /// Zones that they are in.
    pub zones: usize,
    /// How stripes are coded.
    pub scheme: Scheme,
    /// For how long nodes come and go.
    pub time: Duration,
    /// The time between two things that the client does.
    pub pause: Duration,
    /// How often nodes go, and what of them.
    pub weather: Weather,
    /// Whether nodes have the settings and the absences of every day, not those of a week that passes in an hour.
    pub real: bool,
    /// Whether 60 % of the nodes stand behind routers, a quarter of which have another port for each destination.
    pub routers: bool,
}

/// How often something happens. Times are those of a week that passes in an hour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Weather {
    /// The average time that a node is up.
    pub up: Duration,
    /// How often of a hundred who goes has lost his disk, and how often he never comes back.
    pub deaths: [u32; 2],
    /// The average time between two blows.
    pub peace: Duration,
}

impl Weather {
    /// A node is away a fifth of the time, and seldom dies.
    pub const USUAL: Weather =
        Weather { up: Duration::from_secs(800), deaths: [2, 1], peace: Duration::from_secs(400) };

    /// So much that a quarter of an hour has some of everything.
    pub const STORMY: Weather =
        Weather { up: Duration::from_secs(700), deaths: [8, 8], peace: Duration::from_secs(20) };
}

/// What a run came to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Report {
    /// Stripes that were put, and acknowledged.
    pub puts: u64,
    /// Puts that were refused: too few nodes were up.
    pub refused: u64,
    /// Reads that gave what was put.
    pub reads: u64,
    /// Times that a stripe could not be read, as fewer than k of its shards were on nodes that ran.
    pub unreadable: u64,
    /// Times that a node went away.
    pub absences: u64,
    /// Nodes that lost their disk or never came back.
    pub deaths: u64,
    /// Nodes that joined meanwhile.
    pub joined: u64,
    /// Files that a vault has acknowledged, and those that it has refused: no quorum of its head replicas was up, or too few nodes.
    pub files: u64,
    /// See `files`.
    pub files_refused: u64,
    /// Times that one of them was read, and was as it had been put.
    pub files_read: u64,
    /// Shards that nodes have rebuilt, and those that had to be: on disks that are gone, and on nodes that were away for longer than a stripe
    /// waits. Others are rebuilt where a stripe has too few to wait at all.
    pub rebuilt: u64,
    /// See `rebuilt`.
    pub lost: u64,
    /// See `rebuilt`.
    pub asleep: u64,
    /// Shards that nodes have sent home, and those that had to be: put elsewhere as their home was away, or with another home since the ring
    /// has changed.
    pub moved: u64,
    /// See `moved`.
    pub misplaced: u64,
    /// Blows that hit many at once, and disks that spoiled a shard: of the first [`BLOWS`], each is of another kind.
    pub blows: u64,
    /// Part of all node-hours that nodes were away, in thousandths.
    pub away: u64,
    /// Seconds until all was whole, once everyone was back.
    pub healing: u64,
    /// Packets on the network.
    pub packets: u64,
}

/// How a node goes away that lives, how often, and for how long on average.
const ABSENCES: [(Away, u32, Duration); 3] = [
    (Away::Nap, 60, Duration::from_secs(30)),
    (Away::Night, 30, Duration::from_secs(400)),
    (Away::Long, 7, Duration::from_secs(2000)),
];

/// After how long away what a node holds is rebuilt elsewhere.
const LAZY: Duration = Duration::from_secs(300);

/// Until one without its disk is back, and until its operator says of one that is gone that it is.
const DISK: Duration = Duration::from_secs(60);
const SAID: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Away {
    Nap,
    Night,
    Long,
    WithoutDisk,
    ForEver,
}

/// Kinds of blows.
pub const BLOWS: u64 = 6;

/// How long a blow lasts.
const BLOW: Duration = Duration::from_secs(60);

/// How long packets take between two nodes, in milliseconds: neighbours, and the ends of the earth.
const LATENCIES: Range<u64> = 5..150;

/// Part of the packets that get lost on a bad day.
const BAD_DAY: f64 = 0.05;

/// Milliseconds by which a slow disk delays everything; one in eight is, until the node's next start.
const SLOW: Range<u64> = 50..500;

/// One in so many of the client's turns is one of the vault's.
const VAULT_TURNS: u32 = 4;

/// How long a read that must succeed may be tried again: nodes learn of each other's comings and goings in seconds.
const PATIENCE: Duration = Duration::from_secs(60);

/// How long it may take until all is whole once everyone is back.
const HEALING: Duration = Duration::from_secs(2 * 3600);

/// How many times longer everything takes that people and their machines do, where nothing is in a hurry.
const REAL: u32 = 168;

/// Settings of every day, or of a week that passes in an hour.
fn settings(real: bool) -> Settings {
    let Settings { capacity, http, .. } = quick();
    if real {
        return Settings { capacity, http, ..Settings::default() };
    }
    Settings {
        repair_lazy_after: Some(Span(LAZY)),
        lost_after: Some(Span(Duration::from_secs(1000))),
        survey_interval: Some(Span(Duration::from_secs(180))),
        trash_time: Some(Span(Duration::from_secs(7200))),
        ..quick()
    }
}

/// Endpoints that keep quiet where a real second stands for minutes: lines that nobody uses are pinged less often, and nobody looks for
/// larger packets than all ways carry. What they cost would be most of a run.
fn quiet() -> Limits {
    let (keep_alive, idle_timeout) = (Duration::from_secs(50), Duration::from_secs(150));
    Limits { keep_alive, idle_timeout, largest_packet: 1200, ..Limits::node() }
}

struct Run {
    seed: u64,
    churn: Churn,
    cluster: SimCluster,
    writer: Writer,
    rng: StdRng,
    /// When each node changes next, or, of one that is gone for ever, the operator says so.
    next: BTreeMap<usize, Instant>,
    gone: BTreeSet<usize>,
    /// When the next blow falls, or, while one lasts, when it ends.
    blow: Instant,
    blown: bool,
    blows_left: Vec<u64>,
    /// Since when each is away.
    since: BTreeMap<usize, Instant>,
    /// The ring as it was when it was last looked at.
    ring: Arc<Ring>,
    /// While a part of the network comes and goes: its two sides, whether they are apart, and when that ends.
    flapping: Option<([Vec<IpAddr>; 2], bool, Instant)>,
    vault: Session,
    /// What the vault has acknowledged.
    files: BTreeMap<String, Vec<u8>>,
    report: Report,
}

/// Lets nodes come and go, and judges.
///
/// # Errors
/// A stripe gave other bytes, could not be read though k of its shards were there, or did not become whole in the end.
pub async fn run(network: Network, seed: u64, churn: Churn) -> anyhow::Result<Report> {
    let mut cluster = SimCluster::found_within(network, seed, settings(churn.real), quiet()).await?;
    if churn.routers {
        cluster.routers =
            |number| (number % 5 >= 2).then_some(if number % 4 == 3 { Ports::Changed } else { Ports::Kept });
    }
    cluster.grow(churn.nodes, churn.zones).await?;
    let mut rng = StdRng::from_seed(seed_of(seed, 77));
    let ips: Vec<IpAddr> = (0..churn.nodes).map(|number| cluster.ip(number)).collect();
    for (number, one) in ips.iter().enumerate() {
        for other in &ips[..number] {
            let latency = Duration::from_millis(rng.random_range(LATENCIES));
            cluster.network.set_way(*one, *other, NetConfig { latency, ..NetConfig::homes() });
        }
    }
    cluster.settled(PATIENCE * 2).await?;
    let writer = Writer::admitted(&mut cluster, seed).await?;
    let vault = vaults::create(&mut cluster, churn.scheme).await?;
    let (next, gone, files, since) = (BTreeMap::new(), BTreeSet::new(), BTreeMap::new(), BTreeMap::new());
    let ring = cluster.node(0).context("the founder is away")?.core().membership.view().ring.clone();
    let (blow, blown, flapping, report) = (Instant::now() + churn.weather.peace, false, None, Report::default());
    let mut run = Run {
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

impl Run {
    /// What takes so long in a hurry.
    fn time(&self, hurried: Duration) -> Duration {
        if self.churn.real { REAL * hurried } else { hurried }
    }

    /// A random time with this average, as of things that happen at any moment.
    fn about(&mut self, average: Duration) -> Duration {
        self.time(average).mul_f64(-self.rng.random_range(f64::MIN_POSITIVE..1.0).ln())
    }

    async fn churn(&mut self) -> anyhow::Result<()> {
        let began = Instant::now();
        for number in 0..self.cluster.len() {
            let time = self.about(self.churn.weather.up);
            self.next.insert(number, began + time);
        }
        let (mut act, mut looks, mut away) = (began, 0, 0);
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
                self.strike().await;
            }
            let living = self.cluster.len() - self.gone.len();
            (looks, away) = (looks + living, away + living - self.cluster.running().count());
            self.client().await?;
            act = Instant::now() + self.churn.pause;
        }
        self.report.away = (1000 * away / looks.max(1)) as u64;
        Ok(())
    }

    /// A node goes, or comes back.
    async fn change(&mut self, number: usize) -> anyhow::Result<()> {
        if self.gone.contains(&number) {
            return self.replace(number).await;
        }
        if self.cluster.node(number).is_none() {
            let slow_by = if self.rng.random_ratio(1, 8) { self.rng.random_range(SLOW) } else { 0 };
            self.cluster.slow_down(number, Duration::from_millis(slow_by));
            self.wake(number).await?;
            let time = self.about(self.churn.weather.up);
            self.next.insert(number, Instant::now() + time);
            return Ok(());
        }
        let [disks, ends] = self.churn.weather.deaths;
        let deaths = [(Away::WithoutDisk, disks, DISK), (Away::ForEver, ends, SAID)];
        let absences = deaths.into_iter().chain(ABSENCES);
        let mut roll = self.rng.random_range(0..absences.clone().map(|(_, often, _)| often).sum());
        let mut how = (Away::Nap, ABSENCES[0].2);
        for (away, often, time) in absences {
            if roll < often {
                how = (away, time);
                break;
            }
            roll -= often;
        }
        // Only the founder can invite.
        if number == 0 && matches!(how.0, Away::WithoutDisk | Away::ForEver) {
            how = (Away::Nap, ABSENCES[0].2);
        }
        self.report.absences += 1;
        self.count(number);
        self.since.insert(number, Instant::now());
        match how.0 {
            Away::WithoutDisk | Away::ForEver => {
                self.report.deaths += 1;
                self.report.lost += self.cluster.store(number).usage().shards;
                self.cluster.destroy(number).await;
            }
            _ if self.rng.random_bool(0.5) => self.cluster.stop(number).await,
            _ => self.cluster.kill(number).await,
        }
        if how.0 == Away::ForEver {
            self.gone.insert(number);
        }
        let time = self.about(how.1);
        self.next.insert(number, Instant::now() + time);
        Ok(())
    }

    /// A node comes back.
    async fn wake(&mut self, number: usize) -> anyhow::Result<()> {
        let waits = self.time(LAZY);
        if self.since.remove(&number).is_some_and(|since| since.elapsed() > waits) {
            self.report.asleep += self.cluster.store(number).usage().shards;
        }
        self.cluster.start(number).await
    }

    /// Takes note of what has to move as the ring has changed.
    fn follow_ring(&mut self) {
        let Some(node) = self.cluster.running().next() else { return };
        let ring = node.core().membership.view().ring.clone();
        let (old, scheme) = (std::mem::replace(&mut self.ring, ring), self.churn.scheme);
        if !Arc::ptr_eq(&old, &self.ring) {
            let homes = |ring: &Ring, stripe| ring.walk_stripe(stripe, scheme).take(scheme.n());
            for stripe in self.writer.put.keys() {
                let before = homes(&old, stripe);
                let new = homes(&self.ring, stripe).into_iter().filter(|home| !before.contains(home));
                self.report.misplaced += new.count() as u64;
            }
        }
    }

    /// Takes note of what has to move as the home of a new stripe was away.
    fn note_put(&mut self, stripe: &StripeId) {
        let homes = self.ring.walk_stripe(stripe, self.churn.scheme).take(self.churn.scheme.n());
        let holds = |number: &usize| {
            homes.contains(&self.cluster.id(*number)) && !self.cluster.store(*number).held(stripe).is_empty()
        };
        let at_home = (0..self.cluster.len()).filter(|number| self.cluster.node(*number).is_some()).filter(holds);
        self.report.misplaced += (homes.len() - at_home.count()) as u64;
    }

    /// Takes note of what a node has done before it ends.
    fn count(&mut self, number: usize) {
        if let Some(node) = self.cluster.node(number) {
            self.report.rebuilt += node.core().metrics.repaired_shards.get();
            self.report.moved += node.core().metrics.rebalanced_shards.get();
        }
    }

    /// Something bad happens, or ends.
    async fn strike(&mut self) {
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
            self.blow = Instant::now() + self.about(self.churn.weather.peace);
            return;
        }
        (self.blown, self.blow) = (true, Instant::now() + self.time(BLOW));
        self.report.blows += 1;
        let running: Vec<usize> = (0..self.cluster.len()).filter(|node| self.cluster.node(*node).is_some()).collect();
        // One of each kind falls before any falls again.
        if self.blows_left.is_empty() {
            self.blows_left = (0..BLOWS).collect();
        }
        let kind = self.blows_left.swap_remove(self.rng.random_range(0..self.blows_left.len()));
        match kind {
            0 => {
                let zone = self.rng.random_range(0..self.churn.zones);
                self.fell(running.into_iter().filter(|node| node % self.churn.zones == zone).collect()).await;
            }
            1 => {
                let fall = running.into_iter().filter(|_| self.rng.random_ratio(1, 3)).collect();
                self.fell(fall).await;
            }
            2 => self.cluster.network.set_loss(BAD_DAY),
            3 => {
                let deaf = self.cluster.ip(running[self.rng.random_range(0..running.len())]);
                let ips: Vec<_> = running.iter().map(|node| self.cluster.ip(*node)).collect();
                let silent: Vec<_> = ips.into_iter().filter(|ip| *ip != deaf && self.rng.random()).collect();
                self.cluster.network.partition_one_way(&silent, &[deaf]);
            }
            4 => {
                let ips = running.iter().map(|node| self.cluster.ip(*node));
                let (one, other) = ips.partition(|_| self.rng.random_ratio(1, 4));
                // It changes with each turn of the client.
                self.flapping = Some(([one, other], false, std::mem::replace(&mut self.blow, Instant::now())));
            }
            _ => self.spoil(&running),
        }
    }

    /// These go without a goodbye, and come back when the blow is over.
    async fn fell(&mut self, nodes: Vec<usize>) {
        for node in nodes {
            self.count(node);
            self.since.insert(node, Instant::now());
            self.cluster.kill(node).await;
            self.next.insert(node, self.blow);
        }
    }

    /// A disk changes a byte of a shard of which enough others are there.
    fn spoil(&mut self, running: &[usize]) {
        let stripes: Vec<StripeId> = self.writer.put.keys().copied().collect();
        let held =
            |node: usize, stripe: &StripeId| self.cluster.store(node).held(stripe).first().map(|held| held.index);
        let spare = |stripe: &&StripeId| self.reachable(stripe) > self.churn.scheme.k() + 1;
        let shards = stripes.iter().filter(spare).flat_map(|stripe| {
            running
                .iter()
                .filter_map(move |node| Some((*node, ShardKey { stripe: *stripe, index: held(*node, stripe)? })))
        });
        let shards: Vec<(usize, ShardKey)> = shards.collect();
        if !shards.is_empty() {
            let (node, key) = shards[self.rng.random_range(0..shards.len())];
            self.cluster.damage(node, key);
        }
    }

    /// Somebody new comes for one who is gone for ever, which the operator says.
    async fn replace(&mut self, gone: usize) -> anyhow::Result<()> {
        self.next.remove(&gone);
        if self.cluster.node(0).is_none() {
            self.cluster.start(0).await?;
        }
        // Who has just gone is not lost yet.
        let id = self.cluster.id(gone);
        let is_down =
            |cluster: &SimCluster| cluster.node(0).is_some_and(|node| !node.core().membership.view().is_up(&id));
        self.cluster.until("the founder sees who is gone", PATIENCE, is_down).await?;
        // The others may have found by themselves that he does not come back.
        let founder = self.cluster.node(0).context("the founder is away")?;
        if founder.core().membership.view().table.standing(&id) != Some(Standing::Lost) {
            self.cluster.declare_lost(gone).await?;
        }
        let number = self.cluster.len();
        self.cluster.grow(number + 1, self.churn.zones).await?;
        self.report.joined += 1;
        let time = self.about(self.churn.weather.up);
        self.next.insert(number, Instant::now() + time);
        Ok(())
    }

    /// The client puts something, and reads something.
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

    /// The vault gets a file. Where a commit is refused it may have one all the same, and the next may bring it.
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

    /// A file that the vault has acknowledged is in its newest state, and as it was, if enough nodes are there to tell.
    async fn look_up(&mut self) -> anyhow::Result<()> {
        let Some((name, bytes)) = self.files.iter().nth(self.rng.random_range(0..self.files.len().max(1))) else {
            return Ok(());
        };
        let read = async {
            let reader = vaults::newest(&self.vault).await?;
            vaults::read(&reader, name).await
        };
        match timeout(2 * PATIENCE, read).await.context("a read of the vault hangs")? {
            Ok(read) => {
                ensure!(read.as_ref() == Some(bytes), "{name:?} is not as it was, or not there at all");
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
            let reading = self.writer.cluster.read(*stripe, 0..content.len() as u64);
            match timeout(PATIENCE, reading).await.context("a read hangs")? {
                Ok(read) => {
                    ensure!(read[..] == content[..], "stripe {} gives other bytes", stripe.short());
                    self.report.reads += 1;
                    return Ok(());
                }
                Err(_) if reachable < self.churn.scheme.k() => {
                    self.report.unreadable += 1;
                    return Ok(());
                }
                Err(error) => ensure!(
                    began.elapsed() < PATIENCE,
                    "stripe {} cannot be read though {reachable} of its shards are there: {error}",
                    stripe.short()
                ),
            }
        }
    }

    /// How many different shards of a stripe lie on nodes that run.
    fn reachable(&self, stripe: &StripeId) -> usize {
        let running = (0..self.cluster.len()).filter(|number| self.cluster.node(*number).is_some());
        let held = running.flat_map(|number| self.cluster.store(number).held(stripe));
        held.map(|held| held.index).collect::<BTreeSet<_>>().len()
    }

    /// All who live come back; then everything becomes whole, and is as it was put.
    async fn heal(&mut self) -> anyhow::Result<()> {
        self.cluster.network.heal();
        self.cluster.network.set_loss(NetConfig::homes().loss);
        let asleep = |number: &usize| !self.gone.contains(number) && self.cluster.node(*number).is_none();
        for number in (0..self.cluster.len()).filter(asleep).collect::<Vec<_>>() {
            self.wake(number).await?;
        }
        let (stripes, scheme) = (self.writer.put.keys().copied().collect::<Vec<_>>(), self.churn.scheme);
        let lacking = |cluster: &SimCluster| {
            stripes.iter().filter(|stripe| !whole(cluster, stripe, scheme)).copied().collect::<Vec<_>>()
        };
        let began = Instant::now();
        let healed = self
            .cluster
            .until("every stripe is whole", self.time(HEALING), |cluster| lacking(cluster).is_empty())
            .await;
        healed.with_context(|| {
            let lacking = lacking(&self.cluster);
            let first = lacking.first().map(|stripe| (stripe.short().to_string(), self.reachable(stripe)));
            format!(
                "seed {}: {} of {} are not, the first with so many shards: {first:?}",
                self.seed,
                lacking.len(),
                stripes.len()
            )
        })?;
        (self.report.healing, self.report.packets) = (began.elapsed().as_secs(), self.cluster.network.stats().sent);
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
