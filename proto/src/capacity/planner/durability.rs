//! Estimates a scheme's availability (how often a file can be read) and durability (the annual probability of loss).
//!
//! Nodes are assumed to fail independently. Data is lost if more than m holders of a stripe fail before repair has
//! finished, so the estimate depends mostly on the rebuild time.

use std::time::Duration;

use serde::Serialize;

use super::{SchemePlanner, failures_tolerated, shard_space, shards_fit};
use crate::coding::availability::stripes_of_file;
use crate::member::MemberTable;
use crate::stripe::Scheme;
use crate::time_units::DAY_MS;
use crate::wire::StatusReply;

/// The bytes per second that a residential uplink is assumed to send, until a rate is measured: 20 Mbit/s.
pub const ASSUMED_REPAIR_RATE: u64 = 2_500_000;

/// The most nodes that are modelled. In a larger cluster, stripes share hardly any nodes.
pub(crate) const MAX_MODELLED_NODES: usize = 200;

/// The assumed annual failure rate of a node, which is 2 % a month.
const ANNUAL_FAILURE_RATE: f64 = 0.2424;

const YEAR_MS: f64 = 365.25 * DAY_MS as f64;

/// How long repair is assumed to wait for an absent node. The rebuild is then assumed to take at least a day.
const WAIT_MS: u64 = 3 * DAY_MS;

/// How long people are assumed to need to add a node. A stripe that is as wide as the cluster has to wait for one.
pub const NODE_REPLACEMENT_TIME: Duration = Duration::from_millis(30 * DAY_MS);

/// The sizes in bytes of the file whose availability is estimated, and of the vault whose durability is.
const SAMPLE_FILE_BYTES: u64 = 1 << 30;
const SAMPLE_VAULT_BYTES: u64 = 1 << 40;

/// The estimated availability and durability of data with one scheme.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct DurabilityEstimate {
    /// The fraction of the time for which all of a file of 1 GiB can be read.
    pub readable: f64,
    /// The probability that a vault loses any data within a year, if 2 % of the nodes fail and are replaced each month.
    pub yearly_loss: f64,
    /// The assumed milliseconds from the failure of a node until its shards are rebuilt.
    pub rebuild_ms: u64,
    /// The part of `rebuild_ms` spent waiting for a new node, because the others have a shard already or lack the
    /// space.
    pub replacement_ms: u64,
    /// The longest time that a node needs to scrub all its shards, in milliseconds, if any has reported it. Damage on a
    /// disk can stay unnoticed for that long.
    pub scrub_ms: Option<u64>,
}

/// How the stripes are distributed when the disks are full.
struct Layout {
    /// The uptimes of the nodes that are large enough to hold a shard of every stripe.
    large: Vec<f64>,
    /// The remaining nodes are modelled as this many identical nodes.
    others: usize,
    /// The uptime of each of those.
    uptime: f64,
}

impl SchemePlanner {
    /// Estimates a scheme on these nodes, assuming that they hold so little that a rebuild takes one day.
    #[must_use]
    pub fn estimate(&self, scheme: Scheme) -> DurabilityEstimate {
        self.estimate_with_rebuild(scheme, DAY_MS, 0)
    }

    /// Estimates a scheme in a real cluster, from what its fullest node holds and how fast its nodes repair.
    #[must_use]
    pub fn estimate_for_cluster<'a>(
        table: &MemberTable,
        replies: impl Iterator<Item = &'a StatusReply>,
        scheme: Scheme,
    ) -> DurabilityEstimate {
        let planner = Self::of(table);
        let replies = Vec::from_iter(replies);
        let stored = table.members().map(|record| record.used()).chain(replies.iter().map(|status| status.used)).max();
        let work_ms = planner.work_ms(scheme, stored.unwrap_or(0), replies.iter().map(|status| status.repair_rate));
        let scrub_ms = replies.iter().map(|status| status.scrub_ms).max().filter(|ms| *ms > 0);
        let by_records = table.members().map(|record| record.used()).fold(0, u64::saturating_add);
        let by_reports = replies.iter().map(|status| status.used).fold(0, u64::saturating_add);
        DurabilityEstimate { scrub_ms, ..planner.estimate_with_rebuild(scheme, work_ms, by_records.max(by_reports)) }
    }

    /// Returns the milliseconds that the other nodes need to rebuild `stored` bytes. For each shard, one of them reads
    /// k shards and writes one, at the median of the known `rates`.
    pub(crate) fn work_ms(&self, scheme: Scheme, stored: u64, rates: impl Iterator<Item = u64>) -> u64 {
        let mut rates = Vec::from_iter(rates.filter(|rate| *rate > 0));
        rates.sort_unstable();
        let rate = rates.get(rates.len().saturating_sub(1) / 2).copied().unwrap_or(ASSUMED_REPAIR_RATE);
        let others = self.nodes.len().saturating_sub(1).max(1);
        ((stored as f64 * (scheme.k() + 1) as f64 * 1e3 / (others as f64 * rate as f64)) as u64).max(DAY_MS)
    }

    /// Estimates a scheme whose rebuild takes `work_ms`. `stored` is the bytes of shards on all nodes.
    pub(crate) fn estimate_with_rebuild(&self, scheme: Scheme, work_ms: u64, stored: u64) -> DurabilityEstimate {
        // The rebuild can start at once only if some node has no shard of the stripe yet, and the data fits without the
        // largest node.
        let without_largest = self.nodes.iter().skip(1).map(|machine| shard_space(machine.capacity));
        let has_free_machine = scheme.n() < self.not_tiny() && shards_fit(without_largest, scheme.n(), stored);
        let replacement_ms = if has_free_machine { 0 } else { NODE_REPLACEMENT_TIME.as_millis() as u64 };
        let rebuild_ms = (WAIT_MS + replacement_ms).saturating_add(work_ms);
        let lost = DurabilityEstimate { readable: 0.0, yearly_loss: 1.0, rebuild_ms, replacement_ms, scrub_ms: None };
        let Some(scheme) = self.fitted(scheme) else { return lost };

        let fails_during_rebuild = f64::min(ANNUAL_FAILURE_RATE * rebuild_ms as f64 / YEAR_MS, 1.0);
        // The annual rate at which one of the holders fails, and m others follow before the repair.
        let rate = |holders: usize| {
            let follow = binomial(holders - 1, scheme.m()) * fails_during_rebuild.powi(scheme.m() as i32);
            holders as f64 * ANNUAL_FAILURE_RATE * follow
        };
        // Take the lower of two upper bounds: any m + 1 nodes of the cluster fail, or the holders of any one stripe do.
        let rate = rate(self.nodes.len()).min(rate(scheme.n()) * stripes_of_file(SAMPLE_VAULT_BYTES) as f64);
        DurabilityEstimate {
            readable: self.availability(scheme, stripes_of_file(SAMPLE_FILE_BYTES)),
            yearly_loss: -(-rate).exp_m1(),
            ..lost
        }
    }

    /// Returns a scheme without the shards that have no node; `None` if there are fewer than k nodes.
    fn fitted(&self, scheme: Scheme) -> Option<Scheme> {
        let nodes = self.nodes.len();
        Scheme::new(scheme.k(), failures_tolerated(scheme, nodes)).ok().filter(|fitted| fitted.n() <= nodes)
    }

    /// Returns the fraction of the time for which all of `stripes` stripes can be read.
    #[must_use]
    pub fn availability(&self, scheme: Scheme, stripes: u64) -> f64 {
        let Some(scheme) = self.fitted(scheme) else { return 0.0 };
        let Layout { large, others, uptime } = self.layout(scheme);
        let shards = scheme.n() - large.len();
        let large = chances_by_count(large);
        // Sum over how many of the small nodes and how many of the large nodes are up.
        let mut readable = 0.0;
        for (up, chance) in chances_by_count(vec![uptime; others]).into_iter().enumerate().filter(|it| it.1 > 1e-12) {
            // For each number below k, the probability that this many of a stripe's smaller holders are up.
            let holders_up =
                |there| binomial(up, there) * binomial(others - up, shards - there) / binomial(others, shards);
            let holders_up: Vec<f64> = (0..scheme.k().min(shards + 1)).map(holders_up).collect();
            for (large_up, large_chance) in large.iter().enumerate() {
                let unavailable: f64 = holders_up.iter().take(scheme.k().saturating_sub(large_up)).sum();
                readable += chance * large_chance * (1.0 - unavailable).max(0.0).powf(stripes as f64);
            }
        }
        readable.min(1.0)
    }

    /// Splits the nodes into the large ones, which hold a shard of every stripe, and all others.
    fn layout(&self, scheme: Scheme) -> Layout {
        let each = self.capacity(scheme) / scheme.k() as u64;
        let large = self.nodes.iter().take(scheme.n()).take_while(|machine| machine.capacity >= each).count();
        let (large, others) = self.nodes.split_at(large);
        // The sums start just above zero, so that the divisions below are defined.
        let mut sum = f64::MIN_POSITIVE;
        let mut squares = f64::MIN_POSITIVE;
        let mut up = f64::MIN_POSITIVE;
        for machine in others {
            let size = machine.capacity as f64;
            sum += size;
            squares += size * size;
            up += size * machine.uptime;
        }
        Layout {
            // The effective number of nodes (Kish's formula), which a tiny disk hardly changes.
            others: ((sum * sum / squares).round() as usize).clamp(scheme.n() - large.len(), MAX_MODELLED_NODES),
            large: large.iter().map(|machine| machine.uptime).collect(),
            uptime: up / sum,
        }
    }
}

/// Returns the probabilities that none, one, two and so on of the nodes with these uptimes are up.
fn chances_by_count(uptimes: Vec<f64>) -> Vec<f64> {
    let mut chances = vec![1.0];
    for uptime in uptimes {
        let mut fewer = 0.0;
        chances.push(0.0);
        for chance in &mut chances {
            let before = *chance;
            *chance = before * (1.0 - uptime) + fewer * uptime;
            fewer = before;
        }
    }
    chances
}

/// The binomial coefficient.
fn binomial(all: usize, some: usize) -> f64 {
    (0..some).map(|taken| all.saturating_sub(taken) as f64 / (taken + 1) as f64).product()
}
