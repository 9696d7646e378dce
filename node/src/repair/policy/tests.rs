//! Repair's decisions, tested on a cluster that is only a table of who holds what.

mod ledger;
mod moves;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::cert::MemberCert;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::key::SecretKey;
use potluck_proto::member::{MemberRecord, MemberTable};
use potluck_proto::stripe::Scheme;
use tokio::time::Instant;

use super::agenda::AssessmentCause;
use super::census::{Census, CensusBatch};
use super::context::RepairContext;
use super::counts::StripeCounts;
use super::ledger::RepairLedger;
use super::moves::AssessedBatch;
use super::refusals::Refusals;
use crate::config::{Config, Settings};
use crate::membership::View;
use crate::membership::scores::PeerScores;
use crate::store::{ShardInfo, ShardState, VaultTag};

/// The stripe of most tests. Its refresh comes last, so it disturbs none that takes less than a day.
const STRIPE: StripeId = StripeId([255; 32]);

/// The shard length of most tests. It is too small for shared repair, so the holders take over in turn.
const SHARD_LEN: u32 = 64 << 10;

/// A cluster with one stripe of 3+3. Nodes are named by their position in its preference list.
struct World {
    walk: Vec<NodeId>,
    view: Arc<View>,
    scores: PeerScores,
    refusals: Refusals,
    config: Config,
    now: Instant,
    /// The shard that each node holds.
    held: BTreeMap<usize, u32>,
    complete: bool,
    shard_len: u32,
    /// Nodes that are up but do not answer.
    silent: BTreeSet<usize>,
    /// Nodes whose disk was replaced.
    wiped: BTreeSet<usize>,
    /// Each assessment of the latest pass, with the other nodes that it asked.
    looks: Vec<(AssessmentCause, Vec<usize>)>,
}

fn scheme() -> Scheme {
    Scheme::new(3, 3).unwrap()
}

impl World {
    /// All `nodes` are up, and each home holds its shard.
    fn new(nodes: u8, me: usize) -> (Self, RepairLedger) {
        let cluster = SecretKey::from_seed(&[0; 32]);
        let mut table = MemberTable::new(cluster.public().into());
        for key in (1..=nodes).map(|seed| SecretKey::from_seed(&[seed; 32])) {
            let cert = MemberCert::issue(&cluster, key.public().into(), "", 0, 0);
            let (addresses, left, leaving, full, used_sixteenths) = Default::default();
            let software = String::new();
            let record = MemberRecord {
                cert,
                generation: 1,
                start_count: 1,
                addresses,
                capacity: 1 << 30,
                left,
                leaving,
                full,
                used_sixteenths,
                software,
            };
            assert!(table.add_record(record.sign(&key)));
        }
        let ring = Arc::new(table.ring());
        let now = Instant::now();
        let walk: Vec<NodeId> = ring.stripe_preference_list(&STRIPE, scheme()).iter().collect();
        let view = Arc::new(View::new(walk[me], &table, ring, walk.iter().map(|node| (*node, now)).collect()));
        let (scores, refusals, silent, wiped, looks) = Default::default();
        let config = Settings::defaults().finish("data".into()).unwrap();
        let held = (0..6).zip(0..).collect();
        let ledger = RepairLedger::new(view.clone());
        (
            Self {
                walk,
                view,
                scores,
                refusals,
                config,
                now,
                held,
                complete: true,
                shard_len: SHARD_LEN,
                silent,
                wiped,
                looks,
            },
            ledger,
        )
    }

    /// As [`World::new`], after a first pass.
    fn settled(nodes: u8, me: usize) -> (Self, RepairLedger) {
        let (mut world, mut ledger) = Self::new(nodes, me);
        world.pass(&mut ledger);
        (world, ledger)
    }

    fn at(&self) -> RepairContext<'_> {
        let Self { scores, refusals, config, .. } = self;
        RepairContext {
            view: self.view.clone(),
            scores,
            refusals,
            config,
            leaving: false,
            is_short_of_space: false,
            uptime: Duration::MAX,
            now: self.now,
        }
    }

    fn set_up(&mut self, places: &[usize], is_up: bool) {
        let mut up = self.view.up.clone();
        for node in places.iter().map(|place| self.walk[*place]) {
            _ = if is_up { up.insert(node, self.now) } else { up.remove(&node) };
        }
        self.view = Arc::new(View::new(self.view.me, &self.view.table, self.view.ring.clone(), up));
    }

    fn place(&self, node: &NodeId) -> usize {
        self.walk.iter().position(|other| other == node).unwrap()
    }

    fn places(&self, nodes: &BTreeSet<NodeId>) -> Vec<usize> {
        (0..self.walk.len()).filter(|place| nodes.contains(&self.walk[*place])).collect()
    }

    fn lineage(&self, place: usize) -> Option<Bytes> {
        (!self.silent.contains(&place)).then(|| vec![u8::from(self.wiped.contains(&place))].into())
    }

    fn mine(&self) -> ShardInfo {
        let index = self.held[&self.place(&self.view.me)] as usize;
        let vault = VaultTag::default();
        ShardInfo {
            index,
            state: ShardState::Live,
            complete: self.complete,
            protected_through_live_set: 0,
            len: self.shard_len,
            scheme: scheme(),
            vault,
        }
    }

    fn answers(&mut self, ledger: &RepairLedger, cause: AssessmentCause) -> CensusBatch {
        let me = self.view.me;
        let scheme = scheme();
        let mut census = Census::new(me, &[self.mine()], false).unwrap();
        let asked = ledger.nodes_to_ask(&self.at(), &STRIPE, scheme, cause);
        let others = self.places(&(&asked & &self.view.others_up().collect()));
        for place in others.iter().filter(|place| !self.silent.contains(place)) {
            census.add(self.walk[*place], self.held.get(place).copied().as_slice(), &[]);
            census.homes.extend((*place < scheme.n()).then_some(self.walk[*place]));
        }
        let all = others.iter().copied().chain([self.place(&me)]);
        let lineages = all.map(|place| (self.walk[place], self.lineage(place))).collect();
        self.looks.push((cause, others));
        CensusBatch { asked: [(STRIPE, asked)].into(), stripes: [(STRIPE, census)].into(), lineages }
    }

    fn look(&mut self, ledger: &mut RepairLedger, cause: AssessmentCause) -> AssessedBatch {
        ledger.apply_view(&self.at(), BTreeMap::new());
        let mut answers = self.answers(ledger, cause);
        ledger.fill_in_remembered(&self.at(), &mut answers);
        ledger.assess(&self.at(), cause, answers)
    }

    fn pass(&mut self, ledger: &mut RepairLedger) -> StripeCounts {
        self.looks.clear();
        for node in ledger.apply_view(&self.at(), BTreeMap::new()) {
            self.lineage(self.place(&node)).iter().for_each(|lineage| ledger.record_lineage(&self.at(), node, lineage));
        }
        ledger.begin_pass(&self.at());
        ledger.count_or_schedule(&self.at(), STRIPE);
        while let Some((cause, _)) = ledger.agenda.take(self.now) {
            self.look(ledger, cause);
        }
        ledger.end_pass(|_| true)
    }

    /// Makes a pass in every interval until the stripe is queued. Takes it out and returns the minutes passed.
    fn minutes_until_queued(&mut self, ledger: &mut RepairLedger) -> u64 {
        let began = self.now;
        loop {
            self.pass(ledger);
            if ledger.queue.take_all() == [STRIPE] {
                return (self.now - began).as_secs() / 60;
            }
            self.now += self.config.survey_interval;
            assert!(self.now - began < 2 * self.config.repair_lazy_after, "it is never repaired");
        }
    }
}
