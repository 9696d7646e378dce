//! Garbage collection: each vault's newest live set, and which local stripes are garbage under it.
//!
//! A prune publishes a numbered *live set*, the list of the stripes that the vault still needs. A live set cannot know
//! later uploads, so each shard is *protected through* the newest live set that its writer knew. For example, a shard
//! that is protected through 5 survives if live set 5 omits it, but not if 6 does. It is then *condemned* once the
//! vault's deletion grace period has passed, and goes to the trash. A writer that wants to reuse a stripe raises its
//! protection with a *hold*.
//!
//! A stripe passes through these states:
//!
//! | state | meaning | asked by |
//! |---|---|---|
//! | needed | the live set lists it, or it is protected | |
//! | in its grace period | a live set omits it, but the owner can still undelete it | `is_in_grace_period` |
//! | condemned (`Garbage`) | the grace period is over, or its vault has *ended* (was deleted) | `condemns` |
//! | trashed as garbage | its shards here are in the trash for that reason | `was_trashed_as_garbage` |
//!
//! The node *follows* one live set for each vault, which means that it collects garbage by it. `agreement` decides
//! which, `collection` moves the garbage to the trash, and `task` drives both. A live set is *applied* once all local
//! stripes have been checked against it. The log messages call a live set a "sweep".

mod agreement;
pub(crate) mod calls;
pub(crate) mod claims;
mod collection;
mod fetch;
pub(crate) mod followed;
#[cfg(test)]
mod model;
pub(crate) mod task;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::clocks::DualTimestamp;
use potluck_proto::id::{StripeId, VaultId};
use potluck_proto::live_set::LiveSet;
use potluck_proto::stripe::SignedHeader;
use potluck_proto::sync::Mutex;
use potluck_proto::wire::{self};
use tokio::sync::Notify;

use self::claims::ClaimCache;
use self::followed::{FollowedLiveSet, Liveness, LivenessVersion};
use crate::store::segments::SegmentStore;
use crate::store::segments::format::RecordKind;
use crate::store::segments::table::LogTable;
use crate::store::{ShardInfo, ShardKey, ShardRead, StoreError, VaultTag, VerifyBy};

/// The live set number of an ended vault. No shard's protection exceeds it.
const ENDED: u64 = u64::MAX;

#[derive(Default)]
struct GcState {
    followed: BTreeMap<VaultId, FollowedLiveSet>,
    /// The stripes that a live set has moved to the trash, with their vaults. Only these may be deleted without proof
    /// that another node has a copy.
    trashed_as_garbage: BTreeMap<StripeId, VaultId>,
    /// Vaults that are reported to have a newer live set.
    hinted: BTreeSet<VaultId>,
    /// The vaults that the holder of the cluster key has deleted (ended). All their stripes are condemned.
    ended: BTreeSet<VaultId>,
}

impl GcState {
    /// See [`LiveSets::condemns`].
    fn condemns(&self, header: &SignedHeader, protected_through: u64) -> bool {
        self.liveness(header, protected_through) == Liveness::Garbage
    }

    /// If the followed live set is still in its grace period and omits a stripe, returns that live set and the number
    /// of the last one that needed the stripe. `shards` is the stripe's local shards.
    fn omitted_in_grace_period(&self, stripe: &StripeId, shards: &[ShardInfo]) -> Option<(&FollowedLiveSet, u64)> {
        let shard = shards.iter().max_by_key(|shard| shard.protected_through_live_set)?;
        let (_, followed) = self
            .followed
            .iter()
            .find(|(vault, followed)| followed.is_in_grace_period() && VaultTag::from(*vault) == shard.vault)?;
        match followed.liveness(stripe, shard.protected_through_live_set) {
            Liveness::Needed => None,
            Liveness::InGracePeriod(last_needed) => Some((followed, last_needed)),
            // An earlier live set has made the stripe garbage already, so it is not needed either.
            Liveness::Garbage => Some((followed, shard.protected_through_live_set)),
        }
    }

    /// Returns whether a stripe is needed, in its grace period, or garbage.
    fn liveness(&self, header: &SignedHeader, protected_through: u64) -> Liveness {
        if self.ended.contains(&header.vault) {
            return Liveness::Garbage;
        }
        match self.followed.get(&header.vault) {
            // `born` is the newest live set that the stripe's writer knew.
            Some(followed) => followed.liveness(&header.id(), header.born.max(protected_through)),
            None => Liveness::Needed,
        }
    }
}

/// The live sets that this node follows.
pub struct LiveSets {
    store: Arc<SegmentStore>,
    state: Mutex<GcState>,
    /// Caches the head replicas' answers on how far each vault was pruned, against which devices' numbers are checked.
    pub(crate) claims: ClaimCache,
    /// Wakes `task` when a newer live set is reported.
    pub(crate) wake: Notify,
}

impl LiveSets {
    /// Reads the followed live sets from the store. A damaged one is fetched again.
    #[must_use]
    pub(crate) fn open(store: Arc<SegmentStore>) -> Self {
        let mut state = GcState::default();
        // If the store's log has lost records, the store has taken shards out of the trash as a precaution. All live
        // sets must then be applied again.
        let is_log_complete = !store.with_table(LogTable::may_any_differ_from_log);
        for vault in store.fact_keys(RecordKind::LiveSet).into_iter().map(VaultId) {
            let record = store.read_fact(RecordKind::LiveSet, vault.0).map_err(|error| error.to_string());
            match record.and_then(|bytes| FollowedLiveSet::decode(&bytes).map_err(|error| error.to_string())) {
                Ok(mut followed) => {
                    followed.is_applied &= is_log_complete;
                    state.followed.insert(vault, followed);
                }
                Err(error) => tracing::warn!(%vault, error, "a sweep on disk cannot be read: fetching it again"),
            }
        }
        Self { store, state: Mutex::new(state), claims: ClaimCache::default(), wake: Notify::new() }
    }

    /// Returns whether a live set has moved a stripe's local shards to the trash.
    #[must_use]
    pub(crate) fn was_trashed_as_garbage(&self, stripe: &StripeId) -> bool {
        self.state.lock().trashed_as_garbage.contains_key(stripe)
    }

    /// Returns whether the followed live set condemns a stripe that is protected through this live set number.
    #[must_use]
    pub(crate) fn condemns(&self, header: &SignedHeader, protected_through: u64) -> bool {
        self.state.lock().condemns(header, protected_through)
    }

    /// Like `condemns`, with the protection that is recorded for the local shards.
    #[must_use]
    pub(crate) fn condemns_local_shards(&self, header: &SignedHeader) -> bool {
        self.condemns(header, self.max_protected_through(&header.id()))
    }

    /// Returns whether the followed live set omits a stripe that is protected through this number. Unlike `condemns`,
    /// this ignores the grace period.
    pub(crate) fn has_dropped(&self, vault: &VaultId, stripe: &StripeId, protected_through: u64) -> bool {
        let state = self.state.lock();
        let omits_stripe = |followed: &FollowedLiveSet| followed::omits(&followed.live_set, stripe, protected_through);
        state.ended.contains(vault) || state.followed.get(vault).is_some_and(omits_stripe)
    }

    /// Returns the liveness of a damaged shard's stripe, without reading its header, which may be damaged too.
    pub(crate) fn liveness_of_damaged(&self, stripe: &StripeId, shard: &ShardInfo) -> Liveness {
        let state = self.state.lock();
        let is_owner = |vault: &VaultId| VaultTag::from(vault) == shard.vault;
        if state.ended.iter().any(is_owner) {
            return Liveness::Garbage;
        }
        let followed = state.followed.iter().find(|(vault, _)| is_owner(vault));
        followed.map_or(Liveness::Needed, |(_, followed)| followed.liveness(stripe, shard.protected_through_live_set))
    }

    /// Reads a local shard. That revives a trashed one, unless a live set condemns it: then only a hold revives it.
    pub(crate) fn read(&self, key: ShardKey, range: Range<u64>, check: VerifyBy) -> Result<ShardRead, StoreError> {
        let is_in_trash = self.store.with_table(|table| table.in_trash(&key)).is_some();
        let is_condemned =
            is_in_trash && self.store.header(&key.stripe).is_ok_and(|header| self.condemns_local_shards(&header));
        if is_condemned { self.store.peek(key, range, check) } else { self.store.read(key, range, check) }
    }

    /// Returns the number of the followed live set, or 0 if there is none.
    #[must_use]
    pub(crate) fn followed_number(&self, vault: &VaultId) -> u64 {
        self.state.lock().followed.get(vault).map_or(0, |followed| followed.live_set.number())
    }

    /// Returns the number of the newest live set whose grace period is over.
    pub(crate) fn newest_past_grace_period(&self, vault: &VaultId) -> u64 {
        self.state.lock().followed.get(vault).map_or(0, FollowedLiveSet::newest_past_grace_period)
    }

    /// Returns whether a stripe with these local shards is omitted by a live set whose grace period is still running.
    pub(crate) fn is_in_grace_period(&self, stripe: &StripeId, shards: &[ShardInfo]) -> bool {
        self.state.lock().omitted_in_grace_period(stripe, shards).is_some()
    }

    /// Returns whether a stripe must be neither repaired nor moved: it is condemned here, or its grace period is
    /// already over on most other nodes, which would refuse its shards.
    pub(crate) fn is_abandoned(&self, stripe: &StripeId, shards: &[ShardInfo]) -> bool {
        let state = self.state.lock();
        if state.trashed_as_garbage.contains_key(stripe) {
            return true;
        }
        let Some((followed, last_needed)) = state.omitted_in_grace_period(stripe, shards) else { return false };
        // If live set 5 last needed the stripe, it is garbage on the nodes where the grace period of 6 has ended.
        last_needed < followed.grace_ended_elsewhere_through
    }

    /// Accepts a hint that the live set with this number exists, or that its grace period is over. Unless this node is
    /// already that far, `task` then checks the vault with its head replicas.
    pub fn hint(&self, vault: VaultId, number: u64) {
        let mut state = self.state.lock();
        if state.followed.get(&vault).map_or(0, FollowedLiveSet::newest_past_grace_period) < number {
            state.hinted.insert(vault);
            self.wake.notify_one();
        }
    }

    /// Returns how far this node has applied a vault's live set.
    #[must_use]
    pub(crate) fn progress(&self, vault: &VaultId) -> wire::FollowLiveSetReply {
        let (followed, condemned) = {
            let state = self.state.lock();
            let condemned =
                state.trashed_as_garbage.iter().filter(|(_, owner)| *owner == vault).map(|(stripe, _)| *stripe);
            (state.followed.get(vault).cloned(), condemned.collect::<Vec<_>>())
        };
        // `shards` and `bytes` count what the live set has moved to the trash.
        let mut progress = wire::FollowLiveSetReply::default();
        for shard in condemned.iter().flat_map(|stripe| self.store.shards_of(stripe)) {
            progress.shards += 1;
            progress.bytes += u64::from(shard.len);
        }
        let Some(followed) = followed else { return progress };
        wire::FollowLiveSetReply {
            live_set: followed.live_set.number(),
            done: followed.is_applied,
            // The stripe that contains the live set tells apart two live sets with the same number.
            list: Bytes::copy_from_slice(followed.stripe.as_bytes()),
            // During a grace period, this is the number of the newest live set whose grace period is over.
            delay_elapsed: followed.is_in_grace_period().then(|| followed.newest_past_grace_period()),
            waiting: followed.bytes_in_grace_period,
            ..progress
        }
    }

    /// Replaces the set of ended vaults, whose stripes are all condemned.
    pub(crate) fn set_ended(&self, vaults: BTreeSet<VaultId>) {
        let mut state = self.state.lock();
        let before = std::mem::replace(&mut state.ended, vaults);
        // The ending of these vaults was cancelled, so their stripes are no longer all condemned.
        for vault in before.difference(&state.ended.clone()) {
            state.trashed_as_garbage.retain(|_, owner| owner != vault);
            // Apply its own live set again.
            if let Some(followed) = state.followed.get_mut(vault) {
                followed.is_applied = false;
            }
        }
    }

    /// Returns whether a vault has ended, so that none of its shards are needed.
    #[must_use]
    pub(crate) fn has_ended(&self, vault: &VaultId) -> bool {
        self.state.lock().ended.contains(vault)
    }

    /// Places a hold: protects a stripe through the live set with this `number`, and takes it out of the trash. Does
    /// nothing if the stripe is condemned even with that protection. Blocks on the disk.
    pub(crate) fn hold(&self, stripe: &StripeId, number: u64) -> Result<(), StoreError> {
        let protected_through = self.max_protected_through(stripe).max(number);
        if self.condemns(&self.store.header(stripe)?, protected_through) {
            return Ok(());
        }
        for shard in self.store.shards_of(stripe) {
            self.store.revive_and_protect(ShardKey { stripe: *stripe, index: shard.index }, protected_through)?;
        }
        self.state.lock().trashed_as_garbage.remove(stripe);
        Ok(())
    }

    /// Returns the highest live set number through which a stripe's local shards are protected.
    #[must_use]
    pub(crate) fn max_protected_through(&self, stripe: &StripeId) -> u64 {
        self.store.shards_of(stripe).iter().map(|shard| shard.protected_through_live_set).max().unwrap_or(0)
    }

    /// Forgets that a stripe is condemned, as when its last local shard is deleted.
    pub(crate) fn clear_trashed_as_garbage(&self, stripe: &StripeId) {
        self.state.lock().trashed_as_garbage.remove(stripe);
    }

    /// Returns a vault's followed live set. An ended vault gets an empty one.
    pub(crate) fn followed_live_set(&self, vault: &VaultId) -> Option<Arc<LiveSet>> {
        let state = self.state.lock();
        if state.ended.contains(vault) {
            return Some(Arc::new(LiveSet::new(ENDED, &[])));
        }
        state.followed.get(vault).map(|followed| followed.live_set.clone())
    }

    /// Returns the vaults that have a followed live set.
    pub(crate) fn followed_vaults(&self) -> BTreeSet<VaultId> {
        self.state.lock().followed.keys().copied().collect()
    }

    /// Returns the vaults whose followed live set is not applied to all local stripes yet. Each comes with a version,
    /// by which `mark_applied` notices a change in between.
    pub(crate) fn pending_versions(&self) -> BTreeMap<VaultId, LivenessVersion> {
        let state = self.state.lock();
        let pending = state.followed.iter().filter(|(_, followed)| !followed.is_applied);
        pending.map(|(vault, followed)| (*vault, followed.version())).collect()
    }

    /// Takes the vaults that are reported to have a newer live set.
    pub(crate) fn take_hinted(&self) -> BTreeSet<VaultId> {
        std::mem::take(&mut self.state.lock().hinted)
    }

    /// Records that this `version` of a live set is applied to all local stripes, and that `waiting_bytes` are in their
    /// grace period. Returns false if the live set has changed meanwhile.
    pub(crate) fn mark_applied(&self, vault: &VaultId, version: LivenessVersion, waiting_bytes: u64) -> bool {
        let mut state = self.state.lock();
        let followed = state.followed.get_mut(vault).filter(|followed| followed.version() == version);
        let Some(followed) = followed else { return false };
        followed.mark_applied(waiting_bytes);
        true
    }

    /// Reads or changes a vault's followed live set.
    pub(crate) fn with_followed<T: Default>(
        &self,
        vault: &VaultId,
        action: impl FnOnce(&mut FollowedLiveSet) -> T,
    ) -> T {
        self.state.lock().followed.get_mut(vault).map(action).unwrap_or_default()
    }

    /// Saves a vault's followed live set. Blocks on the disk.
    pub(crate) fn save(&self, vault: VaultId) -> Result<(), StoreError> {
        let Some(followed) = self.state.lock().followed.get(&vault).cloned() else { return Ok(()) };
        followed.encode().map_or(Ok(()), |record| self.store.put_fact(RecordKind::LiveSet, vault.0, &record))
    }

    /// Returns whether a live set that the head replicas agree on should replace the followed one. It should if it has
    /// a higher number, or the same number and is stored in another stripe. The latter happens if two devices prune at
    /// once, and one of them later merges the other's commit.
    pub(crate) fn is_newer(&self, vault: &VaultId, number: u64, live_set_stripe: StripeId) -> bool {
        let state = self.state.lock();
        state.followed.get(vault).map_or(number > 0, |followed| {
            let followed_number = followed.live_set.number();
            number > followed_number || (number == followed_number && live_set_stripe != followed.stripe)
        })
    }

    /// Starts to follow a live set, if it is new. `live_set_stripe` is the stripe that contains it.
    pub(crate) fn follow(&self, vault: VaultId, live_set_stripe: StripeId, live_set: LiveSet, now: DualTimestamp) {
        let is_newer = self.is_newer(&vault, live_set.number(), live_set_stripe);
        let mut state = self.state.lock();
        if is_newer {
            tracing::info!(vault = %vault.short(), live_set = live_set.number(), "following a newer sweep");
            // The stripes that it lists are needed again, so they lose their mark as garbage. The trash then deletes
            // their shards only if another node proves that it has a copy.
            state.trashed_as_garbage.retain(|stripe, owner| *owner != vault || !live_set.contains(stripe));
            let followed = FollowedLiveSet::follow(state.followed.get(&vault), live_set_stripe, live_set, now);
            state.followed.insert(vault, followed);
        }
    }
}

#[cfg(test)]
mod tests;
