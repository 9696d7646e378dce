//! The results of a simulation: losses, availability, repair traffic, and histograms of repair times.

/// Seconds in a year of 365.25 days.
const YEAR: f64 = 31_557_600.0;

/// Histogram buckets: four per doubling, from a second to over a century.
const BUCKETS: usize = 128;

/// A histogram of durations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DurationHistogram(Vec<u64>);

impl Default for DurationHistogram {
    fn default() -> Self {
        Self(vec![0; BUCKETS])
    }
}

impl DurationHistogram {
    pub(super) fn count(&mut self, seconds: u64) {
        let bucket = (4.0 * (seconds.max(1) as f64).log2()) as usize;
        self.0[bucket.min(BUCKETS - 1)] += 1;
    }

    /// Returns the number of durations.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Returns whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the quantile `fraction` in seconds, accurate to a fifth, or 0 if there are no durations.
    #[must_use]
    pub fn quantile(&self, fraction: f64) -> f64 {
        let wanted = (fraction * self.len() as f64).ceil().max(1.0) as u64;
        let mut sum = 0;
        let bucket = self.0.iter().position(|count| {
            sum += count;
            sum >= wanted
        });
        bucket.map_or(0.0, upper_bound)
    }

    /// Returns the non-empty buckets, each with its upper bound in seconds and its count.
    pub fn buckets(&self) -> impl Iterator<Item = (f64, u64)> + '_ {
        self.0.iter().enumerate().filter(|(_, count)| **count > 0).map(|(bucket, count)| (upper_bound(bucket), *count))
    }
}

fn upper_bound(bucket: usize) -> f64 {
    ((bucket + 1) as f64 / 4.0).exp2()
}

/// The statistics of one simulated day.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct DayStats {
    /// Bytes that a node moved on average.
    pub moved: f64,
    /// Fraction of the stripes that lacked shards at the end of the day.
    pub lacking: f64,
}

/// The results of a simulation.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SimulationReport {
    /// Stripes in the sample.
    pub stripes: u64,
    /// Stripes that lost more than m shards for good.
    pub lost_stripes: u64,
    /// Files in the sample.
    pub files: u64,
    /// Files that lost a stripe.
    pub lost_files: u64,
    /// Seconds of observation, summed over all stripes.
    pub stripe_seconds: f64,
    /// Fraction of the time that a stripe was unreadable.
    pub stripe_unreadable: f64,
    /// Fraction of the time that a file had an unreadable stripe.
    pub file_unreadable: f64,
    /// Nodes that died.
    pub deaths: u64,
    /// Fraction of the time that nodes were away.
    pub away: f64,
    /// Bytes moved for repair, per node and day.
    pub repaired: f64,
    /// Bytes moved to send shards home, per node and day.
    pub rebalanced: f64,
    /// Copies per shard at the end. A shard that returns after it was rebuilt stays for a while.
    pub copies: f64,
    /// How long stripes lacked shards until repair had restored them.
    pub repair_times: DurationHistogram,
    /// How long silent losses went unnoticed.
    pub detection_times: DurationHistogram,
    /// Day by day.
    pub days: Vec<DayStats>,
}

impl SimulationReport {
    /// Returns the probability of losing a stripe within a year: lower bound, estimate and upper bound, at 95 %
    /// confidence. It assumes independent losses, so the interval is too narrow if many stripes share their nodes.
    #[must_use]
    pub fn yearly_loss(&self) -> [f64; 3] {
        let lost = self.lost_stripes as f64;
        let years = self.stripe_seconds / YEAR;
        // Exact bounds for a Poisson mean, from the chi-squared distribution (Garwood, 1936).
        let least = if lost == 0.0 { 0.0 } else { chi_squared(2.0 * lost, -1.96) / 2.0 };
        let greatest = chi_squared(2.0 * lost + 2.0, 1.96) / 2.0;
        // The probability of at least one loss in a year is 1 - e^(-rate).
        [least, lost, greatest].map(|lost| -(-lost / years).exp_m1())
    }
}

/// Returns the chi-squared quantile for these degrees of `freedom` that corresponds to the standard `normal` quantile.
/// This is an approximation (Wilson and Hilferty, 1931).
fn chi_squared(freedom: f64, normal: f64) -> f64 {
    let fraction = 2.0 / (9.0 * freedom);
    freedom * (1.0 - fraction + normal * fraction.sqrt()).max(0.0).powi(3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_right_to_a_fifth() {
        let mut times = DurationHistogram::default();
        assert!(times.is_empty() && times.quantile(0.5) == 0.0);
        (1..=1000).for_each(|seconds| times.count(seconds));
        for fraction in [0.1, 0.5, 0.9, 1.0] {
            let found = times.quantile(fraction) / (1000.0 * fraction);
            assert!((1.0..1.2).contains(&found), "{fraction}: {found}");
        }
        assert_eq!(times.buckets().map(|(_, count)| count).sum::<u64>(), 1000);
    }

    #[test]
    fn confidence_bounds_match_the_exact_ones() {
        let report =
            |lost_stripes| SimulationReport { lost_stripes, stripe_seconds: 1e6 * YEAR, ..SimulationReport::default() };
        let [least, likeliest, greatest] = report(0).yearly_loss();
        assert_eq!((least, likeliest), (0.0, 0.0));
        // The exact bound for no losses is 3.689.
        assert!((3.6e-6..3.8e-6).contains(&greatest), "{greatest}");
        // The exact bounds for ten are 4.795 and 18.39.
        let [least, _, greatest] = report(10).yearly_loss();
        assert!((4.7e-6..4.9e-6).contains(&least) && (18.2e-6..18.6e-6).contains(&greatest), "{least} {greatest}");
    }
}
