//! The maintenance steps that manage space: forecasting whether the vault will run out of it, and pruning when that
//! frees enough.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use potluck_proto::time_units::DAY_MS;

use super::{AutoMaintenance, DAILY_MS, MaintenanceState, PRUNING, WARNING_DAYS, WEEKLY_MS};
use crate::human;
use crate::session::{Progress, Quota, TreeRepairReport};
use crate::tasks::TaskError;
use crate::tasks::prune::{Prune, PruneOptions};

/// The typical daily growth is the median over this many days.
const GROWTH_DAYS: usize = 7;

/// Space is short unless it suffices for the growth of this many days plus the deletion grace period.
const FORECAST_DAYS: u64 = 7 + WARNING_DAYS;

/// A prune is worthwhile if it frees one in this many stored bytes.
const MIN_GAIN_DIVISOR: u64 = 10;

/// Offline nodes hide garbage from the estimate, so a prune runs at least this often.
const MAX_PRUNE_INTERVAL_MS: u64 = 30 * DAY_MS;

impl MaintenanceState {
    /// Records the vault's stored bytes, at most once a day.
    fn record_size(&mut self, bytes: u64, now_ms: u64) {
        if self.sizes.last().is_none_or(|(ms, _)| now_ms.abs_diff(*ms) >= DAILY_MS) {
            self.sizes.drain(..self.sizes.len().saturating_sub(GROWTH_DAYS));
            self.sizes.push((now_ms, bytes));
        }
    }

    /// Returns the median daily growth of the vault's stored bytes, which a single large day does not affect.
    fn daily_growth(&self) -> u64 {
        let per_day = |pair: &[(u64, u64)]| {
            let (earlier_ms, earlier_bytes) = pair[0];
            let (later_ms, later_bytes) = pair[1];
            later_bytes.saturating_sub(earlier_bytes) / (later_ms.abs_diff(earlier_ms) / DAY_MS).max(1)
        };
        let mut days = Vec::from_iter(self.sizes.windows(2).map(per_day));
        days.resize(GROWTH_DAYS, 0);
        days.sort_unstable();
        days[GROWTH_DAYS / 2]
    }
}

impl AutoMaintenance<'_> {
    /// Returns whether typical growth would use up the free space before data that is pruned today is released.
    pub(crate) async fn is_low_on_space(&self, state: &mut MaintenanceState) -> bool {
        let session = self.session;
        let scheme = self.session.scheme();
        if let Some(bytes) = session.capacity().used_on_nodes().await {
            state.record_size(bytes, self.started_ms);
        }
        let days = session.access().lock_status().grace_period.as_millis() as u64 / DAY_MS + FORECAST_DAYS;
        // Convert from stored bytes to file bytes.
        let without_parity = |bytes| Quota { limit: bytes, used: 0 }.free_bytes(scheme);
        let growth = without_parity(state.daily_growth().saturating_mul(days));
        let waiting = self.bytes_in_grace_period().await;
        match session.capacity().quota().await {
            Some(quota) => {
                let soon = Quota { used: quota.used.saturating_sub(waiting), ..quota };
                soon.free_bytes(scheme) < growth.max(2 * quota.reserve(scheme))
            }
            None => session.capacity().free_for_puts(None).saturating_add(without_parity(waiting)) < growth,
        }
    }

    /// Returns the stored bytes that earlier prunes have released, but that the deletion grace period still holds.
    async fn bytes_in_grace_period(&self) -> u64 {
        // Live set 0 asks only for the nodes' status.
        let replies = self.session.liveness().follow_live_set(0).await;
        replies.iter().map(|reply| reply.waiting).fold(0, u64::saturating_add)
    }
    /// Plans a prune if one is due, and runs it if it is worthwhile. Planning is due weekly, or daily if the vault has
    /// grown by half or space is short (`is_crowded`). An interrupted prune stays due. `repaired` is the result of this
    /// run's tree repair, if data was lost.
    pub(crate) async fn prune(
        &self,
        state: &mut MaintenanceState,
        is_crowded: bool,
        repaired: Option<&TreeRepairReport>,
    ) -> Result<Option<String>, TaskError> {
        let session = self.session;
        let (last_plan_ms, last_needed_bytes) = state.last_prune_plan;
        let waiting = self.bytes_in_grace_period().await;
        let bytes = session.capacity().used_on_nodes().await.unwrap_or(0).saturating_sub(waiting);
        // Prune soon after a repair: the nodes report a lost stripe until a live set leaves it out, even if nothing
        // needs it any more.
        let has_repaired = repaired.is_some_and(|repaired| repaired.bytes > 0);
        let may_end_loss = repaired.is_some_and(|repaired| repaired.damaged.is_empty());
        let has_grown_by_half = bytes / 3 > last_needed_bytes / 2;
        let is_urgent = is_crowded || may_end_loss || has_grown_by_half;
        if !has_repaired && !self.is_due(last_plan_ms, if is_urgent { DAILY_MS } else { WEEKLY_MS }) {
            return Ok(None);
        }

        let prune = Prune::plan(session, &PruneOptions::default(), self.observer).await?.accept().await?;
        let needed = prune.planned().on_nodes;
        let freed = prune.planned().freed;
        let waste = bytes.saturating_sub(needed).saturating_add(freed);
        let min_waste = bytes / if is_crowded { 10 * MIN_GAIN_DIVISOR } else { MIN_GAIN_DIVISOR };
        let is_worth_it = has_repaired
            || (may_end_loss && !prune.planned().lacks_data)
            || waste > min_waste
            || self.is_due(
                state.pruned_ms.max(*state.first_prune_plan_ms.get_or_insert(self.started_ms)),
                MAX_PRUNE_INTERVAL_MS,
            );
        if is_worth_it {
            let progress = Arc::<Progress>::default();
            let _shown = self.observer.working_on(PRUNING, &progress, session);
            let pruned = prune.run(&progress, self.observer).await;
            if progress.bytes_sent.load(Ordering::Relaxed) > 0 {
                state.record_progress(PRUNING, session.now_ms());
            }
            pruned?;
            state.pruned_ms = self.started_ms;
        }
        state.last_prune_plan = (self.started_ms, needed);

        let grace_ms = session.access().lock_status().grace_period.as_millis() as u64;
        let release_note = if grace_ms > 0 {
            format!(" That room returns on {}.", human::date(session.now_ms() + grace_ms))
        } else {
            String::new()
        };
        Ok(is_worth_it
            .then(|| format!("Released about {} that no backup needs any more.{release_note}", human::size(waste))))
    }
}
