//! Answers from the history, and saves it.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::charter::Charter;
use potluck_proto::id::VaultId;
use potluck_proto::{durable, wire};
use tokio::sync::watch;

use super::FOLDER;
use super::timeline::Timeline;
use crate::core::Core;
use crate::os::owner;

/// Time between two saves.
const INTERVAL: Duration = Duration::from_secs(60);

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
        unsaved.append(&mut core.heads.history.unsaved.lock());
        let (view, running_ms) = (core.membership.view(), core.running_ms());
        for (vault, timeline) in core.heads.history.timelines.lock().iter_mut() {
            let delay = view.table.charter(vault).map_or(Duration::ZERO, |charter| charter.delay);
            let emptied = timeline.ripe(delay.saturating_add(core.config.trash_time), running_ms);
            unsaved.extend(
                timeline
                    .advance(running_ms, core.sweeps.number(vault), emptied.min(core.sweeps.ripe(vault)))
                    .then_some(*vault),
            );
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
    if !folder.exists() {
        durable::make_folder(&folder)?;
        owner::hand_over(&folder);
    }
    durable::replace(&folder.join(vault.to_string()), &core.heads.history.with(vault, Timeline::encode))
}
