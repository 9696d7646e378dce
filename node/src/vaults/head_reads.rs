//! Both sides of the `ReadHeads` call: answering it, and sending it to all head replicas of a vault.
//!
//! The reply holds the vault's heads and its *policy*, which sets the deletion grace period. On request, it has the
//! vault's earlier heads instead.
//!
//! Each prune publishes a *live set* with the next number, which lists the stripes that are still needed. The reply
//! also has the number of the newest live set whose grace period is over (`delay_elapsed` on the wire). From it, the
//! caller learns which pruned data this node may have deleted.
//!
//! A policy's *rank* is its version number. A device that wants to change the policy attaches a `PrepareRequest`, as in
//! Paxos. This replica then *promises* the next rank to that device, and reports its earlier promise, if any.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use potluck_proto::id::VaultId;
use potluck_proto::records::vault_policy::{PrepareRequest, VaultPolicy};
use potluck_proto::wire;
use potluck_proto::wire::{reply, request};

use super::Vaults;
use super::promises::PromiseOutcome;
use crate::context::Subsystem;
use crate::membership::View;
use crate::vaults::history::timeline::Timeline;

/// How long a replica may take to answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of replicas that are asked at once.
const MAX_CONCURRENT_CALLS: usize = 16;

/// Answers a `ReadHeads` call.
pub(crate) async fn answer_read_heads(
    vaults: &Arc<Vaults>,
    call: &wire::ReadHeads,
) -> Result<wire::HeadsReply, wire::Error> {
    let vault = wire::id("vault", &call.vault)?;
    if call.history {
        let newest_past_grace_period = vaults.live_sets.newest_past_grace_period(&vault);
        let earlier_heads = vaults.heads.history.with(&vault, |timeline: &Timeline| timeline.to_wire());
        return Ok(wire::HeadsReply {
            history: earlier_heads,
            delay_elapsed: Some(newest_past_grace_period),
            ..Default::default()
        });
    }
    let mut reply = vaults.heads.read(call).await?;
    // On the wire, the call's `promise` is the `PrepareRequest`, and the reply's `promised` is the earlier promise.
    let view = if call.promise.is_empty() {
        vaults.membership.view()
    } else {
        let outcome = record_promise(vaults, vault, PrepareRequest::decode(&call.promise)?).await?;
        reply.promised = outcome.previous.unwrap_or_default();
        // Report the policy as it was when the promise was made.
        outcome.view
    };
    let known_policy_rank = call.vault_policy;
    add_policy(&mut reply, vaults, &view, vault, known_policy_rank);
    Ok(reply)
}

/// Adds the vault's policy and the progress of its grace period to a reply. `known_rank` is the rank of the policy that
/// the caller has. The policy itself is sent only if it is newer, and never if `known_rank` is `None`.
fn add_policy(reply: &mut wire::HeadsReply, vaults: &Vaults, view: &View, vault: VaultId, known_rank: Option<u64>) {
    let policy = view.table.vault_states().vault_policy(&vault);
    reply.vault_policy_rank = Some(policy.map_or(0, VaultPolicy::rank));
    let Some(policy) = policy else { return };
    if known_rank.is_some_and(|known_rank| known_rank < policy.rank()) {
        reply.vault_policy = policy.as_bytes().clone();
    }
    // Peers take a missing `delay_elapsed` to mean that nothing is in its grace period. So it must be sent whenever the
    // vault has a grace period. The owner has waived that period for the live sets up to `exempt_up_to`.
    let has_grace_period = !policy.grace_period.is_zero();
    if has_grace_period {
        reply.delay_elapsed = Some(policy.exempt_up_to.max(vaults.live_sets.newest_past_grace_period(&vault)));
    }
}

/// Records a promise. It also saves the member table, so that the vault policy in the reply survives a crash.
async fn record_promise(
    vaults: &Arc<Vaults>,
    vault: VaultId,
    promise: PrepareRequest,
) -> Result<PromiseOutcome, wire::Error> {
    if promise.vault != vault {
        return Err(wire::Error::new(wire::Code::BadRequest, "the promise is for another vault"));
    }
    let outcome = vaults.blocking(move |vaults| {
        let outcome = vaults.promises.record(promise, &vaults.membership)?;
        vaults.membership.persist().map(|()| outcome)
    });
    outcome.await.map_err(io::Error::other).flatten().map_err(|error| {
        // The log calls a vault policy a "charter".
        tracing::error!(%vault, %error, "a promise for a charter cannot be written to disk");
        wire::Error::new(wire::Code::Internal, "this node cannot write to its disk")
    })
}

/// Reads the heads from all replicas of a vault, and returns the replies that arrive. Merges any newer vault policy.
pub(crate) async fn ask_replicas(vaults: &Arc<Vaults>, view: &View, vault: VaultId) -> Vec<wire::HeadsReply> {
    let replicas = view.head_replicas(&vault);
    let replica_list_id = Bytes::copy_from_slice(replicas.id().as_bytes());
    let known_policy_rank = view.table.vault_states().vault_policy(&vault).map_or(0, VaultPolicy::rank);
    let call = wire::ReadHeads {
        vault: Bytes::copy_from_slice(vault.as_bytes()),
        list: replica_list_id,
        vault_policy: Some(known_policy_rank),
        ..Default::default()
    };
    let answers = stream::iter(replicas.members()).map(|node| {
        let call = call.clone();
        async move {
            if node == view.me {
                return answer_read_heads(vaults, &call).await.ok();
            }
            let peer = view.peer(&node)?;
            match vaults.ctx.endpoint.call(&peer, request::Kind::ReadHeads(call), Vec::new(), CALL_TIMEOUT).await {
                Ok((reply::Kind::Heads(heads), _)) => Some(heads),
                _ => None,
            }
        }
    });
    let answers: Vec<Option<wire::HeadsReply>> = answers.buffer_unordered(MAX_CONCURRENT_CALLS).collect().await;
    let answers = Vec::from_iter(answers.into_iter().flatten());
    let vault_policies =
        Vec::from_iter(answers.iter().map(|answer| answer.vault_policy.clone()).filter(|policy| !policy.is_empty()));
    if !vault_policies.is_empty() {
        vaults.membership.merge(&wire::Table { vault_policies, ..Default::default() });
    }
    answers
}
