//! Decides whether a vault may store one more shard on this node (a *put*). The rules are in `vaults::quota`.
//!
//! A vault is limited by a fixed *quota*, or by its member's *share*: as much as that member contributes. A put is
//! admitted if it fits that limit, if it repairs an existing stripe, or if it fits the *reserve*: some extra space that
//! lets a full vault delete files. The reserve counts from a *baseline*, the vault's usage when it began to use it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use potluck_proto::cert::VaultCert;
use potluck_proto::id::NodeId;
use potluck_proto::stripe::SignedHeader;
use potluck_proto::wire::{self, Code};

use super::Rpc;
use crate::membership::scores::Trust;
use crate::repair::poll;
use crate::store::ShardState;
use crate::vaults::quota::{QuotaAccount, is_stored, part_of};
use crate::vaults::shares::ShareBalance;

/// The maximum number of nodes asked about a stripe.
const MAX_ASKED_NODES: usize = 64;

/// The timeout for all of them together. The shard's sender waits ten seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a put is admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PutGrounds {
    /// It fits the quota.
    Quota,
    /// It uses the reserve.
    Reserve,
    /// It is a repair, which no quota limits.
    Repair,
}

/// Returns the account of a stripe's vault under its quota, or `None` if it has no quota.
fn account(rpc: &Rpc, header: &SignedHeader) -> Option<QuotaAccount> {
    let view = rpc.membership.view();
    let quota = view.table.vault(&header.vault).map_or(0, VaultCert::quota);
    (quota > 0).then(|| QuotaAccount {
        allowed: part_of(quota, view.ring.share(&view.me), header.scheme),
        used: rpc.vaults.charged_bytes(&header.vault),
        baseline: rpc.vaults.quotas.baseline(&header.vault),
    })
}

/// Returns the account of a vault with a share. It may use what it has `here`, plus this node's part of what its member
/// has left. If the member has `taken` more than is `allowed`, the allowance here shrinks in proportion.
fn account_by_share(
    rpc: &Rpc,
    header: &SignedHeader,
    ShareBalance { here, taken, allowed, .. }: ShareBalance,
) -> QuotaAccount {
    let view = rpc.membership.view();
    let part = match allowed.checked_sub(taken) {
        Some(left) => here.saturating_add(part_of(left, view.ring.share(&view.me), header.scheme)),
        None => (here as f64 * allowed as f64 / taken as f64) as u64,
    };
    let baseline = rpc.vaults.quotas.baseline(&header.vault);
    QuotaAccount { allowed: part, used: rpc.vaults.charged_bytes(&header.vault), baseline }
}

/// Checks a shard against its vault's quota. `by_node` means that a node sent it, not a device. May block on the disk.
pub(crate) fn check(rpc: &Rpc, header: &SignedHeader, index: usize, by_node: bool) -> Result<PutGrounds, wire::Error> {
    let has_share = rpc.membership.view().table.admin_records().has_share(&header.vault);
    if has_share && by_node {
        // A share never limits what a node sends. No other node could confirm the repair of a last copy, and exceeding
        // a share is no abuse.
        return Ok(PutGrounds::Repair);
    }
    let balance = has_share.then(|| rpc.vaults.shares.balance(&header.vault)).flatten();
    let by_share = balance.map(|balance| account_by_share(rpc, header, balance));
    let Some(account) = by_share.or_else(|| account(rpc, header)) else { return Ok(PutGrounds::Quota) };
    let vault = header.vault;
    let bytes = u64::from(header.shard_len);
    if account.is_within(bytes) {
        if account.baseline.is_some() {
            rpc.vaults.quotas.set_baseline(vault, None);
        }
        return Ok(PutGrounds::Quota);
    }
    let held = rpc.store.shards_of(&header.id());
    // A shard that is already here takes no more space.
    if held.iter().any(|held| held.index == index && held.state == ShardState::Live) {
        return Ok(PutGrounds::Quota);
    }
    if by_node && rpc.vaults.quotas.cached_lookup(&header.id()) == Some(true) {
        return Ok(PutGrounds::Repair);
    }
    let epoch =
        rpc.membership.view().table.vault_states().vault_policy(&vault).map_or(0, |vault_policy| vault_policy.epoch);
    // A stripe that was written for a later live set belongs to a prune, which gets a larger reserve.
    if account.fits_reserve(bytes, header.born > rpc.vaults.live_sets.number(&vault), epoch) {
        rpc.vaults.quotas.set_baseline(vault, Some(account.baseline()));
        return Ok(PutGrounds::Reserve);
    }
    Err(match balance {
        None => wire::Error::new(Code::Quota, "the vault's quota is used up on this node"),
        Some(balance) if balance.is_current() => {
            wire::Error::new(Code::Quota, "the vault's member has used up its share")
        }
        Some(_) => wire::Error::new(Code::Overloaded, "this node is working out the vault's share"),
    })
}

/// Raises the baseline after a repaired shard is stored, so that the repair uses none of the reserve. `room` is the
/// result of `check`. Blocks on the disk.
pub(crate) fn stored(rpc: &Rpc, header: &SignedHeader, room: PutGrounds) {
    let ground = rpc.vaults.quotas.baseline(&header.vault);
    if let (PutGrounds::Repair, Some(ground)) = (room, ground) {
        rpc.vaults.quotas.set_baseline(header.vault, Some(ground + u64::from(header.shard_len)));
    }
}

/// If a shard from the node `sender` exceeds the quota, finds out whether its stripe was stored before, and caches that
/// for `check`. It asks other nodes, because the sender's own claim does not count.
pub(crate) async fn confirm_repair(rpc: &Arc<Rpc>, header: &SignedHeader, sender: NodeId) -> Result<(), wire::Error> {
    let stripe = header.id();
    let exceeds_quota = account(rpc, header).is_some_and(|account| !account.is_within(u64::from(header.shard_len)));
    if !exceeds_quota || rpc.vaults.quotas.cached_lookup(&stripe).is_some() {
        return Ok(());
    }
    let k = header.scheme.k();
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, async {
        let _turn = rpc.vaults.quotas.lookups.acquire().await.ok()?;
        let view = rpc.membership.view();
        let mut others: BTreeSet<usize> = rpc.store.shards_of(&stripe).iter().map(|held| held.index).collect();
        let walk: Vec<NodeId> = view.ring.stripe_preference_list(&stripe, header.scheme).iter().collect();
        let leaving = view.others_up().filter(|node| !walk.contains(node));
        let asked: Vec<NodeId> = walk
            .iter()
            .copied()
            .filter(|node| view.is_up(node) && *node != view.me)
            .chain(leaving)
            .filter(|node| *node != sender && rpc.repair.scores.trust(node) != Trust::Excluded)
            .take(MAX_ASKED_NODES)
            .collect();
        let mut answers = poll::ask_each(&rpc.repair, &view, asked.into_iter().map(|node| (node, vec![stripe])));
        while !is_stored(k, &others) {
            let Some((_, _, answer)) = answers.next().await else { return Some(false) };
            let holding = answer.and_then(|answer| answer.holdings.into_iter().next()).unwrap_or_default();
            // Ignore a holder for which the stripe is garbage: it needs no repair.
            if !holding.condemned {
                let indices = holding.live.iter().chain(&holding.trash).map(|index| *index as usize);
                others.extend(indices.filter(|index| *index < header.scheme.n()));
            }
        }
        Some(true)
    });
    match found.await {
        Ok(Some(found)) => {
            rpc.vaults.quotas.cache_lookup(stripe, found);
            Ok(())
        }
        // Not a quota error, which would stop the sender from retrying.
        _ => Err(wire::Error::new(
            Code::Overloaded,
            "the stripe's other holders did not answer in time: try again later",
        )),
    }
}
