//! Estimates how often data can be read, and how likely it is to be lost. Machines fail independently here.

use std::time::Duration;

use serde::Serialize;

use super::{Planner, fits, for_shards, losses_survived};
use crate::member::MemberTable;
use crate::scheme::stripes_of_file;
use crate::stripe::Scheme;
use crate::wire::StatusReply;

/// Bytes per second that a home's line is taken to send, until a rate is measured: 20 Mbit/s.
pub const HOME_UPLINK: u64 = 2_500_000;

/// Among more machines than this, stripes share hardly any.
pub(super) const TOLD_APART: usize = 200;

/// Machines that are lost in a year, for each one: 2 % a month.
const LOSSES_A_YEAR: f64 = 0.2424;

const DAY_MS: u64 = 86_400_000;
const YEAR_MS: f64 = 365.25 * DAY_MS as f64;

/// Repair waits so long for a lost machine. Its work is then taken to last at least a day.
const WAIT_MS: u64 = 3 * DAY_MS;

/// How long people are taken to need for a new machine. A stripe that is as wide as the cluster waits for one.
pub const REPLACEMENT: Duration = Duration::from_millis(30 * DAY_MS);

/// The size of the file whose readability is given, and of the vault whose loss is.
const FILE: u64 = 1 << 30;
const VAULT: u64 = 1 << 40;

/// The prospects of data with one scheme.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Odds {
    /// The part of the time for which all of a file of 1 GiB can be read.
    pub readable: f64,
    /// The chance that a vault loses any data within a year, if 2 % of the machines are lost and replaced each month.
    pub yearly_loss: f64,
    /// The milliseconds that this assumes from the loss of a machine until its shards are rebuilt.
    pub rebuild_ms: u64,
    /// The part of that until somebody brings a machine, as the others have a shard already, or lack the room.
    pub replacement_ms: u64,
    /// The most milliseconds that a machine takes to read all its shards once, if any has said so. Damage on a disk can
    /// stay unnoticed for that long.
    pub scrub_ms: Option<u64>,
}

/// How the stripes lie on full disks.
struct Layout {
    /// The uptimes of the machines that are large enough for a shard of every stripe.
    large: Vec<f64>,
    /// The others count as so many equal machines, with this uptime.
    others: usize,
    uptime: f64,
}

impl Planner {
    /// The prospects of data with this scheme on these machines, while they hold so little that a day rebuilds it.
    #[must_use]
    pub fn odds(&self, scheme: Scheme) -> Odds {
        self.odds_after(scheme, DAY_MS, 0)
    }

    /// The prospects in a cluster, by what its fullest member holds and how fast its members repair.
    #[must_use]
    pub fn odds_in<'a>(table: &MemberTable, replies: impl Iterator<Item = &'a StatusReply>, scheme: Scheme) -> Odds {
        let planner = Self::of(table);
        let replies = Vec::from_iter(replies);
        let stored = table.members().map(|record| record.used()).chain(replies.iter().map(|status| status.used)).max();
        let work_ms = planner.work_ms(scheme, stored.unwrap_or(0), replies.iter().map(|status| status.repair_rate));
        let scrub_ms = replies.iter().map(|status| status.scrub_ms).max().filter(|ms| *ms > 0);
        let by_records = table.members().map(|record| record.used()).fold(0, u64::saturating_add);
        let by_reports = replies.iter().map(|status| status.used).fold(0, u64::saturating_add);
        Odds { scrub_ms, ..planner.odds_after(scheme, work_ms, by_records.max(by_reports)) }
    }

    /// The milliseconds in which the other machines rebuild so many `stored` bytes. Each reads k shards and places one,
    /// at the median of the `rates` that are known.
    pub(super) fn work_ms(&self, scheme: Scheme, stored: u64, rates: impl Iterator<Item = u64>) -> u64 {
        let mut rates = Vec::from_iter(rates.filter(|rate| *rate > 0));
        rates.sort_unstable();
        let rate = rates.get(rates.len().saturating_sub(1) / 2).copied().unwrap_or(HOME_UPLINK);
        let others = self.machines.len().saturating_sub(1).max(1);
        ((stored as f64 * (scheme.k() + 1) as f64 * 1e3 / (others as f64 * rate as f64)) as u64).max(DAY_MS)
    }

    /// `stored` is the bytes of shards on all machines.
    pub(super) fn odds_after(&self, scheme: Scheme, work_ms: u64, stored: u64) -> Odds {
        let without_largest = self.machines.iter().skip(1).map(|machine| for_shards(machine.capacity));
        let has_free_machine = scheme.n() < self.not_tiny() && fits(without_largest, scheme.n(), stored);
        let replacement_ms = if has_free_machine { 0 } else { REPLACEMENT.as_millis() as u64 };
        let rebuild_ms = (WAIT_MS + replacement_ms).saturating_add(work_ms);
        let lost = Odds { readable: 0.0, yearly_loss: 1.0, rebuild_ms, replacement_ms, scrub_ms: None };
        let Some(scheme) = self.fitted(scheme) else { return lost };
        let meanwhile = f64::min(LOSSES_A_YEAR * rebuild_ms as f64 / YEAR_MS, 1.0);
        // One of the holders is lost, and m others follow before the repair.
        let rate = |holders: usize| {
            let follow = choose(holders - 1, scheme.m()) * meanwhile.powi(scheme.m() as i32);
            holders as f64 * LOSSES_A_YEAR * follow
        };
        let rate = rate(self.machines.len()).min(rate(scheme.n()) * stripes_of_file(VAULT) as f64);
        Odds { readable: self.readability(scheme, stripes_of_file(FILE)), yearly_loss: -(-rate).exp_m1(), ..lost }
    }

    /// A scheme without the shards that have no machine; `None` if fewer than k have one.
    fn fitted(&self, scheme: Scheme) -> Option<Scheme> {
        let nodes = self.machines.len();
        Scheme::new(scheme.k(), losses_survived(scheme, nodes)).ok().filter(|fitted| fitted.n() <= nodes)
    }

    /// The part of the time for which all of so many stripes can be read.
    #[must_use]
    pub fn readability(&self, scheme: Scheme, stripes: u64) -> f64 {
        let Some(scheme) = self.fitted(scheme) else { return 0.0 };
        let Layout { large, others, uptime } = self.layout(scheme);
        let shards = scheme.n() - large.len();
        let large = chances_by_count(large);
        let mut readable = 0.0;
        for (up, chance) in chances_by_count(vec![uptime; others]).into_iter().enumerate().filter(|it| it.1 > 1e-12) {
            // The chance that so many of a stripe's holders are among those that are up.
            let has = |there| choose(up, there) * choose(others - up, shards - there) / choose(others, shards);
            let has: Vec<f64> = (0..scheme.k().min(shards + 1)).map(has).collect();
            for (large_up, large_chance) in large.iter().enumerate() {
                let lacks: f64 = has.iter().take(scheme.k().saturating_sub(large_up)).sum();
                readable += chance * large_chance * (1.0 - lacks).max(0.0).powf(stripes as f64);
            }
        }
        readable.min(1.0)
    }

    fn layout(&self, scheme: Scheme) -> Layout {
        let each = self.room(scheme) / scheme.k() as u64;
        let large = self.machines.iter().take(scheme.n()).take_while(|machine| machine.capacity >= each).count();
        let (large, others) = self.machines.split_at(large);
        let [mut sum, mut squares, mut up] = [f64::MIN_POSITIVE; 3];
        for machine in others {
            let size = machine.capacity as f64;
            (sum, squares, up) = (sum + size, squares + size * size, up + size * machine.uptime);
        }
        Layout {
            // The effective number, which a tiny disk hardly changes.
            others: ((sum * sum / squares).round() as usize).clamp(scheme.n() - large.len(), TOLD_APART),
            large: large.iter().map(|machine| machine.uptime).collect(),
            uptime: up / sum,
        }
    }
}

/// The chances that none, one, two and so on of these machines are up.
fn chances_by_count(uptimes: Vec<f64>) -> Vec<f64> {
    let mut chances = vec![1.0];
    for uptime in uptimes {
        let mut fewer = 0.0;
        chances.push(0.0);
        for chance in &mut chances {
            (*chance, fewer) = (*chance * (1.0 - uptime) + fewer * uptime, *chance);
        }
    }
    chances
}

/// The binomial coefficient.
fn choose(all: usize, some: usize) -> f64 {
    (0..some).map(|taken| all.saturating_sub(taken) as f64 / (taken + 1) as f64).product()
}
