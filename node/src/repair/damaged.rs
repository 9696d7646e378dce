//! The task that rebuilds or deletes this node's damaged shards, which count as missing but still serve intact blocks.
//!
//! While k shards of the stripe are intact, ordinary repair replaces a damaged one, and this task only deletes it
//! afterwards. With fewer, each holder rebuilds its own shard row by row, from the intact blocks of all the others. A
//! *row* is the blocks at one offset in all shards. So no leader is needed, and only damaged rows cross the network.
//!
//! A *pass* visits the local *impaired* shards: those that are damaged, and those that the disk cannot read. A shard's
//! *sources* are all other shards of its stripe, and other copies of itself, that this node or a peer claims to have.
//!
//! A shard's `Liveness` says what its vault's live sets make of it: it is `Needed`, or it was pruned and is still in
//! the deletion grace period, or it is `Garbage`.

mod rows;
mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::coding::block_tree::BlockTree;
use potluck_proto::id::StripeId;
use potluck_proto::stripe::SignedHeader;
use potluck_sys::backoff::Backoff;
use tokio::sync::watch;
use tokio::time::Instant;

use self::rows::RowRebuild;
use self::sources::{Source, SourceState};
use super::challenge::{ask_to_check, challenge_with_header};
use super::policy::agenda::ASSESSMENT_BATCH;
use super::{Repair, notify};
use crate::context::Subsystem;
use crate::membership::View;
use crate::metrics::label::AuditResult;
use crate::store::{ShardInfo, ShardKey, ShardState, StoreError, VaultTag};
use crate::vaults::live_sets::followed::Liveness;

/// Bounds of the pause between two passes. It doubles while nothing changes.
const MIN_PAUSE: Duration = Duration::from_secs(15);
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// While its sources stay the same, the pause after a failed rebuild grows by this factor, up to this limit.
const RETRY_FACTOR: u32 = 4;
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(6 * 3600);

/// The maximum number of shards that one pass visits. If a disk has disappeared, all its shards are unreadable.
const MAX_SHARDS_PER_PASS: usize = 16_384;

/// The maximum number of failed rebuilds remembered.
const MAX_REMEMBERED_FAILURES: usize = 16_384;

/// A rebuild that found too few intact blocks, or whose result could not be stored.
struct FailedRebuild {
    /// The sources that were available then.
    sources: Vec<Source>,
    at: Instant,
    /// How long it is not repeated with these sources.
    pause: Duration,
}

/// The state of the task.
struct DamagedShardRepair<'a> {
    repair: &'a Arc<Repair>,
    failed: BTreeMap<ShardKey, FailedRebuild>,
    /// The next pass begins after this shard.
    after: Option<ShardKey>,
}

/// Rebuilds and deletes damaged shards until `stop` is set.
pub(crate) async fn run(repair: Arc<Repair>, mut stop: watch::Receiver<bool>) {
    let mut task = DamagedShardRepair { repair: &repair, failed: BTreeMap::new(), after: None };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = task.run() => {}
    }
}

/// Returns whether a damaged local shard is indispensable: its stripe was completely uploaded, is still needed by its
/// vault, and has fewer than k intact shards.
pub(super) async fn is_any_needed(repair: &Repair) -> bool {
    let view = repair.membership.view();
    for keys in repair.store.impaired_keys(None, usize::MAX).chunks(ASSESSMENT_BATCH) {
        for (key, sources) in keys.iter().zip(sources::find(repair, &view, keys).await) {
            let is_needed = |shard_info: &ShardInfo| {
                (shard_info.complete || repair.inventory.is_listed(shard_info.vault, &key.stripe))
                    && repair.vaults.live_sets.liveness_of_damaged(&key.stripe, shard_info) == Liveness::Needed
                    && !has_k_intact(shard_info, &sources)
            };
            if repair.store.impaired_shards(&key.stripe).iter().any(is_needed) {
                return true;
            }
        }
    }
    false
}

/// Returns whether the sources include k distinct intact (`Live`) shards, so that ordinary repair can work.
fn has_k_intact(shard_info: &ShardInfo, sources: &[Source]) -> bool {
    let intact = sources.iter().filter(|source| source.state == SourceState::Live);
    BTreeSet::from_iter(intact.map(|source| source.index)).len() >= shard_info.scheme.k()
}

impl DamagedShardRepair<'_> {
    /// Runs a pass when the damaged bytes or the nodes that are up have changed, and otherwise after a growing pause.
    async fn run(&mut self) {
        let mut pauses = Backoff::new(MIN_PAUSE, MAX_PAUSE);
        let mut next_pass = Instant::now();
        // The damaged bytes and the nodes that were up, at the last pass.
        let mut last_seen = None;
        loop {
            tokio::time::sleep(MIN_PAUSE).await;
            let damaged_bytes = self.repair.store.usage().damaged;
            if damaged_bytes == 0 {
                last_seen = None;
                continue;
            }
            let seen = Some((damaged_bytes, self.repair.membership.view().up.clone()));
            if seen != last_seen {
                pauses.reset();
            } else if Instant::now() < next_pass {
                continue;
            }
            last_seen = seen;
            if let Err(error) = self.pass().await {
                tracing::error!(%error, "a damaged shard can be neither replaced nor deleted");
            }
            next_pass = Instant::now() + pauses.next_delay();
        }
    }

    /// Visits the damaged shards. A failure does not stop the pass, and the last one is returned.
    async fn pass(&mut self) -> Result<(), StoreError> {
        let repair = self.repair;
        self.failed.retain(|_, failed| failed.at.elapsed() < 2 * MAX_RETRY_PAUSE);
        let after = self.after;
        let keys = repair.blocking(move |repair| repair.store.impaired_keys(after, MAX_SHARDS_PER_PASS)).await?;
        // If the limit was not reached, this is `None`, and the next pass starts from the beginning.
        self.after = keys.get(MAX_SHARDS_PER_PASS - 1).copied();
        let mut result = Ok(());
        for keys in keys.chunks(ASSESSMENT_BATCH) {
            let view = repair.membership.view();
            for (key, sources) in keys.iter().zip(sources::find(repair, &view, keys).await) {
                result = self.delete_or_rebuild(&view, *key, sources).await.and(result);
            }
        }
        result
    }

    /// Deletes one damaged shard if it is replaced or expired, or rebuilds it if ordinary repair cannot.
    async fn delete_or_rebuild(&mut self, view: &View, key: ShardKey, sources: Vec<Source>) -> Result<(), StoreError> {
        let repair = self.repair;
        let shards = repair.store.impaired_shards(&key.stripe);
        let Some(shard_info) = shards.into_iter().find(|shard_info| shard_info.index == key.index) else {
            return Ok(());
        };
        let liveness = repair.vaults.live_sets.liveness_of_damaged(&key.stripe, &shard_info);
        self.update_trash_state(key, &shard_info, liveness).await?;
        let is_garbage = liveness == Liveness::Garbage;
        // Only a shard with proven damage is deleted. One that the disk cannot read is kept, because the disk may come
        // back. A node that reaches at most half the ring deletes nothing.
        let has_proven_damage = || repair.store.with_table(|table| table.damaged_entry(&key).is_some());
        let may_delete = view.has_majority() && has_proven_damage();
        if may_delete {
            let is_expired = is_garbage && self.has_expired(view, &shard_info);
            if is_expired || self.is_replaced(view, key, &sources).await {
                return repair.blocking(move |repair| repair.store.delete_damaged(key)).await?.map(drop);
            }
        }
        if is_garbage || has_k_intact(&shard_info, &sources) {
            return Ok(());
        }
        self.rebuild_with_backoff(view, key, shard_info, sources).await
    }

    /// Rebuilds a shard, unless that has recently failed with the same sources. Remembers a new failure.
    async fn rebuild_with_backoff(
        &mut self,
        view: &View,
        key: ShardKey,
        shard_info: ShardInfo,
        sources: Vec<Source>,
    ) -> Result<(), StoreError> {
        let last_failure = self.failed.get(&key).filter(|failed| failed.sources == sources);
        if last_failure.is_some_and(|failed| failed.at.elapsed() < failed.pause) {
            return Ok(());
        }
        let pause = last_failure.map_or(MIN_PAUSE, |failed| MAX_RETRY_PAUSE.min(RETRY_FACTOR * failed.pause));
        self.failed.remove(&key);
        let result = self.rebuild(view, key, shard_info, &sources).await;
        let is_rebuilt = matches!(result, Ok(true));
        if !is_rebuilt && self.failed.len() < MAX_REMEMBERED_FAILURES {
            self.failed.insert(key, FailedRebuild { sources, at: Instant::now(), pause });
        }
        result.map(drop)
    }

    /// Moves a damaged shard to the trash if its vault no longer needs it, and back if the vault needs it again.
    async fn update_trash_state(
        &self,
        key: ShardKey,
        shard_info: &ShardInfo,
        liveness: Liveness,
    ) -> Result<(), StoreError> {
        let is_needed = liveness == Liveness::Needed;
        let state = match shard_info.state {
            ShardState::Live if !is_needed => ShardState::Trash { since_ms: self.repair.ctx.running_ms() },
            ShardState::Trash { .. } if is_needed => ShardState::Live,
            _ => return Ok(()),
        };
        self.repair.blocking(move |repair| repair.store.set_damaged_state(key, state)).await?
    }

    /// Returns whether the shard has been unneeded for as long as an intact one would be kept: grace period plus trash
    /// time.
    fn has_expired(&self, view: &View, shard_info: &ShardInfo) -> bool {
        let ShardState::Trash { since_ms } = shard_info.state else { return false };
        let vault =
            view.table.vaults().map(|cert| cert.vault()).find(|vault| VaultTag::from(vault) == shard_info.vault);
        let vault_policy = vault.and_then(|vault| view.table.vault_states().vault_policy(&vault));
        let grace_period = vault_policy.map(|policy| policy.grace_period).unwrap_or_default();
        let unneeded_for = Duration::from_millis(self.repair.ctx.running_ms().saturating_sub(since_ms));
        unneeded_for >= grace_period + self.repair.ctx.config.trash_time
    }

    /// Returns whether another node has an intact copy of this shard: it must re-read its copy and pass a challenge.
    async fn is_replaced(&self, view: &View, key: ShardKey, sources: &[Source]) -> bool {
        let repair = self.repair;
        for copy in sources.iter().filter(|source| source.index == key.index && source.state == SourceState::Live) {
            if ask_to_check(repair, view, key.stripe, copy.node, key.index).await
                && let Some(header) = sources::header(repair, view, key, sources).await
                && challenge_with_header(repair, view, &header, copy.node, key.index).await == AuditResult::Passed
            {
                return true;
            }
        }
        false
    }

    /// Rebuilds a shard row by row, and stores it. Returns false if there were too few intact blocks.
    async fn rebuild(
        &self,
        view: &View,
        key: ShardKey,
        shard_info: ShardInfo,
        sources: &[Source],
    ) -> Result<bool, StoreError> {
        let repair = self.repair;
        let Some(header) = sources::header(repair, view, key, sources).await else { return Ok(false) };
        let local_source = Source { state: SourceState::Damaged, node: view.me, index: key.index };
        // Decoding a row takes k shards with other indices. With fewer, only copies of this shard are worth fetching.
        let siblings = sources.iter().map(|source| source.index).filter(|index| *index != key.index);
        let can_decode = BTreeSet::from_iter(siblings).len() >= header.scheme.k();
        let useful_sources = Vec::from_iter(sources.iter().filter(|source| can_decode || source.index == key.index));
        // Keep the intact blocks of the local shard, and ask each further source only for the rows still missing.
        let mut rows = RowRebuild::new(header.clone(), key.index);
        for source in [&local_source].into_iter().chain(useful_sources) {
            for range in rows.wanted_from(source.index) {
                let Some(blocks) = sources::fetch(repair, view, key.stripe, source, range).await else { break };
                rows = repair.ctx.executor.run(move || rows.with(&blocks)).await.map_err(std::io::Error::other)?;
            }
        }
        let Some((shard, tree)) =
            repair.ctx.executor.run(move || rows.finish()).await.map_err(std::io::Error::other)?
        else {
            tracing::warn!(stripe = %key.stripe, index = key.index, "too few intact blocks to rebuild a damaged shard");
            return Ok(false);
        };
        self.store(header, shard_info, shard, tree).await?;
        self.announce(view, key.stripe, sources).await;
        Ok(true)
    }

    /// Stores a rebuilt shard in place of the damaged one, `shard_info`.
    async fn store(
        &self,
        header: SignedHeader,
        shard_info: ShardInfo,
        shard: Bytes,
        tree: BlockTree,
    ) -> Result<(), StoreError> {
        let stored = self.repair.blocking(move |repair| {
            let key = ShardKey { stripe: header.id(), index: shard_info.index };
            // Live sets are numbered, and only one that is newer than the upload may trash a shard. So the rebuilt
            // shard keeps the highest number that a writer has sent with the stripe.
            let live_set_number =
                shard_info.protected_through_live_set.max(repair.vaults.live_sets.max_protected_through(&key.stripe));
            repair.store.put(&header, key.index, &shard, &tree, live_set_number)?;
            repair.ctx.metrics.repaired_shards.inc();
            repair.ctx.metrics.repaired_bytes.inc_by(shard.len() as u64);
            tracing::info!(stripe = %key.stripe, index = key.index, "a damaged shard was rebuilt row by row");
            if shard_info.complete { repair.store.set_complete(key) } else { Ok(()) }
        });
        stored.await?
    }

    /// Alerts the local repair task and the other holders, since the stripe may now be repairable.
    async fn announce(&self, view: &View, stripe: StripeId, sources: &[Source]) {
        // The stripe still lacks other shards, and a loss alert makes repair look at it at once.
        self.repair.alerts.add_loss(stripe);
        let others = sources.iter().map(|source| source.node).filter(|node| *node != view.me);
        notify::announce_rebuild(self.repair, view, stripe, others.collect()).await;
    }
}
