//! The calls that store, read, list, prove and check shards.
//!
//! A shard is verified before it is stored. A read returns it as it is on disk, because the reader verifies every byte
//! anyway and reports damage. A damaged shard counts as missing in all calls but reads. A device sees only the stripes
//! of its own vault, except through the calls for *gifts*, with which a member reads data that another has given to it.
//!
//! A stripe is *condemned* once it is garbage: its vault's live set omits it, and the grace period has passed. A *hold*
//! is a writer's request to keep a stripe that it needs, which takes it out of the trash again.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_net::{Caller, PeerRole, ServiceResponse};
use potluck_proto::cert::Rights;
use potluck_proto::coding::{block_tree, proof};
use potluck_proto::id::{NodeId, StripeId, VaultId};
use potluck_proto::stripe::{SHARDS_LIMIT, SignedHeader, StripeHeader};
use potluck_proto::wire;
use potluck_proto::wire::{Code, reply};

use super::{Rpc, device_of, quota};
use crate::context::Subsystem;
use crate::metrics::label::FoundBy;
use crate::repair::policy::census::live_indices;
use crate::storage::trash;
use crate::store::segments::format::shard_extent;
use crate::store::{ShardInfo, ShardKey, ShardRead, ShardState, StoreError, VaultTag, VerifyBy};
use crate::vaults::live_sets::followed::Liveness;
use crate::vaults::live_sets::task::check_claimed_live_set;

/// A shard of at least this size belongs to an upload that occupies the uplink for a while.
const LARGE_SHARD_BYTES: usize = 512 << 10;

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

/// Like `store_error`, but tells the sender to retry if space can be reclaimed.
fn put_error(rpc: &Rpc, error: StoreError, bytes: u64) -> wire::Error {
    if !matches!(error, StoreError::Full) || !rpc.store.can_accept(bytes) {
        return store_error(error);
    }
    rpc.storage.space_wanted.notify_one();
    wire::Error::new(Code::Overloaded, "this node is making room for new shards")
}

fn condemned() -> wire::Error {
    wire::Error::new(Code::Condemned, "its vault does not need this stripe any more")
}

/// Runs the disk and CPU work of one call on the executor.
pub(super) async fn work<T: Send + 'static>(
    rpc: &Arc<Rpc>,
    work: impl FnOnce(&Rpc) -> Result<T, wire::Error> + Send + 'static,
) -> Result<T, wire::Error> {
    rpc.blocking(work).await.map_err(|error| wire::Error::new(Code::Internal, error.to_string()))?
}

/// Verifies and stores a shard. The shard is on disk when this returns.
pub(super) async fn put(
    rpc: &Arc<Rpc>,
    caller: &Caller,
    call: wire::PutShard,
    payload: Bytes,
) -> Result<wire::PutShardReply, wire::Error> {
    let device = device_of(caller, Rights::WRITE)?.map(|cert| cert.vault());
    // `device` is the vault of a calling device. `writer` is also set if a helper node sends the shard for a device,
    // because that shard must pass every check that the device's own would, including its quota.
    let writer = match (device, call.header.clone()) {
        (None, header) if call.helped => Some(work(rpc, move |rpc| read_header(rpc, header, None)).await?.vault),
        _ => device,
    };
    if rpc.record.is_leaving() {
        return Err(wire::Error::new(Code::Full, "this node is leaving the cluster"));
    }
    if device.is_some() && payload.len() >= LARGE_SHARD_BYTES && rpc.ctx.endpoint.is_on_lan(caller.key) {
        rpc.helping.note_lan_upload();
    }
    if let Some(vault) = writer {
        rpc.throttle.note_client_activity();
        let born = StripeHeader::born_of(&call.header).unwrap_or(0);
        check_claimed_live_set(&rpc.vaults, vault, born.max(call.live_set)).await?;
    }
    let known = match &caller.role {
        // No quota limits repair, but other nodes must confirm that this is a repair.
        PeerRole::Node(cert) if writer.is_none() => {
            let bytes = call.header.clone();
            let header = work(rpc, move |rpc| read_header(rpc, bytes, None)).await?;
            quota::confirm_repair(rpc, &header, cert.node()).await?;
            Some(header)
        }
        _ => None,
    };
    let extent = shard_extent(call.header.len(), payload.len());
    trash::wait_for_space(&rpc.storage, extent).await;
    let stored = work(rpc, move |rpc| {
        // A precautionary repair, for a holder that is only away, may not use the last part of the disk.
        if call.is_precaution && !rpc.store.can_spare(extent) {
            return Err(wire::Error::new(Code::Full, "this node keeps the rest of its room for backups"));
        }
        let header = known.map_or_else(|| read_header(rpc, call.header, writer), Ok)?;
        let index = call.index as usize;
        let room = quota::check(rpc, &header, index, writer.is_none())?;
        let Some(expected) = header.shards.get(index) else {
            return Err(wire::Error::new(Code::BadRequest, "the index lies outside the stripe's scheme"));
        };
        if payload.len() != header.shard_len as usize {
            return Err(wire::Error::new(Code::BadRequest, "the shard's length does not match its header"));
        }
        let (root, tree) = block_tree::hash_shard(&payload);
        if root != *expected {
            return Err(wire::Error::new(Code::BadRequest, "the shard does not match its hash in the header"));
        }
        // Refuse a condemned stripe only from a node. A device may be about to commit, and will first place a hold on
        // the stripes that it needs.
        if device.is_none() && rpc.vaults.live_sets.condemns(&header, call.live_set) {
            return Err(condemned());
        }
        // Have repair wait for the rest of a large upload. Only a stripe's first shard here does that, so that a shard
        // which is sent again does not postpone repair again.
        if call.enrolls && payload.len() >= LARGE_SHARD_BYTES && rpc.store.shards_of(&header.id()).is_empty() {
            rpc.repair.uploads.add(header.id(), payload.len() * header.scheme.n(), rpc.membership.view());
        }
        let stored = rpc.store.put(&header, index, &payload, &tree, call.live_set);
        let stored = stored.map_err(|error| put_error(rpc, error, extent))?;
        if stored {
            quota::stored(rpc, &header, room);
        }
        // If the put has named a newer live set, the stripe is no longer condemned.
        if !rpc.vaults.live_sets.condemns_held(&header) {
            rpc.vaults.live_sets.forget(&header.id());
        }
        Ok(stored)
    });
    Ok(wire::PutShardReply { already: !stored.await? })
}

/// Answers whether `node` should rebuild a shard and send it to this node, which avoids two nodes rebuilding the same
/// one.
pub(super) fn rebuilding(
    rpc: &Rpc,
    node: NodeId,
    call: &wire::Rebuilding,
) -> Result<wire::RebuildingReply, wire::Error> {
    let shard = (wire::id("stripe", &call.stripe)?, call.index as usize);
    Ok(rpc.repair.assign_rebuild(shard, node, Duration::from_millis(call.takes_ms.into())))
}

/// Decodes and checks the header of a put. `writer` is `None` for a node.
pub(super) fn read_header(rpc: &Rpc, bytes: Bytes, writer: Option<VaultId>) -> Result<SignedHeader, wire::Error> {
    let header = SignedHeader::decode(bytes)?;
    check_owner(rpc, &header, writer)?;
    Ok(header)
}

/// Fails unless the caller may store this stripe. A device (`writer` is its vault) may store its own vault's stripes,
/// signed by any of its unrevoked devices. A node (`None`) may pass on the stripes of any vault in the cluster.
fn check_owner(rpc: &Rpc, header: &SignedHeader, writer: Option<VaultId>) -> Result<(), wire::Error> {
    let view = rpc.membership.view();
    if view.table.vault(&header.vault).is_none() {
        return Err(wire::Error::new(Code::NotAdmitted, "the stripe's vault is not known in this cluster"));
    }
    match writer {
        None if rpc.vaults.live_sets.has_ended(&header.vault) => Err(wire::Error::new(
            Code::VaultEnded,
            "the stripe's vault has ended, and nothing of it is kept here any more",
        )),
        Some(vault) if vault != header.vault => {
            Err(wire::Error::new(Code::Forbidden, "the stripe belongs to another vault"))
        }
        Some(_) if view.table.vault_states().is_revoked(&header.device) => {
            Err(wire::Error::new(Code::Revoked, "the certificate of the device that signed the stripe was revoked"))
        }
        Some(vault) if view.table.vault_states().has_ended(&vault) => Err(wire::Error::new(
            Code::VaultEnded,
            "whoever runs the cluster has ended this vault: it can be read for some time, and takes nothing new",
        )),
        _ => Ok(()),
    }
}

/// Returns whether a local stripe is hidden from a device of `caller_vault`. A node (`None`) sees all stripes. A hidden
/// stripe is reported as absent.
fn is_hidden(rpc: &Rpc, stripe: &StripeId, caller_vault: Option<VaultId>) -> Result<bool, wire::Error> {
    let Some(vault) = caller_vault else { return Ok(false) };
    // Use the vault tag in memory, since reading the header costs a seek. Only the oldest records have no tag.
    if let Some(held) = rpc.store.shards_of(stripe).iter().find(|held| held.vault != VaultTag::default()) {
        return Ok(held.vault != VaultTag::from(&vault));
    }
    match rpc.store.header(stripe) {
        Ok(header) => Ok(header.vault != vault),
        // With its header unreadable, the stripe is only of use to repair.
        Err(StoreError::NotFound | StoreError::Corrupt(_)) => Ok(true),
        Err(error) => Err(store_error(error)),
    }
}

/// Reads a range of a shard, or its header.
pub(super) async fn get(rpc: &Arc<Rpc>, caller: &Caller, call: wire::GetShard) -> Result<ServiceResponse, wire::Error> {
    let reader = device_of(caller, Rights::READ)?.map(|cert| cert.vault());
    if reader.is_some() {
        rpc.throttle.note_client_activity();
    }
    read(rpc, reader, call).await
}

/// Fails unless the caller is a device whose member runs a node. That node may already read all ciphertext, so letting
/// the device read other vaults' shards for a gift reveals nothing new.
fn check_recipient(rpc: &Rpc, caller: &Caller) -> Result<(), wire::Error> {
    let vault = device_of(caller, Rights::READ)?.map(|cert| cert.vault());
    if vault.is_none_or(|vault| rpc.membership.view().table.admin_records().serving_zone(&vault).is_none()) {
        return Err(wire::Error::new(Code::Forbidden, "only a member with a node can receive gifts"));
    }
    Ok(())
}

/// Returns whether a prune has dropped a stripe. It is then kept only for its owner to restore, and is no longer a
/// gift.
fn is_pruned(rpc: &Rpc, stripe: &StripeId) -> bool {
    rpc.vaults.live_sets.has_condemned(stripe)
        || rpc.vaults.live_sets.is_in_grace_period(stripe, &rpc.store.shards_of(stripe))
        || rpc
            .store
            .damaged(stripe)
            .iter()
            .any(|held| rpc.vaults.live_sets.liveness_of_damaged(stripe, held) != Liveness::Needed)
}

/// Like `get`, for the recipient of a gift.
pub(super) async fn get_given(
    rpc: &Arc<Rpc>,
    caller: &Caller,
    call: wire::GetShard,
) -> Result<ServiceResponse, wire::Error> {
    check_recipient(rpc, caller)?;
    if is_pruned(rpc, &wire::id("stripe", &call.stripe)?) {
        return Err(store_error(StoreError::NotFound));
    }
    rpc.throttle.note_client_activity();
    read(rpc, None, call).await
}

/// Like `have`, for the recipient of a gift.
pub(super) async fn have_given(
    rpc: &Arc<Rpc>,
    caller: &Caller,
    call: wire::HaveShards,
) -> Result<wire::HaveShardsReply, wire::Error> {
    check_recipient(rpc, caller)?;
    let mut reply = holdings(rpc, None, wire::HaveShards { hold: None, ..call }).await?;
    for holding in &mut reply.holdings {
        if holding.condemned || holding.waiting {
            *holding = wire::Holding::default();
        }
    }
    Ok(reply)
}

/// Reads a shard of the `reader`'s vault, or of any vault for `None`.
async fn read(rpc: &Arc<Rpc>, reader: Option<VaultId>, call: wire::GetShard) -> Result<ServiceResponse, wire::Error> {
    let stripe: StripeId = wire::id("stripe", &call.stripe)?;
    work(rpc, move |rpc| match read_held(rpc, reader, stripe, &call) {
        Err(error) if matches!(error.code(), Code::NotFound | Code::Corrupt) => {
            read_damaged(rpc, reader, stripe, &call).ok_or(error)
        }
        answer => answer,
    })
    .await
}

/// Reads from a shard that is not known to be damaged.
fn read_held(
    rpc: &Rpc,
    reader: Option<VaultId>,
    stripe: StripeId,
    call: &wire::GetShard,
) -> Result<ServiceResponse, wire::Error> {
    let held = rpc.store.shards_of(&stripe);
    let wanted = wanted_shard(&held, call).ok_or_else(|| store_error(StoreError::NotFound))?;
    if is_hidden(rpc, &stripe, reader)? {
        return Err(store_error(StoreError::NotFound));
    }
    if reader.is_none() && rpc.vaults.live_sets.has_condemned(&stripe) {
        return Err(condemned());
    }
    if call.header_only {
        return Ok(header_answer(wanted, &rpc.store.header(&stripe).map_err(store_error)?));
    }
    let key = ShardKey { stripe, index: wanted.index };
    let read = rpc.vaults.live_sets.read(key, wanted_range(wanted, call), VerifyBy::Reader).map_err(|error| {
        if error.is_shard_lost() {
            rpc.storage.report_corrupt(stripe, FoundBy::Read);
        }
        store_error(error)
    })?;
    Ok(range_answer(wanted, read))
}

/// Reads from a damaged shard. The reader finds out which of the blocks are intact.
fn read_damaged(
    rpc: &Rpc,
    reader: Option<VaultId>,
    stripe: StripeId,
    call: &wire::GetShard,
) -> Option<ServiceResponse> {
    let damaged = visible_damaged(rpc, &stripe, reader);
    let wanted = wanted_shard(&damaged, call)?;
    let key = ShardKey { stripe, index: wanted.index };
    if call.header_only {
        return Some(header_answer(wanted, &rpc.store.header_of_damaged(key)?));
    }
    Some(range_answer(wanted, rpc.store.read_damaged(key, wanted_range(wanted, call)).ok()?))
}

/// Returns the damaged shards of a stripe that the caller may see. See `is_hidden`.
fn visible_damaged(rpc: &Rpc, stripe: &StripeId, caller_vault: Option<VaultId>) -> Vec<ShardInfo> {
    let mut damaged = rpc.store.damaged(stripe);
    if let Some(vault) = caller_vault {
        damaged.retain(|held| {
            if held.vault != VaultTag::default() {
                return held.vault == VaultTag::from(&vault);
            }
            let key = ShardKey { stripe: *stripe, index: held.index };
            rpc.store.header_of_damaged(key).is_some_and(|header| header.vault == vault)
        });
    }
    damaged
}

/// Returns the shard with the requested index. Without an index, it returns any, preferably a live one.
fn wanted_shard<'a>(shards: &'a [ShardInfo], call: &wire::GetShard) -> Option<&'a ShardInfo> {
    match call.index {
        Some(index) => shards.iter().find(|held| held.index == index as usize),
        None => shards.iter().min_by_key(|held| held.state != ShardState::Live),
    }
}

/// Returns the requested range. A length of 0 means "to the end".
fn wanted_range(shard: &ShardInfo, call: &wire::GetShard) -> Range<u64> {
    match call.length {
        0 => call.offset..u64::from(shard.len),
        length => call.offset..call.offset.saturating_add(length),
    }
}

fn header_answer(shard: &ShardInfo, header: &SignedHeader) -> ServiceResponse {
    let reply = wire::GetShardReply { header: header.bytes().clone(), index: shard.index as u32, ..Default::default() };
    ServiceResponse { reply: reply::Kind::GetShard(reply), payload: Vec::new() }
}

fn range_answer(shard: &ShardInfo, ShardRead { header, tree, offset, data }: ShardRead) -> ServiceResponse {
    let chaining_values = Bytes::copy_from_slice(tree.as_bytes());
    let reply = wire::GetShardReply { header, index: shard.index as u32, offset, chaining_values };
    ServiceResponse { reply: reply::Kind::GetShard(reply), payload: vec![data] }
}

/// Lists the local shards of some stripes. With a `hold`, it also protects them from the live sets up to that one.
pub(super) async fn have(
    rpc: &Arc<Rpc>,
    caller: &Caller,
    call: wire::HaveShards,
) -> Result<wire::HaveShardsReply, wire::Error> {
    let rights = if call.hold.is_some() { Rights::WRITE } else { Rights::READ };
    holdings(rpc, device_of(caller, rights)?.map(|cert| cert.vault()), call).await
}

/// Does the work of `have`. `caller_vault` is `None` for a caller that may see all stripes.
async fn holdings(
    rpc: &Arc<Rpc>,
    caller_vault: Option<VaultId>,
    call: wire::HaveShards,
) -> Result<wire::HaveShardsReply, wire::Error> {
    if call.stripes.len() > wire::HAVE_LIMIT {
        return Err(wire::Error::new(Code::BadRequest, format!("more than {} stripes", wire::HAVE_LIMIT)));
    }
    let stripes = call.stripes.iter().map(|id| wire::id("stripe", id)).collect::<Result<Vec<StripeId>, _>>()?;
    if let (Some(vault), Some(live_set)) = (caller_vault, call.hold) {
        check_claimed_live_set(&rpc.vaults, vault, live_set).await?;
    }
    work(rpc, move |rpc| {
        let view = rpc.membership.view();
        // A node that holds more than its capacity is about to hand shards on, so it does not report itself as a home.
        let keeps_its_shards = rpc.record.excess_bytes() == 0;
        let holding = |stripe: &StripeId| {
            let mut held = rpc.repair.local_shards(stripe);
            if !held.is_empty() && is_hidden(rpc, stripe, caller_vault)? {
                held.clear();
            }
            if !held.is_empty()
                && let Some(live_set) = call.hold
            {
                match rpc.vaults.live_sets.hold(stripe, live_set) {
                    // A damaged shard is reported as missing below.
                    Err(error) if !error.is_shard_lost() => return Err(store_error(error)),
                    _ => held = rpc.repair.local_shards(stripe),
                }
            }
            let of = |live: bool| held.iter().filter(move |held| (held.state == ShardState::Live) == live);
            let home = keeps_its_shards
                && held.first().is_some_and(|held| {
                    view.ring
                        .stripe_preference_list(stripe, held.scheme)
                        .iter()
                        .take(held.scheme.n())
                        .any(|node| node == view.me)
                });
            Ok(wire::Holding {
                live: of(true).map(|held| held.index as u32).collect(),
                trash: of(false).map(|held| held.index as u32).collect(),
                damaged: visible_damaged(rpc, stripe, caller_vault).iter().map(|held| held.index as u32).collect(),
                condemned: rpc.vaults.live_sets.has_condemned(stripe),
                waiting: rpc.vaults.live_sets.is_in_grace_period(stripe, &held),
                complete: held.iter().any(|held| held.complete),
                needed: held.first().map_or(0, |held| held.scheme.k() as u32),
                width: held.first().map_or(0, |held| held.scheme.n() as u32),
                home,
            })
        };
        let holdings = stripes.iter().map(holding).collect::<Result<_, wire::Error>>()?;
        // The lineage changes when this store may have lost shards, which tells the caller that earlier answers are
        // void.
        Ok(wire::HaveShardsReply { holdings, lineage: rpc.store.lineage() })
    })
    .await
}

/// Runs `act` on one shard, if the caller may see it.
async fn on_shard<T: Send + 'static>(
    rpc: &Arc<Rpc>,
    caller: &Caller,
    stripe: &Bytes,
    index: u32,
    act: impl FnOnce(&Rpc, ShardKey) -> Result<T, wire::Error> + Send + 'static,
) -> Result<T, wire::Error> {
    let caller_vault = device_of(caller, Rights::READ)?.map(|cert| cert.vault());
    let stripe: StripeId = wire::id("stripe", stripe)?;
    work(rpc, move |rpc| {
        if is_hidden(rpc, &stripe, caller_vault)? {
            return Err(store_error(StoreError::NotFound));
        }
        act(rpc, ShardKey { stripe, index: index as usize })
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
        let read =
            rpc.vaults.live_sets.read(key, call.offset..call.offset.saturating_add(1), VerifyBy::Store).map_err(
                |error| {
                    if error.is_shard_lost() {
                        rpc.storage.report_corrupt(key.stripe, FoundBy::Audit);
                    }
                    store_error(error)
                },
            )?;
        let chunk = proof::chunk_around(call.offset, read.tree.shard_len());
        let within = (chunk.start - read.offset) as usize..(chunk.end - read.offset) as usize;
        match proof::prove(&read.tree, &read.data, call.offset) {
            Some(siblings) => Ok(wire::ProveShardReply { chunk: read.data.slice(within), siblings: siblings.into() }),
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
    let caller_vault = device_of(caller, Rights::READ)?.map(|cert| cert.vault());
    if call.moved.len() > wire::HAVE_LIMIT {
        return Err(wire::Error::new(Code::BadRequest, format!("more than {} stripes", wire::HAVE_LIMIT)));
    }
    let view = rpc.membership.view();
    for moved in &call.moved {
        let stripe: StripeId = wire::id("stripe", &moved.stripe)?;
        let nodes = moved.nodes.iter().take(SHARDS_LIMIT).map(|id| wire::id("node", id));
        let nodes = nodes.collect::<Result<Vec<NodeId>, _>>()?;
        // Only nodes move shards, and only nodes that are up can be asked.
        if caller_vault.is_none() && !rpc.store.shards_of(&stripe).is_empty() {
            rpc.repair.alerts.add_move(stripe, nodes.into_iter().filter(|node| view.is_up(node)).collect());
        }
    }
    if call.stripe.is_empty() && !call.moved.is_empty() {
        return Ok(wire::AlertReply {});
    }
    let stripe: StripeId = wire::id("stripe", &call.stripe)?;
    work(rpc, move |rpc| {
        // A node with only trashed shards does not repair the stripe, and would echo the alert to the others.
        let held = rpc.store.shards_of(&stripe);
        if live_indices(&held).next().is_some() && !is_hidden(rpc, &stripe, caller_vault)? {
            rpc.repair.alerts.add_loss(stripe);
        }
        Ok(wire::AlertReply {})
    })
    .await
}
