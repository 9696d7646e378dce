//! The inventory's work on the disk: loading it, saving it, dropping pruned stripes, and adopting stripes.
//!
//! The inventory has a *list* of the stripes whose upload was acknowledged, and knows their holders. Writers normally
//! add their stripes to the list. But the only replica that had listed a stripe may lose its disk, while other nodes
//! still hold the shards. So this node also *adopts* local stripes: it lists them itself.
//!
//! The remains of a failed upload must not be listed, or they would count as lost data. So a stripe is adopted only
//! once it has as many holders as a writer requires (k plus half of m), or an audit has proved that k of its shards
//! exist. The *candidates* for that are the stripes that have recently gained a shard or passed an audit. All local
//! stripes are candidates after a start, after a change of the tracked vaults, and after too many changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::StripeId;
use tokio::time::{Instant, sleep};

use super::{CHECK_INTERVAL, InventorySync};
use crate::context::Subsystem;
use crate::inventory::ListedStripe;
use crate::inventory::holdings::HeldShards;
use crate::inventory::local_shards::candidates::Candidates;
use crate::inventory::stripes::ListState;
use crate::os::memory;
use crate::store::{ShardInfo, VaultTag};
use crate::throttle::disk_hours;

/// Shards that are read from the store's table at once.
const PAGE_SIZE: usize = 4096;

/// The holders are saved at shutdown, and at most this often in between, in case of a crash.
const SAVE_INTERVAL: Duration = Duration::from_secs(4 * 3600);

/// The pause after a scan of all local stripes, for each stripe scanned.
const PAUSE_PER_STRIPE: Duration = Duration::from_micros(100);

/// Loads the inventory, and then keeps it cleaned up and saved. It never returns.
pub(crate) async fn run(sync: &Arc<InventorySync>) {
    let inventory = &sync.inventory;
    let untagged = sync.blocking(find_untagged).await.unwrap_or_default();
    let _ = inventory.local_shards.vaults_of_untagged_stripes.set(untagged);
    if let Err(error) = sync.blocking(load).await {
        tracing::error!(%error, "the inventory cannot be read: this node counts nothing");
    }
    // Wake the loops that decide whether the loaded list is complete, and that send it to other replicas.
    inventory.update_due.notify_one();
    inventory.replication_due.notify_one();
    let mut holders_saved_at = Instant::now();
    let mut next_adoption_at = Instant::now();
    loop {
        clean_up_vaults(sync).await;
        if Instant::now() >= next_adoption_at {
            let started_at = Instant::now();
            let pause = adopt_candidates(sync).await;
            next_adoption_at = started_at + pause;
        }
        // Retry the new entries that could not be appended to the inventory file.
        if inventory.has_unwritten() {
            let _ = sync.blocking(|sync| sync.inventory.flush_list()).await;
        }
        // Save only in the hours that are set aside for routine disk work, so as not to wake an idle disk.
        if holders_saved_at.elapsed() >= SAVE_INTERVAL
            && disk_hours::is_time_to_save(sync.ctx.now_ms(), holders_saved_at.elapsed())
        {
            holders_saved_at = Instant::now();
            if let Err(error) = sync.blocking(|sync| sync.inventory.save_holders()).await.flatten() {
                tracing::warn!(%error, "the holders cannot be saved: after a restart, the nodes are asked again");
            }
        }
        tokio::select! {
            biased;
            () = inventory.maintenance_due.notified() => {}
            () = sleep(CHECK_INTERVAL) => {}
        }
    }
}

/// Removes pruned stripes and former holders from the inventory of each vault that has any.
async fn clean_up_vaults(sync: &Arc<InventorySync>) {
    for vault in sync.inventory.take_vaults_to_clean_up() {
        if let Err(error) = sync.blocking(move |sync| sync.inventory.clean_up_vault(vault)).await.flatten() {
            tracing::warn!(%error, "the list of acknowledged stripes cannot be written");
        }
    }
}

/// Loads the inventory, and then releases the temporary memory that this took. Blocks on the disk.
fn load(sync: &InventorySync) {
    sync.inventory.load();
    memory::trim_heap();
}

/// Finds the vaults of the *untagged* stripes, whose log records have an old format that names no vault. It reads their
/// headers, and so blocks on the disk.
fn find_untagged(sync: &InventorySync) -> BTreeMap<StripeId, VaultTag> {
    let untagged = sync.store.with_table(|table| table.stripes_without_vault());
    let vault = |stripe| Some((stripe, VaultTag::from(&sync.store.header(&stripe).ok()?.vault)));
    untagged.into_iter().filter_map(vault).collect()
}

/// Adopts the candidates that qualify. Returns the pause before the next call.
async fn adopt_candidates(sync: &Arc<InventorySync>) -> Duration {
    let tracked_vaults = Arc::new(sync.inventory.tracked_vaults());
    match sync.inventory.local_shards.take_candidates() {
        Candidates::Only(stripes) => {
            if !stripes.is_empty() {
                let page = stripes.into_iter().map(|stripe| (stripe, sync.store.shards_of(&stripe))).collect();
                adopt_page(sync, tracked_vaults, page).await;
            }
            Duration::ZERO
        }
        Candidates::All if tracked_vaults.is_empty() => Duration::ZERO,
        Candidates::All => adopt_from_whole_store(sync, &tracked_vaults).await,
    }
}

/// Adopts every local stripe that qualifies. Returns a pause that grows with the number of stripes scanned.
async fn adopt_from_whole_store(sync: &Arc<InventorySync>, tracked_vaults: &Arc<Vec<VaultTag>>) -> Duration {
    let mut after = None;
    let mut pause = Duration::ZERO;
    loop {
        let page = sync.store.stripe_page(after, PAGE_SIZE);
        let Some((last, _)) = page.last() else { return pause };
        after = Some(*last);
        pause += PAUSE_PER_STRIPE * page.len() as u32;
        let unlisted = page.into_iter().filter(|(stripe, shards)| !sync.inventory.is_listed(shards[0].vault, stripe));
        let unlisted = unlisted.map(|(stripe, shards)| (stripe, shards.into_vec())).collect();
        adopt_page(sync, tracked_vaults.clone(), unlisted).await;
    }
}

/// Runs `adopt` on a blocking thread. The stripes that may qualify later stay candidates.
async fn adopt_page(
    sync: &Arc<InventorySync>,
    tracked_vaults: Arc<Vec<VaultTag>>,
    page: Vec<(StripeId, Vec<ShardInfo>)>,
) {
    let undecided = sync.blocking(move |sync| adopt(sync, &tracked_vaults, &page)).await;
    sync.inventory.local_shards.add_listing_candidates(undecided.unwrap_or_default());
}

/// Adds those of `stripes` to the list that have enough holders or were proved by an audit. Returns the undecided ones,
/// which may yet qualify. Blocks on the disk.
///
/// `tracked_vaults` has the vaults whose inventory this node keeps, sorted. Stripes of other vaults are ignored.
fn adopt(sync: &InventorySync, tracked_vaults: &[VaultTag], stripes: &[(StripeId, Vec<ShardInfo>)]) -> Vec<StripeId> {
    let mut adopted = BTreeMap::<VaultTag, Vec<ListedStripe>>::new();
    let mut undecided = Vec::new();
    for (stripe, shards) in stripes {
        let Some(HeldShards { bytes, live_set_number, .. }) = HeldShards::from_live_shards(shards) else { continue };
        let vault = sync.inventory.local_shards.vault_of(stripe, shards[0].vault);
        if tracked_vaults.binary_search(&vault).is_err() {
            continue;
        }
        // `complete` is set once k shards of the stripe were confirmed to exist.
        let is_proved_by_audit = shards.iter().any(|shard| shard.complete);
        match sync.inventory.entry(vault, stripe) {
            // The stripe is already listed, or has been pruned.
            Some(entry) if entry.list_state != ListState::Unlisted => {}
            Some(entry) if entry.has_enough_holders || is_proved_by_audit => {
                adopted.entry(vault).or_default().push(ListedStripe {
                    stripe: *stripe,
                    live_set: live_set_number.into(),
                    bytes,
                });
            }
            _ => undecided.push(*stripe),
        }
    }
    for (vault, stripes) in &adopted {
        sync.inventory.add_to_list(*vault, stripes);
    }
    undecided
}
