//! Decides whether a vault may store one more shard on this node (a *put*). The rules are in `vaults::quota`.
//!
//! A vault is limited by a fixed *quota*, or by its member's *share*: as much as that member contributes. A put is
//! admitted in three cases:
//!
//! - It fits that limit.
//! - It repairs an existing stripe. A node could pass off new data as a repair, so under a quota the stripe's other
//!   holders must *confirm* that the stripe exists.
//! - It fits the *reserve*, extra space that lets a full vault write the metadata that deletes files. The reserve
//!   counts from a *baseline*: a vault that was full at 10 GB may grow to 10 GB plus the reserve.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use potluck_proto::cert::VaultCert;
use potluck_proto::id::NodeId;
use potluck_proto::stripe::SignedHeader;
use potluck_proto::wire::{self, Code};

use super::Rpc;
use crate::membership::View;
use crate::membership::scores::Trust;
use crate::repair::poll;
use crate::store::ShardState;
use crate::vaults::quota::{QuotaAccount, StripeLookup, node_allowance, was_stored_before};
use crate::vaults::shares::ShareBalance;

/// The maximum number of nodes asked about a stripe.
const MAX_ASKED_NODES: usize = 64;

/// The timeout for all of them together. The shard's sender waits ten seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a put is admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AdmissionReason {
    /// It fits the vault's limit, the vault has none, or the shard is here already.
    WithinLimit,
    /// It uses the reserve.
    Reserve,
    /// It is a repair, which no quota limits.
    Repair,
}

/// Returns the account of a stripe's vault under its quota, or `None` if it has no quota.
fn account_by_quota(rpc: &Rpc, header: &SignedHeader) -> Option<QuotaAccount> {
    let view = rpc.membership.view();
    let quota = view.table.vault(&header.vault).map_or(0, VaultCert::quota);
    let ring_fraction = view.ring.share(&view.me);
    (quota > 0).then(|| QuotaAccount {
        allowed: node_allowance(quota, ring_fraction, header.scheme),
        used: rpc.vaults.charged_bytes(&header.vault),
        saved_baseline: rpc.vaults.quotas.baseline(&header.vault),
    })
}

/// Returns the account of a vault with a share.
///
/// The vault may use what it had on this node when its `balance` was computed, plus this node's part of what its member
/// had left then. If the member is over its limit, the allowance on this node shrinks in proportion: when the member
/// uses 125 GB of its 100 GB, a vault that had 10 GB here is allowed 8 GB.
fn account_by_share(rpc: &Rpc, header: &SignedHeader, balance: ShareBalance) -> QuotaAccount {
    let ShareBalance { local_bytes, member_used, member_limit, .. } = balance;
    let view = rpc.membership.view();
    let ring_fraction = view.ring.share(&view.me);
    let allowed = match member_limit.checked_sub(member_used) {
        Some(member_free) => local_bytes.saturating_add(node_allowance(member_free, ring_fraction, header.scheme)),
        None => (local_bytes as f64 * member_limit as f64 / member_used as f64) as u64,
    };
    let saved_baseline = rpc.vaults.quotas.baseline(&header.vault);
    QuotaAccount { allowed, used: rpc.vaults.charged_bytes(&header.vault), saved_baseline }
}

/// Admits a shard or refuses it, and updates its vault's baseline. `is_from_repair` means that a node sent the shard on
/// its own behalf, not for a device. May block on the disk.
pub(crate) fn admit(
    rpc: &Rpc,
    header: &SignedHeader,
    index: usize,
    is_from_repair: bool,
) -> Result<AdmissionReason, wire::Error> {
    let vault = header.vault;
    let has_share = rpc.membership.view().table.admin_records().is_limited_by_share(&vault);
    if has_share && is_from_repair {
        // Under a share, a repair needs no confirmation. A vault can exceed its share without any abuse, when its
        // member's contribution shrinks. Demanding a confirmation would then block the repair of a last copy, which no
        // other node could confirm.
        return Ok(AdmissionReason::Repair);
    }
    let balance = if has_share { rpc.vaults.shares.balance_and_request_refresh(&vault) } else { None };
    let account = match balance {
        Some(balance) => Some(account_by_share(rpc, header, balance)),
        None => account_by_quota(rpc, header),
    };
    let Some(account) = account else { return Ok(AdmissionReason::WithinLimit) };
    if account.fits_quota(u64::from(header.shard_len)) {
        if account.saved_baseline.is_some() {
            // The vault is within its limit again, so clear the baseline.
            rpc.vaults.quotas.set_baseline(vault, None);
        }
        return Ok(AdmissionReason::WithinLimit);
    }
    // A shard that is already here takes no more space.
    let is_already_stored =
        rpc.store.shards_of(&header.id()).iter().any(|shard| shard.index == index && shard.state == ShardState::Live);
    if is_already_stored {
        return Ok(AdmissionReason::WithinLimit);
    }
    let is_confirmed_repair =
        is_from_repair && rpc.vaults.quotas.cached_lookup(&header.id()) == Some(StripeLookup::StoredBefore);
    if is_confirmed_repair {
        return Ok(AdmissionReason::Repair);
    }
    if fits_reserve(rpc, header, &account) {
        rpc.vaults.quotas.set_baseline(vault, Some(account.effective_baseline()));
        return Ok(AdmissionReason::Reserve);
    }
    Err(refusal(balance))
}

/// Returns whether a shard fits its vault's reserve. That is larger for a prune, which writes before it frees space,
/// and after each change of the vault's keys, which a full vault must be able to record.
fn fits_reserve(rpc: &Rpc, header: &SignedHeader, account: &QuotaAccount) -> bool {
    let key_epoch =
        rpc.membership.view().table.vault_states().vault_policy(&header.vault).map_or(0, |policy| policy.epoch);
    // Prunes are numbered, and `born` is the one for which the stripe was written. Only a prune writes for a future
    // one.
    let is_prune = header.born > rpc.vaults.live_sets.followed_number(&header.vault);
    account.fits_reserve(u64::from(header.shard_len), is_prune, key_epoch)
}

/// Returns the error for a put that does not fit. `balance` is `None` if a fixed quota was applied.
fn refusal(balance: Option<ShareBalance>) -> wire::Error {
    match balance {
        None => wire::Error::new(Code::Quota, "the vault's quota is used up on this node"),
        Some(balance) if balance.is_current() => {
            wire::Error::new(Code::Quota, "the vault's member has used up its share")
        }
        Some(_) => wire::Error::new(Code::Overloaded, "this node is working out the vault's share"),
    }
}

/// Raises the baseline after a repaired shard is stored, so that the repair uses none of the reserve. `reason` is the
/// result of `admit`. Blocks on the disk.
pub(crate) fn after_put(rpc: &Rpc, header: &SignedHeader, reason: AdmissionReason) {
    if reason == AdmissionReason::Repair
        && let Some(baseline) = rpc.vaults.quotas.baseline(&header.vault)
    {
        rpc.vaults.quotas.set_baseline(header.vault, Some(baseline + u64::from(header.shard_len)));
    }
}

/// If a shard from the node `sender` exceeds the quota, finds out whether its stripe was stored before, and caches that
/// for `admit`. It asks other nodes, because the sender's own claim does not count.
pub(crate) async fn confirm_repair(rpc: &Arc<Rpc>, header: &SignedHeader, sender: NodeId) -> Result<(), wire::Error> {
    let stripe = header.id();
    let exceeds_quota =
        account_by_quota(rpc, header).is_some_and(|account| !account.fits_quota(u64::from(header.shard_len)));
    if !exceeds_quota || rpc.vaults.quotas.cached_lookup(&stripe).is_some() {
        return Ok(());
    }
    let Ok(Some(lookup)) = tokio::time::timeout(LOOKUP_TIMEOUT, look_up_stripe(rpc, header, sender)).await else {
        // Not a quota error, which would stop the sender from retrying.
        return Err(wire::Error::new(
            Code::Overloaded,
            "the stripe's other holders did not answer in time: try again later",
        ));
    };
    rpc.vaults.quotas.cache_lookup(stripe, lookup);
    Ok(())
}

/// Asks peers for their shards of a stripe, until those and the local ones would allow a repair. Returns `None` if no
/// lookup can be started.
async fn look_up_stripe(rpc: &Arc<Rpc>, header: &SignedHeader, sender: NodeId) -> Option<StripeLookup> {
    let stripe = header.id();
    let _permit = rpc.vaults.quotas.lookups.acquire().await.ok()?;
    let view = rpc.membership.view();
    let mut known_indices: BTreeSet<usize> = rpc.store.shards_of(&stripe).iter().map(|shard| shard.index).collect();
    let nodes = nodes_to_ask(rpc, &view, header, sender);
    let mut answers = poll::ask_each(&rpc.repair, &view, nodes.into_iter().map(|node| (node, vec![stripe])));
    while !was_stored_before(header.scheme.k(), &known_indices) {
        let Some((_, _, answer)) = answers.next().await else { return Some(StripeLookup::Unconfirmed) };
        let holding = answer.and_then(|answer| answer.holdings.into_iter().next()).unwrap_or_default();
        // Ignore a holder that has condemned the stripe as garbage, since garbage needs no repair.
        if !holding.condemned {
            let indices = holding.live.iter().chain(&holding.trash).map(|index| *index as usize);
            known_indices.extend(indices.filter(|index| *index < header.scheme.n()));
        }
    }
    Some(StripeLookup::StoredBefore)
}

/// Returns the peers that may hold a stripe: those on its preference list, and then the others, such as leaving nodes.
fn nodes_to_ask(rpc: &Rpc, view: &View, header: &SignedHeader, sender: NodeId) -> Vec<NodeId> {
    let preference_list: Vec<NodeId> = view.ring.stripe_preference_list(&header.id(), header.scheme).iter().collect();
    let listed_peers = preference_list.iter().copied().filter(|node| view.is_up(node) && *node != view.me);
    let unlisted_peers = view.others_up().filter(|node| !preference_list.contains(node));
    let is_credible = |node: &NodeId| *node != sender && rpc.repair.scores.trust(node) != Trust::Excluded;
    listed_peers.chain(unlisted_peers).filter(is_credible).take(MAX_ASKED_NODES).collect()
}
