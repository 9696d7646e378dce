//! The calls that list, prove and check shards, that alert repair or assign a rebuild, and the parts that all shard
//! calls share. `write` stores shards, and `read` reads them.
//!
//! A damaged or unreadable shard, which the store calls *impaired*, counts as missing in all calls but reads. A device
//! sees only the stripes of its own vault, except through the calls for *gifts*, with which a member reads data that
//! another has given to it.
//!
//! Each prune publishes a *live set* with the next number, which lists the stripes that the vault still needs. A stripe
//! is *condemned* once a live set omits it and the grace period has passed. A writer that still needs a stripe places a
//! *hold* on it. A hold with the number n protects the stripe from the live sets 1 to n, and takes it out of the trash
//! again unless a later one condemns it.

mod read;
mod write;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_net::Caller;
use potluck_proto::cert::Rights;
use potluck_proto::coding::proof;
use potluck_proto::id::{NodeId, StripeId, VaultId};
use potluck_proto::stripe::SHARDS_LIMIT;
use potluck_proto::wire;
use potluck_proto::wire::Code;

pub(super) use self::read::{get, get_gift};
pub(super) use self::write::{put, read_header};
use super::{Rpc, require_rights};
use crate::context::Subsystem;
use crate::membership::View;
use crate::metrics::label::FoundBy;
use crate::repair::policy::census::live_indices;
use crate::repair::policy::sharing::{IfReserved, RebuildOffer};
use crate::store::{ShardInfo, ShardKey, ShardState, StoreError, VaultTag, VerifyBy};
use crate::vaults::live_sets::calls::check_claimed_live_set;

/// Which stripes a caller may see.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Visibility {
    /// The caller is a node, or the recipient of a gift.
    AllVaults,
    /// The caller is a device of this vault.
    OnlyVault(VaultId),
}

impl Visibility {
    /// Fails unless the caller is a node, or a device with these `rights`.
    fn of_caller(caller: &Caller, rights: Rights) -> Result<Self, wire::Error> {
        Ok(require_rights(caller, rights)?.device_vault().map_or(Self::AllVaults, Self::OnlyVault))
    }
}

/// Converts an error of the store into the error for the caller.
pub(super) fn store_error(error: StoreError) -> wire::Error {
    let code = match &error {
        StoreError::NotFound => Code::NotFound,
        StoreError::Corrupt(_) | StoreError::Unreadable(_) => Code::Corrupt,
        StoreError::Full => Code::Full,
        StoreError::Range => Code::BadRequest,
        StoreError::Io(io) => {
            tracing::error!(error = %io, "the shard store failed");
            let why = if crate::os::is_out_of_files(io) {
                "this node has too many open files: its operator should raise the limit ('ulimit -n')"
            } else {
                "this node's disk failed"
            };
            return wire::Error::new(Code::Internal, why);
        }
    };
    wire::Error::new(code, error.to_string())
}

fn condemned_error() -> wire::Error {
    wire::Error::new(Code::Condemned, "its vault does not need this stripe any more")
}

/// Runs the disk and CPU work of one call on the executor.
pub(super) async fn run_blocking<T: Send + 'static>(
    rpc: &Arc<Rpc>,
    job: impl FnOnce(&Rpc) -> Result<T, wire::Error> + Send + 'static,
) -> Result<T, wire::Error> {
    rpc.blocking(job).await.map_err(|error| wire::Error::new(Code::Internal, error.to_string()))?
}

/// Answers whether `node` should rebuild a shard and send it to this node, which avoids two nodes rebuilding the same
/// one.
pub(super) fn assign_rebuild(
    rpc: &Rpc,
    node: NodeId,
    call: &wire::Rebuilding,
) -> Result<wire::RebuildingReply, wire::Error> {
    let shard = (wire::id("stripe", &call.stripe)?, call.index as usize);
    let estimate = Duration::from_millis(call.takes_ms.into());
    let if_reserved = if call.yields { IfReserved::Yield } else { IfReserved::Compete };
    Ok(rpc.repair.assign_rebuild(shard, RebuildOffer { node, estimate, if_reserved }))
}

/// Returns whether a local stripe is hidden from the caller. A hidden stripe is reported as absent.
fn belongs_to_other_vault(rpc: &Rpc, stripe: &StripeId, visibility: Visibility) -> Result<bool, wire::Error> {
    let Visibility::OnlyVault(vault) = visibility else { return Ok(false) };
    // Use the vault tag in memory, since reading the header costs a seek. Only shards that old versions stored have no
    // tag.
    if let Some(shard) = rpc.store.shards_of(stripe).iter().find(|shard| shard.vault != VaultTag::default()) {
        return Ok(shard.vault != VaultTag::from(&vault));
    }
    match rpc.store.header(stripe) {
        Ok(header) => Ok(header.vault != vault),
        // With its header unreadable, the stripe is only of use to repair.
        Err(StoreError::NotFound | StoreError::Corrupt(_)) => Ok(true),
        Err(error) => Err(store_error(error)),
    }
}

/// Fails unless the caller is a device whose member runs a node. That node may already read all ciphertext, so letting
/// the device read other vaults' shards for a gift reveals nothing new.
fn check_gift_recipient(rpc: &Rpc, caller: &Caller) -> Result<(), wire::Error> {
    let vault = require_rights(caller, Rights::READ)?.device_vault();
    // The vault has no such zone if its member has no node any more, or if the vault is scheduled for deletion.
    if vault.is_none_or(|vault| rpc.membership.view().table.admin_records().zone_of_active_owner(&vault).is_none()) {
        return Err(wire::Error::new(Code::Forbidden, "only a member with a node can receive gifts"));
    }
    Ok(())
}

/// Like `list`, for the recipient of a gift.
pub(super) async fn list_given(
    rpc: &Arc<Rpc>,
    caller: &Caller,
    call: wire::HaveShards,
) -> Result<wire::HaveShardsReply, wire::Error> {
    check_gift_recipient(rpc, caller)?;
    let mut reply = list_visible(rpc, Visibility::AllVaults, wire::HaveShards { hold: None, ..call }).await?;
    for holding in &mut reply.holdings {
        // A pruned stripe is no longer a gift, even while it is waiting for the end of the grace period.
        if holding.condemned || holding.waiting {
            *holding = wire::Holding::default();
        }
    }
    Ok(reply)
}

/// Returns the damaged shards of a stripe that the caller may see. See `belongs_to_other_vault`.
fn visible_damaged(rpc: &Rpc, stripe: &StripeId, visibility: Visibility) -> Vec<ShardInfo> {
    let mut damaged = rpc.store.impaired_shards(stripe);
    if let Visibility::OnlyVault(vault) = visibility {
        damaged.retain(|shard| {
            if shard.vault != VaultTag::default() {
                return shard.vault == VaultTag::from(&vault);
            }
            let key = ShardKey { stripe: *stripe, index: shard.index };
            rpc.store.header_of_impaired(key).is_some_and(|header| header.vault == vault)
        });
    }
    damaged
}

/// Lists the local shards of some stripes. If the call has a `hold`, it also places that on them.
pub(super) async fn list(
    rpc: &Arc<Rpc>,
    caller: &Caller,
    call: wire::HaveShards,
) -> Result<wire::HaveShardsReply, wire::Error> {
    let rights = if call.hold.is_some() { Rights::WRITE } else { Rights::READ };
    list_visible(rpc, Visibility::of_caller(caller, rights)?, call).await
}

/// Does the work of `list`, once the caller's rights are checked.
async fn list_visible(
    rpc: &Arc<Rpc>,
    visibility: Visibility,
    call: wire::HaveShards,
) -> Result<wire::HaveShardsReply, wire::Error> {
    if call.stripes.len() > wire::HAVE_LIMIT {
        return Err(wire::Error::new(Code::BadRequest, format!("more than {} stripes", wire::HAVE_LIMIT)));
    }
    let stripes = call.stripes.iter().map(|id| wire::id("stripe", id)).collect::<Result<Vec<StripeId>, _>>()?;
    if let (Visibility::OnlyVault(vault), Some(live_set)) = (visibility, call.hold) {
        check_claimed_live_set(&rpc.vaults, vault, live_set).await?;
    }
    run_blocking(rpc, move |rpc| {
        let view = rpc.membership.view();
        // A node that holds more than its capacity is about to hand shards on, so it does not report itself as a home.
        let keeps_its_shards = rpc.own_record.excess_bytes() == 0;
        let mut holdings = Vec::with_capacity(stripes.len());
        for stripe in &stripes {
            let shards = find_and_hold(rpc, stripe, visibility, call.hold)?;
            let home = keeps_its_shards && is_home(&view, stripe, &shards);
            holdings.push(wire::Holding { home, ..describe_stripe(rpc, stripe, &shards, visibility) });
        }
        let uplink = rpc.repair.links.lock().uplink.report();
        let uplink_rate = uplink.rate.unwrap_or(0);
        let backlog_ms = u32::try_from(uplink.backlog.as_millis()).unwrap_or(u32::MAX);
        // The lineage is an id that changes when this store may have lost shards. The caller then discards earlier
        // answers.
        Ok(wire::HaveShardsReply { holdings, lineage: rpc.store.lineage(), uplink_rate, backlog_ms })
    })
    .await
}

/// Returns the local shards of a stripe that the caller may see. `hold` is the live set number of a hold to place on
/// them first.
fn find_and_hold(
    rpc: &Rpc,
    stripe: &StripeId,
    visibility: Visibility,
    hold: Option<u64>,
) -> Result<Vec<ShardInfo>, wire::Error> {
    let shards = rpc.repair.local_shards(stripe);
    if shards.is_empty() || belongs_to_other_vault(rpc, stripe, visibility)? {
        return Ok(Vec::new());
    }
    let Some(live_set) = hold else { return Ok(shards) };
    match rpc.vaults.live_sets.hold(stripe, live_set) {
        Err(error) if !error.is_shard_lost() => Err(store_error(error)),
        // List again, because the hold may have taken shards out of the trash, or found one damaged.
        _ => Ok(rpc.repair.local_shards(stripe)),
    }
}

/// Returns whether this node is one of the homes of a stripe of which it has these `shards`.
fn is_home(view: &View, stripe: &StripeId, shards: &[ShardInfo]) -> bool {
    let Some(shard) = shards.first() else { return false };
    view.ring.stripe_preference_list(stripe, shard.scheme).iter().take(shard.scheme.n()).any(|node| node == view.me)
}

/// Describes a stripe's local `shards` for the reply, apart from `home`.
fn describe_stripe(rpc: &Rpc, stripe: &StripeId, shards: &[ShardInfo], visibility: Visibility) -> wire::Holding {
    // On the wire, `waiting` means that only the grace period keeps the stripe, and `complete` that k of its shards
    // were once confirmed to exist. `needed` is k, and `width` is k + m.
    let index = |shard: &ShardInfo| shard.index as u32;
    wire::Holding {
        live: shards.iter().filter(|shard| shard.state == ShardState::Live).map(index).collect(),
        trash: shards.iter().filter(|shard| shard.state != ShardState::Live).map(index).collect(),
        damaged: visible_damaged(rpc, stripe, visibility).iter().map(index).collect(),
        condemned: rpc.vaults.live_sets.was_trashed_as_garbage(stripe),
        waiting: rpc.vaults.live_sets.is_in_grace_period(stripe, shards),
        complete: shards.iter().any(|shard| shard.complete),
        needed: shards.first().map_or(0, |shard| shard.scheme.k() as u32),
        width: shards.first().map_or(0, |shard| shard.scheme.n() as u32),
        home: false,
    }
}

/// Runs `action` on one shard, if the caller may see it.
async fn on_shard<T: Send + 'static>(
    rpc: &Arc<Rpc>,
    caller: &Caller,
    stripe: &Bytes,
    index: u32,
    action: impl FnOnce(&Rpc, ShardKey) -> Result<T, wire::Error> + Send + 'static,
) -> Result<T, wire::Error> {
    let visibility = Visibility::of_caller(caller, Rights::READ)?;
    let stripe: StripeId = wire::id("stripe", stripe)?;
    run_blocking(rpc, move |rpc| {
        if belongs_to_other_vault(rpc, &stripe, visibility)? {
            return Err(store_error(StoreError::NotFound));
        }
        action(rpc, ShardKey { stripe, index: index as usize })
    })
    .await
}

/// Proves that a shard is here. The bytes read for the proof are verified first.
pub(super) async fn prove(
    rpc: &Arc<Rpc>,
    caller: &Caller,
    call: wire::ProveShard,
) -> Result<wire::ProveShardReply, wire::Error> {
    on_shard(rpc, caller, &call.stripe, call.index, move |rpc, key| {
        let challenged_byte = call.offset..call.offset.saturating_add(1);
        // Read through the live sets, so that the read does not take a condemned shard out of the trash.
        let read = rpc.vaults.live_sets.read(key, challenged_byte, VerifyBy::Store).map_err(|error| {
            if error.is_shard_lost() {
                rpc.storage.report_corrupt(key.stripe, FoundBy::Audit);
            }
            store_error(error)
        })?;
        let chunk = proof::chunk_around(call.offset, read.tree.shard_len());
        let chunk_in_read = (chunk.start - read.offset) as usize..(chunk.end - read.offset) as usize;
        match proof::prove(&read.tree, &read.data, call.offset) {
            Some(siblings) => {
                Ok(wire::ProveShardReply { chunk: read.data.slice(chunk_in_read), siblings: siblings.into() })
            }
            None => Err(store_error(StoreError::Range)),
        }
    })
    .await
}

/// Reads a whole shard again, and reports whether it is intact.
pub(super) async fn check(
    rpc: &Arc<Rpc>,
    caller: &Caller,
    call: wire::CheckShard,
) -> Result<wire::CheckShardReply, wire::Error> {
    on_shard(rpc, caller, &call.stripe, call.index, |rpc, key| match rpc.store.verify(key) {
        Ok(_) => Ok(wire::CheckShardReply { sound: true }),
        Err(error) if error.is_shard_lost() => {
            rpc.storage.report_corrupt(key.stripe, FoundBy::Audit);
            Ok(wire::CheckShardReply { sound: false })
        }
        Err(error) => Err(store_error(error)),
    })
    .await
}

/// Accepts a hint that a stripe has lost a shard, or that shards have moved, and passes it to repair.
pub(super) async fn alert(rpc: &Arc<Rpc>, caller: &Caller, call: wire::Alert) -> Result<wire::AlertReply, wire::Error> {
    let visibility = Visibility::of_caller(caller, Rights::READ)?;
    if call.moved.len() > wire::HAVE_LIMIT {
        return Err(wire::Error::new(Code::BadRequest, format!("more than {} stripes", wire::HAVE_LIMIT)));
    }
    let view = rpc.membership.view();
    for moved in &call.moved {
        let stripe: StripeId = wire::id("stripe", &moved.stripe)?;
        let nodes = moved.nodes.iter().take(SHARDS_LIMIT).map(|id| wire::id("node", id));
        let nodes = nodes.collect::<Result<Vec<NodeId>, _>>()?;
        // Only nodes move shards, so a device's report is ignored. Only nodes that are up can be asked.
        let is_from_node = visibility == Visibility::AllVaults;
        if is_from_node && !rpc.store.shards_of(&stripe).is_empty() {
            rpc.repair.alerts.add_move(stripe, nodes.into_iter().filter(|node| view.is_up(node)).collect());
        }
    }
    let reports_only_moves = call.stripe.is_empty() && !call.moved.is_empty();
    if reports_only_moves {
        return Ok(wire::AlertReply {});
    }
    // `call.stripe` names a stripe that has lost a shard.
    let stripe: StripeId = wire::id("stripe", &call.stripe)?;
    run_blocking(rpc, move |rpc| {
        // A node with only trashed shards does not repair the stripe, and would echo the alert to the others.
        let local_shards = rpc.store.shards_of(&stripe);
        if live_indices(&local_shards).next().is_some() && !belongs_to_other_vault(rpc, &stripe, visibility)? {
            rpc.repair.alerts.add_loss(stripe);
        }
        Ok(wire::AlertReply {})
    })
    .await
}
