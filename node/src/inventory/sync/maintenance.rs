//! The inventory's work on the disk: loading it, saving it, applying live sets, and adopting stripes.
//!
//! The inventory *lists* the stripes whose upload was acknowledged. To *adopt* a local stripe is to list it although no
//! writer has named it, because enough nodes hold it or an audit has proved it. The candidates are the *nominees*:
//! local stripes that have recently gained a shard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::StripeId;
use tokio::time::{Instant, sleep};

use super::{CHECK_INTERVAL, InventorySync};
use crate::context::Subsystem;
use crate::inventory::EnrolledStripe;
use crate::inventory::holdings::HeldShards;
use crate::inventory::stripes::ListState;
use crate::os::memory;
use crate::store::{ShardInfo, VaultTag};
use crate::throttle::disk_hours;

/// Shards that are read from the store's table at once.
const PAGE_SIZE: usize = 4096;

/// The holders are saved at shutdown, and at most this often in between, in case of a crash.
const SAVE_INTERVAL: Duration = Duration::from_secs(4 * 3600);

/// The pause after a scan of all stripes for nominees, for each stripe scanned.
const PAUSE_PER_STRIPE: Duration = Duration::from_micros(100);

pub(crate) async fn run(sync: &Arc<InventorySync>) {
    let inventory = &sync.inventory;
    let untagged = sync.blocking(find_untagged).await.unwrap_or_default();
    let _ = inventory.own.untagged.set(untagged);
    if let Err(error) = sync.blocking(load).await {
        tracing::error!(%error, "the inventory cannot be read: this node counts nothing");
    }
    inventory.update_due.notify_one();
    inventory.replication_due.notify_one();
    let mut saved = Instant::now();
    let mut adopt_from = Instant::now();
    loop {
        for vault in inventory.take_unrevised() {
            if let Err(error) = sync.blocking(move |sync| sync.inventory.revise(vault)).await.flatten() {
                tracing::warn!(%error, "the list of acknowledged stripes cannot be written");
            }
        }
        if Instant::now() >= adopt_from {
            adopt_from = Instant::now() + adopt_nominees(sync).await;
        }
        if inventory.has_unwritten() {
            let _ = sync.blocking(|sync| sync.inventory.flush()).await;
        }
        if saved.elapsed() >= SAVE_INTERVAL && disk_hours::is_time_to_save(sync.ctx.now_ms(), saved.elapsed()) {
            saved = Instant::now();
            if let Err(error) = sync.blocking(|sync| sync.inventory.save()).await.flatten() {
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

/// Loads the inventory, and returns the memory that loading took to the system. Blocks on the disk.
fn load(sync: &InventorySync) {
    sync.inventory.load();
    memory::trim_heap();
}

/// Reads the vaults of the stripes whose records name none. Blocks on the disk.
fn find_untagged(sync: &InventorySync) -> BTreeMap<StripeId, VaultTag> {
    let untagged = sync.store.with_table(|table| table.untagged());
    let vault = |stripe| Some((stripe, VaultTag::from(&sync.store.header(&stripe).ok()?.vault)));
    untagged.into_iter().filter_map(vault).collect()
}

/// Lists the nominees that have as many holders as an acknowledged put, or that an audit has proved. Returns the pause
/// before the next call.
async fn adopt_nominees(sync: &Arc<InventorySync>) -> Duration {
    let own = &sync.inventory.own;
    let counted = Arc::new(sync.inventory.counted());
    let adopt_all = async |page: Vec<(StripeId, Vec<ShardInfo>)>| {
        let counted = counted.clone();
        let adopted = sync.blocking(move |sync| adopt(sync, &counted, &page));
        own.nominate(adopted.await.unwrap_or_default());
    };
    if let Some(nominees) = own.take_nominees() {
        if !nominees.is_empty() {
            adopt_all(nominees.into_iter().map(|stripe| (stripe, sync.store.shards_of(&stripe))).collect()).await;
        }
        return Duration::ZERO;
    }
    // There is no set of nominees, as after a start, so check every local stripe.
    let mut after = None;
    let mut pause = Duration::ZERO;
    while !counted.is_empty() {
        let page = sync.store.page(after, PAGE_SIZE);
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        pause += PAUSE_PER_STRIPE * page.len() as u32;
        let unlisted = page.into_iter().filter(|(stripe, held)| !sync.inventory.lists(held[0].vault, stripe));
        adopt_all(unlisted.map(|(stripe, held)| (stripe, held.into_vec())).collect()).await;
    }
    pause
}

/// Lists those of `stripes` that qualify, and returns those that may yet get enough holders. Only stripes of the
/// `counted` vaults, whose inventory this node keeps, are considered. Blocks on the disk.
fn adopt(sync: &InventorySync, counted: &[VaultTag], stripes: &[(StripeId, Vec<ShardInfo>)]) -> Vec<StripeId> {
    let mut new = BTreeMap::<VaultTag, Vec<EnrolledStripe>>::new();
    let mut undecided = Vec::new();
    for (stripe, held) in stripes {
        let Some(HeldShards { bytes, live_set, .. }) = HeldShards::among(held) else { continue };
        let vault = sync.inventory.own.vault_of(stripe, held[0].vault);
        match sync.inventory.entry(vault, stripe) {
            _ if counted.binary_search(&vault).is_err() => {}
            Some(known) if known.need != ListState::Unlisted => {}
            Some(known) if known.is_placed || held.iter().any(|held| held.complete) => {
                new.entry(vault).or_default().push(EnrolledStripe {
                    stripe: *stripe,
                    live_set: live_set.into(),
                    bytes,
                });
            }
            _ => undecided.push(*stripe),
        }
    }
    for (vault, stripes) in &new {
        sync.inventory.list(*vault, stripes);
    }
    undecided
}
