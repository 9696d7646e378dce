//! The garbage collection task: it learns of new live sets from the head replicas, and moves garbage to the trash.
//!
//! Each prune publishes a *live set* with the next number: the list of the stripes that the vault still needs. The log
//! messages call it a "sweep", and call garbage "condemned".
//!
//! The task checks all vaults every few hours, and a single vault as soon as a device or a peer hints at a new live
//! set. The handlers for those hints, and for the live set numbers that devices claim for their stripes, are here too.
//!
//! To *follow* a live set is to accept it as the vault's newest. It is *pending* until it has been *applied*: checked
//! against every local stripe. Only *settled* replicas, which have caught up with the others, decide which is newest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use futures_util::stream::StreamExt;
use potluck_proto::cert::Rights;
use potluck_proto::coding::codec::Codec;
use potluck_proto::head::SignedHead;
use potluck_proto::id::{Digest, NodeId, StripeId, VaultId};
use potluck_proto::live_set::LiveSet;
use potluck_proto::stripe::SignedHeader;
use potluck_proto::wire;
use potluck_proto::wire::{Code, reply, request};
use rand::RngExt;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::context::Subsystem;
use crate::membership::View;
use crate::metrics::label::Loop;
use crate::store::{ShardKey, StoreError, VerifyBy};
use crate::vaults::live_sets::agreed_on;
use crate::vaults::live_sets::claims::{QuorumAnswer, is_far_ahead};
use crate::vaults::{Vaults, head_reads};

/// The delay after a start before checking for missed live sets.
const STARTUP_DELAY: Duration = Duration::from_secs(10);

/// The time between two checks for unannounced live sets grows with the number of vaults, because a check asks all
/// replicas of each.
const INTERVAL_PER_VAULT: Duration = Duration::from_secs(300);
const MIN_INTERVAL: Duration = Duration::from_secs(3600);
const MAX_INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// Time until the next check if work is left.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The number of stripes in a batch.
const BATCH_SIZE: usize = 256;

/// The number of stripes in a batch while clients are being served. Each stripe may take three seeks.
const BUSY_BATCH_SIZE: usize = 16;

/// Nodes asked at once.
const MAX_CONCURRENT_CALLS: usize = 16;

/// The timeout for a call, not counting the transfer of a list.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Cost of reading a stripe's header, in bytes of the background budget.
const HEADER_READ_COST: usize = 4096;

/// Checks for newer live sets and applies them, until `stop` is set.
pub(crate) async fn run(vaults: Arc<Vaults>, mut stop: watch::Receiver<bool>) {
    vaults.ctx.metrics.loop_started(Loop::LiveSet, vaults.ctx.uptime());
    let mut rng = vaults.ctx.rng();
    let mut backoff = RETRY_INTERVAL;
    let mut next_full_check = Instant::now() + STARTUP_DELAY.mul_f64(rng.random_range(0.5..1.5));
    if let Err(error) = rebuild_garbage_set(&vaults).await {
        tracing::error!(%error, "cannot determine which trashed shards are condemned");
    }
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep_until(next_full_check) => {}
            () = vaults.live_sets.wake.notified() => {}
        }
        let began = Instant::now();
        let view = vaults.membership.view();
        let hinted = vaults.live_sets.take_hinted();
        let is_full_check = began >= next_full_check;
        let vault_ids: Vec<VaultId> = view.table.vaults().map(|cert| cert.vault()).collect();
        let interval = (INTERVAL_PER_VAULT * vault_ids.len() as u32).clamp(MIN_INTERVAL, MAX_INTERVAL);
        let mut has_unconfirmed_hint = false;
        let mut has_failed_check = false;
        for vault in vault_ids.into_iter().filter(|vault| is_full_check || hinted.contains(vault)) {
            if check_vault(&vaults, &view, vault).await.is_none() {
                has_failed_check = true;
                has_unconfirmed_hint |= hinted.contains(&vault);
            }
        }
        let has_pending = |vaults: &Vaults| !pending_versions(vaults).is_empty();
        if has_pending(&vaults) && view.has_majority() {
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return,
                applied_all = apply_pending(&vaults) => if let Err(error) = applied_all {
                    tracing::error!(%error, "a sweep cannot be carried out");
                }
            }
        }
        let pause = if has_unconfirmed_hint || has_pending(&vaults) {
            RETRY_INTERVAL
        } else if has_failed_check {
            // Retry with backoff. Otherwise a node that starts before its peers would count pruned stripes as at risk
            // until its next full check.
            backoff
        } else {
            interval
        };
        if is_full_check {
            backoff = if has_failed_check { interval.min(2 * backoff) } else { RETRY_INTERVAL };
        }
        if is_full_check || has_unconfirmed_hint || has_pending(&vaults) {
            next_full_check = Instant::now() + pause.mul_f64(rng.random_range(0.5..1.5));
        }
        vaults.ctx.metrics.loop_ran(Loop::LiveSet, began.elapsed(), vaults.ctx.uptime());
    }
}

/// Returns the versions of the followed live sets that are still to be applied.
fn pending_versions(vaults: &Vaults) -> BTreeMap<VaultId, (StripeId, u64)> {
    let only_pending = true;
    vaults.live_sets.versions(only_pending)
}
/// Works out which trashed stripes are garbage, since a restart loses that set.
async fn rebuild_garbage_set(vaults: &Arc<Vaults>) -> Result<(), StoreError> {
    let mut after = None;
    let only_pending = false;
    let vault_ids = Arc::new(BTreeSet::from_iter(vaults.live_sets.versions(only_pending).into_keys()));
    let running_ms = vaults.ctx.running_ms();
    while !vault_ids.is_empty() {
        let vault_ids = Arc::clone(&vault_ids);
        let batch = vaults.blocking(move |vaults| {
            let trashed = vaults.store.trashed_by(u64::MAX, after, BATCH_SIZE);
            let stripes: BTreeSet<StripeId> = trashed.iter().map(|key| key.stripe).collect();
            vaults.live_sets.collect_garbage(&vault_ids, &stripes.into_iter().collect::<Vec<_>>(), running_ms)?;
            Ok::<_, StoreError>(trashed.last().copied())
        });
        after = batch.await??;
        if after.is_none() {
            break;
        }
    }
    Ok(())
}

/// Applies the pending live sets to all local stripes.
async fn apply_pending(vaults: &Arc<Vaults>) -> Result<(), StoreError> {
    let pending = pending_versions(vaults);
    let vault_ids: Arc<BTreeSet<VaultId>> = Arc::new(pending.keys().copied().collect());
    let mut after = None;
    let mut trashed_count = 0;
    let mut bytes_in_grace_period = BTreeMap::new();
    loop {
        let is_disk_idle = vaults.throttle.idle_time_after_seeks(1).is_zero();
        let stripes = vaults.store.stripes(after, if is_disk_idle { BATCH_SIZE } else { BUSY_BATCH_SIZE });
        let Some(last) = stripes.last() else { break };
        after = Some(*last);
        let vault_ids = vault_ids.clone();
        let running_ms = vaults.ctx.running_ms();
        let batch =
            vaults.blocking(move |vaults| vaults.live_sets.collect_garbage(&vault_ids, &stripes, running_ms)).await??;
        vaults.throttle.pace(batch.headers_read as usize * HEADER_READ_COST).await;
        vaults.throttle.yield_disk(batch.headers_read + 2 * batch.trashed).await;
        vaults.ctx.metrics.swept_shards.inc_by(batch.trashed);
        trashed_count += batch.trashed;
        for (vault, bytes) in batch.bytes_in_grace_period {
            *bytes_in_grace_period.entry(vault).or_default() += bytes;
        }
    }
    tracing::info!(shards = trashed_count, "moved condemned shards to the trash");
    for (vault, version) in pending {
        if vaults.live_sets.mark_applied(&vault, version, bytes_in_grace_period.remove(&vault).unwrap_or(0)) {
            vaults.blocking(move |vaults| vaults.live_sets.write(vault)).await??;
        }
    }
    Ok(())
}

/// What a vault's head replicas agree on.
struct AgreedLiveSet {
    /// The live set's number, or 0 before the first.
    number: u64,
    /// The stripe that contains the live set.
    stripe: StripeId,
    /// The number of the newest live set whose grace period is over on most replicas.
    grace_ended_through: u64,
}

/// Follows a vault's newer live set if there is one, and advances its grace period. Returns `None` if that fails now.
pub(crate) async fn check_vault(vaults: &Arc<Vaults>, view: &View, vault: VaultId) -> Option<()> {
    let agreed = query_replicas(vaults, view, vault).await?;
    let follows_newest = || !vaults.live_sets.is_newer(&vault, (agreed.number, agreed.stripe));
    if !follows_newest() {
        let (header, data) = read_stripe(vaults, view, agreed.stripe).await?;
        follow_if_valid(vaults, view, vault, &agreed, &header, &data);
    }
    // The newest live set may have been invalid. No grace period may end then, since the data may have been restored
    // meanwhile.
    if follows_newest() {
        advance_grace_period(vaults, vault, agreed.grace_ended_through).await;
    }
    Some(())
}

/// Follows the live set in a stripe's `data`, if it has the agreed number and its writer may prune this vault.
fn follow_if_valid(
    vaults: &Vaults,
    view: &View,
    vault: VaultId,
    agreed: &AgreedLiveSet,
    header: &SignedHeader,
    data: &[u8],
) {
    let number = agreed.number;
    let device = &header.device;
    let is_authorized = header.vault == vault
        && device.rights().contains(Rights::PRUNE)
        && !view.table.vault_states().is_revoked(device);
    match LiveSet::decode(data) {
        Ok(live_set) if is_authorized && live_set.number() == number => {
            vaults.live_sets.follow(vault, agreed.stripe, live_set, vaults.timestamp())
        }
        Ok(_) => tracing::warn!(%vault, number, "a sweep by a device that may not sweep, or under a wrong number"),
        Err(error) => tracing::warn!(%vault, number, %error, "heads name a malformed sweep"),
    }
}

/// Ends the grace periods that are over. `ended_elsewhere` is the newest live set whose grace period is over on most
/// replicas.
async fn advance_grace_period(vaults: &Arc<Vaults>, vault: VaultId, ended_elsewhere: u64) {
    let table = vaults.membership.view().table.clone();
    let policy = table.vault_states().vault_policy(&vault);
    let grace_period = policy.map_or(Duration::ZERO, |policy| policy.grace_period);
    let mut waived_through = policy.map_or(0, |policy| policy.exempt_up_to);
    // A leaving node cannot hand over the stripes that the others have deleted, so it adopts their progress.
    if vaults.own_record.is_leaving() {
        waived_through = waived_through.max(ended_elsewhere);
    }
    let now = vaults.timestamp();
    let must_save = vaults.live_sets.with_followed(&vault, |followed| {
        followed.grace_ended_elsewhere_through = ended_elsewhere;
        followed.advance_grace_period(grace_period, waived_through, now)
    });
    if must_save && let Ok(Err(error)) = vaults.blocking(move |vaults| vaults.live_sets.write(vault)).await {
        tracing::warn!(%vault, %error, "the date of a sweep cannot be saved: its delay may last longer");
    }
}

/// Asks a vault's head replicas for its live set. Returns `None` if no settled quorum agrees.
async fn query_replicas(vaults: &Arc<Vaults>, view: &View, vault: VaultId) -> Option<AgreedLiveSet> {
    let replicas = view.head_replicas(&vault);
    let answers = head_reads::ask_replicas(vaults, view, vault).await;
    // A node that reports no grace period has applied every live set at once.
    let mut progress = Vec::from_iter(answers.iter().map(|answer| answer.delay_elapsed.unwrap_or(u64::MAX)));
    progress.sort_unstable();
    // Take the highest number that more than half of the replicas have reached.
    let grace_ended_through = progress.iter().rev().nth(replicas.len() / 2).copied().unwrap_or(0);
    let votes =
        answers.into_iter().filter(|answer| answer.settled).map(|answer| named_live_sets(view, vault, answer.heads));
    let (number, stripe) = agreed_on(votes, replicas.quorum())?;
    Some(AgreedLiveSet { number, stripe, grace_ended_through })
}

/// Returns the numbers and hashes of the live sets that one replica's heads name. The replica votes only if they agree.
///
/// A guest may not introduce a live set, so its head counts only if it names an older one than the owners' heads. For
/// example, if they name 5 and a guest's names 4, live set 5 may omit that guest's stripes, and the replica must not
/// vote.
fn named_live_sets(view: &View, vault: VaultId, heads: Vec<Bytes>) -> BTreeSet<(u64, Digest)> {
    let decoded = heads.into_iter().filter_map(|head| SignedHead::decode(head).ok());
    let genuine = decoded.filter(|head| head.vault() == vault && head.cluster == view.table.cluster());
    let (guest_heads, owner_heads): (Vec<_>, Vec<_>) = genuine.partition(|head| head.is_from_guest());
    let newest = owner_heads.iter().map(|head| head.live_set).max().unwrap_or(0);
    let outdated_guest_heads = guest_heads.iter().filter(|head| head.live_set < newest);
    owner_heads.iter().chain(outdated_guest_heads).map(|head| (head.live_set, head.live_set_hash)).collect()
}

/// Reads a whole stripe from its holders, verified against its id.
async fn read_stripe(vaults: &Arc<Vaults>, view: &View, stripe: StripeId) -> Option<(SignedHeader, Vec<u8>)> {
    let preference_list: Vec<NodeId> =
        view.ring.preference_list(stripe.as_bytes(), usize::MAX, usize::MAX).iter().collect();
    let holders = preference_list.into_iter().filter(|node| view.is_up(node));
    let answers = stream::iter(holders)
        .map(|node| fetch_any_shard(vaults, view, node, stripe))
        .buffer_unordered(MAX_CONCURRENT_CALLS);
    let mut answers = std::pin::pin!(answers);
    let mut shards: BTreeMap<usize, Bytes> = BTreeMap::new();
    while let Some(answer) = answers.next().await {
        let Some((header, index, shard)) = answer else { continue };
        shards.insert(index, shard);
        if shards.len() < header.scheme.k() {
            continue;
        }
        let len = header.data_len as usize;
        let data = vaults.ctx.executor.run(move || {
            let present: Vec<(usize, &[u8])> = shards.iter().map(|(index, shard)| (*index, &shard[..])).collect();
            let wanted: Vec<usize> = (0..header.scheme.k()).collect();
            let mut data = Codec::new(header.scheme).rebuild(&present, &wanted).ok()?.concat();
            data.truncate(len);
            Some((header, data))
        });
        return data.await.ok()?;
    }
    None
}

/// Fetches and verifies any shard of a stripe from one node.
async fn fetch_any_shard(
    vaults: &Arc<Vaults>,
    view: &View,
    node: NodeId,
    stripe: StripeId,
) -> Option<(SignedHeader, usize, Bytes)> {
    let (header, index, shard) = if node == view.me {
        let read = vaults.blocking(move |vaults| {
            let index = vaults.store.shards_of(&stripe).first()?.index;
            let read = vaults.live_sets.read(ShardKey { stripe, index }, 0..0, VerifyBy::Store).ok()?;
            Some((read.header, index, read.data))
        });
        read.await.ok()??
    } else {
        let stripe = Bytes::copy_from_slice(stripe.as_bytes());
        let call = request::Kind::GetShard(wire::GetShard { stripe, ..Default::default() });
        let (reply, shard) =
            vaults.ctx.endpoint.call(&view.peer(&node)?, call, Vec::new(), 3 * CALL_TIMEOUT).await.ok()?;
        let reply::Kind::GetShard(reply) = reply else { return None };
        (reply.header, reply.index as usize, shard)
    };
    let header = SignedHeader::decode(header).ok().filter(|header| header.id() == stripe)?;
    let is_intact = header.shards.get(index).is_some_and(|hash| Digest::of(&shard) == *hash);
    is_intact.then_some((header, index, shard))
}

/// Answers a `FollowLiveSet` call: accepts a device's hint of a new live set, and returns this node's progress.
pub(crate) async fn answer_hint(
    vaults: &Arc<Vaults>,
    vault: VaultId,
    number: u64,
) -> Result<wire::FollowLiveSetReply, wire::Error> {
    vaults.live_sets.hint(vault, number);
    let progress = vaults.blocking(move |vaults| vaults.live_sets.progress(&vault)).await;
    let progress = progress.map_err(|error| wire::Error::new(Code::Internal, error.to_string()))?;
    let delay = vaults
        .membership
        .view()
        .table
        .vault_states()
        .vault_policy(&vault)
        .map(|vault_policy| vault_policy.grace_period)
        .unwrap_or_default();
    let now = vaults.timestamp();
    Ok(wire::FollowLiveSetReply {
        waits_s: vaults.live_sets.with_followed(&vault, |followed| followed.grace_period_left(delay, now)).as_secs(),
        ..progress
    })
}

/// Fails if a device names a live set that its vault has not reached, according to a settled quorum of head replicas.
/// They are asked only if the number is well ahead of the followed live set.
pub(crate) async fn check_claimed_live_set(
    vaults: &Arc<Vaults>,
    vault: VaultId,
    number: u64,
) -> Result<(), wire::Error> {
    if !is_far_ahead(number, vaults.live_sets.number(&vault)) {
        return Ok(());
    }
    // If the cache is full, the claim is accepted unchecked.
    let Some(answer) = vaults.live_sets.claims.entry(vault, Instant::now()) else { return Ok(()) };
    let mut answer = answer.lock().await;
    if !answer.is_fresh(Instant::now()) {
        let newest = query_replicas(vaults, &vaults.membership.view(), vault).await.map(|agreed| agreed.number);
        *answer = QuorumAnswer { at: Some(Instant::now()), newest };
        if let Some(newest) = newest.filter(|newest| *newest > 0) {
            vaults.live_sets.hint(vault, newest);
        }
    }
    if !answer.refuses(number) {
        return Ok(());
    }
    tracing::warn!(vault = %vault.short(), number, "a device names a sweep that its vault has not reached");
    Err(wire::Error::new(Code::BadRequest, "the vault has not been pruned as often as this device says"))
}
