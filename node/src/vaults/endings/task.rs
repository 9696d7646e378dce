//! The loop that counts down ended vaults and moves their shards to the trash when the time is over.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::{StripeId, VaultId};
use tokio::sync::watch;

use crate::context::Subsystem;
use crate::store::{StoreError, VaultTag};
use crate::vaults::Vaults;
use crate::vaults::endings::{judge, stated};

/// Time between two checks of the counts.
const INTERVAL: Duration = Duration::from_secs(60);

/// Stripes per batch.
const BATCH: usize = 256;

/// Cost of reading a stripe's header, in bytes of the background budget.
const LOOK_BYTES: usize = 4096;

/// Counts down, and trashes the shards of vaults whose time is up, until `stop` is set.
pub(crate) async fn run(vaults: Arc<Vaults>, mut stop: watch::Receiver<bool>) {
    let mut given = BTreeSet::new();
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            looked = look(&vaults, &mut given) => if let Err(error) = looked {
                tracing::error!(%error, "a vault's ending cannot be applied: will retry");
            }
        }
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

/// Acts on the current counts. Vaults already `given` to the trash since the start need no new scan.
async fn look(vaults: &Arc<Vaults>, given: &mut BTreeSet<VaultId>) -> Result<(), StoreError> {
    let view = vaults.membership.view();
    let before = vaults.endings.counts.lock().clone();
    let running_ms = vaults.ctx.running_ms();
    let (counts, over) = judge(stated(&view.table), &before, running_ms);
    let was_over = before.iter().filter(|(_, count)| count.left(running_ms).is_zero()).map(|(vault, _)| *vault);
    let back: BTreeSet<VaultId> = was_over.filter(|vault| !over.contains(vault)).collect();
    vaults.live_sets.set_ended(over.clone());
    given.retain(|vault| over.contains(vault));
    if !back.is_empty() {
        let wanted = back.clone();
        let shards = go_over(vaults, &back, move |vaults, stripes| take_back(vaults, &wanted, stripes)).await?;
        tracing::info!(vaults = back.len(), shards, "endings were cancelled: the vaults' remaining shards are revived");
    }
    // Saved after the revival, so that a node which is stopped midway resumes it.
    vaults.blocking(move |vaults| vaults.endings.set(counts)).await??;
    // A node that reaches no more than half of the ring moves nothing.
    if !over.is_subset(given) && view.majority() {
        let ended = over.clone();
        let shards =
            go_over(vaults, &over, move |vaults, stripes| vaults.live_sets.give_up(&ended, stripes, running_ms))
                .await?;
        tracing::info!(vaults = over.len(), shards, "moved the shards of ended vaults to the trash");
        *given = over;
    }
    Ok(())
}

/// Revives these vaults' shards, except those that their own live sets condemn. Blocks on the disk.
fn take_back(vaults: &Vaults, vault_ids: &BTreeSet<VaultId>, stripes: &[StripeId]) -> Result<u64, StoreError> {
    let mut taken = 0;
    for stripe in stripes {
        match vaults.store.header(stripe) {
            Ok(header) if vault_ids.contains(&header.vault) => vaults.live_sets.hold(stripe, 0)?,
            // A stripe with a damaged header is left to repair.
            Err(error) if !error.lost() => return Err(error),
            _ => continue,
        }
        taken += 1;
    }
    Ok(taken)
}

/// Runs `act` on all local stripes of these vaults, within the background budget, and sums the results.
async fn go_over(
    vaults: &Arc<Vaults>,
    vault_ids: &BTreeSet<VaultId>,
    act: impl Fn(&Vaults, &[StripeId]) -> Result<u64, StoreError> + Clone + Send + 'static,
) -> Result<u64, StoreError> {
    let mut tags: Vec<VaultTag> = vault_ids.iter().map(VaultTag::from).collect();
    // Shards stored by an older version have no tag. Only their header names the vault.
    tags.push(VaultTag::default());
    let mut after = None;
    let mut done = 0;
    loop {
        let mut stripes = vaults.store.stripes(after, BATCH);
        let Some(last) = stripes.last() else { return Ok(done) };
        after = Some(*last);
        stripes.retain(|stripe| vaults.store.held(stripe).first().is_some_and(|held| tags.contains(&held.vault)));
        vaults.throttle.pace(stripes.len() * LOOK_BYTES).await;
        let act = act.clone();
        done += vaults.blocking(move |vaults| act(vaults, &stripes)).await??;
    }
}
