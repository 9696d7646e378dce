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

use self::disks::{Count, Disks};
pub(super) use self::model::{Attempt, State, Vault};
pub(super) use self::needs::Item;
use self::verdicts::UNSEEN;
pub(super) use self::verdicts::{Answer, Asker};
use super::machines::{Fate, Machines};
use super::report::{Fault, Tally};
use super::script::Blow;

/// How many of the newest stripes count as recent.
const RECENT: usize = 3;

pub(super) struct Oracle {
    disks: Disks,
    /// The model of each vault, by member number.
    pub(super) vaults: Vec<Vault>,
    /// The first fault of each kind.
    pub(super) faults: Vec<Fault>,
    pub(super) tally: Tally,
    /// The number of the current step.
    pub(super) step: usize,
    /// For each machine, the last blow that can make a shard unavailable.
    last_blows: BTreeMap<usize, Blow>,
    /// When segments were last deleted.
    deleted: Option<Instant>,
    /// When each machine's image was taken, and the period that its last revert has undone.
    images: BTreeMap<usize, Instant>,
    undone: BTreeMap<usize, Range<Instant>>,
    /// The last scan at which a publicly reachable node was running.
    open_seen: Instant,
    /// Whether the nodes have ever considered a machine lost, even one that was only asleep.
    has_given_up: bool,
}

impl Oracle {
    pub(super) fn new() -> Self {
        let (disks, vaults, faults, tally, last_blows, deleted, images, undone) = Default::default();
        let step = 0;
        let open_seen = Instant::now();
        let has_given_up = false;
        Self { disks, vaults, faults, tally, step, last_blows, deleted, images, undone, open_seen, has_given_up }
    }

    pub(super) fn fault(&mut self, kind: &'static str, text: String) {
        tracing::error!(kind, text, "the oracle objects");
        if self.faults.iter().all(|fault| fault.kind != kind) {
            self.faults.push(Fault { kind, step: self.step, text });
        }
    }

    /// Scans all disks. Call this before and after every change to a machine.
    pub(super) fn look(&mut self, machines: &Machines) {
        self.disks.look(machines);
        self.disks.forgotten_by_running = self.undone_by_all(&machines.those(|number, _| machines.runs(number)));
        self.vaults.iter_mut().for_each(|vault| vault.follow(&self.disks));
        if machines.has_entrance() {
            self.open_seen = Instant::now();
        }
        self.has_given_up = self.has_given_up || (0..machines.all.len()).any(|number| machines.is_lost(number));
    }

    /// Updates the number of failures that a member's vault must survive. Call this whenever a command of that member
    /// exits.
    pub(super) fn weigh(&mut self, member: usize) {
        self.vaults[member].weigh(&self.disks);
    }

    /// Resets each vault's count of failures. Call this when all machines have been up for a minute.
    pub(super) fn heal(&mut self) {
        self.vaults.iter_mut().for_each(|vault| vault.heal(&self.disks));
    }

    /// Records a blow that has hit a machine. For `Blow::Rot`, this also corrupts the shard.
    pub(super) fn suffer(&mut self, machines: &Machines, number: usize, blow: Blow, rng: &mut StdRng) {
        if blow == Blow::Rot && self.rot(machines, number, rng).is_none() {
            return;
        }
        *self.tally.blows.entry(blow).or_default() += 1;
        match blow {
            Blow::Image => _ = self.images.insert(number, Instant::now()),
            Blow::DeleteSegments => self.deleted = Some(Instant::now()),
            Blow::Revert => self.note_revert(machines, number),
            _ => {}
        }
        if !matches!(blow, Blow::Image | Blow::Fill | Blow::Pause | Blow::Stay) {
            self.last_blows.insert(number, blow);
        }
        if matches!(blow, Blow::Wipe | Blow::Revert | Blow::DeleteSegments | Blow::Rot | Blow::Die) {
            self.vaults.iter_mut().for_each(|vault| vault.strike(number));
        }
        self.look(machines);
    }

    /// Records the period that a revert has undone, and the part of it that all nodes have now forgotten.
    fn note_revert(&mut self, machines: &Machines, number: usize) {
        self.undone.extend(self.images.get(&number).map(|taken| (number, *taken..Instant::now())));
        let members = machines.those(|_, machine| machine.fate == Fate::Member);
        self.disks.forgotten.extend(self.undone_by_all(&members));
    }

    fn undone_by_all(&self, numbers: &[usize]) -> Option<Range<Instant>> {
        let all: Vec<_> = numbers.iter().map(|number| self.undone.get(number).cloned()).collect::<Option<_>>()?;
        all.into_iter().reduce(|one, other| one.start.max(other.start)..one.end.min(other.end))
    }

    /// Reports a fault if any readable stripe would be unreadable without the thief's machines.
    pub(super) fn do_without_the_thief(&mut self, machines: &Machines) {
        self.look(machines);
        let readable = Vec::from_iter(self.disks.stripes.values().filter(|stripe| stripe.spare(Count::Kept) >= 0));
        let needs_thief = |stripe: &&&disks::Stripe| {
            let honest = stripe.holders(Count::Kept).into_iter().filter(|(number, _)| !machines.all[*number].is_thiefs);
            (honest.fold(0, |all, (_, indices)| all | indices).count_ones() as usize) < stripe.header.scheme.k()
        };
        let told = |it: &&disks::Stripe| (it.header.scheme, it.header.created_ms, it.holders(Count::Kept));
        let weak = Vec::from_iter(readable.iter().filter(needs_thief).map(told));
        let all = readable.len();
        if !weak.is_empty() || all == 0 {
            self.fault("a thief's machines are relied on", format!("of {all} stripes by {weak:?}"));
        }
    }

    /// Returns whether any machine was wiped or reverted, has died, or was considered lost.
    pub(super) fn has_lost_disks(&self) -> bool {
        self.has_given_up || self.tally.blows.keys().any(|blow| matches!(blow, Blow::Wipe | Blow::Revert | Blow::Die))
    }

    /// Corrupts a random intact shard on a machine. Returns `None` if it has none.
    fn rot(&mut self, machines: &Machines, number: usize, rng: &mut StdRng) -> Option<()> {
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
        stripes.choose(rng).map_or_else(Vec::new, |stripe| stripe.holders(Count::Kept).into_keys().collect())
    }

    /// Returns the scheme and the number of tolerated failures of each stripe that `item` needs and that was created
    /// since `since_ms`. A machine counts if it has held its shard at any time since `since`.
    pub(super) fn written(&self, member: usize, item: &Item, (since, since_ms): (Instant, u64)) -> Vec<(Scheme, i64)> {
        let ways = self.vaults[member].ways(&self.disks, item, since);
        // A node keeps writing to a deleted segment until it detects the deletion.
        let is_unseen = self.deleted.is_some_and(|at| at + UNSEEN > since);
        let (&[way], false) = (&ways[..], is_unseen) else { return Vec::new() };
        let new =
            way.iter().filter_map(|id| self.disks.stripes.get(id)).filter(|new| new.header.created_ms >= since_ms);
        // A recode may have moved chunks meanwhile. The commit is the writer's last stripe, unless the owner has
        // adopted a guest's snapshot already.
        let last = new.clone().max_by_key(|new| (new.header.device.guest_number().is_some(), new.header.created_ms));
        let writer = last.map(|last| last.header.device.device());
        let own = new.filter(|new| Some(new.header.device.device()) == writer);
        own.map(|stripe| (stripe.header.scheme, stripe.spare(Count::AtBest(since)))).collect()
    }
}
