//! Limits a helper's work to its memory and to its owner's daily upload budget. This file does no I/O.
//!
//! A *helper* encodes and distributes a stripe for a device. It declines while a device on its own LAN is uploading.

use std::collections::BTreeSet;
use std::time::Duration;

use potluck_proto::id::StripeId;
use tokio::sync::watch;
use tokio::time::Instant;

/// With this many stripes a helper reports itself busy, because more would only share its uplink. It still accepts one
/// more, which may already have been on its way.
const MAX_STRIPES: usize = 2;

/// The LAN counts as uploading for this long after a device in it has sent a large shard.
const LAN_UPLOAD_WINDOW: Duration = Duration::from_secs(45);

const DAY: Duration = Duration::from_secs(86_400);

pub(crate) struct HelperBudget {
    /// Bytes per day. A day begins with the first stripe after a start, or after the last day.
    budget: u64,
    work: watch::Sender<HelperLoad>,
}

#[derive(Default)]
struct HelperLoad {
    stripes: BTreeSet<StripeId>,
    /// When the day began, and the bytes since.
    day: Option<(Instant, u64)>,
    last_lan_upload: Option<Instant>,
}

impl HelperLoad {
    /// Returns the day's start and total after `bytes` more, or `None` if that exceeds a limit.
    fn with(&self, bytes: u64, budget: u64) -> Option<(Instant, u64)> {
        let (began, spent) = self.day.filter(|(began, _)| began.elapsed() < DAY).unwrap_or((Instant::now(), 0));
        (self.stripes.len() <= MAX_STRIPES && bytes <= budget - spent).then(|| (began, spent + bytes))
    }
}

/// A stripe that is being spread, until this is dropped.
pub(crate) struct SpreadPermit(watch::Sender<HelperLoad>, StripeId);

impl Drop for SpreadPermit {
    fn drop(&mut self) {
        self.0.send_modify(|work| _ = work.stripes.remove(&self.1));
    }
}

impl HelperBudget {
    pub(crate) fn new(budget: u64) -> Self {
        Self { budget, work: watch::Sender::default() }
    }

    /// Waits until `stripe` is no longer being spread. Returns whether another stripe of `bytes` would then be
    /// accepted.
    pub(crate) async fn is_ready_after(&self, stripe: StripeId, bytes: u64) -> bool {
        let mut work = self.work.subscribe();
        let after = work.wait_for(|work| !work.stripes.contains(&stripe)).await;
        after.is_ok_and(|work| {
            let is_uplink_free = work.last_lan_upload.is_none_or(|time| time.elapsed() >= LAN_UPLOAD_WINDOW);
            is_uplink_free && work.stripes.len() < MAX_STRIPES && work.with(bytes, self.budget).is_some()
        })
    }

    /// Records that a device on this LAN is uploading. Helping would take as much of its uplink as it saves others.
    pub(crate) fn note_lan_upload(&self) {
        self.work.send_modify(|work| work.last_lan_upload = Some(Instant::now()));
    }

    /// Charges a stripe to the budget. Returns `None` if it does not fit, or is being spread already.
    pub(crate) fn begin(&self, stripe: StripeId, bytes: u64) -> Option<SpreadPermit> {
        let begun = self.work.send_if_modified(|work| {
            // The insertion fails if the stripe is being spread already.
            let day = work.with(bytes, self.budget).filter(|_| work.stripes.insert(stripe));
            work.day = day.or(work.day);
            day.is_some()
        });
        begun.then(|| SpreadPermit(self.work.clone(), stripe))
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
        helping.note_lan_upload();
        assert!(!helping.is_ready_after(stripe, 1).await);
        tokio::time::advance(LAN_UPLOAD_WINDOW).await;
        assert!(helping.is_ready_after(stripe, 1).await);
    }
}
