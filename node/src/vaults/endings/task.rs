//! The task that advances the countdowns of ended vaults, and moves their shards to the trash when the time is up.
//!
//! A vault is *ended* when the holder of the cluster key schedules its deletion. Each node then counts down 90 days of
//! its own running time. If the ending is cancelled after that, the task *revives* the shards: it takes them out of the
//! trash again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::{StripeId, VaultId};
use tokio::sync::watch;

use crate::context::Subsystem;
use crate::store::{StoreError, VaultTag};
use crate::vaults::Vaults;
use crate::vaults::endings::{ended_vaults, update_countdowns};

/// The time between two checks of the countdowns.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Stripes per batch.
const BATCH_SIZE: usize = 256;

/// The cost of reading a stripe's header, in bytes of the background budget.
const HEADER_READ_COST: usize = 4096;

/// Counts down, and trashes the shards of vaults whose time is up, until `stop` is set.
pub(crate) async fn run(vaults: Arc<Vaults>, mut stop: watch::Receiver<bool>) {
    let mut trashed = BTreeSet::new();
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            checked = check(&vaults, &mut trashed) => if let Err(error) = checked {
                tracing::error!(%error, "a vault's ending cannot be applied: will retry");
            }
        }
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
    }
}

/// Acts on the current countdowns. `trashed` holds the vaults whose shards this run has already moved to the trash.
async fn check(vaults: &Arc<Vaults>, trashed: &mut BTreeSet<VaultId>) -> Result<(), StoreError> {
    let view = vaults.membership.view();
    let before = vaults.endings.countdowns.lock().clone();
    let running_ms = vaults.ctx.running_ms();
    let (countdowns, expired) = update_countdowns(ended_vaults(&view.table), &before, running_ms);
    // An ended vault is *expired* once its 90 days are over. If an expired vault stops being so, its ending has been
    // cancelled, and its shards must be revived.
    let previously_expired =
        before.iter().filter(|(_, countdown)| countdown.remaining(running_ms).is_zero()).map(|(vault, _)| *vault);
    let cancelled: BTreeSet<VaultId> = previously_expired.filter(|vault| !expired.contains(vault)).collect();
    // From now on, garbage collection treats all stripes of the expired vaults as garbage.
    vaults.live_sets.set_ended(expired.clone());
    trashed.retain(|vault| expired.contains(vault));
    if !cancelled.is_empty() {
        let wanted = cancelled.clone();
        let shards =
            for_each_batch(vaults, &cancelled, move |vaults, stripes| revive(vaults, &wanted, stripes)).await?;
        tracing::info!(
            vaults = cancelled.len(),
            shards,
            "endings were cancelled: the vaults' remaining shards are revived"
        );
    }
    // Saved after the revival, so that a node which is stopped midway resumes it.
    vaults.blocking(move |vaults| vaults.endings.set(countdowns)).await??;
    // A node without a majority may have an outdated table, so it trashes nothing.
    let has_newly_expired = !expired.is_subset(trashed);
    if has_newly_expired && view.has_majority() {
        let ended = expired.clone();
        let shards = for_each_batch(vaults, &expired, move |vaults, stripes| {
            vaults.live_sets.trash_ended(&ended, stripes, running_ms)
        })
        .await?;
        tracing::info!(vaults = expired.len(), shards, "moved the shards of ended vaults to the trash");
        *trashed = expired;
    }
    Ok(())
}

/// Revives these vaults' shards, except those that their own live sets make garbage. Blocks on the disk.
fn revive(vaults: &Vaults, vault_ids: &BTreeSet<VaultId>, stripes: &[StripeId]) -> Result<u64, StoreError> {
    let mut revived = 0;
    for stripe in stripes {
        match vaults.store.header(stripe) {
            // `hold` takes the stripe out of the trash, unless the vault's own live set makes it garbage. The 0 gives
            // it no further protection from live sets.
            Ok(header) if vault_ids.contains(&header.vault) => vaults.live_sets.hold(stripe, 0)?,
            // A stripe with a damaged header is left to repair.
            Err(error) if !error.is_shard_lost() => return Err(error),
            _ => continue,
        }
        revived += 1;
    }
    Ok(revived)
}

/// Runs `process_batch` on all local stripes of these vaults, within the background budget, and sums the results.
async fn for_each_batch(
    vaults: &Arc<Vaults>,
    vault_ids: &BTreeSet<VaultId>,
    process_batch: impl Fn(&Vaults, &[StripeId]) -> Result<u64, StoreError> + Clone + Send + 'static,
) -> Result<u64, StoreError> {
    let mut tags: Vec<VaultTag> = vault_ids.iter().map(VaultTag::from).collect();
    // Shards stored by an older version have an empty vault tag. Only their header names the vault.
    tags.push(VaultTag::default());
    let mut after = None;
    let mut done = 0;
    loop {
        let mut stripes = vaults.store.stripes(after, BATCH_SIZE);
        let Some(last) = stripes.last() else { return Ok(done) };
        after = Some(*last);
        stripes.retain(|stripe| vaults.store.shards_of(stripe).first().is_some_and(|held| tags.contains(&held.vault)));
        vaults.throttle.pace(stripes.len() * HEADER_READ_COST).await;
        let process_batch = process_batch.clone();
        done += vaults.blocking(move |vaults| process_batch(vaults, &stripes)).await??;
    }
}
