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
use super::scrub::{rest, rewrite};
use crate::core::{Core, Ended, Renewal};
use crate::store::segments::vanished::Watch;

/// Time between two looks at the store's folder and lineage. The system answers from its cache, so no disk spins up.
const INTERVAL: Duration = Duration::from_secs(5);

/// A disk is gone once so many looks in a row have missed it, because a network drive can fail once and then go on.
const FAILED_LOOKS: u32 = 3;

/// The time between those looks.
const RETRY: Duration = Duration::from_secs(1);

/// Watches the store until `stop` is set.
pub(crate) async fn run(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    let mut announced = core.store.lineage();
    let mut reported = BTreeSet::new();
    let mut folder = Watch::default();
    let opened = Arc::new(OpenFolders::of(&core.identity.folder));
    let mut failures = 0;
    while rest(&mut stop, if failures > 0 { RETRY } else { INTERVAL }).await {
        let opened = opened.clone();
        if let Ok(Some(missing)) = core.blocking(move |_| opened.missing()).await {
            failures += 1;
            if failures < FAILED_LOOKS {
                continue;
            }
            core.missing_folder.get_or_init(|| missing);
            return core.end(Ended::Folder);
        }
        failures = 0;
        if let Err(error) = salvage(&core, &mut folder, &mut reported).await {
            tracing::warn!(%error, "the store's folder cannot be listed: deleted segments would go unnoticed");
        }
        core.store.take_lost().into_iter().for_each(|stripe| core.alerts.add(stripe));
        let lineage = core.store.lineage();
        if lineage != announced {
            match core.blocking(|core| core.renew_record(Renewal::Outdo)).await.flatten() {
                Ok(()) => announced = lineage,
                Err(error) => tracing::error!(%error, "the others cannot be told that this node has lost shards"),
            }
        }
    }
}

/// Saves what is left of deleted segments. Each is `reported` once, although a failing disk makes it come up again.
async fn salvage(core: &Arc<Core>, folder: &mut Watch, reported: &mut BTreeSet<u64>) -> std::io::Result<()> {
    let mut watch = std::mem::take(folder);
    let (vanished, watch) = core.blocking(move |core| (core.store.vanished_since(&mut watch), watch)).await?;
    *folder = watch;
    let vanished = vanished?;
    reported.retain(|segment| vanished.contains(segment));
    for segment in vanished {
        let salvaged = core.blocking(move |core| core.store.salvage(segment)).await?;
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
            rewrite(core, kind, key).await;
        }
    }
    let left = if reported.is_empty() { 0 } else { core.blocking(|core| core.store.vanished()).await??.len() };
    core.overview.deleted.store(left as u64, Ordering::Relaxed);
    Ok(())
}
