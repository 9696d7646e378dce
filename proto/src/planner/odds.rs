//! Estimates how often data can be read, and how likely it is to be lost. Machines fail independently here.

use serde::Serialize;

use super::{Planner, losses_survived};
use crate::scheme::stripes_of_file;
use crate::stripe::Scheme;

/// Among more machines than this, stripes share hardly any.
pub(super) const TOLD_APART: usize = 200;

/// Machines that are lost in a year, for each one: 2 % a month.
const LOSSES_A_YEAR: f64 = 0.2424;

/// Years from a loss until its shards are rebuilt: three days of waiting, and one of work.
const REPAIR_YEARS: f64 = 4.0 / 365.25;

/// The size of the file whose readability is given, and of the vault whose loss is.
const FILE: u64 = 1 << 30;
const VAULT: u64 = 1 << 40;

/// The prospects of data with one scheme.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Odds {
    /// The part of the time for which all of a file of 1 GiB can be read.
    pub readable: f64,
    /// The chance that a vault loses any data within a year, if 2 % of the machines are lost and replaced each month.
    pub yearly_loss: f64,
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
    /// The prospects of data with this scheme on these machines.
    #[must_use]
    pub fn odds(&self, scheme: Scheme) -> Odds {
        let Some(scheme) = self.fitted(scheme) else { return Odds { readable: 0.0, yearly_loss: 1.0 } };
        // One of the holders is lost, and m others follow before the repair.
        let rate = |holders: usize| {
            let follow = choose(holders - 1, scheme.m()) * (LOSSES_A_YEAR * REPAIR_YEARS).powi(scheme.m() as i32);
            holders as f64 * LOSSES_A_YEAR * follow
        };
        let rate = rate(self.machines.len()).min(rate(scheme.n()) * stripes_of_file(VAULT) as f64);
        Odds { readable: self.readability(scheme, stripes_of_file(FILE)), yearly_loss: -(-rate).exp_m1() }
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
        let (shards, large) = (scheme.n() - large.len(), chances_by_count(large));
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
