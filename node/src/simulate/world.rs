//! The simulated cluster: a discrete-event simulation of nodes that come and go, and of the repair of a sample of
//! stripes.
//!
//! Times are seconds since the start. Nodes, stripes and files are identified by their index in the world's vectors.
//!
//! A node that is *away* (or absent) returns with its shards. One that *dies* does not, but looks the same to repair,
//! which waits for a *grace period* in both cases. An *assessment* plans a stripe's repair, and queues it on the
//! stripe's *leader*, its first reachable holder. Each node runs one repair (*job*) at a time.
//!
//! A node with a *silent loss* has lost its shards but still claims them, until audits expose that. The nodes come and
//! go at random, or follow a *trace*: the recorded *sessions* during which real machines were up.

mod churn;
mod daily;
mod isolated;
mod repairs;
mod silent_loss;
mod stripe_health;

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::sync::Arc;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::placement::ring::{PresentNodes, Ring};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::report::SimulationReport;
use super::{Churn, ClusterModel};
use crate::repair::policy::plan::RepairStep;

const DAY: u64 = 86_400;

/// The default time between two of a node's checks of its stripes, in seconds.
const SURVEY_INTERVAL: u64 = 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// A node goes away, or comes back.
    Toggle(usize),
    /// A node dies.
    Death(usize),
    /// A new node replaces this dead one.
    Replace(usize),
    /// A node silently loses its shards.
    SilentLoss(usize),
    /// Audits expose that loss.
    LossDetected(usize),
    /// A stripe is assessed.
    Assess(usize),
    /// A node finishes its job.
    Done(usize),
    /// A day has passed.
    Day,
}

/// A repair in progress.
#[derive(Clone)]
struct RunningRepair {
    stripe: usize,
    steps: Vec<RepairStep>,
    until: u64,
}

#[derive(Clone)]
struct SimNode {
    id: NodeId,
    /// The bytes that it offers; `None` if it never fills.
    capacity: Option<u64>,
    is_up: bool,
    /// When it last came up or went away.
    state_since: u64,
    /// Until when its peers remember its last long absence. Meanwhile they keep their extra copies of its shards.
    unsteady_until: u64,
    /// When it joins the ring.
    joined_at: u64,
    /// When it died.
    died_at: Option<u64>,
    /// When it silently lost its shards.
    silently_lost_at: Option<u64>,
    /// The stripes of which it holds a shard.
    held_stripes: Vec<usize>,
    job: Option<RunningRepair>,
    /// Its pending repairs, each as the number of reachable shards and the stripe, so that the weakest comes first.
    queue: BTreeSet<(usize, usize)>,
    /// The number of its finished sessions in the trace.
    finished_session_count: usize,
}

/// One copy of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Shard {
    node: usize,
    index: usize,
    /// When it is deleted, if it is in the trash.
    trash_expires_at: Option<u64>,
}

#[derive(Clone)]
struct Stripe {
    id: StripeId,
    shards: Vec<Shard>,
    /// Shards that no node has any more, not even one that is away.
    lost_shards: usize,
    /// Since when it has needed repair.
    lacking_since: Option<u64>,
    /// Since when it has been unreadable.
    unreadable_since: Option<u64>,
    /// The time of its next assessment.
    next_assessment: Option<u64>,
    /// Whether a node has queued or begun its repair.
    is_repair_queued: bool,
    /// Whether more than m of its shards are lost for good.
    is_lost: bool,
}

#[derive(Clone, Default)]
struct File {
    /// The number of its unreadable stripes.
    unreadable_stripe_count: usize,
    /// Since when it has had any.
    unreadable_since: u64,
    is_lost: bool,
}

#[derive(Clone)]
pub(super) struct World<'a> {
    model: &'a ClusterModel,
    rng: Xoshiro256PlusPlus,
    now: u64,
    end: u64,
    /// The future events by time. The second number keeps simultaneous events in the order of their creation.
    events: BinaryHeap<Reverse<(u64, u64, Event)>>,
    sequence: u64,
    nodes: Vec<SimNode>,
    ring: Arc<Ring>,
    /// The ring's nodes that are up.
    up_nodes_on_ring: PresentNodes,
    /// The nodes on the ring, in order.
    ring_members: Vec<usize>,
    /// When the ring was last rebuilt.
    ring_built_at: u64,
    stripes: Vec<Stripe>,
    files: Vec<File>,
    /// How many real stripes each stripe of the sample stands for.
    real_stripes_per_sample: f64,
    /// The number of nodes with a job.
    busy_nodes: usize,
    /// The results so far. Its fields are plain sums until `finish` turns them into averages.
    report: SimulationReport,
    /// Bytes moved since the day began.
    bytes_moved_today: f64,
    /// The number of nodes on the ring, summed over all days.
    member_days: u64,
    /// The same for those of them that were up.
    up_days: u64,
    /// The stripes that permanently lost their first shard in the last event. `rare` starts its estimates from those.
    first_losses: Vec<usize>,
}

impl<'a> World<'a> {
    /// Creates the initial nodes, with nothing stored.
    pub(super) fn new(model: &'a ClusterModel) -> Self {
        let mut world = Self {
            model,
            rng: Xoshiro256PlusPlus::seed_from_u64(model.seed),
            now: 0,
            end: model.time.as_secs(),
            events: BinaryHeap::new(),
            sequence: 0,
            nodes: Vec::new(),
            ring: Arc::default(),
            up_nodes_on_ring: PresentNodes::default(),
            ring_members: Vec::new(),
            ring_built_at: 0,
            stripes: Vec::new(),
            files: Vec::new(),
            real_stripes_per_sample: 0.0,
            busy_nodes: 0,
            report: SimulationReport::default(),
            bytes_moved_today: 0.0,
            member_days: 0,
            up_days: 0,
            first_losses: Vec::new(),
        };
        let count = match &model.churn {
            Churn::Random { .. } => model.nodes,
            Churn::Trace(trace) => trace.nodes(),
        };
        for node_index in 0..count {
            world.join(model.disks.get(node_index).copied());
        }
        world.renew_ring();
        world
    }

    /// Returns the number of nodes on the ring.
    pub(super) fn member_count(&self) -> usize {
        self.ring_members.len()
    }

    /// Runs the whole simulation.
    pub(super) fn run(mut self) -> SimulationReport {
        self.begin();
        while self.step() {}
        self.now = self.end;
        self.finish()
    }

    /// Stores the sample. Call it before the first step.
    pub(super) fn begin(&mut self) {
        self.place_sample();
        self.schedule(DAY, Event::Day);
    }

    /// Processes the next event. Returns false when the time is up.
    pub(super) fn step(&mut self) -> bool {
        let Some(Reverse((time, _, event))) = self.events.pop() else { return false };
        self.now = time;
        self.first_losses.clear();
        match event {
            Event::Toggle(node) => self.toggle(node),
            Event::Death(node) => {
                let is_known_to_peers = false;
                self.kill(node, is_known_to_peers);
            }
            Event::Replace(dead_node) => self.join(self.nodes[dead_node].capacity),
            Event::SilentLoss(node) => self.lose_silently(node),
            Event::LossDetected(node) => self.detect_loss(node),
            Event::Assess(stripe) => self.assess(stripe),
            Event::Done(node) => self.finish_job(node),
            Event::Day => self.end_day(),
        }
        true
    }

    fn schedule(&mut self, time: u64, event: Event) {
        if time <= self.end {
            self.sequence += 1;
            self.events.push(Reverse((time, self.sequence, event)));
        }
    }

    /// Draws an exponentially distributed time with this mean.
    fn draw_time(&mut self, average: f64) -> u64 {
        (average * -self.rng.random_range(f64::MIN_POSITIVE..1.0).ln()).max(1.0) as u64
    }

    /// Returns whether a node has space for a shard of one more stripe of the sample.
    fn has_space(&self, node_index: usize) -> bool {
        let node = &self.nodes[node_index];
        node.capacity
            .is_none_or(|capacity| (node.held_stripes.len() + 1) as f64 * self.shard_bytes() <= capacity as f64)
    }

    /// Puts each stripe of the sample on the first nodes of its preference list that are up and have space, as a client
    /// does.
    fn place_sample(&mut self) {
        let model = self.model;
        let scheme = self.model.scheme;
        let count = model.files * model.stripes_per_file;
        self.files.resize_with(model.files, File::default);
        let sample_bytes = (count * scheme.n()) as f64 * model.shard_len() as f64;
        self.real_stripes_per_sample = model.stored as f64 * self.member_count() as f64 / sample_bytes;
        for stripe_index in 0..count {
            let id = StripeId(self.rng.random());
            let preference_list = self.ring.stripe_preference_list(&id, scheme);
            let away = preference_list.iter().filter(|node| !self.nodes[node_index_of(node)].is_up);
            let candidates = preference_list.among(&self.up_nodes_on_ring).iter().chain(away);
            let with_space = candidates.map(|node| node_index_of(&node)).filter(|node| self.has_space(*node));
            // Full nodes come last. A sampled stripe stands for many real ones, so it may not fit on nearly full disks
            // although they would. It still starts with all its shards.
            let full = preference_list.iter().map(|node| node_index_of(&node)).filter(|node| !self.has_space(*node));
            let nodes = with_space.chain(full).take(scheme.n());
            let shards: Vec<Shard> =
                nodes.zip(0..).map(|(node, index)| Shard { node, index, trash_expires_at: None }).collect();
            for shard in &shards {
                self.nodes[shard.node].held_stripes.push(stripe_index);
            }
            self.stripes.push(Stripe {
                id,
                shards,
                lost_shards: 0,
                lacking_since: None,
                unreadable_since: None,
                next_assessment: None,
                is_repair_queued: false,
                is_lost: false,
            });
            self.update_stripe(stripe_index);
        }
    }

    /// Returns the time, in seconds since the beginning.
    pub(super) fn now(&self) -> u64 {
        self.now
    }

    /// Returns the stripes that permanently lost their first shard in the last event.
    pub(super) fn first_losses(&self) -> &[usize] {
        &self.first_losses
    }

    /// Returns when a node died.
    pub(super) fn died_at(&self, node: usize) -> Option<u64> {
        self.nodes[node].died_at
    }

    /// Adds the time of the stripes and files that are still unreadable, and turns the report's sums into averages.
    pub(super) fn finish(mut self) -> SimulationReport {
        for stripe in self.stripes.iter().filter(|stripe| !stripe.is_lost) {
            self.report.stripe_seconds += self.end as f64;
            self.report.stripe_unreadable += stripe.unreadable_since.map_or(0.0, |since| (self.end - since) as f64);
        }
        let unreadable = self.files.iter().filter(|file| file.unreadable_stripe_count > 0);
        self.report.file_unreadable += unreadable.map(|file| (self.end - file.unreadable_since) as f64).sum::<f64>();

        let per_node_day = 1.0 / self.member_days.max(1) as f64;
        // The number of shard copies of each stripe that has survived.
        let copy_counts: Vec<usize> =
            self.stripes.iter().filter(|stripe| !stripe.is_lost).map(|stripe| stripe.shards.len()).collect();
        SimulationReport {
            stripes: self.stripes.len() as u64,
            files: self.files.len() as u64,
            stripe_unreadable: self.report.stripe_unreadable / self.report.stripe_seconds.max(1.0),
            file_unreadable: self.report.file_unreadable / (self.files.len() as f64 * self.end as f64),
            away: match &self.model.churn {
                // A daily sample would always hit the same hour.
                Churn::Trace(trace) => trace.absent_fraction(),
                Churn::Random { away, .. } if self.member_days == 0 => *away,
                Churn::Random { .. } => 1.0 - self.up_days as f64 / self.member_days as f64,
            },
            copies: copy_counts.iter().sum::<usize>() as f64
                / (copy_counts.len() * self.model.scheme.n()).max(1) as f64,
            repaired: self.report.repaired * per_node_day,
            rebalanced: self.report.rebalanced * per_node_day,
            ..self.report
        }
    }
}

/// Returns a node's number, which is embedded in its id.
fn node_index_of(node: &NodeId) -> usize {
    let [.., a, b, c, d, e, f, g, h] = node.0;
    u64::from_le_bytes([a, b, c, d, e, f, g, h]) as usize
}
