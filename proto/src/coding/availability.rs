//! The availability of stripes and files on identical nodes, each of which is up independently of the others.
//!
//! `cluster plan` and the checks of a chosen scheme use these formulas. A stripe has n = k + m shards, and its
//! *overhead* is n / k.
//!
//! The file also has the *default* scheme, which follows from the number of nodes and their uptime alone. It serves as
//! an estimate or a suggestion. A cluster's actual scheme comes from the module `capacity`, and a stripe's from its
//! header.

use std::cmp::Ordering;

use crate::stripe::{DATA_LIMIT, SHARDS_LIMIT, Scheme};

/// The assumed uptime of a node until it has been measured.
pub const ASSUMED_UPTIME: f64 = 0.8;

/// The availability of a stripe that the computed default must reach.
pub(crate) const AVAILABILITY_GOAL: f64 = 0.999;

/// The most shards of the computed default. Going from 40 to 80 shards saves less than a fifth of the overhead, but
/// doubles the requests per stripe and the coding work.
pub const DEFAULT_SHARDS_LIMIT: usize = 40;

/// The fewest failures that the computed default tolerates. It matches 4+4, so that growth never weakens the default.
const MIN_DEFAULT_PARITY: usize = 4;

/// The lowest uptime to plan for. No affordable scheme makes up for a lower one, so the availability then misses its
/// goal.
const PLANNED_UPTIME_MIN: f64 = 0.5;

/// From this many nodes on, the default is computed instead of being looked up.
pub const MIN_NODES_FOR_COMPUTED_DEFAULT: usize = 16;

/// The scheme asks for more nodes than the cluster has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("scheme {scheme} needs {} nodes and the cluster has {admitted}: {fitting} would fit", scheme.n())]
pub struct ClusterTooSmall {
    /// The scheme asked for.
    pub scheme: Scheme,
    /// Nodes admitted.
    pub(crate) admitted: usize,
    /// A scheme that needs no more.
    pub(crate) fitting: Scheme,
}

/// Builds a scheme from numbers that are known to be in range.
#[expect(clippy::expect_used, reason = "callers give 1 <= k and k + m <= 40, well inside what a Scheme allows")]
fn scheme(k: usize, m: usize) -> Scheme {
    Scheme::new(k, m).expect("k and m in range")
}

/// Returns the default scheme for `nodes` admitted nodes, each up for the fraction `uptime` (0 to 1).
///
/// Fewer than 5 nodes keep one copy each, 5 to 9 use 2+2, and 10 to 15 use 4+4. From 16 on, the candidates span at most
/// 70 % of the nodes and [`DEFAULT_SHARDS_LIMIT`] shards, tolerate 4 failures and meet `AVAILABILITY_GOAL`. The lowest
/// overhead wins, then the fewest shards. An uptime below 0.5 counts as 0.5.
#[must_use]
pub fn default_scheme(nodes: usize, uptime: f64) -> Scheme {
    match nodes {
        0..5 => scheme(1, nodes.saturating_sub(1)),
        5..10 => scheme(2, 2),
        10..MIN_NODES_FOR_COMPUTED_DEFAULT => scheme(4, 4),
        _ => computed_scheme(nodes, uptime),
    }
}

/// Returns the most shards per stripe in a large cluster. It leaves 30 % of the nodes free to rebuild on.
fn max_stripe_width(nodes: usize) -> usize {
    nodes.saturating_mul(7) / 10
}

/// Computes the default for a cluster of at least `MIN_NODES_FOR_COMPUTED_DEFAULT` nodes, as `default_scheme`
/// describes.
fn computed_scheme(nodes: usize, uptime: f64) -> Scheme {
    let uptime = uptime.max(PLANNED_UPTIME_MIN);
    let max_shards = max_stripe_width(nodes).min(DEFAULT_SHARDS_LIMIT);
    let candidates = (MIN_DEFAULT_PARITY + 1..=max_shards)
        .flat_map(|n| (1..=n - MIN_DEFAULT_PARITY).map(move |k| scheme(k, n - k)))
        .filter(|&candidate| stripe_availability(candidate, uptime) >= AVAILABILITY_GOAL);
    candidates.min_by(by_overhead).unwrap_or_else(|| scheme(1, max_shards - 1))
}

/// Orders by overhead, then by number of shards.
fn by_overhead(left: &Scheme, right: &Scheme) -> Ordering {
    // n1/k1 against n2/k2, without rounding.
    (left.n() * right.k()).cmp(&(right.n() * left.k())).then(left.n().cmp(&right.n()))
}

/// Returns the probability that at least k of a stripe's n holders are up, each with probability `uptime` (0 to 1) and
/// independently of the others.
#[must_use]
pub fn stripe_availability(scheme: Scheme, uptime: f64) -> f64 {
    1.0 - unavailability(scheme, uptime)
}

/// The most nodes that the formula for files models. In larger clusters, stripes share hardly any nodes.
const MAX_MODELLED_NODES: usize = 2000;

/// The probability that all `stripes` stripes of a file are readable in a cluster of `nodes` nodes. Each node is up
/// independently with probability `uptime` (0 to 1), and each stripe has n random holders.
///
/// In a small cluster stripes share nodes and fail together. So this sums over the number of nodes that are up: its
/// probability times the probability that no stripe lacks holders (a hypergeometric distribution).
#[must_use]
pub fn file_availability(scheme: Scheme, nodes: usize, uptime: f64, stripes: u64) -> f64 {
    let nodes = nodes.clamp(scheme.n(), MAX_MODELLED_NODES.max(scheme.n()));
    let uptime = clamp_uptime(uptime);
    let ln_factorials = LnFactorials::up_to(nodes);
    // 0 to the power of 0 is 1, whose logarithm is 0.
    let ln_power = |base: f64, exponent: usize| if exponent == 0 { 0.0 } else { exponent as f64 * base.ln() };
    let mut file_unavailability = 0.0;
    for up_count in 0..=nodes {
        let ln_probability = ln_factorials.ln_choose(nodes, up_count)
            + ln_power(uptime, up_count)
            + ln_power(1.0 - uptime, nodes - up_count);
        let probability = ln_probability.exp();
        // These terms are negligible, even in sum.
        if probability < 1e-30 {
            continue;
        }
        let stripe_unavailability = chance_of_too_few_holders(scheme, nodes, up_count, &ln_factorials);
        // This is 1 - (1 - stripe_unavailability)^stripes, in a form that is accurate even for tiny values.
        let chance_that_any_stripe_fails = -(stripes as f64 * (-stripe_unavailability.min(1.0)).ln_1p()).exp_m1();
        file_unavailability += probability * chance_that_any_stripe_fails;
    }
    (1.0 - file_unavailability).clamp(0.0, 1.0)
}

/// Returns the probability that fewer than k of a stripe's n random holders are up, while `up_count` of all `nodes`
/// are.
fn chance_of_too_few_holders(scheme: Scheme, nodes: usize, up_count: usize, ln_factorials: &LnFactorials) -> f64 {
    let down_count = nodes - up_count;
    let chance_of_exactly = |holders_up: usize| {
        let ln_combinations = ln_factorials.ln_choose(up_count, holders_up)
            + ln_factorials.ln_choose(down_count, scheme.n() - holders_up);
        (ln_combinations - ln_factorials.ln_choose(nodes, scheme.n())).exp()
    };
    let fewest_holders_up = scheme.n().saturating_sub(down_count);
    (fewest_holders_up..scheme.k().min(up_count + 1)).map(chance_of_exactly).sum()
}

/// The logarithms of 0!, 1!, 2! and so on. The factorials themselves would overflow.
struct LnFactorials(Vec<f64>);

impl LnFactorials {
    fn up_to(max: usize) -> Self {
        let mut table = vec![0.0; max + 1];
        for number in 1..=max {
            table[number] = table[number - 1] + (number as f64).ln();
        }
        Self(table)
    }

    /// Returns the logarithm of the binomial coefficient "`total` choose `chosen`".
    fn ln_choose(&self, total: usize, chosen: usize) -> f64 {
        self.0[total] - self.0[chosen] - self.0[total - chosen]
    }
}

fn clamp_uptime(uptime: f64) -> f64 {
    if uptime.is_nan() { 0.0 } else { uptime.clamp(0.0, 1.0) }
}

/// Returns how many stripes a file of `bytes` bytes fills without deduplication or compression; at least one.
#[must_use]
pub fn stripes_of_file(bytes: u64) -> u64 {
    bytes.div_ceil(DATA_LIMIT as u64).max(1)
}

/// The schemes for `nodes` nodes that keep a file of `stripes` stripes readable with probability `goal` or more. Each
/// has the lowest overhead for its number of shards, and a lower one than all before it. The list may be empty.
///
/// Nodes also fail for good. So each scheme tolerates as many failures as the default, up to 2 in small clusters and 4
/// from [`MIN_NODES_FOR_COMPUTED_DEFAULT`] nodes on. Those larger clusters also keep 30 % of their nodes free to
/// rebuild on.
#[must_use]
pub fn cheapest_schemes_meeting_goal(nodes: usize, uptime: f64, stripes: u64, goal: f64) -> Vec<Scheme> {
    let is_small_cluster = nodes < MIN_NODES_FOR_COMPUTED_DEFAULT;
    let max_shards = if is_small_cluster { nodes } else { max_stripe_width(nodes) };
    let min_parity = if is_small_cluster { default_scheme(nodes, uptime).m().min(2) } else { MIN_DEFAULT_PARITY };
    let meets_goal =
        |scheme: Scheme| scheme.m() >= min_parity && file_availability(scheme, nodes, uptime, stripes) >= goal;

    let mut schemes: Vec<Scheme> = Vec::new();
    // `k` is the most data shards that meet the goal with n shards, or 0. One more shard allows at most one more data
    // shard, so each round has only one scheme to try.
    let mut k = 0;
    for n in min_parity + 1..=max_shards.min(SHARDS_LIMIT) {
        if Scheme::new(k + 1, n - k - 1).is_ok_and(meets_goal) {
            k += 1;
        }
        let Ok(candidate) = Scheme::new(k, n - k) else { continue };
        // Compare the overheads n/k without rounding.
        if schemes.last().is_none_or(|last| candidate.n() * last.k() < last.n() * candidate.k()) {
            schemes.push(candidate);
        }
    }
    schemes
}

/// Checks that a cluster of `admitted` nodes is large enough for `scheme`. The error names a scheme that fits.
///
/// With no nodes nothing fits, and the error names 1+0.
pub fn check_cluster_size(scheme: Scheme, admitted: usize) -> Result<(), ClusterTooSmall> {
    if admitted >= scheme.n() {
        return Ok(());
    }
    Err(ClusterTooSmall { scheme, admitted, fitting: default_scheme(admitted, ASSUMED_UPTIME) })
}

/// The probability that fewer than k of n holders are up: the binomial lower tail, summed directly for accuracy.
fn unavailability(scheme: Scheme, uptime: f64) -> f64 {
    let k = scheme.k();
    let n = scheme.n();
    let uptime = clamp_uptime(uptime);
    let mut combinations = 1.0;
    let mut sum = 0.0;
    for holders_up in 0..k {
        sum += combinations * uptime.powi(holders_up as i32) * (1.0 - uptime).powi((n - holders_up) as i32);
        combinations *= (n - holders_up) as f64 / (holders_up + 1) as f64;
    }
    sum.min(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn close(left: f64, right: f64) -> bool {
        (left - right).abs() <= 1e-12 + 1e-9 * right.abs()
    }

    fn of(text: &str) -> Scheme {
        text.parse().unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    #[test]
    fn the_table_for_small_clusters() {
        for (nodes, expected) in
            [(0, "1+0"), (1, "1+0"), (2, "1+1"), (4, "1+3"), (5, "2+2"), (9, "2+2"), (10, "4+4"), (15, "4+4")]
        {
            assert_eq!(default_scheme(nodes, 0.5).to_string(), expected, "{nodes} nodes");
        }
    }

    #[test]
    fn the_computed_default_is_readable_small_and_the_best() {
        for nodes in (16..70).chain([100, 1000, usize::MAX]) {
            for uptime in [0.5, 0.7, 0.8, 0.9, 0.99, 1.0] {
                let chosen = default_scheme(nodes, uptime);
                let most = (nodes / 10 * 7).saturating_add(7).min(DEFAULT_SHARDS_LIMIT);
                assert!(chosen.n() <= most && chosen.m() >= MIN_DEFAULT_PARITY, "{nodes} {uptime}: {chosen}");
                assert!(nodes >= 1000 || chosen.n() * 10 <= nodes * 7, "{nodes} {uptime}: {chosen}");
                assert!(stripe_availability(chosen, uptime) >= AVAILABILITY_GOAL, "{nodes} {uptime}: {chosen}");
                // One more data shard in place of a parity shard would be too much.
                let with_less_parity = scheme(chosen.k() + 1, chosen.m() - 1);
                assert!(
                    with_less_parity.m() < MIN_DEFAULT_PARITY
                        || stripe_availability(with_less_parity, uptime) < AVAILABILITY_GOAL
                );
            }
        }
        assert_eq!(default_scheme(29, 0.8), of("9+9"), "as 10+10, with fewer shards");
        assert_eq!(default_scheme(16, 0.8), of("4+6"));
        assert_eq!(default_scheme(20, 1.0), of("10+4"));
        assert_eq!(default_scheme(100, 0.0), default_scheme(100, 0.5));
        assert_eq!(default_scheme(100, f64::NAN), default_scheme(100, 0.5));
    }

    #[test]
    fn readability_has_its_closed_values() {
        // One of n: 1 - (1-p)^n. All of n: p^n. Two of four: 1 - q^4 - 4 p q^3.
        assert!(close(stripe_availability(of("1+3"), 0.8), 1.0 - 0.2f64.powi(4)));
        assert!(close(stripe_availability(of("5+0"), 0.8), 0.8f64.powi(5)));
        assert!(close(stripe_availability(of("2+2"), 0.8), 1.0 - 0.2f64.powi(4) - 4.0 * 0.8 * 0.2f64.powi(3)));
        // Symmetric at one half: at least 4 of 7.
        assert!(close(stripe_availability(of("4+3"), 0.5), 0.5));
        assert!(close(stripe_availability(of("64+63"), 0.5), 0.5));
        assert_eq!(stripe_availability(of("4+4"), 1.0), 1.0);
        assert_eq!(stripe_availability(of("4+4"), 0.0), 0.0);
        assert_eq!(stripe_availability(of("4+4"), f64::NAN), 0.0);
        // The fraction of stripes lost if a tenth of the nodes fail without repair.
        let lost = |scheme| format!("{:.3e}", unavailability(of(scheme), 0.9));
        assert_eq!((&lost("4+2")[..], &lost("20+20")[..]), ("1.585e-2", "1.960e-11"));
    }

    #[test]
    fn a_file_is_readable_if_all_its_stripes_are() {
        assert_eq!((stripes_of_file(0), stripes_of_file(1), stripes_of_file(1 << 30)), (1, 1, 64));
        assert_eq!(stripes_of_file((16 << 20) + 1), 2);
        let scheme = of("4+4");
        let stripe = stripe_availability(scheme, 0.8);
        // A single stripe, and many stripes that all have the same holders.
        assert!(close(file_availability(scheme, 30, 0.8, 1), stripe));
        assert!(close(file_availability(scheme, 8, 0.8, 64), stripe));
        // In a huge cluster each stripe has its own holders.
        assert!((file_availability(scheme, 2000, 0.8, 64) - stripe.powi(64)).abs() < 0.01);
        // Five nodes with 2+2: any three are enough. With two up, three stripes in five have both.
        let two_up = 10.0 * 0.8f64.powi(2) * 0.2f64.powi(3);
        let three_up = 0.942_08;
        assert!(close(file_availability(of("2+2"), 5, 0.8, 3), three_up + two_up * 0.6f64.powi(3)));
        for (uptime, readable) in [(1.0, 1.0), (0.0, 0.0), (f64::NAN, 0.0)] {
            assert_eq!(file_availability(scheme, 20, uptime, 64), readable);
        }
    }

    #[test]
    fn schemes_that_keep_a_goal_and_none_that_does_not() {
        let uptime = 0.8;
        let stripes = 64;
        let goal = 0.999;
        let found = cheapest_schemes_meeting_goal(40, uptime, stripes, goal);
        assert!(found.is_sorted_by(|left, right| left.n() < right.n() && by_overhead(left, right).is_gt()));
        for scheme in &found {
            assert!(file_availability(*scheme, 40, uptime, stripes) >= goal, "{scheme}");
            let with_less_parity = of(&format!("{}+{}", scheme.k() + 1, scheme.m() - 1));
            assert!(file_availability(with_less_parity, 40, uptime, stripes) < goal, "{scheme} could store less");
        }
        assert_eq!(cheapest_schemes_meeting_goal(4, uptime, stripes, goal), [], "1+3 is readable 99.84 % of the time");
        // Disks die, however high the uptime is.
        let tolerates = |nodes, losses| {
            cheapest_schemes_meeting_goal(nodes, 0.9999, stripes, goal).iter().all(|scheme| scheme.m() >= losses)
        };
        assert!(
            tolerates(2, 1)
                && tolerates(6, 2)
                && tolerates(20, 4)
                && !cheapest_schemes_meeting_goal(20, 0.9999, stripes, goal).is_empty()
        );
        // A shorter file needs fewer shards.
        let fewest =
            |stripes| cheapest_schemes_meeting_goal(40, uptime, stripes, goal).first().map(|scheme| scheme.n());
        assert!(fewest(1) < fewest(stripes));
    }

    #[test]
    fn the_error_for_a_small_cluster_names_a_scheme_that_fits() {
        assert_eq!(check_cluster_size(of("5+3"), 8), Ok(()));
        let refused = check_cluster_size(of("5+3"), 7).map_err(|error| (error.fitting, error.to_string()));
        assert_eq!(
            refused,
            Err((of("2+2"), "scheme 5+3 needs 8 nodes and the cluster has 7: 2+2 would fit".to_string()))
        );
        for admitted in 1..200 {
            assert!(default_scheme(admitted, ASSUMED_UPTIME).n() <= admitted);
        }
    }
}
