//! Judges whether room is short, and prunes when that is worth it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Chores, DAILY_MS, Housekeeping, PRUNING, WARNING_DAYS, WEEKLY_MS};
use crate::computers::DAY_MS;
use crate::human;
use crate::session::{Mended, Progress, Quota};
use crate::tasks::TaskError;
use crate::tasks::prune::{Prune, PruneOptions};

/// The days from which the usual growth is taken.
const GROWTH_DAYS: usize = 7;

/// The growth of so many days, and of the vault's delay, must fit. Otherwise room is short.
const PLANNED_DAYS: u64 = 7 + WARNING_DAYS;

/// A prune is worth it if it frees one byte in so many. Absent nodes hide waste, so there is one each month anyway.
const WORTH: u64 = 10;
const PRUNE_MS: u64 = 30 * DAY_MS;

impl Chores {
    fn note_size(&mut self, bytes: u64, now_ms: u64) {
        if self.sizes.last().is_none_or(|(ms, _)| now_ms.abs_diff(*ms) >= DAILY_MS) {
            self.sizes.drain(..self.sizes.len().saturating_sub(GROWTH_DAYS));
            self.sizes.push((now_ms, bytes));
        }
    }

    /// By how many bytes on the nodes the vault grows on a usual day. A single large day does not count.
    fn daily_growth(&self) -> u64 {
        let per_day =
            |two: &[(u64, u64)]| two[1].1.saturating_sub(two[0].1) / (two[1].0.abs_diff(two[0].0) / DAY_MS).max(1);
        let mut days = Vec::from_iter(self.sizes.windows(2).map(per_day));
        days.resize(GROWTH_DAYS, 0);
        days.sort_unstable();
        days[GROWTH_DAYS / 2]
    }
}

impl Housekeeping<'_> {
    /// Whether the usual growth would use up the room before space that is freed today comes back.
    pub(super) async fn is_crowded(&self, chores: &mut Chores) -> bool {
        let session = self.session;
        let scheme = self.session.scheme();
        if let Some(bytes) = session.capacity().on_nodes().await {
            chores.note_size(bytes, self.begun_ms);
        }
        let days = session.access().guard().delay.as_millis() as u64 / DAY_MS + PLANNED_DAYS;
        let in_files = |bytes| Quota { limit: bytes, used: 0 }.room(scheme);
        let growth = in_files(chores.daily_growth().saturating_mul(days));
        let waiting =
            session.liveness().follow_live_set(0).await.iter().map(|it| it.waiting).fold(0, u64::saturating_add);
        match session.capacity().quota().await {
            Some(quota) => {
                let soon = Quota { used: quota.used.saturating_sub(waiting), ..quota };
                soon.room(scheme) < growth.max(2 * quota.reserve(scheme))
            }
            None => session.capacity().room_for_puts(None).saturating_add(in_files(waiting)) < growth,
        }
    }

    /// There is a plan each week, after the vault has grown by half, and each day while room is short. A prune that is
    /// interrupted stays due.
    pub(super) async fn prune(
        &self,
        chores: &mut Chores,
        is_crowded: bool,
        mended: Option<&Mended>,
    ) -> Result<Option<String>, TaskError> {
        let session = self.session;
        let (weighed_ms, weight) = chores.weighed;
        let waiting =
            session.liveness().follow_live_set(0).await.iter().map(|it| it.waiting).fold(0, u64::saturating_add);
        let bytes = session.capacity().on_nodes().await.unwrap_or(0).saturating_sub(waiting);
        // The nodes report a lost stripe until a live set leaves it out, even if nothing needs it any more.
        let has_mended = mended.is_some_and(|mended| mended.bytes > 0);
        let may_end_loss = mended.is_some_and(|mended| mended.damaged.is_empty());
        let is_urgent = is_crowded || may_end_loss || bytes / 3 > weight / 2;
        if !has_mended && !self.is_due(weighed_ms, if is_urgent { DAILY_MS } else { WEEKLY_MS }) {
            return Ok(None);
        }
        let prune = Prune::plan(session, &PruneOptions::default(), self.observer).await?.accept().await?;
        let needed = prune.planned().on_nodes;
        let freed = prune.planned().freed;
        let waste = bytes.saturating_sub(needed).saturating_add(freed);
        let is_worth_it = has_mended
            || (may_end_loss && !prune.planned().lacks_data)
            || waste > bytes / if is_crowded { 10 * WORTH } else { WORTH }
            || self.is_due(chores.pruned_ms.max(*chores.first_ms.get_or_insert(self.begun_ms)), PRUNE_MS);
        if is_worth_it {
            let progress = Arc::<Progress>::default();
            let _shown = self.observer.working_on(PRUNING, &progress, session);
            let pruned = prune.run(&progress, self.observer).await;
            if progress.bytes_sent.load(Ordering::Relaxed) > 0 {
                chores.note_progress(PRUNING, session.now_ms());
            }
            pruned?;
            chores.pruned_ms = self.begun_ms;
        }
        chores.weighed = (self.begun_ms, needed);
        let back_ms = Some(session.access().guard().delay.as_millis() as u64)
            .filter(|ms| *ms > 0)
            .map(|ms| session.now_ms() + ms);
        let back = back_ms.map(|ms| format!(" That room returns on {}.", human::date(ms))).unwrap_or_default();
        Ok(is_worth_it.then(|| format!("Released about {} that no backup needs any more.{back}", human::size(waste))))
    }
}
