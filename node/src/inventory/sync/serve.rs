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

/// The holdings that a call has asked for, and a reply in which only the fields for paging and for the differing ranges
/// are set so far.
struct PartialReply {
    holdings: Vec<Holding>,
    reply: HoldingsReply,
}

/// Answers a `Holdings` call.
pub(crate) async fn holdings(sync: &Arc<InventorySync>, call: wire::Holdings) -> Result<HoldingsReply, wire::Error> {
    let vaults: Vec<VaultTag> = call.vaults.iter().map(|vault| VaultTag(vault.to_le_bytes())).collect();
    let has_bad_range_count =
        call.compare.as_ref().is_some_and(|ranges| !(1..=MAX_RANGES_PER_CALL).contains(&ranges.sums.len()));
    if vaults.len() > MAX_VAULTS_PER_CALL || !vaults.is_sorted() || has_bad_range_count {
        return Err(wire::Error::new(Code::BadRequest, "the vaults or the ranges are out of order, or too many"));
    }
    // Log records of an old format name no vault. Refuse until their vaults have been looked up, soon after the start.
    let are_vaults_known = sync.inventory.local_shards.vaults_of_untagged_stripes.get().is_some();
    if !are_vaults_known {
        return Err(wire::Error::new(Code::Overloaded, "this node is still reading its store"));
    }
    let answer = sync.blocking(move |sync| {
        let PartialReply { holdings: reported, reply } = match &call.compare {
            Some(ranges) => report_differing_ranges(sync, &vaults, ranges),
            None => report_changes(sync, &vaults, &call),
        };
        // Read the live sets last, so that the reply names every live set that explains a missing shard.
        let live_sets = live_set_numbers(sync, &vaults);
        let encoded_holdings = holdings::encode(&vaults, &reported);
        HoldingsReply { lines: encoded_holdings.into(), live_sets, run: sync.inventory.local_shards.run_id, ..reply }
    });
    answer.await.map_err(|error| wire::Error::new(Code::Internal, error.to_string()))
}

/// Returns the number of the live set by which this node collects each vault's garbage, or 0 if there is none.
fn live_set_numbers(sync: &InventorySync, tags: &[VaultTag]) -> Vec<u64> {
    let view = sync.membership.view();
    let vaults = view.table.vaults().map(|cert| cert.vault());
    let numbers: BTreeMap<VaultTag, u64> =
        vaults.map(|vault| (VaultTag::from(&vault), sync.vaults.live_sets.followed_number(&vault))).collect();
    tags.iter().map(|tag| numbers.get(tag).copied().unwrap_or(0)).collect()
}

/// Reports the stripes that have changed since the change number `call.since`. The reply says `has_forgotten` if that
/// number is from another run of this node, or is too old. Its `next` is the change number for the next call.
fn report_changes(sync: &InventorySync, vaults: &[VaultTag], call: &wire::Holdings) -> PartialReply {
    let local_shards = &sync.inventory.local_shards;
    let is_same_run = call.run == local_shards.run_id;
    let (changes, next_change_number) = sync.store.with_table(|table| {
        let changes = if is_same_run { table.changes().since(call.since) } else { None };
        (changes.map(|changes| Vec::from_iter(changes.take(MAX_STRIPES_PER_REPLY).copied())), table.changes().next())
    });
    let Some(changes) = changes else {
        let reply = HoldingsReply { next: next_change_number, has_forgotten: true, ..HoldingsReply::default() };
        return PartialReply { holdings: Vec::new(), reply };
    };
    let vault_by_stripe: BTreeMap<_, _> =
        changes.iter().map(|change| (change.stripe, local_shards.vault_of(&change.stripe, change.vault))).collect();
    let mut holdings = Vec::new();
    for (stripe, vault) in vault_by_stripe {
        if vaults.binary_search(&vault).is_ok() {
            // `None` tells the caller that this node no longer holds the stripe.
            let shards = HeldShards::from_live_shards(&sync.store.shards_of(&stripe));
            holdings.push(Holding { vault, prefix: prefix(&stripe), shards });
        }
    }
    let first_unreported = call.since + changes.len() as u64;
    let has_more = first_unreported < next_change_number;
    PartialReply { holdings, reply: HoldingsReply { next: first_unreported, has_more, ..HoldingsReply::default() } }
}

/// Reports the holdings in the ranges whose checksums differ, until the reply is full. In the reply, `differing` has
/// the positions of those ranges, and `last` is the last prefix that was compared.
fn report_differing_ranges(sync: &InventorySync, vaults: &[VaultTag], ranges: &wire::Ranges) -> PartialReply {
    let mut reported = Vec::<Holding>::new();
    let mut reply = HoldingsReply::default();
    let mut local_holdings = holdings_from(sync, vaults, ranges.first).peekable();
    let caller_checksums = &ranges.sums;
    for (position, (_, range_end)) in holdings::range_bounds(ranges).take(caller_checksums.len()).enumerate() {
        let free_slots = MAX_STRIPES_PER_REPLY - reported.len();
        // Read one holding more than fits, to learn whether the range overfills the reply.
        let in_range = std::iter::from_fn(|| local_holdings.next_if(|holding| holding.prefix <= range_end));
        let mut in_range: Vec<Holding> = in_range.take(free_slots + 1).collect();
        if in_range.len() > free_slots {
            // Leave this range for the next call, unless it overfills even an empty reply. Then send its beginning.
            if reported.is_empty() {
                in_range.truncate(MAX_STRIPES_PER_REPLY);
                reply.differing = vec![position as u32];
                reply.last = in_range[MAX_STRIPES_PER_REPLY - 1].prefix;
                reported = in_range;
            }
            break;
        }
        let checksum = in_range.iter().map(holding_checksum).fold(0, u64::wrapping_add);
        if checksum != caller_checksums[position] {
            reply.differing.push(position as u32);
            reported.extend(in_range);
        }
        reply.last = range_end;
    }
    PartialReply { holdings: reported, reply }
}

/// Returns the wrapping sum of the checksums of a holding's shards.
fn holding_checksum(holding: &Holding) -> u64 {
    let Some(HeldShards { scheme, indices, .. }) = &holding.shards else { return 0 };
    let checksums = indices.iter().map(|index| shard_checksum(holding.vault, holding.prefix, *scheme, *index));
    checksums.fold(0, u64::wrapping_add)
}

/// Returns the stripes of these vaults that have live shards here, in order, from the prefix `first` on.
fn holdings_from(sync: &InventorySync, vaults: &[VaultTag], first: Prefix) -> impl Iterator<Item = Holding> {
    // A page begins behind the id `after`, which at first is the prefix padded with zeros. That skips no stripe,
    // because ids are hashes, and so in practice none ends in zeros like that.
    let mut after = (first > 0).then(|| lowest_id_with_prefix(first));
    let pages = std::iter::from_fn(move || {
        let page = sync.store.stripe_page(after, PAGE_SIZE);
        after = Some(page.last()?.0);
        let holding = |(stripe, shards): &(_, smallvec::SmallVec<[ShardInfo; 1]>)| {
            let vault = sync.inventory.local_shards.vault_of(stripe, shards[0].vault);
            vaults.binary_search(&vault).ok()?;
            Some(Holding { vault, prefix: prefix(stripe), shards: Some(HeldShards::from_live_shards(shards)?) })
        };
        Some(Vec::from_iter(page.iter().filter_map(holding)))
    });
    pages.flatten()
}
