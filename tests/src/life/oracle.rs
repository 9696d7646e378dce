//! The oracle is the independent checker of a simulation. It tracks what each disk holds (`disks`) and which writes
//! were acknowledged (`model`), and records a *fault* whenever the product contradicts them.
//!
//! It reads the nodes' stores directly, and decodes vaults with the product's format code. It shares no code with the
//! verdict or with repair, and never sends a request to a node. A *look* is one scan of all disks.

mod disks;
mod model;
mod needs;
mod verdicts;

use std::collections::BTreeMap;
use std::ops::Range;

use potluck_node::store::ShardKey;
use potluck_proto::stripe::Scheme;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::Instant;

use self::disks::{ObservedDisks, ShardFilter};
pub(super) use self::model::{BackupAttempt, ExpectedVault, ItemState};
pub(super) use self::needs::VaultItem;
use self::verdicts::DETECTION_DELAY;
pub(super) use self::verdicts::{ReportedVerdict, VerdictSource};
use super::machines::{MachineStatus, Machines};
use super::report::{LifeCoverage, Violation};
use super::script::MachineFailure;

/// How many of the newest stripes count as recent.
const RECENT: usize = 3;

pub(super) struct Oracle {
    disks: ObservedDisks,
    /// The model of each vault, by member number.
    pub(super) vaults: Vec<ExpectedVault>,
    /// The first fault of each kind.
    pub(super) faults: Vec<Violation>,
    pub(super) tally: LifeCoverage,
    /// The number of the current step.
    pub(super) step: usize,
    /// For each machine, the last blow that can make a shard unavailable.
    last_blows: BTreeMap<usize, MachineFailure>,
    /// When segments were last deleted.
    deleted: Option<Instant>,
    /// When each machine's image was taken, and the period that its last revert has undone.
    images: BTreeMap<usize, Instant>,
    undone: BTreeMap<usize, Range<Instant>>,
    /// The last scan at which a publicly reachable node was running.
    public_node_seen: Instant,
    /// Whether the nodes have ever considered a machine lost, even one that was only asleep.
    has_declared_lost: bool,
}

impl Oracle {
    pub(super) fn new() -> Self {
        let (disks, vaults, faults, tally, last_blows, deleted, images, undone) = Default::default();
        let step = 0;
        let public_node_seen = Instant::now();
        let has_declared_lost = false;
        Self {
            disks,
            vaults,
            faults,
            tally,
            step,
            last_blows,
            deleted,
            images,
            undone,
            public_node_seen,
            has_declared_lost,
        }
    }

    pub(super) fn fault(&mut self, kind: &'static str, text: String) {
        tracing::error!(kind, text, "the oracle objects");
        if self.faults.iter().all(|fault| fault.kind != kind) {
            self.faults.push(Violation { kind, step: self.step, text });
        }
    }

    /// Scans all disks. Call this before and after every change to a machine.
    pub(super) fn scan_disks(&mut self, machines: &Machines) {
        self.disks.scan(machines);
        self.disks.forgotten_by_running = self.undone_by_all(&machines.matching(|number, _| machines.runs(number)));
        self.vaults.iter_mut().for_each(|vault| vault.walk_new_heads(&self.disks));
        if machines.has_public_node() {
            self.public_node_seen = Instant::now();
        }
        self.has_declared_lost =
            self.has_declared_lost || (0..machines.all.len()).any(|number| machines.is_lost(number));
    }

    /// Updates the number of failures that a member's vault must survive. Call this whenever a command of that member
    /// exits.
    pub(super) fn update_tolerance(&mut self, member: usize) {
        self.vaults[member].update_tolerance(&self.disks);
    }

    /// Resets each vault's count of failures. Call this when all machines have been up for a minute.
    pub(super) fn reset_failures(&mut self) {
        self.vaults.iter_mut().for_each(|vault| vault.reset_failures(&self.disks));
    }

    /// Records a blow that has hit a machine. For `MachineFailure::Rot`, this also corrupts the shard.
    pub(super) fn record_failure(
        &mut self,
        machines: &Machines,
        number: usize,
        blow: MachineFailure,
        rng: &mut StdRng,
    ) {
        if blow == MachineFailure::Rot && self.corrupt_shard(machines, number, rng).is_none() {
            return;
        }
        *self.tally.blows.entry(blow).or_default() += 1;
        match blow {
            MachineFailure::Image => _ = self.images.insert(number, Instant::now()),
            MachineFailure::DeleteSegments => self.deleted = Some(Instant::now()),
            MachineFailure::Revert => self.note_revert(machines, number),
            _ => {}
        }
        if !matches!(blow, MachineFailure::Image | MachineFailure::Fill | MachineFailure::Pause | MachineFailure::Stay)
        {
            self.last_blows.insert(number, blow);
        }
        if matches!(
            blow,
            MachineFailure::Wipe
                | MachineFailure::Revert
                | MachineFailure::DeleteSegments
                | MachineFailure::Rot
                | MachineFailure::Die
        ) {
            self.vaults.iter_mut().for_each(|vault| vault.record_data_loss(number));
        }
        self.scan_disks(machines);
    }

    /// Records the period that a revert has undone, and the part of it that all nodes have now forgotten.
    fn note_revert(&mut self, machines: &Machines, number: usize) {
        self.undone.extend(self.images.get(&number).map(|taken| (number, *taken..Instant::now())));
        let members = machines.matching(|_, machine| machine.status == MachineStatus::Member);
        self.disks.forgotten.extend(self.undone_by_all(&members));
    }

    fn undone_by_all(&self, numbers: &[usize]) -> Option<Range<Instant>> {
        let all: Vec<_> = numbers.iter().map(|number| self.undone.get(number).cloned()).collect::<Option<_>>()?;
        all.into_iter().reduce(|one, other| one.start.max(other.start)..one.end.min(other.end))
    }

    /// Reports a fault if any readable stripe would be unreadable without the thief's machines.
    pub(super) fn check_independent_of_thief(&mut self, machines: &Machines) {
        self.scan_disks(machines);
        let readable = Vec::from_iter(
            self.disks.stripes.values().filter(|stripe| stripe.failures_tolerated(ShardFilter::Kept) >= 0),
        );
        let needs_thief = |stripe: &&&disks::ObservedStripe| {
            let honest = stripe
                .holders(ShardFilter::Kept)
                .into_iter()
                .filter(|(number, _)| !machines.all[*number].belongs_to_thief);
            (honest.fold(0, |all, (_, indices)| all | indices).count_ones() as usize) < stripe.header.scheme.k()
        };
        let told =
            |it: &&disks::ObservedStripe| (it.header.scheme, it.header.created_ms, it.holders(ShardFilter::Kept));
        let weak = Vec::from_iter(readable.iter().filter(needs_thief).map(told));
        let all = readable.len();
        if !weak.is_empty() || all == 0 {
            self.fault("a thief's machines are relied on", format!("of {all} stripes by {weak:?}"));
        }
    }

    /// Returns whether any machine was wiped or reverted, has died, or was considered lost.
    pub(super) fn has_lost_disks(&self) -> bool {
        self.has_declared_lost
            || self
                .tally
                .blows
                .keys()
                .any(|blow| matches!(blow, MachineFailure::Wipe | MachineFailure::Revert | MachineFailure::Die))
    }

    /// Corrupts a random intact shard on a machine. Returns `None` if it has none.
    fn corrupt_shard(&mut self, machines: &Machines, number: usize, rng: &mut StdRng) -> Option<()> {
        let sound = self.disks.stripes.iter().flat_map(|(id, stripe)| {
            let here =
                stripe.holdings.iter().filter(|(at, held)| at.0 == number && held.is_kept && held.rotten.is_none());
            here.map(|(at, _)| ShardKey { stripe: *id, index: at.1 })
        });
        let key = *Vec::from_iter(sound).choose(rng)?;
        let place = machines.cluster.store(number).with_table(|table| table.entry(&key))?.location;
        self.disks.stripes.get_mut(&key.stripe)?.holdings.get_mut(&(number, key.index))?.rotten = Some(place);
        machines.cluster.damage_one_byte(number, key).then_some(())
    }

    /// Returns the machines that hold a random one of the newest stripes.
    pub(super) fn recent_holders(&self, rng: &mut StdRng) -> Vec<usize> {
        let mut stripes: Vec<_> = self.disks.stripes.values().collect();
        stripes.sort_by_key(|stripe| std::cmp::Reverse(stripe.header.created_ms));
        stripes.truncate(RECENT);
        stripes.choose(rng).map_or_else(Vec::new, |stripe| stripe.holders(ShardFilter::Kept).into_keys().collect())
    }

    /// Returns the scheme and the number of tolerated failures of each stripe that `item` needs and that was created
    /// since `since_ms`. A machine counts if it has held its shard at any time since `since`.
    pub(super) fn new_stripe_redundancy(
        &self,
        member: usize,
        item: &VaultItem,
        (since, since_ms): (Instant, u64),
    ) -> Vec<(Scheme, i64)> {
        let ways = self.vaults[member].stripe_sets(&self.disks, item, since);
        // A node keeps writing to a deleted segment until it detects the deletion.
        let is_unseen = self.deleted.is_some_and(|at| at + DETECTION_DELAY > since);
        let (&[way], false) = (&ways[..], is_unseen) else { return Vec::new() };
        let new =
            way.iter().filter_map(|id| self.disks.stripes.get(id)).filter(|new| new.header.created_ms >= since_ms);
        // A recode may have moved chunks meanwhile. The commit is the writer's last stripe, unless the owner has
        // adopted a guest's snapshot already.
        let last = new.clone().max_by_key(|new| (new.header.device.guest_number().is_some(), new.header.created_ms));
        let writer = last.map(|last| last.header.device.device());
        let own = new.filter(|new| Some(new.header.device.device()) == writer);
        own.map(|stripe| (stripe.header.scheme, stripe.failures_tolerated(ShardFilter::AtBest(since)))).collect()
    }
}
