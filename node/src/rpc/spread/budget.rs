//! Limits a helper's work to its memory and to its owner's daily upload budget. This file does no I/O.
//!
//! A *helper* is a node that *spreads* a stripe for a device: it encodes the stripe and sends the shards to their
//! holders. A device first asks whether the helper is ready. That answer is only advice, and is stricter than `begin`:
//! it is also no while a device on the helper's own LAN is uploading.

use std::collections::BTreeSet;
use std::time::Duration;

use potluck_proto::id::StripeId;
use tokio::sync::watch;
use tokio::time::Instant;

/// With this many stripes a helper reports itself busy, because more would only share its uplink.
const BUSY_STRIPES: usize = 2;

/// A busy helper still accepts one more stripe, which may already have been on its way.
const MAX_STRIPES: usize = BUSY_STRIPES + 1;

/// The LAN counts as uploading for this long after a device in it has sent a large shard.
const LAN_UPLOAD_WINDOW: Duration = Duration::from_secs(45);

const DAY: Duration = Duration::from_secs(86_400);

/// Decides which stripes this node spreads.
pub(crate) struct HelperBudget {
    bytes_per_day: u64,
    load: watch::Sender<HelperLoad>,
}

/// What the helper is doing, and has done today.
#[derive(Default)]
struct HelperLoad {
    /// The stripes that are being spread.
    stripes: BTreeSet<StripeId>,
    day: Option<BudgetDay>,
    last_lan_upload: Option<Instant>,
}

/// One day of the budget. It begins with the first stripe after the node's start, or after the previous day has ended.
#[derive(Clone, Copy)]
struct BudgetDay {
    began: Instant,
    spent_bytes: u64,
}

impl HelperLoad {
    /// Returns the current day with `bytes` more charged to it, or `None` if that exceeds the budget.
    fn day_after_charging(&self, bytes: u64, bytes_per_day: u64) -> Option<BudgetDay> {
        let day = match self.day {
            Some(day) if day.began.elapsed() < DAY => day,
            _ => BudgetDay { began: Instant::now(), spent_bytes: 0 },
        };
        if bytes > bytes_per_day - day.spent_bytes {
            return None;
        }
        Some(BudgetDay { spent_bytes: day.spent_bytes + bytes, ..day })
    }
}

/// Marks a stripe as being spread, until this is dropped.
pub(crate) struct SpreadPermit {
    load: watch::Sender<HelperLoad>,
    stripe: StripeId,
}

impl Drop for SpreadPermit {
    fn drop(&mut self) {
        self.load.send_modify(|load| _ = load.stripes.remove(&self.stripe));
    }
}

impl HelperBudget {
    pub(crate) fn new(bytes_per_day: u64) -> Self {
        Self { bytes_per_day, load: watch::Sender::default() }
    }

    /// Waits until `stripe` is no longer being spread. Returns whether the helper is then ready for another stripe of
    /// `bytes`.
    pub(crate) async fn wait_for_readiness(&self, stripe: StripeId, bytes: u64) -> bool {
        let mut loads = self.load.subscribe();
        let Ok(load) = loads.wait_for(|load| !load.stripes.contains(&stripe)).await else { return false };
        let is_uplink_free = load.last_lan_upload.is_none_or(|time| time.elapsed() >= LAN_UPLOAD_WINDOW);
        is_uplink_free
            && load.stripes.len() < BUSY_STRIPES
            && load.day_after_charging(bytes, self.bytes_per_day).is_some()
    }

    /// Records that a device on this LAN is uploading. It shares this node's uplink, so helping another device would
    /// slow it down.
    pub(crate) fn record_lan_upload(&self) {
        self.load.send_modify(|load| load.last_lan_upload = Some(Instant::now()));
    }

    /// Charges a stripe to the budget. Returns `None` if it does not fit, or is being spread already.
    pub(crate) fn begin(&self, stripe: StripeId, bytes: u64) -> Option<SpreadPermit> {
        let is_accepted = self.load.send_if_modified(|load| {
            if load.stripes.len() >= MAX_STRIPES || load.stripes.contains(&stripe) {
                return false;
            }
            let Some(day) = load.day_after_charging(bytes, self.bytes_per_day) else { return false };
            load.day = Some(day);
            load.stripes.insert(stripe);
            true
        });
        is_accepted.then(|| SpreadPermit { load: self.load.clone(), stripe })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn help_ends_with_the_budget_and_returns_the_next_day() {
        let helping = HelperBudget::new(100);
        let begin = |number, bytes| helping.begin(StripeId([number; 32]), bytes);
        let jobs = [begin(1, 40), begin(1, 1), begin(2, 39), begin(5, 1), begin(3, 1)];
        assert_eq!(jobs.map(|job| job.is_some()), [true, false, true, true, false]);
        assert!(begin(3, 21).is_none() && begin(3, 20).is_some());
        tokio::time::advance(DAY).await;
        assert!(begin(4, 100).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_declines_while_a_device_on_its_lan_uploads() {
        let helping = HelperBudget::new(100);
        let stripe = StripeId([1; 32]);
        helping.record_lan_upload();
        assert!(!helping.wait_for_readiness(stripe, 1).await);
        tokio::time::advance(LAN_UPLOAD_WINDOW).await;
        assert!(helping.wait_for_readiness(stripe, 1).await);
    }
}
