//! Answers the `Holdings` call, with which a head replica asks for this node's *holdings*: the live shards that it
//! stores. The replica keeps them in its inventory.
//!
//! The reply has either the store's changes since the caller's last call, or the full holdings in those ranges of
//! stripe ids where the caller's checksums differ. A *prefix* is the first eight bytes of a stripe id.

use std::collections::BTreeMap;
use std::sync::Arc;

use potluck_proto::wire::{self, Code, HoldingsReply};

use super::InventorySync;
use crate::context::Subsystem;
use crate::inventory::holdings::{
    self, HeldShards, Holding, MAX_RANGES_PER_CALL, MAX_STRIPES_PER_REPLY, MAX_VAULTS_PER_CALL, shard_checksum,
};
use crate::inventory::stripes::{Prefix, lowest, prefix};
use crate::store::{ShardInfo, VaultTag};

/// Shards that are read from the store's table at once.
const PAGE_SIZE: usize = 1024;

/// Answers a `Holdings` call.
pub(crate) async fn holdings(sync: &Arc<InventorySync>, call: wire::Holdings) -> Result<HoldingsReply, wire::Error> {
    let vaults: Vec<VaultTag> = call.vaults.iter().map(|vault| VaultTag(vault.to_le_bytes())).collect();
    let has_many_ranges = call.compare.as_ref().is_some_and(|it| !(1..=MAX_RANGES_PER_CALL).contains(&it.sums.len()));
    if vaults.len() > MAX_VAULTS_PER_CALL || !vaults.is_sorted() || has_many_ranges {
        return Err(wire::Error::new(Code::BadRequest, "the vaults or the ranges are out of order, or too many"));
    }
    if sync.inventory.own.untagged.get().is_none() {
        return Err(wire::Error::new(Code::Overloaded, "this node is still reading its store"));
    }
    let answer = sync.blocking(move |sync| {
        let (all, reply) = match &call.compare {
            Some(ranges) => compare(sync, &vaults, ranges),
            None => changes(sync, &vaults, &call),
        };
        // Read the live sets last, so that the caller learns of each one that has removed one of these shards.
        let view = sync.membership.view();
        let known = view
            .table
            .vaults()
            .map(|cert| (VaultTag::from(&cert.vault()), sync.vaults.live_sets.number(&cert.vault())));
        let known: BTreeMap<VaultTag, u64> = known.collect();
        let live_sets = vaults.iter().map(|vault| known.get(vault).copied().unwrap_or(0)).collect();
        HoldingsReply { lines: holdings::encode(&vaults, &all).into(), live_sets, run: sync.inventory.own.run, ..reply }
    });
    answer.await.map_err(|error| wire::Error::new(Code::Internal, error.to_string()))
}

/// Returns the holdings of the stripes that have changed since the change number `call.since`. The reply says
/// `has_forgotten` if that number is from another run of this node, or is too old.
fn changes(sync: &InventorySync, vaults: &[VaultTag], call: &wire::Holdings) -> (Vec<Holding>, HoldingsReply) {
    let own = &sync.inventory.own;
    let (changes, end) = sync.store.with_table(|table| {
        let since = table.changes().since(call.since).filter(|_| call.run == own.run);
        (since.map(|since| Vec::from_iter(since.take(MAX_STRIPES_PER_REPLY).copied())), table.changes().next())
    });
    let Some(changes) = changes else {
        return (Vec::new(), HoldingsReply { next: end, has_forgotten: true, ..HoldingsReply::default() });
    };
    let stripes: BTreeMap<_, _> = changes.iter().map(|it| (it.stripe, own.vault_of(&it.stripe, it.vault))).collect();
    let wanted = stripes.into_iter().filter(|(_, vault)| vaults.binary_search(vault).is_ok());
    let holding = |(stripe, vault)| Holding {
        vault,
        prefix: prefix(&stripe),
        shards: HeldShards::among(&sync.store.shards_of(&stripe)),
    };
    let next = call.since + changes.len() as u64;
    (wanted.map(holding).collect(), HoldingsReply { next, has_more: next < end, ..HoldingsReply::default() })
}

/// Returns the holdings in the ranges whose checksums differ, until the reply is full.
fn compare(sync: &InventorySync, vaults: &[VaultTag], ranges: &wire::Ranges) -> (Vec<Holding>, HoldingsReply) {
    let mut all = Vec::<Holding>::new();
    let mut reply = HoldingsReply::default();
    let mut own = live_from(sync, vaults, ranges.first).peekable();
    for (((_, last), their_sum), position) in holdings::bounds(ranges).zip(&ranges.sums).zip(0..) {
        let before = all.len();
        let mut sum = 0_u64;
        while let Some(holding) = own.next_if(|holding| holding.prefix <= last) {
            if all.len() == MAX_STRIPES_PER_REPLY {
                // The reply is full. Leave this range for the next call, unless it is the first: then send a part of
                // it.
                match before {
                    0 => (reply.differing, reply.last) = (vec![position], all[MAX_STRIPES_PER_REPLY - 1].prefix),
                    _ => all.truncate(before),
                }
                return (all, reply);
            }
            if let Some(HeldShards { scheme, indices, .. }) = &holding.shards {
                for index in indices {
                    sum = sum.wrapping_add(shard_checksum(holding.vault, holding.prefix, *scheme, *index));
                }
            }
            all.push(holding);
        }
        if sum == *their_sum {
            all.truncate(before)
        } else {
            reply.differing.push(position)
        }
        reply.last = last;
    }
    (all, reply)
}

/// Returns the stripes of these vaults that have live shards here, in order, from the prefix `first` on.
fn live_from(sync: &InventorySync, vaults: &[VaultTag], first: Prefix) -> impl Iterator<Item = Holding> {
    let mut after = (first > 0).then(|| lowest(first));
    let pages = std::iter::from_fn(move || {
        let page = sync.store.page(after, PAGE_SIZE);
        after = Some(page.last()?.0);
        let holding = |(stripe, held): &(_, smallvec::SmallVec<[ShardInfo; 1]>)| {
            let vault = sync.inventory.own.vault_of(stripe, held[0].vault);
            vaults.binary_search(&vault).ok()?;
            Some(Holding { vault, prefix: prefix(stripe), shards: Some(HeldShards::among(held)?) })
        };
        Some(Vec::from_iter(page.iter().filter_map(holding)))
    });
    pages.flatten()
}
