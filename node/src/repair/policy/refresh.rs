//! The periodic *refresh*: picks healthy-looking stripes whose holders are asked anyway, to find unreported changes.
//!
//! Repair visits all local stripes in a *pass*, once in every survey interval. Each pass refreshes the stripes in a
//! *window* of ids, which then slides on. One *lap* over all ids takes a fraction of the setting `lost_after`, the time
//! after which an absent node can be declared lost.

use std::time::Duration;

use potluck_proto::id::StripeId;
use tokio::time::Instant;

/// How often per `lost_after` each stripe is refreshed by one of its holders.
const REFRESHES_PER_LOST_AFTER: u32 = 6;

/// A longer `lost_after` does not make the refreshes rarer than this.
const MAX_PERIOD: Duration = Duration::from_secs(12 * 3600);

/// The fewest survey intervals between two refreshes of a stripe.
const MIN_PASSES_PER_PERIOD: u32 = 10;

/// The holders that are not responsible for a stripe refresh it once in this many laps.
const LAPS_FOR_OTHER_HOLDERS: u32 = 6;

/// Returns the time of one lap, given the survey `interval`.
pub(crate) fn period(lost_after: Duration, interval: Duration) -> Duration {
    (lost_after / REFRESHES_PER_LOST_AFTER).min(MAX_PERIOD).max(interval * MIN_PASSES_PER_PERIOD)
}

/// A window that slides over the stripe ids, one step per pass.
#[derive(Default)]
pub(super) struct Refresh {
    /// The window's start, as the first two bytes of an id.
    start: u16,
    /// How many of the 65,536 two-byte prefixes the window covers.
    width: u32,
    /// Completed laps over all ids.
    laps: u32,
    /// When the window last got a width.
    last: Option<Instant>,
}

impl Refresh {
    /// Moves the window past its previous end, and makes it as wide as the elapsed time calls for.
    pub(super) fn advance(&mut self, now: Instant, lost_after: Duration, interval: Duration) {
        let lap_time = period(lost_after, interval);
        let since_last = now.duration_since(*self.last.get_or_insert(now));
        // A window that has passed the last prefix wraps around, and completes a lap.
        let end = u32::from(self.start) + self.width;
        self.start = end as u16;
        self.laps = self.laps.wrapping_add(end >> 16);
        if since_last < interval / 2 {
            // Refresh nothing in this early pass. Churn causes many passes, and each would ask many nodes about a
            // stripe or two.
            self.width = 0;
            return;
        }
        let fraction = since_last.as_secs_f64() / lap_time.as_secs_f64().max(1e-3);
        self.width = ((fraction * 65_536.0).ceil() as u32).min(65_536);
        self.last = Some(now);
    }

    /// Returns whether a stripe is due for a refresh. It is due in every lap if this node `is_responsible` for it, and
    /// otherwise in one of `LAPS_FOR_OTHER_HOLDERS` laps.
    pub(super) fn is_due(&self, stripe: &StripeId, is_responsible: impl FnOnce() -> bool) -> bool {
        let prefix = u16::from_be_bytes([stripe.0[0], stripe.0[1]]);
        let is_in_window = u32::from(prefix.wrapping_sub(self.start)) < self.width;
        // The part of the window that has wrapped around belongs to the next lap.
        let lap = self.laps.wrapping_add(u32::from(prefix < self.start));
        // The id's third byte spreads the stripes evenly over the laps.
        let is_due_on_all_holders = lap.wrapping_add(stripe.0[2].into()).is_multiple_of(LAPS_FOR_OTHER_HOLDERS);
        is_in_window && (is_due_on_all_holders || is_responsible())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_holder_asks_about_each_stripe_once_a_lap_and_the_others_once_in_some() {
        let interval = Duration::from_secs(60);
        let begin = Instant::now();
        let lost_after = interval * REFRESHES_PER_LOST_AFTER * 20;
        let mut refresh = Refresh::default();
        let stripes = [1, 77, 128, 255].map(|byte| StripeId([byte; 32]));
        let mut asked = [(0, 0); 4];
        for round in 0..=20 * LAPS_FOR_OTHER_HOLDERS {
            refresh.advance(begin + interval * round, lost_after, interval);
            for (stripe, (first, others)) in stripes.iter().zip(&mut asked) {
                *first += u32::from(refresh.is_due(stripe, || true));
                *others += u32::from(refresh.is_due(stripe, || false));
            }
            // An extra pass between two regular ones, as churn causes.
            refresh.advance(begin + interval * round + interval / 4, lost_after, interval);
            assert!(!stripes.iter().any(|stripe| refresh.is_due(stripe, || true)));
        }
        assert_eq!(asked, [(LAPS_FOR_OTHER_HOLDERS, 1); 4]);
    }
}
