//! Asks for heads, answers with their history, and saves that.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use potluck_proto::id::VaultId;
use potluck_proto::vault_policy::{Promise, VaultPolicy};
use potluck_proto::wire;
use potluck_proto::wire::{reply, request};

use super::Vaults;
use crate::context::Subsystem;
use crate::membership::View;
use crate::vaults::history::timeline::Timeline;

/// How long a replica may take to answer, and how many are asked at once.
const DEADLINE: Duration = Duration::from_secs(10);
const AT_ONCE: usize = 16;

/// Answers a reader of heads, with what the vault's policy and history add.
pub(crate) async fn read_heads(vaults: &Arc<Vaults>, call: &wire::ReadHeads) -> Result<wire::HeadsReply, wire::Error> {
    let vault = wire::id("vault", &call.vault)?;
    let history = &vaults.heads.history;
    if call.history {
        let delay_elapsed = Some(vaults.live_sets.delay_elapsed(&vault));
        return Ok(wire::HeadsReply {
            history: history.with(&vault, Timeline::to_wire),
            delay_elapsed,
            ..Default::default()
        });
    }
    let mut reply = vaults.heads.read(call).await?;
    let view;
    (reply.promised, view) = match call.promise.is_empty() {
        true => (Bytes::new(), vaults.membership.view()),
        false => promise(vaults, vault, Promise::decode(&call.promise)?).await?,
    };
    let vault_policy = view.table.vault_states().vault_policy(&vault);
    reply.vault_policy_rank = Some(vault_policy.map_or(0, VaultPolicy::rank));
    if let Some(newer) =
        vault_policy.filter(|vault_policy| call.vault_policy.is_some_and(|known| known < vault_policy.rank()))
    {
        reply.vault_policy = newer.as_bytes().clone();
    }
    // Nodes of version 0.3 end the delay by a quorum of these.
    reply.delay_elapsed =
        vault_policy.filter(|it| !it.delay.is_zero()).map(|it| it.freed.max(vaults.live_sets.delay_elapsed(&vault)));
    Ok(reply)
}

/// Returns the greatest promise before this one, and a view whose vault policy is on disk.
async fn promise(vaults: &Arc<Vaults>, vault: VaultId, promise: Promise) -> Result<(Bytes, Arc<View>), wire::Error> {
    if promise.vault != vault {
        return Err(wire::Error::new(wire::Code::BadRequest, "the promise is for another vault"));
    }
    let made = vaults.blocking(move |vaults| {
        let made = vaults.promises.make(promise, || vaults.membership.view())?;
        vaults.membership.persist().map(|()| made)
    });
    made.await.map_err(io::Error::other).flatten().map_err(|error| {
        tracing::error!(%vault, %error, "a promise for a charter cannot be written to disk");
        wire::Error::new(wire::Code::Internal, "this node cannot write to its disk")
    })
}

/// The answers of a vault's head replicas. It takes their vault policy in, which older nodes do not pass on.
pub(crate) async fn ask_replicas(vaults: &Arc<Vaults>, view: &View, vault: VaultId) -> Vec<wire::HeadsReply> {
    let list = view.head_list(&vault);
    let call = wire::ReadHeads {
        vault: Bytes::copy_from_slice(vault.as_bytes()),
        list: Bytes::copy_from_slice(list.id().as_bytes()),
        vault_policy: Some(view.table.vault_states().vault_policy(&vault).map_or(0, VaultPolicy::rank)),
        ..Default::default()
    };
    let answers = stream::iter(list.members()).map(|node| {
        let call = call.clone();
        async move {
            if node == view.me {
                return read_heads(vaults, &call).await.ok();
            }
            let peer = view.peer(&node)?;
            match vaults.ctx.endpoint.call(&peer, request::Kind::ReadHeads(call), Vec::new(), DEADLINE).await {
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
        vaults.membership.merge(&wire::Table { vault_policies, ..Default::default() });
    }
    answers
}
