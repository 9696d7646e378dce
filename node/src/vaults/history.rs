//! The earlier heads of the vaults that this node replicates. They lead to what a device has deleted since, and they
//! tell when a sweep has outlasted its vault's delay.
//!
//! The history is saved once a minute, not with each commit. A crash thins it, and can only lengthen a delay.

mod timeline;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::charter::Charter;
use potluck_proto::durable;
use potluck_proto::head::HeadSet;
use potluck_proto::id::VaultId;
use potluck_proto::sync::Mutex;
use potluck_proto::wire;
use tokio::sync::watch;

use self::timeline::Timeline;
use crate::core::Core;

/// The folder in the data folder that has a file for each vault.
const FOLDER: &str = "history";

/// Time between two saves.
const INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct History {
    timelines: Mutex<BTreeMap<VaultId, Timeline>>,
}

impl History {
    /// Reads the files of these vaults. Where one is damaged, the other replicas still have theirs.
    pub(crate) fn load(&self, folder: &Path, vaults: impl Iterator<Item = VaultId>) {
        for vault in vaults {
            let bytes = durable::read(&folder.join(FOLDER).join(vault.to_string())).transpose();
            match bytes.map(|bytes| Timeline::decode(&bytes?).map_err(io::Error::other)) {
                Some(Ok(timeline)) => _ = self.timelines.lock().insert(vault, timeline),
                Some(Err(error)) => tracing::warn!(%vault, %error, "a vault's history cannot be read: it begins anew"),
                None => {}
            }
        }
    }

    pub(crate) fn note(&self, heads: &HeadSet, now_ms: u64) {
        let mut timelines = self.timelines.lock();
        heads.iter().for_each(|head| _ = timelines.entry(head.vault()).or_default().note(head, now_ms));
    }

    fn with<T: Default>(&self, vault: &VaultId, read: impl FnOnce(&Timeline) -> T) -> T {
        self.timelines.lock().get(vault).map(read).unwrap_or_default()
    }
}

/// Answers a reader of heads, with what the vault's charter and history add.
pub(crate) async fn read_heads(core: &Core, call: &wire::ReadHeads) -> Result<wire::HeadsReply, wire::Error> {
    let (vault, history) = (wire::id("vault", &call.vault)?, &core.heads.history);
    if call.history {
        let ripe = Some(core.sweeps.ripe(&vault));
        return Ok(wire::HeadsReply { history: history.with(&vault, Timeline::to_wire), ripe, ..Default::default() });
    }
    let mut reply = core.heads.read(call).await?;
    let view = core.membership.view();
    let charter = view.table.charter(&vault);
    reply.charter_rank = Some(charter.map_or(0, Charter::rank));
    if let Some(newer) = charter.filter(|charter| call.charter.is_some_and(|known| known < charter.rank())) {
        reply.charter = newer.as_bytes().clone();
    }
    reply.ripe = charter.filter(|charter| !charter.delay.is_zero()).map(|charter| {
        let own = history.with(&vault, |timeline| timeline.ripe(charter.delay, core.running_ms()));
        own.max(charter.freed).max(core.sweeps.ripe(&vault))
    });
    Ok(reply)
}

/// Saves the history until `stop` is set, and once more then.
pub(crate) async fn run(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    let mut unsaved = BTreeSet::new();
    loop {
        let is_last = tokio::time::timeout(INTERVAL, stop.wait_for(|stop| *stop)).await.is_ok();
        let (view, running_ms) = (core.membership.view(), core.running_ms());
        for (vault, timeline) in core.heads.history.timelines.lock().iter_mut() {
            let delay = view.table.charter(vault).map_or(Duration::ZERO, |charter| charter.delay);
            let emptied = timeline.ripe(delay.saturating_add(core.config.trash_time), running_ms);
            unsaved.extend(timeline.advance(running_ms, emptied.min(core.sweeps.ripe(vault))).then_some(*vault));
        }
        for vault in unsaved.clone() {
            match core.blocking(move |core| save(core, &vault)).await.map_err(io::Error::other).flatten() {
                Ok(()) => _ = unsaved.remove(&vault),
                Err(error) => tracing::warn!(%vault, %error, "a vault's history cannot be saved: will retry"),
            }
        }
        if is_last {
            return;
        }
    }
}

fn save(core: &Core, vault: &VaultId) -> io::Result<()> {
    let folder = core.config.data.join(FOLDER);
    durable::make_folder(&folder)?;
    durable::replace(&folder.join(vault.to_string()), &core.heads.history.with(vault, Timeline::encode))
}
