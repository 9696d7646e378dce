//! Asks for heads, answers with their history, and saves that.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use potluck_proto::charter::Charter;
use potluck_proto::id::VaultId;
use potluck_proto::wire::{reply, request};
use potluck_proto::{durable, wire};
use tokio::sync::watch;

use crate::core::Core;
use crate::membership::View;
use crate::os::owner;
use crate::vaults::history::FOLDER;
use crate::vaults::history::timeline::Timeline;

/// How long a replica may take to answer, and how many are asked at once.
const DEADLINE: Duration = Duration::from_secs(10);
const AT_ONCE: usize = 16;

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

/// The answers of a vault's head replicas.
pub(crate) async fn ask_replicas(core: &Core, view: &View, vault: VaultId) -> Vec<wire::HeadsReply> {
    let list = view.head_list(&vault);
    let call = wire::ReadHeads {
        vault: Bytes::copy_from_slice(vault.as_bytes()),
        list: Bytes::copy_from_slice(list.id().as_bytes()),
        ..Default::default()
    };
    let answers = stream::iter(list.members()).map(|node| {
        let call = call.clone();
        async move {
            if node == view.me {
                return read_heads(core, &call).await.ok();
            }
            let peer = view.peer(&node)?;
            match core.endpoint.call(&peer, request::Kind::ReadHeads(call), Vec::new(), DEADLINE).await {
                Ok((reply::Kind::Heads(heads), _)) => Some(heads),
                _ => None,
            }
        }
    });
    let answers: Vec<Option<wire::HeadsReply>> = answers.buffer_unordered(AT_ONCE).collect().await;
    answers.into_iter().flatten().collect()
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
