//! A *pass* of the repair task (`Survey`): visits every local stripe, and publishes how many are in each condition.
//!
//! It checks each stripe against the inventory, without the network. That costs a few microseconds per stripe, so a
//! large node makes fewer passes, and skips them while nothing changes. Stripes that may need work go to the *ledger*,
//! repair's state, and are then *assessed* by asking their holders.

use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::StripeId;
use tokio::time::Instant;

use super::Survey;
use crate::inventory::stripes::ListState;
use crate::inventory::sync;
use crate::membership::View;
use crate::repair::policy::agenda::ASSESSMENT_BATCH;
use crate::repair::policy::census::live_indices;
use crate::repair::policy::counts::StripeCounts;
use crate::repair::policy::ledger::InventoriedStripe;
use crate::repair::{Repair, departure};
use crate::store::ShardInfo;
use crate::vaults::shares::UnchargedBytes;

/// The pause between two passes for each local shard, while things change.
const PAUSE_PER_SHARD: Duration = Duration::from_micros(200);
/// The same while nothing changes.
const IDLE_PAUSE_PER_SHARD: Duration = Duration::from_millis(2);

/// The shortest pause between a pass and one that a caller wants.
const MIN_PAUSE: Duration = Duration::from_secs(1);

/// The longest pause. Counts that are older than ten minutes are taken to be stale.
const MAX_PAUSE: Duration = Duration::from_secs(480);

/// How long a pass waits for the inventory to poll all nodes.
const INVENTORY_WAIT: Duration = Duration::from_secs(3);
/// The time that each local shard adds to that.
const INVENTORY_WAIT_PER_SHARD: Duration = Duration::from_micros(50);

/// The last pass, with everything that its counts depend on besides the time.
pub(super) struct CompletedPass {
    counts: StripeCounts,
    view: Arc<View>,
    /// The inventory's version, and the number of the store's next change.
    versions: (u64, u64),
    /// Some nodes had not reported their holdings to the inventory.
    had_unreported: bool,
    at: Instant,
}

/// Returns the current value for `CompletedPass::versions`.
fn versions(repair: &Repair) -> (u64, u64) {
    (repair.inventory.version(), repair.store.with_table(|table| table.changes().next()))
}

fn times_shard_count(repair: &Repair, time: Duration) -> Duration {
    time * u32::try_from(repair.store.usage().shards).unwrap_or(u32::MAX)
}

/// Returns a local stripe as the inventory describes it, corrected by the local shards `held` and by failed audits.
/// Returns `None` if this node's inventory has no entry for it, or its upload may still be running.
pub(super) fn inventoried(
    repair: &Repair,
    view: &View,
    stripe: StripeId,
    held: &[ShardInfo],
) -> Option<InventoriedStripe> {
    let first = *held.first()?;
    let mut known = repair.inventory.entry(repair.inventory.own.vault_of(&stripe, first.vault), &stripe)?;
    if (known.need == ListState::Unlisted && !known.is_placed) || known.scheme != Some(first.scheme) {
        return None;
    }
    let failed = repair.failed_audits.of(&stripe);
    let has_lost = known.has_lost || !failed.is_empty() || known.shards.iter().any(|(node, _)| view.is_gone(node));
    let unproved = failed.iter().filter(|shard| known.shards.contains(shard)).map(|(node, _)| *node).collect();
    known.shards.retain(|shard| shard.0 != view.me && !failed.contains(shard));
    known.shards.extend(live_indices(held).map(|index| (view.me, index)));
    let complete = first.complete || known.need == ListState::Listed;
    Some(InventoriedStripe { stripe, held: ShardInfo { complete, ..first }, has_lost, shards: known.shards, unproved })
}

impl Survey<'_> {
    /// Returns the shortest pause between a pass and one that a caller requests.
    pub(super) fn pause(&self) -> Duration {
        times_shard_count(self.repair, PAUSE_PER_SHARD).clamp(MIN_PAUSE, MAX_PAUSE)
    }

    /// Returns the counts of the last pass, if another would find the same.
    fn unchanged(&self) -> Option<StripeCounts> {
        let repair = self.repair;
        let view = self.repair.membership.view();
        let last = self
            .last_pass
            .as_ref()
            .filter(|last| last.at.elapsed() < times_shard_count(repair, IDLE_PAUSE_PER_SHARD))?;
        let is_same = last.view.up == view.up && last.view.digest == view.digest && last.versions == versions(repair);
        let is_idle = self.ledger.is_idle(Instant::now()) && !repair.alerts.has_moves() && !repair.record.is_leaving();
        (is_same && is_idle && !last.had_unreported && repair.inventory.unreported(&view).is_empty())
            .then_some(last.counts)
    }

    /// Runs a pass, and then hands over excess shards and completes a departure.
    pub(super) async fn pass(&mut self) {
        let repair = self.repair;
        let (counts, up) = match self.unchanged() {
            Some(counts) => (counts, repair.membership.view().up.keys().copied().collect()),
            None => {
                let passed = self.visit_all().await;
                let passed = self.last_pass.insert(passed);
                (passed.counts, passed.view.up.keys().copied().collect())
            }
        };
        repair.ctx.metrics.repair_queue.set(self.ledger.backlog() as i64);
        repair.publish_survey(StripeCounts { is_stuck: self.shedding.is_stuck(), ..counts }, up);
        self.publish(false);
        self.shed(Duration::MAX).await;
        departure::finish(repair).await;
    }

    /// Visits every local stripe, and assesses those that may need work. Also recomputes the bytes that do not count
    /// against quotas: second copies, and pruned stripes without parity.
    async fn visit_all(&mut self) -> CompletedPass {
        sync::settle(
            &self.repair.inventory_sync,
            INVENTORY_WAIT + times_shard_count(self.repair, INVENTORY_WAIT_PER_SHARD),
        )
        .await;
        let versions = versions(self.repair);
        let at = self.update_ledger().await;
        let repair = self.repair;
        let ledger = &mut self.ledger;
        let had_unreported = !repair.inventory.unreported(&at.view).is_empty();
        let resume = ledger.resume();
        let is_full = repair.store.is_full();
        if ledger.begin_pass(&at) {
            self.shedding.retry_now();
        }
        let mut uncharged = UnchargedBytes::new(&at.view);
        // Start where the last pass reached its limit of assessments, and wrap around.
        for (mut after, until) in [(resume, None)].into_iter().chain(resume.map(|_| (None, resume))) {
            loop {
                let mut page = repair.store.page(after, ASSESSMENT_BATCH);
                page.retain(|(stripe, _)| until.is_none_or(|until| *stripe <= until));
                let Some((last, _)) = page.last() else { break };
                after = Some(*last);
                for (stripe, held) in
                    page.iter().filter(|(stripe, held)| !repair.vaults.live_sets.is_abandoned(stripe, held))
                {
                    ledger.note_live(&at, *stripe, held);
                    let is_pruned_without_parity = held.iter().any(|it| it.scheme.m() == 0)
                        && repair.vaults.live_sets.is_in_grace_period(stripe, held);
                    if is_pruned_without_parity {
                        for shard in held {
                            uncharged.add_parityless(shard);
                        }
                    }
                    match inventoried(repair, &at.view, *stripe, held) {
                        Some(known) => {
                            if !is_pruned_without_parity {
                                uncharged.add(known.held.vault, known.copied_bytes(&at.view));
                            }
                            ledger.triage(&at, known, is_full);
                        }
                        None => ledger.visit(&at, *stripe),
                    }
                }
                tokio::task::yield_now().await;
            }
        }
        *repair.vaults.shares.uncharged.lock() = uncharged;
        for stripe in ledger.draw() {
            if let Some(known) = inventoried(repair, &at.view, stripe, &repair.store.shards_of(&stripe)) {
                ledger.admit(&at, known, is_full);
            }
        }
        self.work_agenda().await;
        let counts = self.ledger.end_pass(|stripe| {
            let held = repair.store.shards_of(stripe);
            !held.is_empty() && !repair.vaults.live_sets.is_abandoned(stripe, &held)
        });
        CompletedPass { counts, view: at.view, versions, had_unreported, at: at.now }
    }
}
