//! Notices what a running node loses without a failed read: a whole disk, which ends it, or some files.
//!
//! Peers remember which shards a node holds, and ask again only when it begins a new life. So a new lineage of the
//! store is announced as a new life, which gossip carries to all.

pub(crate) mod folders;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;

use self::folders::OpenFolders;
use super::Storage;
use super::scrub::rewrite;
use crate::context::{Ended, Subsystem, sleep_unless_stopped};
use crate::membership::own_record::Renewal;
use crate::store::segments::vanished::Watch;

/// Time between two looks at the store's folder and lineage. The system answers from its cache, so no disk spins up.
const INTERVAL: Duration = Duration::from_secs(5);

/// A disk is gone once so many looks in a row have missed it, because a network drive can fail once and then go on.
const FAILED_LOOKS: u32 = 3;

/// The time between those looks.
const RETRY: Duration = Duration::from_secs(1);

/// Watches the store until `stop` is set.
pub(crate) async fn run(storage: Arc<Storage>, mut stop: watch::Receiver<bool>) {
    let mut announced = storage.store.lineage();
    let mut reported = BTreeSet::new();
    let mut folder = Watch::default();
    let opened = Arc::new(OpenFolders::of(&storage.ctx.identity.folder));
    let mut failures = 0;
    while sleep_unless_stopped(&mut stop, if failures > 0 { RETRY } else { INTERVAL }).await {
        let opened = opened.clone();
        if let Ok(Some(missing)) = storage.blocking(move |_| opened.missing()).await {
            failures += 1;
            if failures < FAILED_LOOKS {
                continue;
            }
            storage.ctx.missing_folder.get_or_init(|| missing);
            return storage.ctx.end(Ended::Folder);
        }
        failures = 0;
        if let Err(error) = salvage(&storage, &mut folder, &mut reported).await {
            tracing::warn!(%error, "the store's folder cannot be listed: deleted segments would go unnoticed");
        }
        storage.store.take_lost().into_iter().for_each(|stripe| storage.alerts.add(stripe));
        let lineage = storage.store.lineage();
        if lineage != announced {
            match storage.blocking(|storage| storage.record.renew(Renewal::NewLife)).await.flatten() {
                Ok(()) => announced = lineage,
                Err(error) => tracing::error!(%error, "the others cannot be told that this node has lost shards"),
            }
        }
    }
}

/// Saves what is left of deleted segments. Each is `reported` once, although a failing disk makes it come up again.
async fn salvage(storage: &Arc<Storage>, folder: &mut Watch, reported: &mut BTreeSet<u64>) -> std::io::Result<()> {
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
        for (kind, key) in salvaged.facts {
            rewrite(storage, kind, key).await;
        }
    }
    let left = if reported.is_empty() { 0 } else { storage.blocking(|storage| storage.store.vanished()).await??.len() };
    storage.deleted_segments.store(left as u64, Ordering::Relaxed);
    Ok(())
}
