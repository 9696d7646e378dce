//! Answers the `Holdings` call, with which a head replica asks for this node's *holdings*: the live shards that it
//! stores. The replica keeps them in its inventory.
//!
//! The store numbers its changes, anew in each *run* of the node's process. The reply has either the changes since the
//! caller's last call, or the full holdings in those ranges of stripe ids where the caller's checksums differ. A
//! *prefix* is the first eight bytes of a stripe's id, and a *tag* those of a vault's id.

use std::collections::BTreeMap;
use std::sync::Arc;

use potluck_proto::wire::{self, Code, HoldingsReply};

use super::InventorySync;
use crate::context::Subsystem;
use crate::inventory::holdings::{
    self, HeldShards, Holding, MAX_RANGES_PER_CALL, MAX_STRIPES_PER_REPLY, MAX_VAULTS_PER_CALL, shard_checksum,
};
use crate::inventory::stripes::{Prefix, lowest_id_with_prefix, prefix};
use crate::store::{ShardInfo, VaultTag};

/// Shards that are read from the store's table at once.
const PAGE_SIZE: usize = 1024;

/// Answers a `Holdings` call.
pub(crate) async fn holdings(sync: &Arc<InventorySync>, call: wire::Holdings) -> Result<HoldingsReply, wire::Error> {
    let vaults: Vec<VaultTag> = call.vaults.iter().map(|vault| VaultTag(vault.to_le_bytes())).collect();
    let has_bad_range_count =
        call.compare.as_ref().is_some_and(|ranges| !(1..=MAX_RANGES_PER_CALL).contains(&ranges.sums.len()));
    if vaults.len() > MAX_VAULTS_PER_CALL || !vaults.is_sorted() || has_bad_range_count {
        return Err(wire::Error::new(Code::BadRequest, "the vaults or the ranges are out of order, or too many"));
    }
    // Old log records have no tag. Their vaults are looked up once after the start, for `vault_of`.
    let are_vaults_known = sync.inventory.local_source.vaults_of_untagged_stripes.get().is_some();
    if !are_vaults_known {
        return Err(wire::Error::new(Code::Overloaded, "this node is still reading its store"));
    }
    let answer = sync.blocking(move |sync| {
        let (reported, reply) = match &call.compare {
            Some(ranges) => compare(sync, &vaults, ranges),
            None => changes(sync, &vaults, &call),
        };
        // Read the live sets last, so that the caller learns of each one that has removed one of these shards.
        let live_sets = live_set_numbers(sync, &vaults);
        let encoded_holdings = holdings::encode(&vaults, &reported);
        HoldingsReply { lines: encoded_holdings.into(), live_sets, run: sync.inventory.local_source.run_id, ..reply }
    });
    answer.await.map_err(|error| wire::Error::new(Code::Internal, error.to_string()))
}

/// Returns the number of each vault's newest live set on this node, or 0 for an unknown vault.
fn live_set_numbers(sync: &InventorySync, tags: &[VaultTag]) -> Vec<u64> {
    let view = sync.membership.view();
    let vaults = view.table.vaults().map(|cert| cert.vault());
    let numbers: BTreeMap<VaultTag, u64> =
        vaults.map(|vault| (VaultTag::from(&vault), sync.vaults.live_sets.number(&vault))).collect();
    tags.iter().map(|tag| numbers.get(tag).copied().unwrap_or(0)).collect()
}

/// Returns the holdings of the stripes that have changed since the change number `call.since`. The reply says
/// `has_forgotten` if that number is from another run of this node, or is too old.
fn changes(sync: &InventorySync, vaults: &[VaultTag], call: &wire::Holdings) -> (Vec<Holding>, HoldingsReply) {
    let local = &sync.inventory.local_source;
    let is_same_run = call.run == local.run_id;
    let (changes, end) = sync.store.with_table(|table| {
        let changes = if is_same_run { table.changes().since(call.since) } else { None };
        (changes.map(|changes| Vec::from_iter(changes.take(MAX_STRIPES_PER_REPLY).copied())), table.changes().next())
    });
    let Some(changes) = changes else {
        return (Vec::new(), HoldingsReply { next: end, has_forgotten: true, ..HoldingsReply::default() });
    };
    let stripes: BTreeMap<_, _> =
        changes.iter().map(|change| (change.stripe, local.vault_of(&change.stripe, change.vault))).collect();
    let wanted = stripes.into_iter().filter(|(_, vault)| vaults.binary_search(vault).is_ok());
    let holding = |(stripe, vault)| Holding {
        vault,
        prefix: prefix(&stripe),
        shards: HeldShards::from_live_shards(&sync.store.shards_of(&stripe)),
    };
    let next = call.since + changes.len() as u64;
    (wanted.map(holding).collect(), HoldingsReply { next, has_more: next < end, ..HoldingsReply::default() })
}

/// Returns the holdings in the ranges whose checksums differ, until the reply is full. In the reply, `differing` has
/// the positions of those ranges, and `last` is the last prefix that was compared.
fn compare(sync: &InventorySync, vaults: &[VaultTag], ranges: &wire::Ranges) -> (Vec<Holding>, HoldingsReply) {
    let mut reported = Vec::<Holding>::new();
    let mut reply = HoldingsReply::default();
    let mut local_holdings = holdings_from(sync, vaults, ranges.first).peekable();
    for (((_, last_prefix), caller_checksum), position) in holdings::range_bounds(ranges).zip(&ranges.sums).zip(0..) {
        let len_before_range = reported.len();
        let mut checksum = 0_u64;
        while let Some(holding) = local_holdings.next_if(|holding| holding.prefix <= last_prefix) {
            if reported.len() == MAX_STRIPES_PER_REPLY {
                if len_before_range == 0 {
                    // This range alone overfills the reply, so send a part of it.
                    reply.differing = vec![position];
                    reply.last = reported[MAX_STRIPES_PER_REPLY - 1].prefix;
                } else {
                    // Leave this range for the next call.
                    reported.truncate(len_before_range);
                }
                return (reported, reply);
            }
            checksum = checksum.wrapping_add(holding_checksum(&holding));
            reported.push(holding);
        }
        if checksum == *caller_checksum {
            reported.truncate(len_before_range);
        } else {
            reply.differing.push(position);
        }
        reply.last = last_prefix;
    }
    (reported, reply)
}

/// Returns the wrapping sum of the checksums of a holding's shards.
fn holding_checksum(holding: &Holding) -> u64 {
    let Some(HeldShards { scheme, indices, .. }) = &holding.shards else { return 0 };
    let checksums = indices.iter().map(|index| shard_checksum(holding.vault, holding.prefix, *scheme, *index));
    checksums.fold(0, u64::wrapping_add)
}

/// Returns the stripes of these vaults that have live shards here, in order, from the prefix `first` on.
fn holdings_from(sync: &InventorySync, vaults: &[VaultTag], first: Prefix) -> impl Iterator<Item = Holding> {
    // A page begins after this id. That skips no real stripe, since all but eight bytes of the id are zero.
    let mut after = (first > 0).then(|| lowest_id_with_prefix(first));
    let pages = std::iter::from_fn(move || {
        let page = sync.store.stripe_page(after, PAGE_SIZE);
        after = Some(page.last()?.0);
        let holding = |(stripe, held): &(_, smallvec::SmallVec<[ShardInfo; 1]>)| {
            let vault = sync.inventory.local_source.vault_of(stripe, held[0].vault);
            vaults.binary_search(&vault).ok()?;
            Some(Holding { vault, prefix: prefix(stripe), shards: Some(HeldShards::from_live_shards(held)?) })
        };
        Some(Vec::from_iter(page.iter().filter_map(holding)))
    });
    pages.flatten()
}
