//! Random histories of clusters that grow to eight machines and shrink to three, with holidays and replacements
//! between.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::capacity::planner::{failures_tolerated, is_worth_recoding};

const HISTORIES: u64 = 10_000;

/// The smallest disk in gigabytes, and how many times larger the largest is.
const SIZES: [(f64, f64); 3] = [(250.0, 32.0), (500.0, 8.0), (2000.0, 1.0)];

/// The part of its share that each member fills before a change.
const FILLS: [f64; 3] = [0.0, 0.3, 0.6];

#[derive(Debug, Default)]
struct Tally {
    joins: u32,
    /// Joins that cut somebody's room by over 5 %, and the deepest cut.
    cutting_joins: u32,
    deepest_cut: f64,
    /// Looks at clusters of four or more, and those that found fewer than two losses.
    samples: u32,
    weak_samples: u32,
    /// The parts of their files that members have stored again.
    recodes: f64,
}

struct History<'a> {
    model: CapacityModel,
    /// Each member's bytes of files, by their scheme.
    files: BTreeMap<String, Vec<(Scheme, f64)>>,
    fill: f64,
    seed: u64,
    tally: &'a mut Tally,
}

impl History<'_> {
    /// The members with a machine, each with its share.
    fn shares(&self) -> BTreeMap<String, f64> {
        let zones = self.model.ring_nodes().map(|(disk, _)| &disk.profile.zone);
        zones.map(|zone| (zone.clone(), self.model.limits().fully_earned_share(zone))).collect()
    }

    fn taken(&self, member: &str) -> f64 {
        let machines = self.model.nodes.len();
        let shards = |(scheme, bytes): &(Scheme, f64)| bytes * scheme.n().min(machines) as f64 / scheme.k() as f64;
        self.files.get(member).into_iter().flatten().map(shards).sum()
    }

    fn update_usage(&mut self) {
        let taken = BTreeMap::from_iter(self.shares().into_keys().map(|name| (name.clone(), self.taken(&name))));
        for member in &mut self.model.members {
            member.account.stored_bytes = taken.get(member.zone.as_ref().unwrap()).copied().unwrap_or(0.0) as u64;
        }
        let disks = self.model.usable_space();
        let part = taken.values().sum::<f64>() / disks.total() as f64;
        for (node, machine) in &mut self.model.nodes {
            machine.stored_bytes = (part * disks.usable(node) as f64) as u64;
        }
    }

    fn fill_shares(&mut self) {
        let scheme = self.model.scheme();
        for (member, share) in self.shares() {
            let more = (self.fill * share - self.taken(&member)) / overhead(scheme);
            self.files.entry(member).or_default().extend((more > 1.0).then_some((scheme, more)));
        }
        self.update_usage();
    }

    /// Makes the changes. Then the members recode what is worth it, and fits.
    fn change(&mut self, changes: &[ClusterChange]) {
        let old = self.model.scheme();
        self.model.apply(changes);
        let new = self.model.scheme();
        let machines = self.model.nodes.len();
        assert!(new.m() >= failures_tolerated(old, machines) && new.n() <= machines, "seed {}", self.seed);
        for (member, share) in self.shares() {
            let mut taken = self.taken(&member);
            let files = self.files.entry(member).or_default();
            let all: f64 = files.iter().map(|(_, bytes)| bytes).sum();
            for (scheme, bytes) in files.iter_mut().filter(|(scheme, _)| is_worth_recoding(*scheme, new, machines)) {
                let more = *bytes * (overhead(new) - overhead(*scheme));
                if taken + more <= share {
                    assert!(machines < 3 || new.m() >= scheme.m().min(2), "seed {}: a recode weakens", self.seed);
                    taken += more;
                    *scheme = new;
                    self.tally.recodes += *bytes / all;
                }
            }
        }
        self.update_usage();
    }

    /// Makes changes that must harm nobody. Returns the deepest cut of a member's room.
    fn change_harmlessly(&mut self, changes: &[ClusterChange]) -> f64 {
        let old = self.model.scheme();
        let mut before = self.shares();
        before.retain(|member, share| self.taken(member) < *share);
        self.change(changes);
        let new = self.model.scheme();
        let after = self.shares();
        assert!(new.m() >= old.m(), "seed {}: {old} has become {new}", self.seed);
        assert!(before.keys().all(|member| self.taken(member) < after[member]), "seed {}: a backup stops", self.seed);
        let cut = |(member, share): (&String, &f64)| 1.0 - after[member] / overhead(new) * overhead(old) / share;
        before.iter().map(cut).fold(0.0, f64::max)
    }

    fn join(&mut self, zone: String, capacity: u64) {
        self.fill_shares();
        let cut = self.change_harmlessly(&[ClusterChange::Join { zone, capacity }]);
        self.tally.joins += 1;
        self.tally.cutting_joins += u32::from(cut > 0.05);
        self.tally.deepest_cut = self.tally.deepest_cut.max(cut);
    }

    fn some_machine(&self, rng: &mut StdRng) -> MemberDisk {
        Vec::from_iter(self.model.ring_nodes().map(|(disk, _)| disk)).choose(rng).copied().unwrap().clone()
    }

    /// A holiday changes no table. After months the machine is lost, and it is back, or replaced by an equal one.
    fn mishap(&mut self, rng: &mut StdRng) {
        self.fill_shares();
        let MemberDisk { node, profile, .. } = self.some_machine(rng);
        let back = ClusterChange::Join { zone: profile.zone, capacity: profile.capacity };
        match rng.random_range(0..4) {
            0 | 1 => _ = self.change_harmlessly(&[]),
            2 => _ = self.change_harmlessly(&[back, ClusterChange::Leave(node)]),
            _ => {
                let old = self.model.scheme();
                self.change(&[ClusterChange::Leave(node)]);
                self.change(&[back]);
                assert!(self.model.scheme().m() >= old.m(), "seed {}: {old} has not returned", self.seed);
            }
        }
        if self.model.nodes.len() >= 4 {
            self.tally.samples += 1;
            self.tally.weak_samples += u32::from(self.model.scheme().m() < 2);
        }
    }
}

#[test]
#[ignore = "slow"]
fn in_ten_thousand_histories_clubs_get_two_losses_and_no_join_stops_a_backup() {
    let pair = VotingCluster::of(&[1000, 1000]).model();
    let mut tally = Tally::default();
    for seed in 0..HISTORIES {
        let mut rng = StdRng::seed_from_u64(seed);
        let (smallest, spread) = SIZES[seed as usize % 3];
        let sizes: [u64; 8] = std::array::from_fn(|_| (smallest * GB as f64 * spread.powf(rng.random())) as u64);
        let fill = FILLS[seed as usize / 3 % 3];
        let mut history = History { model: pair.clone(), files: BTreeMap::new(), fill, seed, tally: &mut tally };
        history.change(&[0, 1].map(|number| ClusterChange::Resize { node: node(number), capacity: sizes[number] }));
        for (number, capacity) in sizes.into_iter().enumerate().skip(2) {
            history.join(number.to_string(), capacity);
            history.mishap(&mut rng);
        }
        while history.model.nodes.len() > 3 {
            history.fill_shares();
            let gone = history.some_machine(&mut rng).node;
            history.change(&[ClusterChange::Leave(gone)]);
            history.mishap(&mut rng);
        }
    }
    let weak = f64::from(tally.weak_samples) / f64::from(tally.samples);
    let cutting = f64::from(tally.cutting_joins) / f64::from(tally.joins);
    let recodes = tally.recodes / (8 * HISTORIES) as f64;
    println!(
        "weak: {weak:.4}; cutting joins: {cutting:.4}, by at most {:.3}; recodes: {recodes:.2}",
        tally.deepest_cut
    );
    assert!(weak <= 0.02 && cutting <= 0.05 && tally.deepest_cut <= 2.0 / 3.0 && recodes <= 0.7, "{tally:?}");
}
