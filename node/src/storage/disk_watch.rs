//! The task that notices losses that cause no failed read: a removed disk, which stops the node, and deleted segments
//! (the files of the store's log).
//!
//! The store's *lineage* is an id that changes whenever shards may be gone. Peers remember which shards a node holds,
//! and ask again only when its member record shows a restart. So a new lineage is published as if the node had
//! restarted (`Renewal::NewLife`).

pub(crate) mod folders;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;

use self::folders::OpenFolders;
use super::Storage;
use super::scrub::rewrite;
use crate::context::{StopReason, Subsystem, sleep_unless_stopped};
use crate::membership::own_record::Renewal;
use crate::store::segments::vanished::FolderWatch;

/// The time between two checks of the store's folder and lineage. The system answers from its cache, so no disk spins
/// up.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A disk is gone once this many checks in a row have missed it. A network drive can fail once and then recover.
const MAX_FAILED_CHECKS: u32 = 3;

/// The time between those checks.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Watches the store until `stop` is set.
pub(crate) async fn run(storage: Arc<Storage>, mut stop: watch::Receiver<bool>) {
    let mut announced = storage.store.lineage();
    let mut reported = BTreeSet::new();
    let mut folder = FolderWatch::default();
    let opened = Arc::new(OpenFolders::of(&storage.ctx.identity.folder));
    let mut failures = 0;
    while sleep_unless_stopped(&mut stop, if failures > 0 { RETRY_INTERVAL } else { CHECK_INTERVAL }).await {
        let opened = opened.clone();
        if let Ok(Some(missing)) = storage.blocking(move |_| opened.missing()).await {
            failures += 1;
            if failures < MAX_FAILED_CHECKS {
                continue;
            }
            storage.ctx.missing_folder.get_or_init(|| missing);
            return storage.ctx.end(StopReason::FolderMissing);
        }
        failures = 0;
        if let Err(error) = salvage(&storage, &mut folder, &mut reported).await {
            tracing::warn!(%error, "the store's folder cannot be listed: deleted segments would go unnoticed");
        }
        for stripe in storage.store.take_lost() {
            storage.alerts.add_loss(stripe);
        }
        let lineage = storage.store.lineage();
        if lineage != announced {
            match storage.blocking(|storage| storage.record.renew(Renewal::NewLife)).await.flatten() {
                Ok(()) => announced = lineage,
                Err(error) => tracing::error!(%error, "the others cannot be told that this node has lost shards"),
            }
        }
    }
}

/// Copies what is still readable of deleted segments. `reported` has those that were logged already, since a failing
/// disk makes the same segment appear again.
async fn salvage(
    storage: &Arc<Storage>,
    folder: &mut FolderWatch,
    reported: &mut BTreeSet<u64>,
) -> std::io::Result<()> {
    let mut watch = std::mem::take(folder);
    let (vanished, watch) = storage.blocking(move |storage| (storage.store.vanished_since(&mut watch), watch)).await?;
    *folder = watch;
    let vanished = vanished?;
    reported.retain(|segment| vanished.contains(segment));
    for segment in vanished {
        let salvaged = storage.blocking(move |storage| storage.store.salvage(segment)).await?;
        if reported.insert(segment) {
            tracing::error!(
                segment,
                saved_bytes = salvaged.copied,
                lost_shards = salvaged.lost,
                "a file of the store was deleted: what could still be read is stored again, and other nodes rebuild \
                 the rest. To free space, lower this node's capacity"
            );
        }
        // Store the lost heads, member records and live sets again, from memory.
        for (kind, key) in salvaged.facts {
            rewrite(storage, kind, key).await;
        }
    }
    let left = if reported.is_empty() { 0 } else { storage.blocking(|storage| storage.store.vanished()).await??.len() };
    storage.deleted_segments.store(left as u64, Ordering::Relaxed);
    Ok(())
}
