//! Proposes schemes from the machines' capacities, zones and uptime. The module `club` decides which is in force.
//!
//! It goes by what machines offer, not by what is free. client/manual/every-day/shares.md has its results.

mod goal;
mod odds;
mod room;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

pub use self::odds::{HOME_UPLINK, Odds, REPLACEMENT};
pub(crate) use self::room::for_shards;
pub use self::room::{Room, fits, free_on, room_for_shards};
use crate::member::{MemberTable, SignedRecord};
use crate::scheme::ASSUMED_UPTIME;
use crate::stripe::Scheme;

/// Repair reads k shards to rebuild one. Going from 7 to 10 would save a tenth of the space, for 40 % more repair.
const K_LIMIT: usize = 7;

/// Most shards. Each costs a request and a sync.
const N_LIMIT: usize = 30;

/// A file that is unreadable for this part of the time is readable enough. More parity then earns nothing.
const UNREADABLE_ENOUGH: f64 = 0.0015;

/// The exponent that trades room for readability: a tenth of the unreadable time is worth 37 % of the room.
const READABILITY_WEIGHT: f64 = 0.2;

/// What room is worth if the loss of one zone would take data with it.
const WORTH_IN_ONE_ZONE: f64 = 0.5;

/// Three machines keep three copies, unless two copies give more than this many times the room.
const THIRD_COPY: f64 = 3.0;

/// A machine with less than one part in so many of the second largest disk does not raise the losses to survive.
const TINY: u64 = 100;

/// What the planner knows of a machine.
#[derive(Debug, Clone, PartialEq)]
pub struct Machine {
    /// Bytes that it offers.
    pub capacity: u64,
    /// Its failure domain. An empty name is a zone of its own.
    pub zone: String,
    /// The part of the time that it is up, from 0 to 1.
    pub uptime: f64,
}

impl Machine {
    pub(crate) fn of(table: &MemberTable, record: &SignedRecord) -> Self {
        let percent = table.advertisement(&record.node()).and_then(|signed| signed.capabilities.uptime_percent);
        let uptime = percent.map_or(ASSUMED_UPTIME, |percent| f64::from(percent) / 100.0);
        Self { capacity: record.weight(), zone: record.cert.zone().into(), uptime }
    }
}

/// The machines that new data is spread over.
#[derive(Debug, Clone, PartialEq)]
pub struct Planner {
    /// The largest first.
    machines: Vec<Machine>,
}

impl Planner {
    /// Plans for these machines.
    #[must_use]
    pub fn new(machines: impl IntoIterator<Item = Machine>) -> Self {
        let sound = |it: Machine| {
            let uptime = if it.uptime.is_nan() { ASSUMED_UPTIME } else { it.uptime.clamp(0.0, 1.0) };
            Machine { capacity: it.capacity.max(1), uptime, ..it }
        };
        let mut machines: Vec<Machine> = machines.into_iter().map(sound).collect();
        machines.sort_by_key(|machine| Reverse(machine.capacity));
        Self { machines }
    }

    /// Plans for the nodes of a table's ring. A node that has not measured its uptime has [`ASSUMED_UPTIME`].
    #[must_use]
    pub fn of(table: &MemberTable) -> Self {
        Self::new(table.members().filter(|record| !record.leaving).map(|record| Machine::of(table, record)))
    }

    /// Plans for equal machines, each in a zone of its own.
    #[must_use]
    pub fn of_equals(count: usize, uptime: f64) -> Self {
        Self::new(vec![Machine { capacity: 1 << 40, zone: String::new(), uptime }; count.min(odds::TOLD_APART)])
    }

    /// The machines' mean uptime.
    #[must_use]
    pub fn uptime(&self) -> f64 {
        let sum: f64 = self.machines.iter().map(|machine| machine.uptime).sum();
        if self.machines.is_empty() { ASSUMED_UPTIME } else { sum / self.machines.len() as f64 }
    }

    /// The scheme of a cluster that records none: a large one, or one with older nodes. It takes some milliseconds.
    #[must_use]
    pub fn scheme(&self) -> Scheme {
        // A good month says little about the years that data lasts, and the chance of a loss needs this width too.
        let luck = (self.uptime() - ASSUMED_UPTIME).max(0.0);
        let wary = Self::new(self.machines.iter().map(|it| Machine { uptime: it.uptime - luck, ..it.clone() }));
        let judged = self.candidates().into_iter().map(|scheme| (wary.worth(scheme), scheme));
        // Among equals the first wins, which has the fewest shards.
        let best = judged.reduce(|best, other| if other.0 > best.0 * (1.0 + 1e-6) { other } else { best });
        best.map_or_else(|| copies(self.machines.len().clamp(1, 2)), |(_, scheme)| scheme)
    }

    /// The schemes that survive two losses, narrowest first; none if the disks allow only fewer. At least half of a
    /// stripe is parity, or a put would need nearly all machines.
    fn candidates(&self) -> Vec<Scheme> {
        if self.not_tiny() < 4 && self.room(copies(3)) as f64 * THIRD_COPY <= self.room(copies(2)) as f64 {
            return Vec::new();
        }
        let widths = 3..=self.machines.len().min(N_LIMIT);
        let all = widths.flat_map(|n| (1..=K_LIMIT.min(n / 2)).filter_map(move |k| Scheme::new(k, n - k).ok()));
        // Whole copies are only for disks that leave a code less room.
        let coded = all.clone().filter(|scheme| scheme.k() > 1).map(|scheme| self.room(scheme)).max();
        all.filter(|scheme| scheme.k() > 1 || Some(self.room(*scheme)) > coded).collect()
    }

    fn not_tiny(&self) -> usize {
        let second = self.machines.get(1).map_or(0, |machine| machine.capacity);
        self.machines.iter().filter(|machine| machine.capacity >= second / TINY).count()
    }

    fn room_by_zones(&self, scheme: Scheme) -> f64 {
        self.room_beyond_a_zone(scheme).max(self.room(scheme) as f64 * WORTH_IN_ONE_ZONE)
    }

    /// A scheme's room, less what its unreadable times cost.
    fn worth(&self, scheme: Scheme) -> f64 {
        let room = self.room_by_zones(scheme);
        let readable = self.odds(scheme).readable.min(1.0 - UNREADABLE_ENOUGH);
        // The second factor tells 99 % from 99.9 %, and the first 40 % from 80 %.
        room * readable.powi(2) * (1.0 - readable).powf(-READABILITY_WEIGHT)
    }

    /// Bytes of files that empty disks would hold with a scheme.
    #[must_use]
    pub fn room(&self, scheme: Scheme) -> u64 {
        room_for_shards(self.machines.iter().map(|machine| machine.capacity).collect(), scheme.k(), scheme.n())
    }

    /// The same if no zone may hold more of a stripe than the stripe can lose.
    fn room_beyond_a_zone(&self, scheme: Scheme) -> f64 {
        let mut zones: BTreeMap<(&str, usize), Vec<f64>> = BTreeMap::new();
        for (number, Machine { zone, capacity, .. }) in self.machines.iter().enumerate() {
            zones.entry((zone, if zone.is_empty() { number } else { 0 })).or_default().push(*capacity as f64);
        }
        let fits = |room: f64| {
            let shards = |disks: &Vec<f64>| disks.iter().map(|disk| (disk * scheme.k() as f64 / room).min(1.0)).sum();
            zones.values().map(|disks| f64::min(shards(disks), scheme.m() as f64)).sum::<f64>() >= scheme.n() as f64
        };
        let mut low = 0.0;
        let mut high = self.room(scheme) as f64;
        if zones.values().all(|disks| disks.len() <= scheme.m()) {
            return high;
        }
        for _ in 0..24 {
            let middle = f64::midpoint(low, high);
            *if fits(middle) { &mut low } else { &mut high } = middle;
        }
        low
    }
}

#[expect(clippy::expect_used, reason = "callers ask for one to three copies")]
pub(crate) fn copies(count: usize) -> Scheme {
    Scheme::new(1, count - 1).expect("a count in range")
}

/// The scheme for a put while only `up` machines answer: the `planned` one if they suffice for it, or else the one
/// with the most parity for which they do. That is never less than two shards.
#[must_use]
pub fn narrowed(planned: Scheme, up: usize) -> Scheme {
    let parity = 2 * up.saturating_sub(planned.k()).max(1);
    Scheme::new(planned.k(), parity.min(planned.m())).unwrap_or(planned)
}

/// The losses that data survives on a ring of `nodes`. Machines may have left since it was stored.
#[must_use]
pub fn losses_survived(scheme: Scheme, nodes: usize) -> usize {
    scheme.n().min(nodes).saturating_sub(scheme.k())
}

/// Orders schemes, the weakest first: by the losses survived, then by the machines that a read needs.
#[must_use]
pub fn strength(scheme: Scheme, nodes: usize) -> impl Ord {
    // A third copy counts on two machines too, as repair adds it when the next one joins.
    (losses_survived(scheme, nodes.max(3)), Reverse(scheme.k()), Reverse(scheme.n()))
}

/// Whether data of an `old` scheme gains enough from the `new` one to be uploaded again unasked: it would survive 50 %
/// more losses. While three machines remain, it also keeps two spare shards, as the others may come back.
#[must_use]
pub fn is_worth_recoding(old: Scheme, new: Scheme, nodes: usize) -> bool {
    let keeps_spares = nodes < 3 || new.m() >= old.m().min(2);
    let before = losses_survived(old, nodes);
    let after = losses_survived(new, nodes);
    keeps_spares && after > before && 2 * after >= 3 * before
}
