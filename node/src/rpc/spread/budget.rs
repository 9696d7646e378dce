//! Keeps a node's help for devices within its memory and its owner's budget. It sends nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use potluck_proto::id::StripeId;
use tokio::sync::watch;
use tokio::time::Instant;

/// With so many stripes a node asks for no more, as they would only share its uplink. It still takes one that was on
/// its way already.
const AT_ONCE: usize = 2;

/// The house counts as uploading for this long after a device in it has sent a large shard.
const UPLOADING: Duration = Duration::from_secs(45);

const DAY: Duration = Duration::from_secs(86_400);

pub(crate) struct Helping {
    /// Bytes per day. A day begins with the first stripe after a start, or after the last day.
    budget: u64,
    work: watch::Sender<Work>,
}

#[derive(Default)]
struct Work {
    stripes: BTreeSet<StripeId>,
    /// When the day began, and the bytes since.
    day: Option<(Instant, u64)>,
    house_uploaded: Option<Instant>,
}

impl Work {
    /// The day after a stripe of `bytes` more; `None` if that is too much.
    fn with(&self, bytes: u64, budget: u64) -> Option<(Instant, u64)> {
        let (began, spent) = self.day.filter(|(began, _)| began.elapsed() < DAY).unwrap_or((Instant::now(), 0));
        (self.stripes.len() <= AT_ONCE && bytes <= budget - spent).then(|| (began, spent + bytes))
    }
}

/// A stripe that is being spread, until this is dropped.
pub(crate) struct Job(watch::Sender<Work>, StripeId);

impl Drop for Job {
    fn drop(&mut self) {
        self.0.send_modify(|work| _ = work.stripes.remove(&self.1));
    }
}

impl Helping {
    pub(crate) fn new(budget: u64) -> Self {
        Self { budget, work: watch::Sender::default() }
    }

    /// Waits until a stripe is not being spread. Returns whether `bytes` could then be.
    pub(crate) async fn is_ready_after(&self, stripe: StripeId, bytes: u64) -> bool {
        let mut work = self.work.subscribe();
        let after = work.wait_for(|work| !work.stripes.contains(&stripe)).await;
        after.is_ok_and(|work| {
            let is_line_free = work.house_uploaded.is_none_or(|time| time.elapsed() >= UPLOADING);
            is_line_free && work.stripes.len() < AT_ONCE && work.with(bytes, self.budget).is_some()
        })
    }

    /// Notes that a device in this house is uploading. Help would take from its line as much as it gives to others.
    pub(crate) fn house_uploads(&self) {
        self.work.send_modify(|work| work.house_uploaded = Some(Instant::now()));
    }

    /// Charges a stripe to the budget; `None` if it does not fit, or is being spread already.
    pub(crate) fn begin(&self, stripe: StripeId, bytes: u64) -> Option<Job> {
        let begun = self.work.send_if_modified(|work| {
            let day = work.with(bytes, self.budget).filter(|_| work.stripes.insert(stripe));
            work.day = day.or(work.day);
            day.is_some()
        });
        begun.then(|| Job(self.work.clone(), stripe))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn help_ends_with_the_budget_and_returns_the_next_day() {
        let helping = Helping::new(100);
        let begin = |number, bytes| helping.begin(StripeId([number; 32]), bytes);
        let jobs = [begin(1, 40), begin(1, 1), begin(2, 39), begin(5, 1), begin(3, 1)];
        assert_eq!(jobs.map(|job| job.is_some()), [true, false, true, true, false]);
        assert!(begin(3, 21).is_none() && begin(3, 20).is_some());
        tokio::time::advance(DAY).await;
        assert!(begin(4, 100).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_declines_while_its_own_house_uploads() {
        let helping = Helping::new(100);
        let stripe = StripeId([1; 32]);
        helping.house_uploads();
        assert!(!helping.is_ready_after(stripe, 1).await);
        tokio::time::advance(UPLOADING).await;
        assert!(helping.is_ready_after(stripe, 1).await);
    }
}
