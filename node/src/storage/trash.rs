//! The task that empties the trash. Shards are deleted after `trash_time`, and earlier if their space is needed.
//!
//! The trash holds two kinds of shards. *Garbage* is *condemned*: its vault's live set omits it. It always stays for a
//! day, long enough to notice that the wrong snapshot was forgotten. After that its space is *reclaimable*, and a node
//! with such space accepts new shards. An *old copy*, whose shard has moved to another node, is deleted only after
//! another node proves that it holds the shard. `old_copies` does that ahead of time, under stricter conditions.
//!
//! All times are *running time*, which advances only while the node runs. Each *round* of the task retries some
//! unreadable shards, deletes one batch of expired shards, and then deletes garbage and old copies as needed.

mod old_copies;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::StripeId;
use tokio::sync::watch;
use tokio::time::Instant;

use self::old_copies::EarlyDeletion;
use super::Storage;
use crate::context::Subsystem;
use crate::membership::View;
use crate::metrics::label::Loop;
use crate::repair::policy::census::CensusBatch;
use crate::repair::policy::context::RepairContext;
use crate::repair::{Repair, challenge, poll};
use crate::store::segments::losses::quarantine::Quarantine;
use crate::store::segments::space::SpacePressure;
use crate::store::{ShardKey, StoreError};

/// The time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(60);

/// The delay of the first round. By then the node mostly knows which stripes are condemned and which peers are up.
const STARTUP_DELAY: Duration = Duration::from_secs(30);

/// The minimum time between two rounds while puts (writes of incoming shards) wait for space.
const MIN_ROUND_INTERVAL: Duration = Duration::from_secs(5);

/// How long a put waits for reclaimable space. Deletion and compaction take seconds, and clients wait for 30.
const PUT_WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// How often a waiting put checks for space.
const PUT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of expired shards deleted in one round.
const MAX_EXPIRED_PER_ROUND: usize = 1024;

/// The maximum number of shards picked at once for early deletion.
const MAX_EARLY_DELETIONS: usize = 8192;

/// A deletion costs a write and a sync.
const SEEKS_PER_DELETION: u64 = 2;

/// Shards scanned per batch.
const BATCH_SIZE: usize = 4096;

/// Running time for which a condemned shard stays, however short space is.
const MIN_GARBAGE_AGE: Duration = Duration::from_secs(86_400);

/// Returns the running time that lies `time` in the past, or `None` if the node has not run for that long.
fn trashed_before(running_ms: u64, time: Duration) -> Option<u64> {
    running_ms.checked_sub(time.as_millis() as u64)
}

/// The garbage that may be deleted as soon as its space is needed.
#[derive(Debug, Default)]
struct Reclaimable {
    /// Their total size.
    bytes: u64,
    /// The oldest shards, keyed by the time when they were trashed, with their bytes.
    oldest: BTreeMap<(u64, ShardKey), u64>,
}

impl Reclaimable {
    fn add(&mut self, since_ms: u64, key: ShardKey, bytes: u64) {
        self.bytes += bytes;
        self.oldest.insert((since_ms, key), bytes);
        if self.oldest.len() > MAX_EARLY_DELETIONS {
            self.oldest.pop_last();
        }
    }

    /// Returns the shards to delete in order to free `lacking` bytes, oldest first, each with its size.
    fn oldest_covering(&self, lacking: u64) -> impl Iterator<Item = (ShardKey, u64)> {
        let shards = self.oldest.iter().scan(0, move |freed, ((_, key), bytes)| {
            let chosen = (*freed < lacking).then_some((*key, *bytes));
            *freed += bytes;
            chosen
        });
        shards.fuse()
    }
}

/// Empties the trash and retries unreadable shards, until `stop` is set.
pub(crate) async fn run(storage: Arc<Storage>, repair: Arc<Repair>, mut stop: watch::Receiver<bool>) {
    storage.ctx.metrics.loop_started(Loop::Trash, storage.ctx.uptime());
    let mut after = None;
    let mut early_deletion = EarlyDeletion::default();
    let mut earliest_round_at = Instant::now() + MIN_ROUND_INTERVAL;
    let mut next_round_at = Instant::now() + STARTUP_DELAY;
    loop {
        let space_wanted = async {
            tokio::time::sleep_until(earliest_round_at).await;
            storage.space_wanted.notified().await;
        };
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep_until(next_round_at) => {}
            () = space_wanted => {}
        }
        let began = Instant::now();
        earliest_round_at = began + MIN_ROUND_INTERVAL;
        next_round_at = began + ROUND_INTERVAL;
        if let Ok(readable_again) =
            storage.blocking(move |storage| Quarantine::new(&storage.store).retry_unreadable()).await
        {
            // A loss alert makes repair assess the stripe at once, so it also serves to report a shard that is back.
            for key in readable_again {
                storage.alerts.add_loss(key.stripe);
            }
        }
        after = match run_round(&storage, &repair, &mut early_deletion, after, &stop).await {
            Ok(after) => after,
            Err(error) => {
                tracing::error!(%error, "the trash cannot be emptied");
                None
            }
        };
        storage.ctx.metrics.loop_ran(Loop::Trash, began.elapsed(), storage.ctx.uptime());
    }
}

/// Waits, for a limited time, while a put of `bytes` needs space that is still to be reclaimed.
pub(crate) async fn wait_for_space(storage: &Storage, bytes: u64) {
    let deadline = Instant::now() + PUT_WAIT_TIMEOUT;
    while storage.store.space.must_wait(bytes) && Instant::now() < deadline {
        storage.space_wanted.notify_one();
        tokio::time::sleep(PUT_POLL_INTERVAL).await;
    }
}

/// Runs one round. Returns the key after which the next round resumes.
async fn run_round(
    storage: &Arc<Storage>,
    repair: &Arc<Repair>,
    early_deletion: &mut EarlyDeletion,
    after: Option<ShardKey>,
    stop: &watch::Receiver<bool>,
) -> Result<Option<ShardKey>, StoreError> {
    early_deletion.count(storage, repair).await?;
    // A node that reaches no more than half of the ring deletes nothing.
    if !storage.membership.view().has_majority() {
        storage.store.space.set_reclaimable_trash(0);
        return Ok(after);
    }
    let after = delete_expired(storage, repair, after).await?;
    while !*stop.borrow() && reclaim_space(storage).await? {}
    early_deletion.free_space(storage, repair, stop).await?;
    Ok(after)
}

/// Deletes a batch of expired shards after `after`, and returns where to resume. A shard must be condemned, or another
/// node must have just proved that it holds it. Any other may be the last copy of its index, and stays.
async fn delete_expired(
    storage: &Arc<Storage>,
    repair: &Arc<Repair>,
    after: Option<ShardKey>,
) -> Result<Option<ShardKey>, StoreError> {
    let Some(cutoff_ms) = trashed_before(storage.ctx.running_ms(), storage.ctx.config.trash_time) else {
        return Ok(None);
    };
    let expired =
        storage.blocking(move |storage| storage.store.trashed_until(cutoff_ms, after, MAX_EXPIRED_PER_ROUND)).await?;
    let uncondemned =
        expired.iter().map(|key| key.stripe).filter(|stripe| !storage.vaults.live_sets.was_trashed_as_garbage(stripe));
    let stripes = Vec::from_iter(BTreeSet::from_iter(uncondemned));
    let situation = repair.repair_context();
    let answers = poll_other_copies(repair, &situation, &stripes, &expired).await;
    let mut deleted = 0;
    for key in &expired {
        let may_delete = storage.vaults.live_sets.was_trashed_as_garbage(&key.stripe)
            || is_proven_elsewhere(repair, &situation.view, &answers, *key).await;
        if may_delete && delete(storage, *key, cutoff_ms).await? {
            deleted += 1;
            // Pause so that other work can use the disk, but not while space is short, because puts may be waiting.
            if !storage.throttle.idle_time_after_seeks(SEEKS_PER_DELETION).is_zero()
                && storage.store.space.pressure() == SpacePressure::None
            {
                storage.throttle.yield_disk(SEEKS_PER_DELETION).await;
            }
        }
    }
    if deleted > 0 {
        tracing::info!(shards = deleted, "deleted from the trash");
    }
    let may_have_more = expired.len() == MAX_EXPIRED_PER_ROUND;
    Ok(if may_have_more { expired.last().copied() } else { None })
}

/// Asks the nodes that come early in each stripe's preference list which shards of `stripes` they hold. Then asks all
/// nodes about those `expired` shards for which no other copy was found.
async fn poll_other_copies(
    repair: &Arc<Repair>,
    situation: &RepairContext<'_>,
    stripes: &[StripeId],
    expired: &[ShardKey],
) -> CensusBatch {
    let mut answers =
        poll::take_census(repair, &situation.view, stripes, |stripe, scheme| situation.nearby(stripe, scheme)).await;
    let has_no_live_copy = |key: &&ShardKey| {
        let census = answers.stripes.get(&key.stripe);
        census.is_some_and(|census| census.live.values().all(|indices| !indices.contains(&key.index)))
    };
    let stripes_without_copy: Vec<StripeId> = expired.iter().filter(has_no_live_copy).map(|key| key.stripe).collect();
    poll::ask_all_nodes(repair, &situation.view, &mut answers, &stripes_without_copy).await;
    answers
}

/// Challenges the other nodes that claim this shard in `answers`, and returns whether one of them proves that it holds
/// it.
async fn is_proven_elsewhere(repair: &Arc<Repair>, view: &View, answers: &CensusBatch, key: ShardKey) -> bool {
    let Some(census) = answers.stripes.get(&key.stripe) else { return false };
    for (node, indices) in &census.live {
        let claims_shard = *node != view.me && indices.contains(&key.index);
        if claims_shard && challenge::proves_reliably(repair, view, key.stripe, *node, key.index).await {
            return true;
        }
    }
    false
}

/// Deletes the oldest condemned shards if space is short, and tells the store how much more is reclaimable. Returns
/// whether there may be more to do.
async fn reclaim_space(storage: &Arc<Storage>) -> Result<bool, StoreError> {
    let Some(cutoff_ms) = trashed_before(storage.ctx.running_ms(), MIN_GARBAGE_AGE.min(storage.ctx.config.trash_time))
    else {
        return Ok(false);
    };
    let (reclaimable, lacking) = storage
        .blocking(move |storage| (find_reclaimable(storage, cutoff_ms), storage.store.space.trash_to_free()))
        .await?;
    let mut remaining_bytes = reclaimable.bytes;
    let mut deleted = 0;
    storage.store.space.set_reclaimable_trash(remaining_bytes);
    for (key, bytes) in reclaimable.oldest_covering(lacking) {
        // A newer live set may list it by now.
        if storage.vaults.live_sets.was_trashed_as_garbage(&key.stripe) && delete(storage, key, cutoff_ms).await? {
            deleted += 1;
        }
        remaining_bytes -= bytes;
        storage.store.space.set_reclaimable_trash(remaining_bytes);
    }
    if deleted > 0 {
        tracing::info!(shards = deleted, "deleted from the trash early to free space");
    }
    Ok(deleted > 0)
}

/// Finds the garbage that was trashed at the running time `cutoff_ms` or earlier.
fn find_reclaimable(storage: &Storage, cutoff_ms: u64) -> Reclaimable {
    let mut reclaimable = Reclaimable::default();
    let mut after = None;
    loop {
        let keys = storage.store.trashed_until(cutoff_ms, after, BATCH_SIZE);
        let Some(last) = keys.last() else { return reclaimable };
        after = Some(*last);
        for key in keys.into_iter().filter(|key| storage.vaults.live_sets.was_trashed_as_garbage(&key.stripe)) {
            if let Some(shard) = storage.store.with_table(|table| table.in_trash(&key)) {
                reclaimable.add(shard.since_ms, key, shard.record_bytes);
            }
        }
    }
}

/// Deletes a shard if it is still in the trash, and has been since `cutoff_ms` or earlier.
async fn delete(storage: &Arc<Storage>, key: ShardKey, cutoff_ms: u64) -> Result<bool, StoreError> {
    // The majority may have been lost since the round began.
    if !storage.membership.view().has_majority() {
        return Ok(false);
    }
    let was_deleted = storage.blocking(move |storage| storage.store.delete(key, cutoff_ms)).await??;
    if storage.store.shards_of(&key.stripe).is_empty() {
        storage.vaults.live_sets.clear_trashed_as_garbage(&key.stripe);
    }
    Ok(was_deleted)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u8) -> ShardKey {
        ShardKey { stripe: StripeId([number; 32]), index: 0 }
    }

    #[test]
    fn the_oldest_go_first_and_no_more_than_are_needed() {
        let mut ready = Reclaimable::default();
        [(30, 1), (10, 2), (20, 3), (40, 4)].into_iter().for_each(|(since, number)| ready.add(since, key(number), 100));
        let first = |lacking| ready.oldest_covering(lacking).map(|(key, _)| key.stripe.0[0]).collect::<Vec<u8>>();
        assert_eq!(ready.bytes, 400);
        assert_eq!([0, 1, 100, 101, 999].map(first), [vec![], vec![2], vec![2], vec![2, 3], vec![2, 3, 1, 4]]);
    }

    #[test]
    fn of_very_many_the_oldest_are_picked_and_all_are_counted() {
        let mut ready = Reclaimable::default();
        let many = 2 * MAX_EARLY_DELETIONS as u64;
        (0..many).rev().for_each(|since| ready.add(since, key(since as u8), 7));
        assert_eq!((ready.bytes, ready.oldest.len()), (7 * many, MAX_EARLY_DELETIONS));
        assert_eq!(ready.oldest.keys().next_back().map(|(since, _)| *since), Some(MAX_EARLY_DELETIONS as u64 - 1));
    }

    #[test]
    fn a_new_setting_counts_for_what_is_there_already() {
        let day = MIN_GARBAGE_AGE.as_millis() as u64;
        assert_eq!(trashed_before(3 * day, 2 * MIN_GARBAGE_AGE), Some(day));
        assert_eq!(trashed_before(3 * day, MIN_GARBAGE_AGE), Some(2 * day));
        assert_eq!(trashed_before(day, 2 * MIN_GARBAGE_AGE), None, "it has not run for so long");
    }
}
