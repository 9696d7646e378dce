//! A *pass* of the repair task (`Survey`): visits every local stripe, and publishes how many are in each condition.
//!
//! A pass needs no network for a healthy stripe, because the inventory has the shards that each node last reported:
//!
//! 1. `begin_pass` resets the counts of the *ledger*, repair's state.
//! 2. `scan_local_stripes` hands each stripe to the ledger's `triage`, which counts a healthy stripe and makes any
//!    other a candidate. A stripe that the inventory does not describe goes to `count_or_schedule`, which uses the
//!    ledger's own cache.
//! 3. `select_candidates` returns as many candidates as the ledger has capacity for, and `admit` schedules each for an
//!    *assessment*, in which its holders are asked for their shards.
//! 4. After those assessments, `end_pass` returns the counts.
//!
//! The scan costs a few microseconds per stripe, so a large node makes fewer passes, and skips them while nothing
//! changes.
//!
//! A pass also recomputes the *uncharged* bytes, which do not count against a vault's quota: copies of shards that
//! another node has too, and stripes without parity that were pruned and only wait out the deletion grace period.

use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::StripeId;
use tokio::time::Instant;

use super::Survey;
use super::interim::Figures;
use crate::inventory::stripes::ListState;
use crate::inventory::sync;
use crate::membership::View;
use crate::repair::policy::agenda::ASSESSMENT_BATCH;
use crate::repair::policy::census::live_indices;
use crate::repair::policy::context::RepairContext;
use crate::repair::policy::counts::StripeCounts;
use crate::repair::policy::ledger::{InventoriedStripe, RepairLedger};
use crate::repair::policy::moves::OldCopies;
use crate::repair::{Repair, departure};
use crate::store::ShardInfo;
use crate::vaults::shares::UnchargedBytes;

/// Each local shard adds this to the pause between two passes, while things change.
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
    versions: Versions,
    /// Some nodes had not reported their holdings to the inventory.
    had_unreported: bool,
    began_at: Instant,
}

/// Numbers that change whenever the inventory or the local store does.
#[derive(PartialEq, Eq)]
struct Versions {
    inventory: u64,
    store: u64,
}

fn versions(repair: &Repair) -> Versions {
    let next_change_number = repair.store.with_table(|table| table.changes().next());
    Versions { inventory: repair.inventory.version(), store: next_change_number }
}

fn scaled_by_shard_count(repair: &Repair, time: Duration) -> Duration {
    time * u32::try_from(repair.store.usage().shards).unwrap_or(u32::MAX)
}

/// Returns a local stripe as the inventory describes it, corrected by its `local_shards` and by failed
/// audits. Returns `None` if this node's inventory has no entry for it, or its upload may still be running.
pub(crate) fn describe_from_inventory(
    repair: &Repair,
    view: &View,
    stripe: StripeId,
    local_shards: &[ShardInfo],
) -> Option<InventoriedStripe> {
    let first = *local_shards.first()?;
    let mut entry = repair.inventory.entry(repair.inventory.local_shards.vault_of(&stripe, first.vault), &stripe)?;
    // The inventory lists a stripe once a head refers to it.
    let may_be_uploading = entry.list_state == ListState::Unlisted && !entry.has_enough_holders;
    if may_be_uploading || entry.scheme != Some(first.scheme) {
        return None;
    }
    let failed = repair.failed_audits.of(&stripe);
    let has_lost_shard =
        entry.has_lost_shard || !failed.is_empty() || entry.shards.iter().any(|(node, _)| view.is_gone(node));
    let unproved = failed.iter().filter(|shard| entry.shards.contains(shard)).map(|(node, _)| *node).collect();
    // Drop the shards that have failed an audit, and take the local ones from the store, which is more current.
    entry.shards.retain(|shard| shard.0 != view.me && !failed.contains(shard));
    entry.shards.extend(live_indices(local_shards).map(|index| (view.me, index)));
    let complete = first.complete || entry.list_state == ListState::Listed;
    Some(InventoriedStripe {
        stripe,
        local_shard: ShardInfo { complete, ..first },
        has_lost_shard,
        shards: entry.shards,
        unproved,
    })
}

/// The sums that a pass computes beside the ledger.
struct PassTotals {
    uncharged: UnchargedBytes,
    old_copies: OldCopies,
}

/// Passes one local stripe with its `local_shards` to the ledger, and adds it to the `totals`.
fn visit_stripe(
    repair: &Repair,
    context: &RepairContext<'_>,
    ledger: &mut RepairLedger,
    totals: &mut PassTotals,
    stripe: StripeId,
    local_shards: &[ShardInfo],
    is_store_full: bool,
) {
    ledger.check_for_revived_shard(context, stripe, local_shards);
    let is_pruned_without_parity = local_shards.iter().any(|shard| shard.scheme.m() == 0)
        && repair.vaults.live_sets.is_in_grace_period(&stripe, local_shards);
    if is_pruned_without_parity {
        for shard in local_shards {
            totals.uncharged.add_parityless(shard);
        }
    }
    let Some(entry) = describe_from_inventory(repair, &context.view, stripe, local_shards) else {
        // Without the inventory, the ledger goes by its own cache of holders, or schedules an assessment.
        return ledger.count_or_schedule(context, stripe);
    };
    if !is_pruned_without_parity {
        totals.uncharged.add(entry.local_shard.vault, entry.copied_bytes(&context.view));
    }
    totals.old_copies.add(entry.old_copies(context));
    // The ledger counts a healthy stripe. One that needs work becomes a candidate for an assessment.
    ledger.triage(context, entry, is_store_full);
}

/// Visits all local stripes, and returns their totals. It begins after `resume_after`, where the last pass
/// reached its limit of assessments, and wraps around.
async fn scan_local_stripes(
    repair: &Repair,
    context: &RepairContext<'_>,
    ledger: &mut RepairLedger,
    resume_after: Option<StripeId>,
    is_store_full: bool,
) -> PassTotals {
    let mut totals = PassTotals { uncharged: UnchargedBytes::new(&context.view), old_copies: OldCopies::default() };
    // The scan has up to two parts. Each is the id after which it starts, and the last id that it includes.
    let up_to_end = (resume_after, None);
    let from_beginning = resume_after.map(|resume_after| (None, Some(resume_after)));
    for (mut after, until) in std::iter::once(up_to_end).chain(from_beginning) {
        loop {
            let mut page = repair.store.stripe_page(after, ASSESSMENT_BATCH);
            page.retain(|(stripe, _)| until.is_none_or(|until| *stripe <= until));
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            for (stripe, local_shards) in &page {
                if !repair.vaults.live_sets.is_abandoned(stripe, local_shards) {
                    visit_stripe(repair, context, ledger, &mut totals, *stripe, local_shards, is_store_full);
                }
            }
            tokio::task::yield_now().await;
        }
    }
    totals
}

impl Survey<'_> {
    /// Returns the shortest pause between a pass and one that a caller requests.
    pub(super) fn min_pause(&self) -> Duration {
        scaled_by_shard_count(self.repair, PAUSE_PER_SHARD).clamp(MIN_PAUSE, MAX_PAUSE)
    }

    /// Returns the counts of the last pass, if another would find the same.
    fn counts_if_unchanged(&self) -> Option<StripeCounts> {
        let repair = self.repair;
        let view = self.repair.membership.view();
        let last = self.last_pass.as_ref()?;
        let is_too_old = last.began_at.elapsed() >= scaled_by_shard_count(repair, IDLE_PAUSE_PER_SHARD);
        if is_too_old {
            return None;
        }
        let is_same = last.view.up == view.up && last.view.digest == view.digest && last.versions == versions(repair);
        let is_idle =
            self.ledger.is_idle(Instant::now()) && !repair.alerts.has_moves() && !repair.own_record.is_leaving();
        let have_all_reported = || !last.had_unreported && repair.inventory.unreported_nodes(&view).is_empty();
        (is_same && is_idle && have_all_reported()).then_some(last.counts)
    }

    /// Runs a pass. Then hands over the shards that exceed the capacity ("sheds" them), and completes a departure.
    pub(super) async fn pass(&mut self) {
        let repair = self.repair;
        let (counts, nodes_up) = match self.counts_if_unchanged() {
            Some(counts) => (counts, repair.membership.view().up.keys().copied().collect()),
            None => {
                let completed = self.visit_all().await;
                let completed = self.last_pass.insert(completed);
                (completed.counts, completed.view.up.keys().copied().collect())
            }
        };
        // The gauge has the stripes that lack shards and that this node is responsible for.
        repair.ctx.metrics.repair_queue.set(self.ledger.led_short_stripe_count() as i64);
        repair.publish_survey(StripeCounts { is_stuck: self.shedding.is_stuck(), ..counts }, nodes_up);
        self.publish_progress(Figures::Settled);
        let no_time_limit = Duration::MAX;
        self.shed(no_time_limit).await;
        departure::finish(repair).await;
    }

    /// Visits every local stripe that garbage collection has not given up, and assesses those that may need work.
    async fn visit_all(&mut self) -> CompletedPass {
        let max_wait = INVENTORY_WAIT + scaled_by_shard_count(self.repair, INVENTORY_WAIT_PER_SHARD);
        // Give the inventory time to get a report from every node.
        sync::wait_for_complete_summary(&self.repair.inventory_sync, max_wait).await;
        let versions = versions(self.repair);
        let context = self.update_ledger().await;
        let repair = self.repair;
        let ledger = &mut self.ledger;
        let had_unreported = !repair.inventory.unreported_nodes(&context.view).is_empty();
        let resume_after = ledger.resume_after();
        let is_store_full = repair.store.is_full();
        let may_unblock_repairs = ledger.begin_pass(&context);
        if may_unblock_repairs {
            // A node that has arrived or gained space may also take this node's excess shards.
            self.shedding.retry_now();
        }
        let totals = scan_local_stripes(repair, &context, ledger, resume_after, is_store_full).await;
        *repair.vaults.shares.uncharged.lock() = totals.uncharged;
        *repair.live_old_copies.lock() = totals.old_copies;
        // The ledger has capacity for only some of the candidates. Put those on its agenda, and assess them.
        for stripe in ledger.select_candidates() {
            if let Some(entry) =
                describe_from_inventory(repair, &context.view, stripe, &repair.store.shards_of(&stripe))
            {
                ledger.admit(&context, entry, is_store_full);
            }
        }
        self.assess_due_stripes().await;
        // The closure says whether a stripe is still stored here. The ledger forgets the others.
        let counts = self.ledger.end_pass(|stripe| {
            let local_shards = repair.store.shards_of(stripe);
            !local_shards.is_empty() && !repair.vaults.live_sets.is_abandoned(stripe, &local_shards)
        });
        CompletedPass { counts, view: context.view, versions, had_unreported, began_at: context.now }
    }
}
