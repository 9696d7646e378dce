//! Estimates a scheme's availability (how often a file can be read) and durability (the annual probability of loss).
//!
//! These are methods of `SchemePlanner`, which rates schemes for a list of nodes, sorted largest first.
//!
//! Nodes are assumed to fail independently. Data is lost if more than m of a stripe's *holders*, the nodes that have
//! its shards, fail before repair has finished. So the durability depends mostly on the rebuild time. Each
//! rebuild uses up a spare node until the failed one is replaced, so it also depends on how many nodes are spare.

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

/// The most nodes that are modelled. With so many, stripes share hardly any nodes, so more would change little.
pub(crate) const MAX_MODELLED_NODES: usize = 200;

/// The assumed annual failure rate of a node. It is -12 ln 0.98, so that 2 % of the nodes fail each month.
const ANNUAL_FAILURE_RATE: f64 = 0.2424;

const YEAR_MS: f64 = 365.25 * DAY_MS as f64;

/// How long repair is assumed to wait for an absent node.
const REPAIR_DELAY_MS: u64 = 3 * DAY_MS;

/// The transfers of a rebuild are assumed to take at least this long, however little was lost.
const MIN_TRANSFER_MS: u64 = DAY_MS;

/// A case that is less likely than this is left out of the availability.
const NEGLIGIBLE_CHANCE: f64 = 1e-12;

/// How long people are assumed to need to add a node. A stripe that is as wide as the cluster has to wait for one.
pub const NODE_REPLACEMENT_TIME: Duration = Duration::from_millis(REPLACEMENT_MS);
const REPLACEMENT_MS: u64 = 30 * DAY_MS;

/// The sizes in bytes of the file whose availability is estimated, and of the vault whose durability is.
const SAMPLE_FILE_BYTES: u64 = 1 << 30;
const SAMPLE_VAULT_BYTES: u64 = 1 << 40;

/// The estimated availability and durability of data with one scheme.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct DurabilityEstimate {
    /// The fraction of the time for which all of a file of 1 GiB can be read.
    #[serde(rename = "readable")]
    pub availability: f64,
    /// The probability that a vault loses any data within a year, if 2 % of the nodes fail and are replaced each month.
    pub yearly_loss: f64,
    /// The assumed milliseconds from the failure of a node until its shards are rebuilt.
    pub rebuild_ms: u64,
    /// The part of `rebuild_ms` spent waiting for a new node, because the others have a shard already or lack the
    /// space.
    pub replacement_ms: u64,
    /// The longest time that a node needs to scrub all its shards, in milliseconds, if any has reported it. Damage on a
    /// disk can stay unnoticed for that long. This is only shown, and enters none of the estimates.
    pub scrub_ms: Option<u64>,
}

/// How the stripes are distributed when the disks are full.
struct Layout {
    /// The uptimes of the nodes that are large enough to hold a shard of every stripe.
    large_node_uptimes: Vec<f64>,
    /// The remaining nodes are modelled as this many identical nodes.
    small_node_count: usize,
    /// The uptime of each of those.
    small_node_uptime: f64,
}

impl Layout {
    /// Takes the case that `small_up_count` of all small nodes are up. Element i of the result is the probability that
    /// exactly i of those hold a shard of a given stripe. The list ends before k, since k holders are always enough.
    fn small_holders_up_chances(&self, scheme: Scheme, small_up_count: usize) -> Vec<f64> {
        let small_holder_count = scheme.n() - self.large_node_uptimes.len();
        (0..scheme.k().min(small_holder_count + 1))
            .map(|holders_up| hypergeometric(self.small_node_count, small_up_count, small_holder_count, holders_up))
            .collect()
    }
}

impl SchemePlanner {
    /// Estimates a scheme's availability and durability, assuming that the nodes hold so little that a rebuild takes
    /// one day of transfers.
    #[must_use]
    pub fn estimate(&self, scheme: Scheme) -> DurabilityEstimate {
        self.estimate_with_rebuild(scheme, MIN_TRANSFER_MS, 0)
    }

    /// Estimates a scheme in a real cluster, from what its fullest node holds and how fast its nodes repair. `replies`
    /// are the status replies of the nodes that are up.
    #[must_use]
    pub fn estimate_for_cluster<'a>(
        table: &MemberTable,
        replies: impl Iterator<Item = &'a StatusReply>,
        scheme: Scheme,
    ) -> DurabilityEstimate {
        Self::estimate_after_recode(table, replies, scheme, scheme)
    }

    /// Like `estimate_for_cluster`, once the stored data has been recoded from the `current` scheme to `scheme`.
    #[must_use]
    pub fn estimate_after_recode<'a>(
        table: &MemberTable,
        replies: impl Iterator<Item = &'a StatusReply>,
        current: Scheme,
        scheme: Scheme,
    ) -> DurabilityEstimate {
        let growth = (scheme.n() * current.k()) as f64 / (scheme.k() * current.n()) as f64;
        let recoded = |bytes: u64| (bytes as f64 * growth) as u64;
        let planner = Self::of(table);
        let replies = Vec::from_iter(replies);
        let on_fullest_node =
            table.members().map(|record| record.used()).chain(replies.iter().map(|status| status.used)).max();
        let repair_rates = replies.iter().map(|status| status.repair_rate);
        let transfer_ms = planner.transfer_time_ms(scheme, recoded(on_fullest_node.unwrap_or(0)), repair_rates);
        let scrub_ms = replies.iter().map(|status| status.scrub_ms).max().filter(|ms| *ms > 0);
        // The records cover all nodes but are rough, and the replies are exact but may lack nodes. So take the larger
        // sum.
        let total_by_records = table.members().map(|record| record.used()).fold(0, u64::saturating_add);
        let total_by_replies = replies.iter().map(|status| status.used).fold(0, u64::saturating_add);
        let total_bytes = recoded(total_by_records.max(total_by_replies));
        DurabilityEstimate { scrub_ms, ..planner.estimate_with_rebuild(scheme, transfer_ms, total_bytes) }
    }

    /// Returns the milliseconds that the other nodes need to rebuild `lost_bytes`, but at least `MIN_TRANSFER_MS`.
    pub(crate) fn transfer_time_ms(&self, scheme: Scheme, lost_bytes: u64, rates: impl Iterator<Item = u64>) -> u64 {
        ((lost_bytes as f64 * 1e3 / self.rebuild_rate(scheme.k(), rates)) as u64).max(MIN_TRANSFER_MS)
    }

    /// Returns the bytes of a failed node's shards that the others rebuild in a second. For each shard, one of them
    /// reads `k` shards and writes one, at the median of the known `rates`.
    pub(crate) fn rebuild_rate(&self, k: usize, rates: impl Iterator<Item = u64>) -> f64 {
        let mut rates = Vec::from_iter(rates.filter(|rate| *rate > 0));
        rates.sort_unstable();
        let median_rate = rates.get(rates.len().saturating_sub(1) / 2).copied().unwrap_or(ASSUMED_REPAIR_RATE);
        let survivor_count = self.nodes.len().saturating_sub(1).max(1);
        survivor_count as f64 * median_rate as f64 / (k + 1) as f64
    }

    /// Estimates a scheme whose rebuild transfers data for `transfer_ms`. `total_bytes` is the bytes of shards on all
    /// nodes.
    pub(crate) fn estimate_with_rebuild(
        &self,
        scheme: Scheme,
        transfer_ms: u64,
        total_bytes: u64,
    ) -> DurabilityEstimate {
        self.estimate_with_spares(scheme, transfer_ms, self.spare_count(scheme, total_bytes))
    }

    /// Returns how many nodes can fail, the largest first, before repair has to wait for a replacement. Until then, a
    /// node that is not tiny has no shard of the stripe yet, and `total_bytes` of shards still fit.
    fn spare_count(&self, scheme: Scheme, total_bytes: u64) -> usize {
        let failure_counts = Vec::from_iter(1..=self.node_count_without_tiny().saturating_sub(scheme.n()));
        failure_counts.partition_point(|failure_count| {
            let remaining = self.nodes.iter().skip(*failure_count).map(|node| shard_space(node.capacity));
            shards_fit(remaining, scheme.n(), total_bytes)
        })
    }

    /// Like `estimate_with_rebuild`, for a caller that knows better than the capacities how many nodes are spare.
    pub(crate) fn estimate_with_spares(
        &self,
        scheme: Scheme,
        transfer_ms: u64,
        spare_count: usize,
    ) -> DurabilityEstimate {
        let replacement_ms = if spare_count == 0 { REPLACEMENT_MS } else { 0 };
        let repair_ms = REPAIR_DELAY_MS.saturating_add(transfer_ms);
        let rebuild_ms = repair_ms.saturating_add(replacement_ms);
        let (availability, yearly_loss) = match self.narrowed_to_node_count(scheme) {
            Some(scheme) => (
                self.availability(scheme, stripes_of_file(SAMPLE_FILE_BYTES)),
                self.yearly_loss(scheme, repair_ms, spare_count),
            ),
            // Fewer than k nodes cannot hold the data at all.
            None => (0.0, 1.0),
        };
        DurabilityEstimate { availability, yearly_loss, rebuild_ms, replacement_ms, scrub_ms: None }
    }

    /// Returns the probability that a vault loses any data within a year. `repair_ms` is the time from a failure until
    /// its shards are rebuilt on a spare node.
    fn yearly_loss(&self, scheme: Scheme, repair_ms: u64, spare_count: usize) -> f64 {
        // Take the lower of two upper bounds: enough nodes of the cluster fail, or the holders of any one stripe do.
        let loss_rate = |absorbed_failures: usize, window_ms: u64| {
            let cluster_rate = annual_loss_rate(self.nodes.len(), scheme.m() + absorbed_failures, window_ms);
            let stripe_rate = annual_loss_rate(scheme.n(), scheme.m(), window_ms);
            cluster_rate.min(stripe_rate * stripes_of_file(SAMPLE_VAULT_BYTES) as f64)
        };
        // Failures can outrun repair, or they can use up the spare nodes and then outrun the replacements.
        let before_repair = if spare_count == 0 { 0.0 } else { loss_rate(0, repair_ms) };
        let before_replacement = loss_rate(spare_count, repair_ms.saturating_add(REPLACEMENT_MS));
        // This is 1 - e^(-rate), the probability of at least one loss.
        -(-before_repair - before_replacement).exp_m1()
    }

    /// Returns a scheme without the shards that have no node; `None` if there are fewer than k nodes.
    fn narrowed_to_node_count(&self, scheme: Scheme) -> Option<Scheme> {
        let node_count = self.nodes.len();
        Scheme::new(scheme.k(), failures_tolerated(scheme, node_count))
            .ok()
            .filter(|narrowed| narrowed.n() <= node_count)
    }

    /// Returns the fraction of the time for which all of `stripe_count` stripes can be read.
    ///
    /// The model has large nodes, which hold a shard of every stripe, and a pool of identical small nodes, from which
    /// each stripe draws its remaining holders at random. A stripe can be read while at least k of its holders are up.
    ///
    /// The result sums, over each number of large and of small nodes that may be up, the probability of that case times
    /// the probability that a stripe can then be read, raised to the power of `stripe_count`.
    #[must_use]
    pub fn availability(&self, scheme: Scheme, stripe_count: u64) -> f64 {
        let Some(scheme) = self.narrowed_to_node_count(scheme) else { return 0.0 };
        let layout = self.layout(scheme);
        let large_up_chances = chances_by_up_count(&layout.large_node_uptimes);
        let small_up_chances = chances_by_up_count(&vec![layout.small_node_uptime; layout.small_node_count]);

        // Sum over how many of the small nodes and how many of the large nodes are up.
        let mut availability = 0.0;
        let likely_cases = small_up_chances.into_iter().enumerate().filter(|(_, chance)| *chance > NEGLIGIBLE_CHANCE);
        for (small_up_count, small_chance) in likely_cases {
            let holders_up_chances = layout.small_holders_up_chances(scheme, small_up_count);
            for (large_up_count, large_chance) in large_up_chances.iter().enumerate() {
                let needed_small_holders = scheme.k().saturating_sub(large_up_count);
                let stripe_unavailability: f64 = holders_up_chances.iter().take(needed_small_holders).sum();
                availability +=
                    small_chance * large_chance * (1.0 - stripe_unavailability).max(0.0).powf(stripe_count as f64);
            }
        }
        availability.min(1.0)
    }

    /// Splits the nodes into the large ones, which hold a shard of every stripe, and the small ones.
    fn layout(&self, scheme: Scheme) -> Layout {
        // A shard is 1/k of its stripe's data, so a node with a shard of every stripe holds 1/k of the cluster's files.
        let bytes_per_large_node = self.capacity(scheme) / scheme.k() as u64;
        let large_count =
            self.nodes.iter().take(scheme.n()).take_while(|node| node.capacity >= bytes_per_large_node).count();
        let (large_nodes, small_nodes) = self.nodes.split_at(large_count);
        // The sums start just above zero, so that the divisions below are defined.
        let mut size_sum = f64::MIN_POSITIVE;
        let mut squared_size_sum = f64::MIN_POSITIVE;
        let mut weighted_uptime_sum = f64::MIN_POSITIVE;
        for node in small_nodes {
            let size = node.capacity as f64;
            size_sum += size;
            squared_size_sum += size * size;
            weighted_uptime_sum += size * node.uptime;
        }
        // The model needs identical small nodes, so replace the unequal ones by their effective number (Kish's
        // formula). For example, disks of 4, 4 and 0.1 TB count as two, because the third holds hardly any shards.
        let effective_count = (size_sum * size_sum / squared_size_sum).round() as usize;
        Layout {
            large_node_uptimes: large_nodes.iter().map(|node| node.uptime).collect(),
            small_node_count: effective_count.clamp(scheme.n() - large_count, MAX_MODELLED_NODES),
            small_node_uptime: weighted_uptime_sum / size_sum,
        }
    }
}

/// Returns how often in a year one of `node_count` nodes fails, and `follower_count` others follow within `window_ms`.
fn annual_loss_rate(node_count: usize, follower_count: usize, window_ms: u64) -> f64 {
    let chance_of_failing = f64::min(ANNUAL_FAILURE_RATE * window_ms as f64 / YEAR_MS, 1.0);
    // C(node_count - 1, follower_count) × chance^follower_count. In a large cluster, the first alone would overflow.
    let chance_that_others_follow: f64 = (1..=follower_count)
        .map(|follower| node_count.saturating_sub(follower) as f64 / follower as f64 * chance_of_failing)
        .product();
    node_count as f64 * ANNUAL_FAILURE_RATE * chance_that_others_follow
}

/// Returns the probabilities that none, one, two and so on of the nodes with these uptimes are up.
fn chances_by_up_count(uptimes: &[f64]) -> Vec<f64> {
    let mut chances = vec![1.0];
    for &uptime in uptimes {
        // With one more node, a count is reached if that node is down, or if it is up and one fewer was up before.
        let mut chance_of_one_fewer = 0.0;
        chances.push(0.0);
        for chance in &mut chances {
            let old_chance = *chance;
            *chance = old_chance * (1.0 - uptime) + chance_of_one_fewer * uptime;
            chance_of_one_fewer = old_chance;
        }
    }
    chances
}

/// Returns the probability that exactly `holders_up` of `holder_count` random nodes are up, if `up_count` of all
/// `node_count` nodes are.
fn hypergeometric(node_count: usize, up_count: usize, holder_count: usize, holders_up: usize) -> f64 {
    binomial(up_count, holders_up) * binomial(node_count - up_count, holder_count - holders_up)
        / binomial(node_count, holder_count)
}

/// Returns the binomial coefficient "n choose k".
fn binomial(n: usize, k: usize) -> f64 {
    (0..k).map(|index| n.saturating_sub(index) as f64 / (index + 1) as f64).product()
}
