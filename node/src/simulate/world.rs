//! The simulated cluster: a discrete-event simulation of nodes that come and go, and of the repair of a sample of
//! stripes.
//!
//! Times are seconds since the start. Nodes, stripes and files are identified by their index in the world's vectors.
//!
//! A node that is *away* (or absent) returns with its shards. One that *dies* does not, but looks the same to repair,
//! which waits for a *grace period* in both cases. An *assessment* plans a stripe's repair, and queues it on the
//! stripe's *leader*, its first reachable holder. Each node runs one repair (*job*) at a time.

mod isolated;
mod silent_loss;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::capacity::planner::NODE_REPLACEMENT_TIME;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::placement::ring::{BYTES_PER_POINT, POINTS_MIN, PresentNodes, Ring, RingEntry};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::report::{DayStats, SimulationReport};
use super::{Churn, ClusterModel, SMALL_CLUSTER};
use crate::membership::scores::HISTORY_LEN;
use crate::repair::policy::grace;
use crate::repair::policy::grace::GraceInputs;
use crate::repair::policy::plan::{
    RepairPlan, RepairStep, StripeCondition, StripeFacts, Surplus, assignment, plan, surplus_by,
};

const DAY: u64 = 86_400;

/// The default time between two of a node's checks of its stripes, in seconds.
const SURVEY_INTERVAL: u64 = 60;

/// Total virtual points: enough for an even ring, and few enough to rebuild it often.
const RING_POINTS: u64 = 1 << 17;

/// The ring is rebuilt when one in `RING_CHANGE_RATIO` of its nodes has changed, or after `RING_DAYS`.
const RING_CHANGE_RATIO: usize = 200;
const RING_DAYS: u64 = 7;

/// A plan considers the first three nodes per shard of the preference list, plus this many. No repair goes further.
const EXTRA_CANDIDATES: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// A node goes away, or comes back.
    Toggle(usize),
    /// A node dies.
    Death(usize),
    /// A new node replaces a dead one.
    Replace,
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
    up: bool,
    /// When it last came up or went away.
    since: u64,
    /// Until when its peers remember a long absence, and keep copies of its shards.
    unsteady_until: u64,
    /// When it joins the ring.
    joined: u64,
    /// When it died.
    died_at: Option<u64>,
    /// When it silently lost its shards.
    silently_lost_at: Option<u64>,
    /// The stripes of which it holds a shard.
    held: Vec<usize>,
    job: Option<RunningRepair>,
    /// Its pending repairs, each as the number of reachable shards and the stripe, so that the weakest comes first.
    queue: BTreeSet<(usize, usize)>,
    /// The number of its finished sessions in the trace.
    sessions: usize,
}

/// One copy of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Shard {
    node: usize,
    index: usize,
    /// When it is deleted, if it is in the trash.
    trash: Option<u64>,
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
    taken: bool,
    /// Whether more than m of its shards are lost for good.
    lost: bool,
}

#[derive(Clone, Default)]
struct File {
    /// The number of its unreadable stripes.
    unreadable: usize,
    /// Since when it has had any.
    since: u64,
    lost: bool,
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
    present: PresentNodes,
    /// The nodes on the ring, in order.
    on_ring: Vec<usize>,
    /// When the ring was last rebuilt.
    ring_made: u64,
    stripes: Vec<Stripe>,
    files: Vec<File>,
    /// Real stripes per stripe of the sample.
    scale: f64,
    /// The number of nodes with a job.
    busy_nodes: usize,
    report: SimulationReport,
    /// Bytes moved since the day began.
    moved: f64,
    /// Summed over all days: nodes on the ring, and those that were up.
    node_days: (u64, u64),
    /// The stripes that permanently lost their first shard in the last event.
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
            present: PresentNodes::default(),
            on_ring: Vec::new(),
            ring_made: 0,
            stripes: Vec::new(),
            files: Vec::new(),
            scale: 0.0,
            busy_nodes: 0,
            report: SimulationReport::default(),
            moved: 0.0,
            node_days: (0, 0),
            first_losses: Vec::new(),
        };
        let count = match &model.churn {
            Churn::Random { .. } => model.nodes,
            Churn::Trace(trace) => trace.nodes(),
        };
        for _ in 0..count {
            world.join();
        }
        world.renew_ring();
        world
    }

    /// Returns the number of nodes on the ring.
    pub(super) fn members(&self) -> usize {
        self.on_ring.len()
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
        self.store();
        self.schedule(DAY, Event::Day);
    }

    /// Processes the next event. Returns false when the time is up.
    pub(super) fn step(&mut self) -> bool {
        let Some(Reverse((time, _, event))) = self.events.pop() else { return false };
        self.now = time;
        self.first_losses.clear();
        match event {
            Event::Toggle(node) => self.toggle(node),
            Event::Death(node) => self.kill(node, false),
            Event::Replace => self.join(),
            Event::SilentLoss(node) => self.lose_silently(node),
            Event::LossDetected(node) => self.detect_loss(node),
            Event::Assess(stripe) => self.assess(stripe),
            Event::Done(node) => self.finish_job(node),
            Event::Day => self.day(),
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

    /// Adds a node, and schedules its first absence and its death.
    fn join(&mut self) {
        let number = self.nodes.len();
        let mut id = *blake3::hash(&[self.model.seed.to_le_bytes(), (number as u64).to_le_bytes()].concat()).as_bytes();
        // Embed the node's number in its id, for `number_of`.
        id[24..].copy_from_slice(&(number as u64).to_le_bytes());
        let mut node = SimNode {
            id: NodeId(id),
            up: true,
            since: self.now,
            unsteady_until: 0,
            joined: self.now,
            died_at: None,
            silently_lost_at: None,
            held: Vec::new(),
            job: None,
            queue: BTreeSet::new(),
            sessions: 0,
        };
        match &self.model.churn {
            Churn::Random { away, lifetime, .. } => {
                let away = *away;
                let lifetime = *lifetime;
                node.up = !self.rng.random_bool(away);
                if let Some(lifetime) = lifetime {
                    self.schedule_death(number, lifetime.as_secs_f64());
                }
            }
            Churn::Trace(trace) => {
                let begin = trace.sessions(number).first().map_or(0, |session| session.0);
                node.joined = trace.joined(number);
                node.up = begin == 0;
                if let Some(gone) = trace.died_at(number) {
                    self.schedule(gone, Event::Death(number));
                }
            }
        }
        self.nodes.push(node);
        self.schedule_toggle(number);
        self.schedule_silent_loss(number);
    }

    /// Schedules a node's death, with a mean of `average` seconds from now.
    fn schedule_death(&mut self, number: usize, average: f64) {
        let gone = self.now + self.draw_time(average);
        self.schedule(gone, Event::Death(number));
    }

    /// Schedules when a node next goes away or comes back.
    fn schedule_toggle(&mut self, number: usize) {
        let up = self.nodes[number].up;
        let sessions = self.nodes[number].sessions;
        let next = match &self.model.churn {
            Churn::Random { away, .. } if *away == 0.0 => return,
            Churn::Random { away, absence, .. } => {
                let absence = absence.as_secs_f64();
                let average = if up { absence * (1.0 - away) / away } else { absence };
                self.now + self.draw_time(average)
            }
            Churn::Trace(trace) => match trace.sessions(number).get(sessions) {
                Some((begin, end)) => *if up { end } else { begin },
                None => return,
            },
        };
        self.schedule(next, Event::Toggle(number));
    }

    /// Makes a node go away if it is up, and come back otherwise.
    fn toggle(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        if node.died_at.is_some() {
            return;
        }
        if !node.up && node.sessions > 0 && self.now - node.since >= self.model.repair_lazy_after.as_secs() {
            node.unsteady_until = self.now + HISTORY_LEN.as_secs();
        }
        node.since = self.now;
        if node.up {
            node.sessions += 1;
            self.go_down(number);
        } else {
            node.up = true;
            self.ring.set_present(&mut self.present, &node.id, true);
        }
        for stripe in self.nodes[number].held.clone() {
            self.update_stripe(stripe);
        }
        self.schedule_toggle(number);
    }

    /// Stops a node's work. Other nodes take over its repairs.
    fn go_down(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        node.up = false;
        self.ring.set_present(&mut self.present, &node.id, false);
        let mut left: Vec<usize> = std::mem::take(&mut node.queue).into_iter().map(|(_, stripe)| stripe).collect();
        let job = node.job.take();
        self.busy_nodes -= usize::from(job.is_some());
        left.extend(job.map(|job| job.stripe));
        for stripe in left {
            self.stripes[stripe].taken = false;
            let wait = grace::takeover_delay(1, Duration::from_secs(SURVEY_INTERVAL));
            self.schedule_assessment(stripe, self.now + wait.as_secs());
        }
    }

    /// Kills a node with its shards. If its death is `known` to the others, repair does not wait for it.
    fn kill(&mut self, number: usize, known: bool) {
        let node = &mut self.nodes[number];
        if node.died_at.is_some() {
            return;
        }
        node.died_at = Some(self.now);
        if known {
            // Backdate its absence, so that the grace period is already over.
            node.since = self.now.saturating_sub(self.model.repair_lazy_after.as_secs());
        } else if node.up {
            node.since = self.now;
        }
        self.report.deaths += 1;
        self.go_down(number);
        for stripe in self.nodes[number].held.clone() {
            self.update_stripe(stripe);
        }
        match self.model.churn {
            Churn::Random { .. } if self.model.nodes <= SMALL_CLUSTER => {
                self.schedule(self.now + NODE_REPLACEMENT_TIME.as_secs(), Event::Replace)
            }
            Churn::Random { .. } => self.join(),
            Churn::Trace(_) => {}
        }
    }

    /// Puts each stripe of the sample on the first nodes of its preference list that are up, as a client does.
    fn store(&mut self) {
        let model = self.model;
        let scheme = self.model.scheme;
        let count = model.files * model.stripes;
        self.files.resize_with(model.files, File::default);
        let in_sample = (count * scheme.n()) as f64 * model.shard_len() as f64;
        self.scale = model.stored as f64 * self.members() as f64 / in_sample;
        for number in 0..count {
            let id = StripeId(self.rng.random());
            let walk = self.ring.stripe_preference_list(&id, scheme);
            let away = walk.iter().filter(|node| !self.nodes[number_of(node)].up);
            let nodes = walk.among(&self.present).iter().chain(away).map(|node| number_of(&node)).take(scheme.n());
            let shards: Vec<Shard> = nodes.zip(0..).map(|(node, index)| Shard { node, index, trash: None }).collect();
            for shard in &shards {
                self.nodes[shard.node].held.push(number);
            }
            self.stripes.push(Stripe {
                id,
                shards,
                lost_shards: 0,
                lacking_since: None,
                unreadable_since: None,
                next_assessment: None,
                taken: false,
                lost: false,
            });
            self.update_stripe(number);
        }
    }

    /// Updates a stripe's statistics after one of its nodes has changed, and schedules its next assessment.
    fn update_stripe(&mut self, number: usize) {
        let scheme = self.model.scheme;
        let now = self.now;
        let grace_period = self.absence_grace(number);
        let stripe = &mut self.stripes[number];
        if stripe.lost {
            return;
        }

        // Bit sets of shard indices, since a scheme has at most 128 shards: `there` are readable, `claimed` also
        // includes the silently lost ones, `asleep` are on absent nodes within their grace period, and `anywhere` still
        // exist. Repair goes by the claims.
        let mut there = 0_u128;
        let mut claimed = 0_u128;
        let mut asleep = 0_u128;
        let mut anywhere = 0_u128;
        // When repair stops waiting for the first absent holder.
        let mut grace_end = None;
        for shard in &stripe.shards {
            let node = &self.nodes[shard.node];
            let live = node.up && shard.trash.is_none();
            let sound = node.silently_lost_at.is_none();
            anywhere |= u128::from(node.died_at.is_none() && sound) << shard.index;
            claimed |= u128::from(live) << shard.index;
            there |= u128::from(live && sound) << shard.index;
            if !node.up && shard.trash.is_none() && now < node.since + grace_period {
                asleep |= 1 << shard.index;
                grace_end = Some(grace_end.unwrap_or(u64::MAX).min(node.since + grace_period));
            }
        }

        let reachable = there.count_ones() as usize;
        let claimed_count = claimed.count_ones() as usize;
        let gone = scheme.n() - anywhere.count_ones() as usize;
        if std::mem::replace(&mut stripe.lost_shards, gone) == 0 && gone > 0 {
            self.first_losses.push(number);
        }
        stripe.lost = stripe.lost_shards > scheme.m();
        let unreadable = reachable < scheme.k();
        let file = &mut self.files[number / self.model.stripes];
        if unreadable && stripe.unreadable_since.is_none() {
            stripe.unreadable_since = Some(now);
            if file.unreadable == 0 {
                file.since = now;
            }
            file.unreadable += 1;
        } else if !unreadable && let Some(since) = stripe.unreadable_since.take() {
            self.report.stripe_unreadable += (now - since) as f64;
            file.unreadable -= 1;
            if file.unreadable == 0 {
                self.report.file_unreadable += (now - file.since) as f64;
            }
        }
        if stripe.lost {
            // Its file stays unreadable to the end.
            let since = stripe.unreadable_since.take().unwrap_or(now);
            self.report.stripe_unreadable += (now - since) as f64;
            self.report.lost_stripes += 1;
            self.report.lost_files += u64::from(!std::mem::replace(&mut file.lost, true));
            self.report.stripe_seconds += now as f64;
            return;
        }

        let asleep = (asleep & !claimed).count_ones() as usize;
        let condition = StripeCondition::of(scheme, claimed_count, claimed_count, asleep, true);
        // With nothing to rebuild or revive, a plan would be empty.
        let only_absent =
            claimed_count + asleep == scheme.n() && stripe.shards.iter().all(|shard| shard.trash.is_none());
        if condition.needs_no_repair() || only_absent {
            stripe.lacking_since = None;
            let grace_end =
                if condition.needs_no_repair() { grace_end } else { Some(now + grace::MAX_RECHECK_INTERVAL.as_secs()) };
            // Assess it when the grace period would end, even if the holder returns before. That is cheaper than
            // rescheduling for each absence.
            if let Some(grace_end) = grace_end {
                self.schedule_assessment(number, grace_end);
            }
        } else {
            let since = *stripe.lacking_since.get_or_insert(now);
            if !unreadable {
                let seen = GraceInputs::new(scheme, condition, claimed_count, asleep);
                let wait = grace::wait(seen, self.model.repair_lazy_after).as_secs();
                self.schedule_assessment(number, (since + wait).max(now + SURVEY_INTERVAL));
            }
        }
    }

    /// Returns the seconds for which repair waits for a stripe's absent holders.
    fn absence_grace(&self, number: usize) -> u64 {
        let kept = |grace_period: Duration| {
            let counts = |node: &SimNode| node.up || self.now < node.since + grace_period.as_secs();
            let shards = self.stripes[number]
                .shards
                .iter()
                .filter(|shard| shard.trash.is_none() && counts(&self.nodes[shard.node]));
            shards.fold(0_u128, |all, shard| all | 1 << shard.index).count_ones() as usize
        };
        grace::absence_grace(self.model.scheme, self.model.repair_lazy_after, kept).as_secs()
    }

    /// Schedules an assessment of a stripe, unless an earlier one is scheduled.
    fn schedule_assessment(&mut self, number: usize, time: u64) {
        let stripe = &mut self.stripes[number];
        if self.model.budget > 0 && !stripe.taken && stripe.next_assessment.is_none_or(|look| look > time) {
            stripe.next_assessment = Some(time);
            self.schedule(time, Event::Assess(number));
        }
    }

    /// Plans a stripe's repair if it is due, and queues it on the leader. Does nothing if the event was superseded.
    fn assess(&mut self, number: usize) {
        let stripe = &mut self.stripes[number];
        if stripe.next_assessment != Some(self.now) {
            return;
        }
        stripe.next_assessment = None;
        self.update_stripe(number);
        let stripe = &self.stripes[number];
        // `update_stripe` has scheduled a later assessment if the grace period is still running.
        let waits = stripe.next_assessment.is_some_and(|look| look > self.now + SURVEY_INTERVAL);
        if stripe.lacking_since.is_none() || stripe.lost || stripe.taken || waits {
            return;
        }
        let plan = self.plan(number);
        let Some(leader) = plan.leaders.first().map(number_of).filter(|_| !plan.steps.is_empty()) else {
            // Nothing can be done until a node comes or goes, so assess the stripe again only much later.
            self.stripes[number].next_assessment = None;
            self.schedule_assessment(number, self.now + grace::MAX_RECHECK_INTERVAL.as_secs());
            return;
        };
        self.stripes[number].taken = true;
        self.nodes[leader].queue.insert((plan.reachable, number));
        self.start_next_job(leader, Some((number, plan.steps)));
    }

    /// Starts an idle node's next job. `planned` holds a stripe's steps if they were just computed.
    fn start_next_job(&mut self, leader: usize, mut planned: Option<(usize, Vec<RepairStep>)>) {
        while self.nodes[leader].job.is_none()
            && let Some((_, stripe)) = self.nodes[leader].queue.pop_first()
        {
            let known = planned.take().filter(|(known, _)| *known == stripe);
            let steps = known.map_or_else(|| self.plan(stripe).steps, |(_, steps)| steps);
            let rebuilt = steps.iter().filter(|step| matches!(step, RepairStep::Rebuild { .. })).count();
            // A rebuild fails if the stripe is really unreadable, because claimed shards were silently lost.
            if steps.is_empty() || (rebuilt > 0 && self.stripes[stripe].unreadable_since.is_some()) {
                self.stripes[stripe].taken = false;
                self.update_stripe(stripe);
                continue;
            }

            let own = self.stripes[stripe].shards.iter().filter(|shard| shard.node == leader).count();
            // Reviving from the trash moves no bytes.
            let read = if rebuilt > 0 { self.model.scheme.k().saturating_sub(own) } else { 0 };
            let bytes = (read + rebuilt) as f64 * self.shard_bytes();
            self.moved += bytes;
            self.report.repaired += bytes;
            // A sampled stripe represents many, whose repairs are shared among the nodes without a job.
            self.busy_nodes += 1;
            let helpers = (self.on_ring.len() as f64 / self.busy_nodes as f64).min(self.scale).max(1.0);
            let until = self.now + (bytes / helpers / self.model.budget as f64).ceil().max(1.0) as u64;
            self.nodes[leader].job = Some(RunningRepair { stripe, steps, until });
            self.schedule(until, Event::Done(leader));
        }
    }

    /// Returns the bytes that one sampled shard represents.
    fn shard_bytes(&self) -> f64 {
        self.model.shard_len() as f64 * self.scale
    }

    /// Places the shards of a node's finished repair, and starts its next one.
    fn finish_job(&mut self, leader: usize) {
        let now = self.now;
        let Some(job) = self.nodes[leader].job.take_if(|job| job.until == now) else { return };
        self.busy_nodes -= 1;
        let since = self.stripes[job.stripe].lacking_since;
        for step in job.steps {
            match step {
                RepairStep::Revive { node, index } => self.add(job.stripe, number_of(&node), index),
                RepairStep::Rebuild { index, targets } => {
                    let target = targets.iter().map(number_of).find(|node| self.nodes[*node].up);
                    if let Some(node) = target {
                        self.add(job.stripe, node, index);
                    }
                }
            }
        }
        self.stripes[job.stripe].taken = false;
        self.update_stripe(job.stripe);
        if let (Some(since), None) = (since, self.stripes[job.stripe].lacking_since) {
            self.report.repair_times.count(now - since);
        }
        self.start_next_job(leader, None);
    }

    /// Gives a node a shard, or revives it from the node's trash.
    fn add(&mut self, stripe: usize, node: usize, index: usize) {
        let shards = &mut self.stripes[stripe].shards;
        if let Some(known) = shards.iter_mut().find(|shard| (shard.node, shard.index) == (node, index)) {
            known.trash = None;
            return;
        }
        if !shards.iter().any(|other| other.node == node) {
            self.nodes[node].held.push(stripe);
        }
        shards.push(Shard { node, index, trash: None });
    }

    /// Deletes a stripe's expired trash, and its shards on dead nodes whose grace period is over.
    fn empty_trash(&mut self, stripe: usize) {
        let now = self.now;
        let shards = &mut self.stripes[stripe].shards;
        let before: Vec<usize> = shards.iter().map(|shard| shard.node).collect();
        let grace_period = self.model.repair_lazy_after.as_secs();
        let left = |node: usize| self.nodes[node].died_at.is_some_and(|gone| gone + grace_period <= now);
        shards.retain(|shard| shard.trash.is_none_or(|until| until > now) && !left(shard.node));
        for node in before {
            if !self.stripes[stripe].shards.iter().any(|shard| shard.node == node) {
                self.nodes[node].held.retain(|held| *held != stripe);
            }
        }
    }

    fn plan(&self, number: usize) -> RepairPlan {
        self.with_facts(number, plan)
    }

    /// Returns the start of a stripe's preference list: over all nodes, and over those that are up.
    fn preference_lists(&self, number: usize) -> [Vec<NodeId>; 2] {
        let scheme = self.model.scheme;
        let walk = self.ring.stripe_preference_list(&self.stripes[number].id, scheme);
        [walk, walk.among(&self.present)].map(|walk| walk.take(3 * scheme.n() + EXTRA_CANDIDATES))
    }

    /// Calls `use_facts` with the facts that polling the nodes would give.
    fn with_facts<T>(&self, number: usize, use_facts: impl FnOnce(&StripeFacts<'_>) -> T) -> T {
        let stripe = &self.stripes[number];
        let scheme = self.model.scheme;
        let [walk, stand_ins] = self.preference_lists(number);
        let walked_up = walk.iter().filter(|node| self.nodes[number_of(node)].up);
        let mut up: BTreeSet<NodeId> = walked_up.chain(&stand_ins).copied().collect();
        let (mut live, mut trash): (BTreeMap<NodeId, BTreeSet<usize>>, BTreeMap<NodeId, BTreeSet<usize>>) =
            Default::default();
        let mut there = 0_u128;
        for shard in stripe.shards.iter().filter(|shard| self.nodes[shard.node].up) {
            let node = self.nodes[shard.node].id;
            up.insert(node);
            there |= u128::from(shard.trash.is_none()) << shard.index;
            let held = if shard.trash.is_none() { &mut live } else { &mut trash };
            held.entry(node).or_default().insert(shard.index);
        }
        let evicted = BTreeMap::new();
        // A dead node looks temporarily absent until its grace period is over.
        let grace_period = self.absence_grace(number);
        let is_within_grace = |node: &SimNode| !node.up && self.now < node.since + grace_period;
        let mut asleep: BTreeMap<NodeId, BTreeSet<usize>> = BTreeMap::new();
        for shard in
            stripe.shards.iter().filter(|shard| shard.trash.is_none() && is_within_grace(&self.nodes[shard.node]))
        {
            if there >> shard.index & 1 == 0 {
                asleep.entry(self.nodes[shard.node].id).or_default().insert(shard.index);
            }
        }
        use_facts(&StripeFacts {
            scheme,
            preference_list: &walk,
            fallbacks: &stand_ins,
            up: &up,
            live: &live,
            absent: &asleep,
            trash: &trash,
            evicted: &evicted,
            complete: true,
        })
    }

    /// Does the daily work: updates the ring, rebalances, and records the day's statistics.
    fn day(&mut self) {
        let changed = self.renew_ring();
        for number in 0..self.stripes.len() {
            let stripe = &self.stripes[number];
            let due = changed || stripe.shards.len() > self.model.scheme.n();
            if due && !stripe.lost && self.model.budget > 0 {
                self.rebalance(number);
            }
        }
        let members = self.members().max(1);
        let up = self.on_ring.iter().filter(|node| self.nodes[**node].up).count();
        self.node_days = (self.node_days.0 + members as u64, self.node_days.1 + up as u64);
        let lacking = self.stripes.iter().filter(|stripe| stripe.lacking_since.is_some()).count();
        self.report.days.push(DayStats {
            moved: std::mem::take(&mut self.moved) / members as f64,
            lacking: lacking as f64 / self.stripes.len() as f64,
        });
        self.schedule(self.now + DAY, Event::Day);
    }

    /// Rebuilds the ring if enough of its nodes have changed. Returns whether it did.
    fn renew_ring(&mut self) -> bool {
        let lost_after = self.model.lost_after.as_secs();
        let belongs =
            |node: &SimNode| node.joined <= self.now && node.died_at.is_none_or(|gone| self.now < gone + lost_after);
        let on_ring: Vec<usize> = (0..self.nodes.len()).filter(|number| belongs(&self.nodes[*number])).collect();
        // Both lists are sorted by node number.
        let common = self.on_ring.iter().filter(|number| on_ring.binary_search(number).is_ok()).count();
        let changed = self.on_ring.len() + on_ring.len() - 2 * common;
        let waits = self.now < self.ring_made + RING_DAYS * DAY;
        if changed == 0 || (waits && changed * RING_CHANGE_RATIO < on_ring.len()) {
            return false;
        }
        self.ring_made = self.now;
        // Without repair the ring is never used again.
        if self.model.budget == 0 && !self.on_ring.is_empty() {
            self.on_ring = on_ring;
            return true;
        }
        // A node's points must not change with the number of nodes, or shards would move for nothing.
        let capacity =
            (RING_POINTS / self.model.nodes.max(1) as u64).clamp(POINTS_MIN, 16 * POINTS_MIN) * BYTES_PER_POINT;
        let ring = Ring::rebuild_if_changed(
            &self.ring,
            on_ring.iter().map(|number| RingEntry {
                node: self.nodes[*number].id,
                zone: if self.model.zones == 0 { String::new() } else { (number % self.model.zones).to_string() },
                capacity,
            }),
        );
        self.present = ring.present(|node| self.nodes[number_of(node)].up);
        self.ring = ring;
        self.on_ring = on_ring;
        true
    }

    /// Sends shards home, and drops the copies that their homes have.
    fn rebalance(&mut self, number: usize) {
        let scheme = self.model.scheme;
        self.empty_trash(number);
        let shards = &self.stripes[number].shards;
        let homes = self.ring.stripe_preference_list(&self.stripes[number].id, scheme).take(scheme.n());
        if shards.len() == scheme.n() && shards.iter().all(|shard| homes.contains(&self.nodes[shard.node].id)) {
            return;
        }
        let holders: BTreeSet<usize> = shards.iter().map(|shard| shard.node).collect();
        let moves: Vec<(usize, usize, Surplus)> = self.with_facts(number, |facts| {
            let assignment = assignment(facts);
            let of = |node: usize| {
                let found = surplus_by(&assignment, facts, self.nodes[node].id);
                found.into_iter().map(move |(at, what)| (node, at, what))
            };
            holders.into_iter().flat_map(of).collect()
        });

        let mut handed = BTreeSet::new();
        for (node, index, what) in moves {
            match what {
                Surplus::Send { home } => {
                    let bytes = self.shard_bytes();
                    self.moved += bytes;
                    self.report.rebalanced += bytes;
                    self.add(number, number_of(&home), index);
                }
                // Each of two copies is spare only while the other exists.
                Surplus::Release { .. } if !handed.insert(index) => {}
                Surplus::Release { home } => {
                    let home = &self.nodes[number_of(&home)];
                    // The home has to prove its copy.
                    if home.silently_lost_at.is_none()
                        && home.unsteady_until.max(home.since + self.model.steady_after.as_secs()) <= self.now
                    {
                        let trash = Some(self.now + self.model.trash_time.as_secs());
                        let shards = self.stripes[number].shards.iter_mut();
                        for shard in shards.filter(|shard| (shard.node, shard.index) == (node, index)) {
                            shard.trash = trash;
                        }
                    }
                }
            }
        }
        self.update_stripe(number);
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

    /// Closes the open intervals, and turns the report's sums into averages.
    pub(super) fn finish(mut self) -> SimulationReport {
        for stripe in self.stripes.iter().filter(|stripe| !stripe.lost) {
            self.report.stripe_seconds += self.end as f64;
            self.report.stripe_unreadable += stripe.unreadable_since.map_or(0.0, |since| (self.end - since) as f64);
        }
        let unreadable = self.files.iter().filter(|file| file.unreadable > 0);
        self.report.file_unreadable += unreadable.map(|file| (self.end - file.since) as f64).sum::<f64>();
        let (members, up) = self.node_days;
        let per_node_day = 1.0 / members.max(1) as f64;
        let kept: Vec<usize> =
            self.stripes.iter().filter(|stripe| !stripe.lost).map(|stripe| stripe.shards.len()).collect();
        SimulationReport {
            stripes: self.stripes.len() as u64,
            files: self.files.len() as u64,
            stripe_unreadable: self.report.stripe_unreadable / self.report.stripe_seconds.max(1.0),
            file_unreadable: self.report.file_unreadable / (self.files.len() as f64 * self.end as f64),
            away: match &self.model.churn {
                // A daily sample would always hit the same hour.
                Churn::Trace(trace) => trace.away(),
                Churn::Random { away, .. } if members == 0 => *away,
                Churn::Random { .. } => 1.0 - up as f64 / members as f64,
            },
            copies: kept.iter().sum::<usize>() as f64 / (kept.len() * self.model.scheme.n()).max(1) as f64,
            repaired: self.report.repaired * per_node_day,
            rebalanced: self.report.rebalanced * per_node_day,
            ..self.report
        }
    }
}

/// Returns a node's number, which is embedded in its id.
fn number_of(node: &NodeId) -> usize {
    let [.., a, b, c, d, e, f, g, h] = node.0;
    u64::from_le_bytes([a, b, c, d, e, f, g, h]) as usize
}
