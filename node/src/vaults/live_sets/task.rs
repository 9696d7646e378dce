//! The garbage collection task: it learns of new live sets from the head replicas, and moves garbage to the trash.
//!
//! It checks all vaults every few hours, and a single vault as soon as a device or a peer hints at a new live set.
//! The handlers for those hints, and for the live set numbers that devices claim for their stripes, are here too.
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
use crate::vaults::live_sets::claims::{QuorumAnswer, is_ahead};
use crate::vaults::{Vaults, head_reads};

/// The delay after a start before checking for missed live sets.
const STARTUP_DELAY: Duration = Duration::from_secs(10);

/// The time between two checks for unannounced live sets. A check asks all replicas of each vault, so it is rarer with
/// more than twelve vaults.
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
    let mut next = Instant::now() + STARTUP_DELAY.mul_f64(rng.random_range(0.5..1.5));
    if let Err(error) = rebuild_garbage_set(&vaults).await {
        tracing::error!(%error, "cannot determine which trashed shards are condemned");
    }
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep_until(next) => {}
            () = vaults.live_sets.wake.notified() => {}
        }
        let began = Instant::now();
        let view = vaults.membership.view();
        let hinted = vaults.live_sets.take_hinted();
        let is_full_check = began >= next;
        let vault_ids: Vec<VaultId> = view.table.vaults().map(|cert| cert.vault()).collect();
        let interval = (INTERVAL_PER_VAULT * vault_ids.len() as u32).clamp(MIN_INTERVAL, MAX_INTERVAL);
        let mut left = false;
        let mut is_unknown = false;
        for vault in vault_ids.into_iter().filter(|vault| is_full_check || hinted.contains(vault)) {
            let found = check_vault(&vaults, &view, vault).await;
            // `left`: a hinted live set could not be confirmed, so retry soon. `is_unknown`: some vault's check failed.
            left |= found.is_none() && hinted.contains(&vault);
            is_unknown |= found.is_none();
        }
        let has_pending = |vaults: &Vaults| !vaults.live_sets.versions(true).is_empty();
        if has_pending(&vaults) && view.has_majority() {
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return,
                applied_all = apply_pending(&vaults) => if let Err(error) = applied_all {
                    tracing::error!(%error, "a sweep cannot be carried out");
                }
            }
        }
        let pause = if left || has_pending(&vaults) {
            RETRY_INTERVAL
        } else if is_unknown {
            // Retry with backoff. Otherwise a node that starts before its peers would count pruned stripes as at risk
            // until its next full check.
            backoff
        } else {
            interval
        };
        if is_full_check {
            backoff = if is_unknown { interval.min(2 * backoff) } else { RETRY_INTERVAL };
        }
        if is_full_check || left || has_pending(&vaults) {
            next = Instant::now() + pause.mul_f64(rng.random_range(0.5..1.5));
        }
        vaults.ctx.metrics.loop_ran(Loop::LiveSet, began.elapsed(), vaults.ctx.uptime());
    }
}

/// Works out which trashed stripes are garbage, since a restart loses that set.
async fn rebuild_garbage_set(vaults: &Arc<Vaults>) -> Result<(), StoreError> {
    let mut after = None;
    let vault_ids = Arc::new(BTreeSet::from_iter(vaults.live_sets.versions(false).into_keys()));
    let running_ms = vaults.ctx.running_ms();
    while !vault_ids.is_empty() {
        let vault_ids = Arc::clone(&vault_ids);
        let sorted = vaults.blocking(move |vaults| {
            let trashed = vaults.store.trashed_by(u64::MAX, after, BATCH_SIZE);
            let stripes: BTreeSet<StripeId> = trashed.iter().map(|key| key.stripe).collect();
            vaults.live_sets.collect_garbage(&vault_ids, &stripes.into_iter().collect::<Vec<_>>(), running_ms)?;
            Ok::<_, StoreError>(trashed.last().copied())
        });
        after = sorted.await??;
        if after.is_none() {
            break;
        }
    }
    Ok(())
}

/// Applies the pending live sets to all local stripes.
async fn apply_pending(vaults: &Arc<Vaults>) -> Result<(), StoreError> {
    let following = vaults.live_sets.versions(true);
    let vault_ids: Arc<BTreeSet<VaultId>> = Arc::new(following.keys().copied().collect());
    let mut after = None;
    let mut gone = 0;
    let mut waiting = BTreeMap::new();
    loop {
        let stripes = vaults
            .store
            .stripes(after, if vaults.throttle.seek_pause(1).is_zero() { BATCH_SIZE } else { BUSY_BATCH_SIZE });
        let Some(last) = stripes.last() else { break };
        after = Some(*last);
        let vault_ids = vault_ids.clone();
        let running_ms = vaults.ctx.running_ms();
        let sorted =
            vaults.blocking(move |vaults| vaults.live_sets.collect_garbage(&vault_ids, &stripes, running_ms)).await??;
        vaults.throttle.pace(sorted.headers_read as usize * HEADER_READ_COST).await;
        vaults.throttle.yield_disk(sorted.headers_read + 2 * sorted.trashed).await;
        vaults.ctx.metrics.swept_shards.inc_by(sorted.trashed);
        gone += sorted.trashed;
        for (vault, bytes) in sorted.waiting {
            *waiting.entry(vault).or_default() += bytes;
        }
    }
    tracing::info!(shards = gone, "moved condemned shards to the trash");
    for (vault, version) in following {
        if vaults.live_sets.mark_applied(&vault, version, waiting.remove(&vault).unwrap_or(0)) {
            vaults.blocking(move |vaults| vaults.live_sets.write(vault)).await??;
        }
    }
    Ok(())
}

/// Follows a vault's newer live set if there is one, and advances its grace period. Returns `None` if that fails now.
pub(crate) async fn check_vault(vaults: &Arc<Vaults>, view: &View, vault: VaultId) -> Option<()> {
    let (number, list, delay_elapsed_elsewhere) = query_replicas(vaults, view, vault).await?;
    if vaults.live_sets.is_newer(&vault, (number, list)) {
        let (header, data) = read_stripe(vaults, view, list).await?;
        let device = &header.device;
        let is_own = header.vault == vault;
        let is_authorized =
            is_own && device.rights().contains(Rights::PRUNE) && !view.table.vault_states().is_revoked(device);
        match LiveSet::decode(&data) {
            Ok(live_set) if is_authorized && live_set.number() == number => {
                vaults.live_sets.follow(vault, list, live_set, vaults.stamp())
            }
            Ok(_) => tracing::warn!(%vault, number, "a sweep by a device that may not sweep, or under a wrong number"),
            Err(error) => tracing::warn!(%vault, number, %error, "heads name a malformed sweep"),
        }
    }
    // Only a node that follows the newest live set may end a grace period: the data may have been restored meanwhile.
    if vaults.live_sets.is_newer(&vault, (number, list)) {
        return Some(());
    }
    let table = vaults.membership.view().table.clone();
    // `delay` is the grace period. The owner has waived it for the live sets up to `freed`.
    let (delay, freed) = table
        .vault_states()
        .vault_policy(&vault)
        .map(|vault_policy| (vault_policy.delay, vault_policy.exempt_up_to))
        .unwrap_or_default();
    // A leaving node cannot hand over the stripes that the others have deleted, so it adopts their progress.
    let freed = if vaults.record.is_leaving() { freed.max(delay_elapsed_elsewhere) } else { freed };
    let now = vaults.stamp();
    let has_new_dates = vaults.live_sets.with(&vault, |followed| {
        followed.delay_elapsed_elsewhere = delay_elapsed_elsewhere;
        followed.advance_grace_period(delay, freed, now)
    });
    if has_new_dates && let Ok(Err(error)) = vaults.blocking(move |vaults| vaults.live_sets.write(vault)).await {
        tracing::warn!(%vault, %error, "the date of a sweep cannot be saved: its delay may last longer");
    }
    Some(())
}

/// Asks a vault's head replicas for its live set. Returns `None` if no settled quorum agrees.
///
/// The result is the live set's number (0 before the first), the stripe that contains it, and the newest live set whose
/// grace period is over on most replicas.
async fn query_replicas(vaults: &Arc<Vaults>, view: &View, vault: VaultId) -> Option<(u64, StripeId, u64)> {
    let list = view.head_replicas(&vault);
    let answers = head_reads::ask_replicas(vaults, view, vault).await;
    // A node that reports no grace period has applied every live set at once.
    let mut delay_elapsed = Vec::from_iter(answers.iter().map(|answer| answer.delay_elapsed.unwrap_or(u64::MAX)));
    delay_elapsed.sort_unstable();
    // Take the highest number that more than half of the replicas have reached.
    let delay_elapsed = delay_elapsed.iter().rev().nth(list.len() / 2).copied().unwrap_or(0);
    let named = answers.into_iter().filter(|answer| answer.settled).map(|answer| {
        let heads = answer.heads.into_iter().filter_map(|head| SignedHead::decode(head).ok());
        let genuine = heads.filter(|head| head.vault() == vault && head.cluster == view.table.cluster());
        let (guests, owners): (Vec<_>, Vec<_>) = genuine.partition(|head| head.is_from_guest());
        let newest = owners.iter().map(|head| head.live_set).max().unwrap_or(0);
        // A guest's head counts only if it names an older live set. It then keeps its replica from voting.
        let late = guests.iter().filter(|head| head.live_set < newest);
        owners.iter().chain(late).map(|head| (head.live_set, head.live_set_hash)).collect()
    });
    agreed_on(named, list.quorum()).map(|(number, list)| (number, list, delay_elapsed))
}

/// Reads a whole stripe from its holders, verified against its id.
async fn read_stripe(vaults: &Arc<Vaults>, view: &View, stripe: StripeId) -> Option<(SignedHeader, Vec<u8>)> {
    let walk: Vec<NodeId> = view.ring.preference_list(stripe.as_bytes(), usize::MAX, usize::MAX).iter().collect();
    let holders = walk.into_iter().filter(|node| view.is_up(node));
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
pub(crate) async fn follow_live_set(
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
        .map(|vault_policy| vault_policy.delay)
        .unwrap_or_default();
    let now = vaults.stamp();
    Ok(wire::FollowLiveSetReply {
        waits_s: vaults.live_sets.with(&vault, |it| it.grace_period_left(delay, now)).as_secs(),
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
    if !is_ahead(number, vaults.live_sets.number(&vault)) {
        return Ok(());
    }
    let Some(answer) = vaults.live_sets.claims.entry(vault, Instant::now()) else { return Ok(()) };
    let mut answer = answer.lock().await;
    if !answer.is_fresh(Instant::now()) {
        let newest = query_replicas(vaults, &vaults.membership.view(), vault).await.map(|(number, ..)| number);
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
