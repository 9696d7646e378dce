//! Answers incoming calls: checks the caller's rights, dispatches each call to its subsystem, and records its cost.
//!
//! A caller is a member *node*, a vault's *device*, or a *stranger* without a certificate. `rights` has the checks of
//! what each may do. A new call is added to the function `answer` in this file.

pub(crate) mod admission;
mod operator;
mod quota;
mod report;
mod rights;
mod shards;
pub(crate) mod spread;

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use potluck_net::{Caller, Gate as _, PeerRole, Service, ServiceResponse};
use potluck_proto::cert::Rights;
use potluck_proto::coding::block_tree::BLOCK_LEN;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::DATA_LIMIT;
use potluck_proto::wire;
use potluck_proto::wire::{Code, reply, request};
use tokio::time::Instant;

use self::admission::Admission;
use self::rights::{
    Authorized, not_admitted, require_node, require_owner_device, require_rights, require_vault_access,
};
use self::spread::budget::HelperBudget;
use crate::context::{NodeContext, Subsystem};
use crate::inventory::sync::{InventorySync, replicate};
use crate::inventory::{ListedStripe, sync};
use crate::membership::gate::MemberGate;
use crate::membership::handle::SwimHandle;
use crate::membership::own_record::OwnRecord;
use crate::membership::{Membership, exchange};
use crate::metrics::label::{Call, Direction};
use crate::monitoring::Monitor;
use crate::network::Network;
use crate::repair::Repair;
use crate::storage::Storage;
use crate::store::segments::SegmentStore;
use crate::throttle::Throttle;
use crate::vaults::live_sets::calls::{answer_hint, check_claimed_live_set};
use crate::vaults::{Vaults, head_reads, last_backups};

/// The subsystems that the handlers of incoming calls use.
pub(crate) struct Rpc {
    pub(crate) ctx: Arc<NodeContext>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) swim: SwimHandle,
    pub(crate) own_record: Arc<OwnRecord>,
    pub(crate) store: Arc<SegmentStore>,
    pub(crate) throttle: Arc<Throttle>,
    pub(crate) vaults: Arc<Vaults>,
    pub(crate) inventory_sync: Arc<InventorySync>,
    pub(crate) repair: Arc<Repair>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) network: Arc<Network>,
    pub(crate) monitor: Arc<Monitor>,

    pub(crate) admission: Arc<Admission>,
    /// The check of certificates that admitted each caller. It is repeated after the node has caught up with the member
    /// table.
    pub(crate) gate: MemberGate,
    /// The stripes that this node is spreading for devices, as a helper.
    pub(crate) helper_budget: HelperBudget,
}

impl Subsystem for Rpc {
    fn context(&self) -> &NodeContext {
        &self.ctx
    }
}

/// Answers calls for one node. The reference is weak because the node's own endpoint holds the service.
pub(crate) struct NodeService(pub(crate) Weak<Rpc>);

impl Service for NodeService {
    fn call(
        self: Arc<Self>,
        caller: Caller,
        request: request::Kind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<ServiceResponse, wire::Error>> {
        async move {
            let rpc = &self.0.upgrade().ok_or_else(|| wire::Error::new(Code::Stopping, "this node has stopped"))?;
            let began = Instant::now();
            let call = Call::of(Some(&request));
            rpc.ctx.metrics.payload_bytes.with(Direction::In).inc_by(payload.len() as u64);
            let result = answer(rpc, &caller, request, payload).await;
            if let Ok(answer) = &result {
                let sent = answer.payload.iter().map(Bytes::len).sum::<usize>();
                rpc.ctx.metrics.payload_bytes.with(Direction::Out).inc_by(sent as u64);
            }
            rpc.ctx.metrics.request_done(call, result.as_ref().err().map(wire::Error::code), began.elapsed());
            result
        }
        .boxed()
    }

    /// Returns the most bytes that the payload of the answer to `request` can have. The transport reserves that much
    /// memory.
    fn answer_bytes(&self, request: &request::Kind) -> usize {
        match request {
            request::Kind::GetShard(call) | request::Kind::GetGivenShard(call) if call.length > 0 => {
                let asked = usize::try_from(call.length).unwrap_or(usize::MAX);
                // A range is extended to whole blocks at both ends.
                asked.saturating_add(2 * BLOCK_LEN).min(DATA_LIMIT)
            }
            // A length of 0 asks for the whole shard.
            request::Kind::GetShard(call) | request::Kind::GetGivenShard(call) => {
                self.0.upgrade().map_or(0, |rpc| whole_shard_len(&rpc, call))
            }
            _ => 0,
        }
    }

    fn datagram(&self, caller: &Caller, data: Bytes) {
        if let (PeerRole::Node(cert), Some(rpc)) = (&caller.role, self.0.upgrade()) {
            rpc.swim.datagram(cert.node(), data);
        }
    }
}

/// Returns the most bytes that a request for a whole shard can return.
fn whole_shard_len(rpc: &Rpc, call: &wire::GetShard) -> usize {
    let Some(stripe) = StripeId::from_slice(&call.stripe) else { return 0 };
    let local_shards = rpc.store.shards_of(&stripe);
    let requested = local_shards.iter().filter(|shard| call.index.is_none_or(|index| shard.index == index as usize));
    requested.map(|shard| shard.len as usize).max().unwrap_or(0)
}

/// Waits until the member table is current, unless `request` can be answered without that.
///
/// A node that was off for months must first learn of evictions, revoked devices and new head replicas. Fails if the
/// caller then turns out to be revoked.
async fn wait_for_current_table(rpc: &Rpc, caller: &Caller, request: &request::Kind) -> Result<(), wire::Error> {
    use request::Kind;
    let may_use_stale_table = matches!(
        request,
        Kind::Members(_) | Kind::Redeem(_) | Kind::Claim(_) | Kind::FetchVault(_) | Kind::Status(_) | Kind::Admin(_)
    );
    if may_use_stale_table {
        return Ok(());
    }
    let had_to_wait = rpc.membership.wait_until_caught_up().await;
    if had_to_wait {
        rpc.gate.still_admitted(caller)?;
    }
    Ok(())
}

/// Checks the caller's rights, and handles one call.
async fn answer(
    rpc: &Arc<Rpc>,
    caller: &Caller,
    request: request::Kind,
    payload: Bytes,
) -> Result<ServiceResponse, wire::Error> {
    use request::Kind;
    wait_for_current_table(rpc, caller, &request).await?;
    let reply = match request {
        // Admission. `Redeem` uses an invite with a long token, and `Claim` one with a short token.
        Kind::Redeem(call) => admission::redeem(&rpc.admission, caller, call).await?,
        Kind::Claim(call) => admission::claim(&rpc.admission, caller, call).await?,
        // A device leaves encrypted keys here for a new device of its vault.
        Kind::KeyBundle(call) => reply::Kind::KeyBundle(
            admission::store_key_bundle(&rpc.admission, require_owner_device(caller)?, call).await?,
        ),
        // A member asks for an invite for the successor of its lost node.
        Kind::Succeed(_) => {
            reply::Kind::Admin(admission::invite_successor(&rpc.admission, require_owner_device(caller)?).await?)
        }
        // An owner who has only the recovery phrase fetches the vault's certificate.
        Kind::FetchVault(call) => reply::Kind::FetchVault(admission::fetch_vault(&rpc.admission, caller, &call).await?),

        // Membership.
        Kind::Members(call) => reply::Kind::Members(exchange_members(rpc, caller, &call)?),

        // Shards. `Spread` makes this node a device's helper. A "given" shard belongs to a gift from another member.
        Kind::PutShard(call) => reply::Kind::PutShard(shards::put(rpc, caller, call, payload).await?),
        Kind::Spread(call) => reply::Kind::Spread(spread::answer(rpc, caller, call, payload).await?),
        Kind::GetShard(call) => return shards::get(rpc, caller, call).await,
        Kind::HaveShards(call) => reply::Kind::HaveShards(shards::list(rpc, caller, call).await?),
        Kind::GetGivenShard(call) => return shards::get_gift(rpc, caller, call).await,
        Kind::HaveGivenShards(call) => reply::Kind::HaveShards(shards::list_given(rpc, caller, call).await?),

        // Audits and repair.
        Kind::CheckShard(call) => reply::Kind::CheckShard(shards::check(rpc, caller, call).await?),
        Kind::ProveShard(call) => reply::Kind::ProveShard(shards::prove(rpc, caller, call).await?),
        Kind::Alert(call) => reply::Kind::Alert(shards::alert(rpc, caller, call).await?),
        Kind::Rebuilding(call) => reply::Kind::Rebuilding(shards::assign_rebuild(rpc, require_node(caller)?, &call)?),

        // Heads.
        Kind::ReadHeads(call) => reply::Kind::Heads(read_heads(rpc, caller, &call).await?),
        Kind::WriteHead(call) => {
            // Readers also write heads back to replicas that lack them. The head's signer needs the right to write.
            require_vault_access(caller, &call.vault, Rights::READ)?;
            reply::Kind::Heads(write_head(rpc, caller, &call).await?)
        }
        Kind::ExchangeHeads(call) => reply::Kind::Heads(exchange_heads(rpc, require_node(caller)?, &call).await?),

        // The inventory. `Enroll` adds stripes to it, and a node's "holdings" are the shards that it has.
        Kind::Enroll(call) => {
            require_vault_access(caller, &call.vault, Rights::WRITE)?;
            check_may_enroll(rpc, caller, &call.stripes).await?;
            reply::Kind::Enroll(replicate::answer_enroll(&rpc.inventory_sync, require_node(caller).ok(), call).await?)
        }
        Kind::Holdings(call) => {
            require_node(caller)?;
            reply::Kind::Holdings(sync::serve::holdings(&rpc.inventory_sync, call).await?)
        }
        Kind::HoldingsChanged(call) => {
            rpc.inventory_sync.inventory.poll_node(&require_node(caller)?);
            reply::Kind::HoldingsChanged(call)
        }

        // A vault's garbage collection, usage and backup times. With `FollowLiveSet`, a device announces a prune.
        Kind::FollowLiveSet(call) => {
            require_vault_access(caller, &call.vault, Rights::READ)?;
            let vault = wire::id("vault", &call.vault)?;
            reply::Kind::FollowLiveSet(answer_hint(&rpc.vaults, vault, call.live_set).await?)
        }
        Kind::VaultUse(call) => {
            require_vault_access(caller, &call.vault, Rights::READ)?;
            let bytes = rpc.vaults.charged_bytes(&wire::id("vault", &call.vault)?);
            reply::Kind::VaultUse(wire::VaultUseReply { bytes, usage_report: rpc.vaults.usage_report() })
        }
        Kind::LastBackups(call) => {
            require_vault_access(caller, &call.vault, Rights::READ)?;
            let may_report_backups = matches!(require_rights(caller, Rights::WRITE), Ok(Authorized::Device(_)));
            reply::Kind::LastBackups(last_backups::answer(&rpc.vaults, call, may_report_backups).await?)
        }

        // Monitoring and administration.
        Kind::Status(call) => {
            if matches!(caller.role, PeerRole::Stranger) {
                return Err(not_admitted());
            }
            let is_node = matches!(caller.role, PeerRole::Node(_));
            reply::Kind::Status(rpc.monitor.answer_status_call(call, is_node).await)
        }
        Kind::Admin(call) => reply::Kind::Admin(operator::admin(rpc, caller, call).await?),

        // The handshake and hole punching, which the transport answers by itself.
        Kind::Hello(_) | Kind::Introduce(_) | Kind::Summon(_) | Kind::Knock(_) => {
            return Err(wire::Error::new(Code::BadRequest, "this call is the transport's own"));
        }
    };
    Ok(ServiceResponse::without_payload(reply))
}

/// Answers an exchange of member tables with a node or a device.
fn exchange_members(rpc: &Rpc, caller: &Caller, call: &wire::Members) -> Result<wire::MembersReply, wire::Error> {
    let node = match &caller.role {
        PeerRole::Node(cert) => Some(cert.node()),
        PeerRole::Device(_) => None,
        PeerRole::Stranger => return Err(not_admitted()),
    };
    let address = (!caller.is_relayed()).then(|| caller.address.ip());
    exchange::answer(&rpc.membership, &rpc.swim, node, address, call)
}

/// Returns a vault's heads to a caller that may read them.
async fn read_heads(rpc: &Arc<Rpc>, caller: &Caller, call: &wire::ReadHeads) -> Result<wire::HeadsReply, wire::Error> {
    require_vault_access(caller, &call.vault, Rights::READ)?;
    // `is_new` claims that the vault was only just created, so that no replica can have its heads yet.
    if call.is_new && matches!(require_rights(caller, Rights::ALL)?, Authorized::Node) {
        return Err(wire::Error::new(Code::Forbidden, "only a vault's device can say that it is new"));
    }
    head_reads::answer_read_heads(&rpc.vaults, call).await
}

/// Stores a head, and adds the stripes that come with it to the inventory.
async fn write_head(rpc: &Arc<Rpc>, caller: &Caller, call: &wire::WriteHead) -> Result<wire::HeadsReply, wire::Error> {
    let vault = wire::id("vault", &call.vault)?;
    let stripes = ListedStripe::decode_all(&call.stripes)?;
    check_may_enroll(rpc, caller, &call.stripes).await?;
    let is_known_vault = rpc.membership.view().table.vault(&vault).is_some();
    // The head of an unknown vault is refused, and its stripes must not take up memory in the inventory either.
    let stripes = if is_known_vault { stripes } else { Vec::new() };
    // The stripes are listed even if the head is refused, because their puts were acknowledged.
    let (enrolled, reply) =
        tokio::join!(replicate::enroll(&rpc.inventory_sync, vault, stripes), rpc.vaults.heads.write(call));
    enrolled.and(reply)
}

/// Gives another replica the heads that it lacks, after sending it the list of their stripes.
async fn exchange_heads(
    rpc: &Arc<Rpc>,
    caller: NodeId,
    call: &wire::ExchangeHeads,
) -> Result<wire::HeadsReply, wire::Error> {
    let reply = rpc.vaults.heads.exchange(caller, call).await?;
    let caller_lacks_heads = reply.heads.iter().any(|head| !call.heads.contains(head));
    if caller_lacks_heads {
        replicate::send_list_ahead(&rpc.inventory_sync, caller, wire::id("vault", &call.vault)?).await;
    }
    Ok(reply)
}

/// Fails unless the caller may add these stripes to the inventory. A device needs the right to write.
///
/// Each stripe comes with the number of a live set, and only a later live set can remove it from the inventory. So a
/// device may not name a number that its vault has not reached, or the stripe would never be pruned.
async fn check_may_enroll(rpc: &Arc<Rpc>, caller: &Caller, stripes: &[wire::Enrolled]) -> Result<(), wire::Error> {
    let Some(newest) = stripes.iter().map(|stripe| stripe.live_set).max() else { return Ok(()) };
    match require_rights(caller, Rights::WRITE)? {
        Authorized::Device(cert) => check_claimed_live_set(&rpc.vaults, cert.vault(), newest).await,
        Authorized::Node => Ok(()),
    }
}

#[cfg(test)]
mod tests;
