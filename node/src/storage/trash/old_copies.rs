//! Deletes *old copies* from the trash ahead of their time, if their space is needed. An old copy is a shard that has
//! moved to another node, its *keeper*. `Placement::keeper_for_early_deletion` has the rules.
//!
//! The inventory gives an estimate of what can be deleted, so that the space counts as free. A deletion relies on
//! nothing of that. It needs a new census, and the keeper must re-read its whole shard and then pass several audits.
//!
//! Space returns only when a segment of the log is compacted. So copies are deleted segment by segment, and they are
//! neither counted nor deleted where that would leave too little of their segment dead.
//!
//! Two nodes never both delete a shard on each other's proof. A node that answers an audit takes the shard out of its
//! trash, and a copy is deleted only if it has been in the trash since before its keeper was asked. So each node would
//! have had to answer before it asked, and hence before the other one answered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{BATCH_SIZE, ROUND_INTERVAL, delete, poll_other_copies, trashed_before};
use crate::context::Subsystem;
use crate::repair::policy::census::Census;
use crate::repair::policy::context::RepairContext;
use crate::repair::policy::moves::{OldCopies, Placement};
use crate::repair::survey::describe_from_inventory;
use crate::repair::{Repair, challenge};
use crate::storage::Storage;
use crate::store::{ShardKey, StoreError};

/// The number of trashed shards that share one census. It is small, so that the census is recent at each deletion.
const CENSUS_BATCH: usize = 32;

/// The most copies that a count estimates one by one. Stripe ids are hashes, so the first ones are a fair sample.
const SAMPLE_SIZE: usize = 4096;

/// The most copies that a round considers for deletion. The next round continues after them.
const MAX_CANDIDATES_PER_ROUND: usize = 4096;

/// The time that a copy must have spent in the trash. Any positive time ensures that a copy which is revived and
/// trashed again during its keeper's proof is too recent to be deleted.
const MIN_COPY_AGE: Duration = Duration::from_secs(1);

/// What the inventory suggests about the early deletion of a trashed shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Estimate {
    Deletable,
    Kept,
    /// The inventory lacks the stripe, so only a census can tell.
    Unknown,
}

/// A copy's place in the order of deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    segment: u64,
    key: ShardKey,
}

/// The old copies in one segment.
#[derive(Debug, Default)]
struct SegmentCopies {
    /// The bytes of those estimated as `Deletable`.
    deletable_bytes: u64,
    /// The bytes of those estimated as `Unknown`.
    unknown_bytes: u64,
    /// What the deletable ones hold if they wait for their time after all.
    deletable_if_held: OldCopies,
}

/// The state of early deletion between rounds.
#[derive(Debug, Default)]
pub(super) struct EarlyDeletion {
    /// The segments in which deleting old copies may free space, as of the latest count.
    segments: BTreeSet<u64>,
    /// The copy after which the current *lap* over those segments resumes.
    resume_after: Option<Candidate>,
    /// Whether the last lap could not free the space that was needed because a keeper failed its proof. No copy counts
    /// as reclaimable then.
    has_fallen_short: bool,
}

impl EarlyDeletion {
    /// Counts the old copies in the trash. Tells the store how many bytes are reclaimable, and publishes the others.
    pub(super) async fn count(&mut self, storage: &Arc<Storage>, repair: &Arc<Repair>) -> Result<(), StoreError> {
        let repair = repair.clone();
        let has_fallen_short = self.has_fallen_short;
        let count = move |storage: &Storage| {
            let context = repair.repair_context();
            let running_ms = storage.ctx.running_ms();
            let mut by_segment = BTreeMap::<u64, SegmentCopies>::new();
            let mut held = OldCopies::default();
            let mut sample = Vec::new();
            for (position, key) in trashed_copies(&repair, u64::MAX).enumerate() {
                if context.is_short_of_space && position < SAMPLE_SIZE {
                    sample.push(estimate(&repair, &context, key));
                }
                let Some(shard) = storage.store.with_table(|table| table.in_trash(&key)) else { continue };
                let age = Duration::from_millis(running_ms.saturating_sub(shard.since_ms));
                let wait = context.config.trash_time.saturating_sub(age);
                // A copy that has outlasted its time has no keeper, so its space is not on its way.
                let bytes = if wait.is_zero() { 0 } else { shard.record_bytes };
                let if_held = OldCopies { bytes, wait, awaits_vetting: false };
                let copies = by_segment.entry(shard.segment).or_default();
                // Beyond the sample, its results repeat.
                match sample.get(position % SAMPLE_SIZE) {
                    Some(Estimate::Deletable) => {
                        copies.deletable_bytes += shard.record_bytes;
                        copies.deletable_if_held.add(if_held);
                    }
                    Some(Estimate::Unknown) => {
                        copies.unknown_bytes += shard.record_bytes;
                        held.add(if_held);
                    }
                    Some(Estimate::Kept) | None => held.add(if_held),
                }
            }

            let space = &storage.store.space;
            let mut reclaimable_bytes = 0;
            let mut segments = BTreeSet::new();
            for (segment, copies) in by_segment {
                if !has_fallen_short && space.would_free(segment, copies.deletable_bytes) {
                    reclaimable_bytes += copies.deletable_bytes;
                } else {
                    held.add(copies.deletable_if_held);
                }
                if space.would_free(segment, copies.deletable_bytes + copies.unknown_bytes) {
                    segments.insert(segment);
                }
            }
            space.set_reclaimable_copies(reclaimable_bytes);
            *storage.trashed_old_copies.lock() = held;
            segments
        };
        self.segments = storage.blocking(count).await?;
        Ok(())
    }

    /// Deletes old copies until enough space is free, the lap ends, or the round's time or candidates run out.
    pub(super) async fn free_space(
        &mut self,
        storage: &Arc<Storage>,
        repair: &Arc<Repair>,
        stop: &watch::Receiver<bool>,
    ) -> Result<(), StoreError> {
        let Some(cutoff_ms) = trashed_before(storage.ctx.running_ms(), MIN_COPY_AGE) else { return Ok(()) };
        let deadline = Instant::now() + ROUND_INTERVAL;
        let mut round =
            Round { storage, repair, stop, cutoff_ms, deadline, failed_keepers: BTreeSet::new(), deleted: 0 };
        let mut lacking = bytes_lacking(storage).await?;
        if lacking > 0 {
            let segments = std::mem::take(&mut self.segments);
            let after = self.resume_after;
            let page = repair.blocking(move |repair| next_candidates(repair, &segments, cutoff_ms, after)).await?;
            let mut remaining = &page.candidates[..];
            while lacking > 0 && !remaining.is_empty() && !round.is_over() {
                let batch = &remaining[..remaining.len().min(CENSUS_BATCH)];
                let handled_count = round.delete_batch(batch, lacking).await?;
                self.resume_after = batch[..handled_count].last().copied().or(self.resume_after);
                remaining = &remaining[handled_count..];
                lacking = bytes_lacking(storage).await?;
            }
            if remaining.is_empty() {
                self.resume_after = page.continues_after;
                if page.continues_after.is_none() {
                    self.has_fallen_short = !round.failed_keepers.is_empty();
                }
            }
        }
        if lacking == 0 {
            *self = Self::default();
        }
        if self.has_fallen_short {
            storage.store.space.set_reclaimable_copies(0);
        }
        if round.deleted > 0 {
            tracing::info!(shards = round.deleted, "deleted proven duplicates from the trash early to free space");
        }
        Ok(())
    }
}

/// One round of early deletions.
struct Round<'a> {
    storage: &'a Arc<Storage>,
    repair: &'a Arc<Repair>,
    stop: &'a watch::Receiver<bool>,
    /// Only shards that have been in the trash since this running time are deleted. It lies before the round's start.
    cutoff_ms: u64,
    deadline: Instant,
    /// The keepers that have failed a proof. They are not relied on again in this round.
    failed_keepers: BTreeSet<NodeId>,
    deleted: usize,
}

impl Round<'_> {
    fn is_over(&self) -> bool {
        *self.stop.borrow() || Instant::now() >= self.deadline
    }

    /// Deletes those copies in `batch` that are proven duplicates, until `lacking` bytes are freed. Returns how many it
    /// has dealt with.
    async fn delete_batch(&mut self, batch: &[Candidate], mut lacking: u64) -> Result<usize, StoreError> {
        let Self { storage, repair, .. } = *self;
        let context = repair.repair_context();
        let keys = Vec::from_iter(batch.iter().map(|candidate| candidate.key));
        let stripes = Vec::from_iter(BTreeSet::from_iter(keys.iter().map(|key| key.stripe)));
        let answers = poll_other_copies(repair, &context, &stripes, &keys).await;

        for (handled_count, key) in keys.iter().enumerate() {
            if lacking == 0 || self.is_over() {
                return Ok(handled_count);
            }
            let Some(census) = answers.stripes.get(&key.stripe) else { continue };
            let Some(shard) = storage.store.with_table(|table| table.in_trash(key)) else { continue };
            if self.is_proven_duplicate(*key, census).await && delete(storage, *key, self.cutoff_ms).await? {
                self.deleted += 1;
                lacking = lacking.saturating_sub(shard.record_bytes);
            }
            // Whether it was deleted or has to stay, no more space is to be had from it.
            storage.store.space.subtract_reclaimable_copies(shard.record_bytes);
        }
        Ok(keys.len())
    }

    /// Returns whether the rules allow the early deletion of a shard, and its keeper has just proved its own copy.
    async fn is_proven_duplicate(&mut self, key: ShardKey, census: &Census) -> bool {
        let repair = self.repair;
        let ShardKey { stripe, index } = key;
        let keeper_now = || find_keeper(repair, &repair.repair_context(), key, census.clone());
        let Some(keeper) = keeper_now().filter(|keeper| !self.failed_keepers.contains(keeper)) else { return false };
        let view = repair.membership.view();
        // Audits read only a few blocks, so they would miss a single damaged one.
        let is_proven = challenge::ask_to_check(repair, &view, stripe, keeper, index).await
            && challenge::proves_reliably(repair, &view, stripe, keeper, index).await;
        if !is_proven {
            self.failed_keepers.insert(keeper);
        }
        // The membership or the vault's live set may have changed during the proof.
        is_proven && keeper_now() == Some(keeper)
    }
}

/// Returns whether a stripe's shards are in the trash because its vault no longer needs it.
fn is_garbage(repair: &Repair, stripe: &StripeId) -> bool {
    repair.vaults.live_sets.was_trashed_as_garbage(stripe)
}

async fn bytes_lacking(storage: &Arc<Storage>) -> Result<u64, StoreError> {
    Ok(storage.blocking(|storage| storage.store.space.trash_to_free()).await?)
}

/// One round's part of a lap.
#[derive(Debug, Default)]
struct CandidatePage {
    /// The copies that may be deletable, in the order of deletion.
    candidates: Vec<Candidate>,
    /// Where the next part begins, or `None` if the lap ends with this one.
    continues_after: Option<Candidate>,
}

/// Estimates the next copies after `after` that lie in `segments`, and were trashed at `cutoff_ms` or earlier.
fn next_candidates(
    repair: &Repair,
    segments: &BTreeSet<u64>,
    cutoff_ms: u64,
    after: Option<Candidate>,
) -> CandidatePage {
    if segments.is_empty() {
        return CandidatePage::default();
    }
    let copies = trashed_copies(repair, cutoff_ms).filter_map(|key| {
        let shard = repair.store.with_table(|table| table.in_trash(&key))?;
        Some(Candidate { segment: shard.segment, key })
    });
    let context = repair.repair_context();
    plan_page(copies, segments, after, |key| estimate(repair, &context, key))
}

/// Selects the next of the `copies` in `segments`, in the order of deletion. Copies that have to be kept count against
/// the round's limit too, because the limit bounds the calls of `estimate_copy`.
fn plan_page(
    copies: impl IntoIterator<Item = Candidate>,
    segments: &BTreeSet<u64>,
    after: Option<Candidate>,
    mut estimate_copy: impl FnMut(ShardKey) -> Estimate,
) -> CandidatePage {
    let mut next = BTreeSet::new();
    let mut continues_after = None;
    for candidate in copies {
        if segments.contains(&candidate.segment) && Some(candidate) > after {
            next.insert(candidate);
        }
        if next.len() > MAX_CANDIDATES_PER_ROUND {
            next.pop_last();
            continues_after = next.last().copied();
        }
    }
    next.retain(|candidate| estimate_copy(candidate.key) != Estimate::Kept);
    CandidatePage { candidates: Vec::from_iter(next), continues_after }
}

/// Iterates over the old copies that were trashed at `cutoff_ms` or earlier.
fn trashed_copies(repair: &Repair, cutoff_ms: u64) -> impl Iterator<Item = ShardKey> {
    let mut after = None;
    let pages = std::iter::from_fn(move || {
        let keys = repair.store.trashed_until(cutoff_ms, after, BATCH_SIZE);
        after = Some(*keys.last()?);
        Some(keys)
    });
    pages.flatten().filter(|key| !is_garbage(repair, &key.stripe))
}

fn estimate(repair: &Repair, context: &RepairContext<'_>, key: ShardKey) -> Estimate {
    let local_shards = repair.store.shards_of(&key.stripe);
    let entry = describe_from_inventory(repair, &context.view, key.stripe, &local_shards);
    let Some(mut census) = entry.and_then(|entry| entry.census(&context.view, |node| context.view.is_up(node))) else {
        return Estimate::Unknown;
    };
    census.trash.entry(context.view.me).or_default().insert(key.index);
    if find_keeper(repair, context, key, census).is_some() { Estimate::Deletable } else { Estimate::Kept }
}

/// Applies the rules of early deletion to a `census`, after updating it with what this node knows now.
fn find_keeper(repair: &Repair, context: &RepairContext<'_>, key: ShardKey, mut census: Census) -> Option<NodeId> {
    let local_shards = repair.store.shards_of(&key.stripe);
    census.is_vault_being_deleted =
        repair.vaults.is_pending_deletion(&key.stripe, &local_shards) || is_garbage(repair, &key.stripe);
    for (node, index) in repair.failed_audits.of(&key.stripe) {
        census.ignore_claim(node, index);
    }
    let up = census.live.keys().copied().filter(|node| context.is_usable(node)).collect();
    Placement::new(context, &up, &key.stripe, &census).keeper_for_early_deletion(key.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(segment: u64, index: usize) -> Candidate {
        Candidate { segment, key: ShardKey { stripe: StripeId([0; 32]), index } }
    }

    /// Returns copies whose keys alternate between the segments 2 and 1, as the trash lists them.
    fn interleaved(count: usize) -> Vec<Candidate> {
        Vec::from_iter((0..count).map(|index| copy(2 - index as u64 % 2, index)))
    }

    #[test]
    fn copies_go_segment_by_segment_and_only_where_that_frees_space() {
        let copies = [copy(7, 0), copy(3, 1), copy(5, 2), copy(7, 3), copy(3, 4), copy(3, 5)];
        let estimate_copy = |key: ShardKey| match key.index {
            4 => Estimate::Kept,
            5 => Estimate::Unknown,
            _ => Estimate::Deletable,
        };
        let plan = |after| plan_page(copies, &BTreeSet::from([3, 7]), after, estimate_copy);
        assert_eq!(plan(None).candidates, [copy(3, 1), copy(3, 5), copy(7, 0), copy(7, 3)]);
        assert_eq!(plan(Some(copy(3, 5))).candidates, [copy(7, 0), copy(7, 3)]);
        assert_eq!(plan(None).continues_after, None);
    }

    #[test]
    fn a_lap_takes_each_copy_once_in_rounds_of_bounded_size() {
        const LIMIT: usize = MAX_CANDIDATES_PER_ROUND;
        for (count, expected_sizes) in [(LIMIT, vec![LIMIT]), (2 * LIMIT + 1, vec![LIMIT, LIMIT, 1])] {
            let mut copies = interleaved(count);
            let mut pages = Vec::new();
            let mut after = None;
            for _ in &expected_sizes {
                let page = plan_page(copies.iter().copied(), &BTreeSet::from([1, 2]), after, |_| Estimate::Deletable);
                after = page.continues_after;
                pages.push(page.candidates);
            }
            assert_eq!(after, None);
            assert_eq!(Vec::from_iter(pages.iter().map(Vec::len)), expected_sizes);
            copies.sort_by_key(|candidate| (candidate.segment, candidate.key));
            assert_eq!(pages.concat(), copies);
        }
    }

    #[test]
    fn a_round_of_copies_that_must_stay_is_bounded_and_advances_the_lap() {
        let mut estimate_count = 0;
        let page = plan_page(interleaved(2 * MAX_CANDIDATES_PER_ROUND), &BTreeSet::from([1, 2]), None, |_| {
            estimate_count += 1;
            Estimate::Kept
        });
        assert_eq!(estimate_count, MAX_CANDIDATES_PER_ROUND);
        assert!(page.candidates.is_empty());
        assert_eq!(page.continues_after, Some(copy(1, 2 * MAX_CANDIDATES_PER_ROUND - 1)));
    }
}
