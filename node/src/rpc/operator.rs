//! The `Admin` call, through which `potluck node` commands reach the running node.
//!
//! Holding the node's key makes a caller the operator: the command line connects to the node as that same node.
//! Commands that govern the cluster also need the cluster key, which the node holds or the call carries.
//!
//! A *delegate* is a member that may invite others. With *shares* on, each member may store as much as it contributes.

mod leaving;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream;
use futures_util::stream::StreamExt;
use potluck_net::Caller;
use potluck_proto::cert::VaultCert;
use potluck_proto::human::format_size;
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::key::SecretKey;
use potluck_proto::member::{ADDRESS_LIMIT, MemberStatus, MemberTable, RemovalReason, RemovalStatement};
use potluck_proto::records::admin_record::{RecordedDecision, VaultOwner};
use potluck_proto::records::vault_ending::VaultEnding;
use potluck_proto::stripe::Scheme;
use potluck_proto::wire;
use potluck_proto::wire::{Code, admin, reply, request};

use super::{Rpc, admission};
use crate::context::Subsystem;
use crate::membership::exchange;
use crate::membership::join::{UNREACHABLE_ADVICE, explain_call_error};
use crate::network::reach;

/// The timeout for asking a node for a vault's usage.
const USAGE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);
const ASKED_AT_ONCE: usize = 64;

/// The cluster's key for one call: the node's own, or the one that comes with the call.
#[derive(Clone, Copy)]
struct Authority<'a>(Option<&'a SecretKey>);

impl<'a> Authority<'a> {
    fn key(self) -> Result<&'a SecretKey, wire::Error> {
        let message = "only the node that founded the cluster has its key: run this there. If that is gone, \
                       'potluck node restore-key' gives this node the key";
        self.0.ok_or_else(|| wire::Error::new(Code::Forbidden, message))
    }
}

/// Answers an `Admin` call.
pub(super) async fn admin(rpc: &Arc<Rpc>, caller: &Caller, call: wire::Admin) -> Result<wire::AdminReply, wire::Error> {
    if caller.key != rpc.ctx.identity.key.public() {
        return Err(wire::Error::new(Code::Forbidden, "only the node's own operator may do that"));
    }
    // A key that comes with the call is "lent". It is ignored unless it is this cluster's.
    let lent = call.cluster_key[..].try_into().ok().map(SecretKey::from_seed);
    let lent = lent.filter(|key| rpc.ctx.identity.cert.cluster() == key.public().into());
    let authority = Authority(lent.as_ref().or(rpc.ctx.identity.usable_cluster_key()));
    match call.kind {
        Some(admin::Kind::Invite(invite)) => admission::invite(&rpc.admission, invite).await,
        Some(admin::Kind::Invites(call)) => admission::invites(&rpc.admission, call).await,
        Some(admin::Kind::Delegate(state)) => delegate(rpc, authority, wire::id("node", &state.node)?).await,
        Some(admin::Kind::Dismiss(state)) => dismiss(rpc, authority, wire::id("node", &state.node)?).await,
        Some(admin::Kind::Confirm(state)) => confirm(rpc, authority, wire::id("node", &state.node)?).await,
        // Only preview a departure.
        Some(admin::Kind::Weigh(_)) => Ok(leaving::check_departure(rpc, true).await),
        Some(admin::Kind::Leave(_)) => leaving::leave(rpc).await,
        Some(admin::Kind::Stay(_)) => leaving::stay(rpc).await,
        Some(admin::Kind::Lost(state)) => declare(rpc, authority, &state, true).await,
        Some(admin::Kind::Evict(state)) => declare(rpc, authority, &state, false).await,
        Some(admin::Kind::Quota(quota)) => set_quota(rpc, authority, &quota).await,
        Some(admin::Kind::End(call)) => state_end(rpc, authority, &call, true).await,
        Some(admin::Kind::Keep(call)) => state_end(rpc, authority, &call, false).await,
        Some(admin::Kind::Report(state)) => Ok(super::report::of(rpc, wire::id("node", &state.node)?).await),
        Some(admin::Kind::Meet(call)) => meet(rpc, &call).await,
        Some(admin::Kind::Examine(_)) => {
            reach::test_now(&rpc.network).await;
            Ok(wire::AdminReply::default())
        }
        Some(admin::Kind::Shares(call)) => switch_shares(rpc, authority, call.on).await,
        Some(admin::Kind::Assign(call)) => assign(rpc, authority, &call).await,
        Some(admin::Kind::Scheme(call)) => choose_scheme(rpc, authority, call).await,
        Some(admin::Kind::Offer(call)) => offer(rpc, call.bytes).await,
        None => Err(wire::Error::new(Code::BadRequest, "an operator's call that this version does not know")),
    }
}

/// Changes the capacity that this node offers, without a restart.
async fn offer(rpc: &Arc<Rpc>, bytes: u64) -> Result<wire::AdminReply, wire::Error> {
    if bytes == 0 {
        return Err(wire::Error::new(Code::BadRequest, "a node cannot offer nothing: let it leave"));
    }
    match rpc.blocking(move |rpc| rpc.record.set_capacity(bytes)).await.flatten() {
        Ok(true) => Ok(wire::AdminReply::default()),
        Ok(false) => Err(wire::Error::new(Code::BadRequest, "so large a change needs a restart")),
        Err(error) => Err(wire::Error::new(Code::Internal, format!("the others are not told yet: {error}"))),
    }
}

/// Contacts a member at a new address. The other members then learn that address from this node.
async fn meet(rpc: &Arc<Rpc>, call: &admin::Meet) -> Result<wire::AdminReply, wire::Error> {
    let addresses: Vec<_> = call.addresses.iter().filter_map(|at| at.parse().ok()).take(ADDRESS_LIMIT).collect();
    let node =
        exchange::at_addresses(&rpc.membership, &rpc.swim, &rpc.ctx.endpoint, &addresses).await.map_err(|error| {
            wire::Error::new(
                Code::NotFound,
                format!("no other member answers there ({}). {UNREACHABLE_ADVICE}", explain_call_error(&error)),
            )
        })?;
    let text = rpc.membership.view().table.names().labels().remove(&node).unwrap_or_else(|| node.short());
    Ok(wire::AdminReply { text, ..Default::default() })
}

/// Declares a node lost if `lost` is set, which holds until it runs again. Otherwise it evicts the node for good.
async fn declare(
    rpc: &Arc<Rpc>,
    authority: Authority<'_>,
    state: &admin::State,
    lost: bool,
) -> Result<wire::AdminReply, wire::Error> {
    let node: NodeId = wire::id("node", &state.node)?;
    let view = rpc.membership.view();
    let Some(standing) = view.table.status(&node) else {
        return Err(wire::Error::new(Code::NotFound, "no such node in this cluster"));
    };
    if node == view.me {
        return Err(wire::Error::new(Code::BadRequest, "that is this node itself: use 'leave'"));
    }
    if lost && authority.0.is_none() && view.table.other_of_two(view.me) == Some(node) {
        admission::retire_partner(&rpc.admission, node).await?;
        return Ok(wire::AdminReply { text: "lost".into(), ..Default::default() });
    }
    let verdict = if lost {
        if view.is_up(&node) {
            return Err(wire::Error::new(Code::BadRequest, "that node is up: it is not lost"));
        }
        // A node that is lost by votes alone may still be declared lost by the cluster key.
        if !view.table.members_ignoring_votes().any(|elector| elector == node) {
            return Err(wire::Error::new(
                Code::BadRequest,
                format!("that node is {standing:?} already").to_lowercase(),
            ));
        }
        let generation = view.table.record(&node).map_or(0, |record| record.generation);
        RemovalReason::Lost { generation }
    } else {
        RemovalReason::Evicted
    };
    // A node that holds the cluster key dismisses a lost delegate by itself. With a lent key, it must happen now.
    let is_last_chance = rpc.ctx.identity.usable_cluster_key().is_none() && view.has_majority();
    if (!lost || is_last_chance) && view.table.delegations().delegation(&node).is_some() {
        dismiss(rpc, authority, node).await?;
    }
    rpc.membership.add_statement(RemovalStatement::issue(authority.key()?, node, verdict, rpc.ctx.now_ms()));
    persist_table(rpc).await?;
    Ok(wire::AdminReply { text: if lost { "lost".into() } else { "evicted".into() }, ..Default::default() })
}

/// Gives a member the right to invite.
async fn delegate(rpc: &Arc<Rpc>, authority: Authority<'_>, node: NodeId) -> Result<wire::AdminReply, wire::Error> {
    let key = authority.key()?;
    let view = rpc.membership.view();
    if view.table.status(&node) != Some(MemberStatus::Member) {
        return Err(wire::Error::new(Code::NotFound, "that node is no member of this cluster"));
    }
    rpc.membership.merge(&view.table.delegations().sign_delegation(key, node));
    persist_table(rpc).await.map(|()| wire::AdminReply::default())
}

/// Marks a new member as vetted (trusted with shards) at once, without the usual waiting period.
async fn confirm(rpc: &Arc<Rpc>, authority: Authority<'_>, node: NodeId) -> Result<wire::AdminReply, wire::Error> {
    let key = authority.key()?;
    let view = rpc.membership.view();
    if view.table.status(&node) != Some(MemberStatus::Member) {
        return Err(wire::Error::new(Code::NotFound, "that node is no member of this cluster"));
    }
    if !view.table.delegations().is_confirmed(&node) {
        rpc.membership.merge(&MemberTable::sign_confirmation(key, node));
    }
    persist_table(rpc).await.map(|()| wire::AdminReply::default())
}

/// Revokes a delegate's right to invite. The nodes and vaults that it has admitted stay, if this node knows them.
async fn dismiss(rpc: &Arc<Rpc>, authority: Authority<'_>, node: NodeId) -> Result<wire::AdminReply, wire::Error> {
    rpc.membership.caught_up().await;
    let key = authority.key()?;
    let view = rpc.membership.view();
    if view.table.delegations().delegation(&node).is_none() {
        return Err(wire::Error::new(Code::BadRequest, "that node has no right to invite"));
    }
    if !view.has_majority() {
        let message = "nothing was changed: this node reaches at most half of the members, so it may not know all whom \
                       that delegate has admitted, and would shut them out. Wait for more, or declare the dead ones lost";
        return Err(wire::Error::new(Code::Overloaded, message));
    }
    rpc.membership.merge(&view.table.delegations().sign_dismissal(key, node));
    persist_table(rpc).await.map(|()| wire::AdminReply::default())
}

/// Changes a vault's quota by issuing a new certificate, which replaces the old one on every node. That also
/// readmits a vault whose certificate is void.
async fn set_quota(
    rpc: &Arc<Rpc>,
    authority: Authority<'_>,
    call: &admin::Quota,
) -> Result<wire::AdminReply, wire::Error> {
    let key = authority.key()?;
    let vault: VaultId = wire::id("vault", &call.vault)?;
    let view = rpc.membership.view();
    let Some(old) = view.table.vault(&vault).or_else(|| view.table.delegations().void_vault(&vault)) else {
        return Err(wire::Error::new(Code::NotFound, "no such vault in this cluster"));
    };
    // The newer certificate wins, so this one must be newer even if a clock was wrong.
    let issued_ms = rpc.ctx.now_ms().max(old.issued_ms() + 1);
    rpc.membership.add_vault(VaultCert::issue(key, vault, call.bytes, issued_ms));
    persist_table(rpc).await?;
    let used = if call.bytes == 0 { 0 } else { used_by(rpc, vault).await };
    let text = (used > call.bytes && call.bytes > 0).then(|| {
        format!(
            "it stores about {} already, which is more. All of that stays, and is repaired as before. Its devices can \
             store nothing new until they have deleted enough: 'potluck forget', 'potluck rm' and 'potluck prune' \
             always work",
            format_size(used)
        )
    });
    Ok(wire::AdminReply { text: text.unwrap_or_default(), ..Default::default() })
}

/// Turns shares on or off. It also records the owners of the vaults that an older version has admitted here.
async fn switch_shares(rpc: &Arc<Rpc>, authority: Authority<'_>, on: bool) -> Result<wire::AdminReply, wire::Error> {
    let table = rpc.membership.view().table.clone();
    let older = rpc
        .admission
        .invites
        .owners()
        .into_iter()
        .filter(|(_, vault, owner)| table.admin_records().owner(vault).is_none() && owner.node.is_some());
    let older = older.map(|(_, vault, owner)| RecordedDecision::AssignVault(vault, owner));
    rpc.membership.merge(
        &table.admin_records().sign_decisions(authority.key()?.into(), older.chain([RecordedDecision::Shares(on)])),
    );
    persist_table(rpc).await.map(|()| wire::AdminReply::default())
}

/// Records the operator's choice of the cluster's erasure scheme.
async fn choose_scheme(
    rpc: &Arc<Rpc>,
    authority: Authority<'_>,
    call: admin::Scheme,
) -> Result<wire::AdminReply, wire::Error> {
    rpc.membership.caught_up().await;
    let view = rpc.membership.view();
    let refusal = |why: String| wire::Error::new(Code::BadRequest, format!("nothing was changed: {why}"));
    let scheme = Scheme::new(call.k as usize, call.m as usize).map_err(|why| refusal(why.to_string()))?;
    view.layout().check_choice(&view.table, scheme).map_err(|why| refusal(why.to_string()))?;
    rpc.membership.merge(&view.table.admin_records().choose_scheme(authority.key()?, scheme));
    persist_table(rpc).await.map(|()| wire::AdminReply::default())
}

/// Records which member owns a vault.
async fn assign(
    rpc: &Arc<Rpc>,
    authority: Authority<'_>,
    call: &admin::Assign,
) -> Result<wire::AdminReply, wire::Error> {
    let vault = wire::id("vault", &call.vault)?;
    let node = wire::id("node", &call.node)?;
    let view = rpc.membership.view();
    let record = view.table.vault(&vault).and(view.table.record(&node));
    let record = record.ok_or_else(|| wire::Error::new(Code::NotFound, "no such vault or node in this cluster"))?;
    let belongs =
        RecordedDecision::AssignVault(vault, VaultOwner { zone: record.cert.zone().into(), node: Some(node) });
    rpc.membership.merge(&view.table.admin_records().sign_decisions(authority.key()?.into(), [belongs]));
    persist_table(rpc).await.map(|()| wire::AdminReply::default())
}

/// Schedules a vault's deletion if `ends` is set, and otherwise cancels that.
async fn state_end(
    rpc: &Arc<Rpc>,
    authority: Authority<'_>,
    call: &admin::Vault,
    ends: bool,
) -> Result<wire::AdminReply, wire::Error> {
    let key = authority.key()?;
    let vault: VaultId = wire::id("vault", &call.vault)?;
    let view = rpc.membership.view();
    if view.table.vault(&vault).is_none() {
        return Err(wire::Error::new(Code::NotFound, "no such vault in this cluster"));
    }
    if view.table.vault_states().has_ended(&vault) == ends {
        let message = if ends { "that vault is already ending" } else { "nobody has ended that vault" };
        return Err(wire::Error::new(Code::BadRequest, message));
    }
    let number = view.table.vault_states().ending(&vault).map_or(0, VaultEnding::number) + 1;
    rpc.membership.add_ending(VaultEnding::issue(key, vault, number, ends, rpc.ctx.now_ms()));
    persist_table(rpc).await?;
    Ok(wire::AdminReply::default())
}

/// Returns the bytes of a vault's shards on all nodes that answer.
async fn used_by(rpc: &Arc<Rpc>, vault: VaultId) -> u64 {
    let view = rpc.membership.view();
    let others = view.others_up().filter_map(|node| view.peer(&node));
    let answers = stream::iter(others).map(|peer| async move {
        let call = request::Kind::VaultUse(wire::VaultUse { vault: Bytes::copy_from_slice(vault.as_bytes()) });
        match rpc.ctx.endpoint.call(&peer, call, Vec::new(), USAGE_TIMEOUT).await {
            Ok((reply::Kind::VaultUse(reply), _)) => reply.bytes,
            _ => 0,
        }
    });
    let here = rpc.vaults.charged_bytes(&vault);
    answers.buffer_unordered(ASKED_AT_ONCE).fold(here, async |sum, bytes| sum.saturating_add(bytes)).await
}

/// Saves the member table after a change.
async fn persist_table(rpc: &Arc<Rpc>) -> Result<(), wire::Error> {
    rpc.blocking(|rpc| rpc.membership.persist()).await.flatten().map_err(|error| {
        tracing::error!(%error, "the member table cannot be written to disk");
        let message = format!("the statement is being sent to other nodes, but cannot be saved on this one: {error}");
        wire::Error::new(Code::Internal, message)
    })
}
