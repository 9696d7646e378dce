//! Asks for heads, answers with their history, and saves that.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use potluck_proto::id::VaultId;
use potluck_proto::vault_policy::{Promise, VaultPolicy};
use potluck_proto::wire;
use potluck_proto::wire::{reply, request};
use potluck_sys::durable;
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

/// Answers a reader of heads, with what the vault's policy and history add.
pub(crate) async fn read_heads(core: &Arc<Core>, call: &wire::ReadHeads) -> Result<wire::HeadsReply, wire::Error> {
    let vault = wire::id("vault", &call.vault)?;
    let history = &core.heads.history;
    if call.history {
        let delay_elapsed = Some(core.live_sets.delay_elapsed(&vault));
        return Ok(wire::HeadsReply {
            history: history.with(&vault, Timeline::to_wire),
            delay_elapsed,
            ..Default::default()
        });
    }
    let mut reply = core.heads.read(call).await?;
    let view;
    (reply.promised, view) = match call.promise.is_empty() {
        true => (Bytes::new(), core.membership.view()),
        false => promise(core, vault, Promise::decode(&call.promise)?).await?,
    };
    let vault_policy = view.table.vault_policy(&vault);
    reply.vault_policy_rank = Some(vault_policy.map_or(0, VaultPolicy::rank));
    if let Some(newer) =
        vault_policy.filter(|vault_policy| call.vault_policy.is_some_and(|known| known < vault_policy.rank()))
    {
        reply.vault_policy = newer.as_bytes().clone();
    }
    // Nodes of version 0.3 end the delay by a quorum of these.
    reply.delay_elapsed =
        vault_policy.filter(|it| !it.delay.is_zero()).map(|it| it.freed.max(core.live_sets.delay_elapsed(&vault)));
    Ok(reply)
}

/// Returns the greatest promise before this one, and a view whose vault policy is on disk.
async fn promise(core: &Arc<Core>, vault: VaultId, promise: Promise) -> Result<(Bytes, Arc<View>), wire::Error> {
    if promise.vault != vault {
        return Err(wire::Error::new(wire::Code::BadRequest, "the promise is for another vault"));
    }
    let made = core.blocking(move |core| {
        let made = core.promises.make(promise, || core.membership.view())?;
        core.membership.persist().map(|()| made)
    });
    made.await.map_err(io::Error::other).flatten().map_err(|error| {
        tracing::error!(%vault, %error, "a promise for a charter cannot be written to disk");
        wire::Error::new(wire::Code::Internal, "this node cannot write to its disk")
    })
}

/// The answers of a vault's head replicas. It takes their vault policy in, which older nodes do not pass on.
pub(crate) async fn ask_replicas(core: &Arc<Core>, view: &View, vault: VaultId) -> Vec<wire::HeadsReply> {
    let list = view.head_list(&vault);
    let call = wire::ReadHeads {
        vault: Bytes::copy_from_slice(vault.as_bytes()),
        list: Bytes::copy_from_slice(list.id().as_bytes()),
        vault_policy: Some(view.table.vault_policy(&vault).map_or(0, VaultPolicy::rank)),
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
    let answers = Vec::from_iter(answers.into_iter().flatten());
    let vault_policies =
        Vec::from_iter(answers.iter().map(|answer| answer.vault_policy.clone()).filter(|it| !it.is_empty()));
    if !vault_policies.is_empty() {
        core.membership.merge(&wire::Table { vault_policies, ..Default::default() });
    }
    answers
}

/// Saves the history until `stop` is set, and once more then.
pub(crate) async fn run(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    let mut unsaved = BTreeSet::new();
    loop {
        let is_last = tokio::time::timeout(INTERVAL, stop.wait_for(|stop| *stop)).await.is_ok();
        unsaved.append(&mut core.heads.history.unsaved.lock());
        for (vault, timeline) in core.heads.history.timelines.lock().iter_mut() {
            let has_changed =
                timeline.advance(core.running_ms(), core.live_sets.delay_elapsed(vault), core.config.trash_time);
            unsaved.extend(has_changed.then_some(*vault));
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
