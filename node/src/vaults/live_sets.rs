//! Garbage collection: each vault's newest live set, and which local stripes are garbage under it.
//!
//! A prune publishes a numbered *live set*, the list of the stripes that the vault still needs. A writer that stores or
//! reuses a stripe names the newest live set that it knows, and the highest such number is kept as the shard's
//! `touched` number. A stripe is *condemned* (garbage) if a live set with a higher number omits it, and the vault's
//! deletion grace period, if any, has passed. Condemned shards go to the trash. A writer revives them with a *hold*, a
//! call that raises their `touched` number. The log messages call a live set a "sweep".
//!
//! A node *follows* (collects garbage by) a live set only if a quorum of the vault's head replicas report it directly,
//! and those are *settled*: caught up with the other replicas. They accepted it only with a head that includes all the
//! heads that they held. So the live set lists everything that was acknowledged earlier, and every later writer knows
//! it.
//!
//! An *ended* vault is one that the holder of the cluster key has deleted. All its stripes are condemned.

pub(crate) mod claims;
pub(crate) mod followed;
#[cfg(test)]
mod model;
pub(crate) mod task;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::clocks::DualTimestamp;
use potluck_proto::id::{Digest, ID_LEN, StripeId, VaultId};
use potluck_proto::live_set::LiveSet;
use potluck_proto::stripe::SignedHeader;
use potluck_proto::sync::Mutex;
use potluck_proto::wire::{self};
use tokio::sync::Notify;

use self::claims::ClaimCache;
use self::followed::{FollowedLiveSet, Liveness};
use crate::store::segments::SegmentStore;
use crate::store::segments::format::RecordKind;
use crate::store::segments::table::LogTable;
use crate::store::{ShardInfo, ShardKey, ShardRead, ShardState, StoreError, VaultTag, VerifyBy};

/// The live set number of an ended vault. No `touched` number exceeds it.
const ENDED: u64 = u64::MAX;

#[derive(Default)]
struct GcState {
    followed: BTreeMap<VaultId, FollowedLiveSet>,
    /// The stripes that a live set has moved to the trash, with their vaults.
    condemned: BTreeMap<StripeId, VaultId>,
    /// Vaults that are reported to have a newer live set.
    hinted: BTreeSet<VaultId>,
    /// The vaults that have ended, so that all their stripes are condemned whatever their live sets list.
    ended: BTreeSet<VaultId>,
}

impl GcState {
    /// See [`LiveSets::condemns`].
    fn condemns(&self, header: &SignedHeader, touched: u64) -> bool {
        self.liveness(header, touched) == Liveness::Garbage
    }

    /// If the followed live set is still in its grace period and omits a stripe, returns that live set and the number
    /// of the last one that needed the stripe. `held` is the stripe's local shards.
    fn omitted_in_grace_period(&self, stripe: &StripeId, held: &[ShardInfo]) -> Option<(&FollowedLiveSet, u64)> {
        let shard = held.iter().max_by_key(|shard| shard.protected_through_live_set)?;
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
    fn liveness(&self, header: &SignedHeader, touched: u64) -> Liveness {
        if self.ended.contains(&header.vault) {
            return Liveness::Garbage;
        }
        match self.followed.get(&header.vault) {
            // `born` is the newest live set that the stripe's writer knew.
            Some(followed) => followed.liveness(&header.id(), header.born.max(touched)),
            None => Liveness::Needed,
        }
    }
}

/// The live sets that this node follows.
pub struct LiveSets {
    store: Arc<SegmentStore>,
    state: Mutex<GcState>,
    /// Caches the checks of the live set numbers that devices name.
    pub(crate) claims: ClaimCache,
    /// Wakes the task when a newer live set is reported.
    pub(crate) wake: Notify,
}

impl LiveSets {
    /// Reads the followed live sets from the store. A damaged list is fetched again.
    #[must_use]
    pub(crate) fn open(store: Arc<SegmentStore>) -> Self {
        let mut state = GcState::default();
        // A crash may have brought trashed shards back to life. In that case all live sets are applied again.
        let is_log_complete = !store.with_table(LogTable::needs_any_rewrite);
        for vault in store.fact_keys(RecordKind::LiveSet).into_iter().map(VaultId) {
            let record = store.read_fact(RecordKind::LiveSet, vault.0).map_err(|error| error.to_string());
            match record.and_then(|bytes| FollowedLiveSet::decode(&bytes).map_err(|error| error.to_string())) {
                Ok(followed) => state.followed.entry(vault).or_insert(followed).is_applied &= is_log_complete,
                Err(error) => tracing::warn!(%vault, error, "a sweep on disk cannot be read: fetching it again"),
            }
        }
        Self { store, state: Mutex::new(state), claims: ClaimCache::default(), wake: Notify::new() }
    }

    /// Returns whether a live set has moved a stripe's local shards to the trash.
    #[must_use]
    pub(crate) fn was_trashed_as_garbage(&self, stripe: &StripeId) -> bool {
        self.state.lock().condemned.contains_key(stripe)
    }

    /// Returns whether the followed live set condemns a stripe. `touched` is the newest live set named for the stripe.
    #[must_use]
    pub(crate) fn condemns(&self, header: &SignedHeader, touched: u64) -> bool {
        self.state.lock().condemns(header, touched)
    }

    /// Like `condemns`, with the `touched` number that is recorded for the local shards.
    #[must_use]
    pub(crate) fn condemns_local_shards(&self, header: &SignedHeader) -> bool {
        self.condemns(header, self.max_touched(&header.id()))
    }

    /// Returns whether a vault no longer needs a stripe that it needed at `live_set`. This ignores the grace period.
    pub(crate) fn has_dropped(&self, vault: &VaultId, stripe: &StripeId, live_set: u64) -> bool {
        let state = self.state.lock();
        state.ended.contains(vault)
            || state
                .followed
                .get(vault)
                .is_some_and(|followed| followed.live_set.is_unreferenced(stripe, live_set, live_set))
    }

    /// Returns the liveness of a damaged shard's stripe, without reading its header, which may be damaged too.
    pub(crate) fn liveness_of_damaged(&self, stripe: &StripeId, held: &ShardInfo) -> Liveness {
        let state = self.state.lock();
        let is_owner = |vault: &VaultId| VaultTag::from(vault) == held.vault;
        if state.ended.iter().any(is_owner) {
            return Liveness::Garbage;
        }
        let followed = state.followed.iter().find(|(vault, _)| is_owner(vault));
        followed.map_or(Liveness::Needed, |(_, followed)| followed.liveness(stripe, held.protected_through_live_set))
    }

    /// Reads a local shard. That revives a trashed one, unless a live set condemns it: then only a hold revives it.
    pub(crate) fn read(&self, key: ShardKey, range: Range<u64>, check: VerifyBy) -> Result<ShardRead, StoreError> {
        let is_condemned = self.store.with_table(|table| table.in_trash(&key)).is_some()
            && self.store.header(&key.stripe).is_ok_and(|header| self.condemns_local_shards(&header));
        if is_condemned { self.store.peek(key, range, check) } else { self.store.read(key, range, check) }
    }

    /// Returns the number of the followed live set, or 0 if there is none.
    #[must_use]
    pub(crate) fn number(&self, vault: &VaultId) -> u64 {
        self.state.lock().followed.get(vault).map_or(0, |followed| followed.live_set.number())
    }

    /// Returns the number of the newest live set whose grace period is over.
    pub(crate) fn newest_past_grace_period(&self, vault: &VaultId) -> u64 {
        self.state.lock().followed.get(vault).map_or(0, FollowedLiveSet::newest_past_grace_period)
    }

    /// Returns whether a stripe with these local shards is omitted by a live set whose grace period is still running.
    pub(crate) fn is_in_grace_period(&self, stripe: &StripeId, held: &[ShardInfo]) -> bool {
        self.state.lock().omitted_in_grace_period(stripe, held).is_some()
    }

    /// Returns whether a stripe must be neither repaired nor moved: it is condemned here, or its grace period is
    /// already over on most other nodes.
    pub(crate) fn is_abandoned(&self, stripe: &StripeId, held: &[ShardInfo]) -> bool {
        let state = self.state.lock();
        state.condemned.contains_key(stripe)
            || state
                .omitted_in_grace_period(stripe, held)
                .is_some_and(|(followed, last_needed)| last_needed < followed.grace_ended_elsewhere_through)
    }

    /// Accepts a hint that the live set with this number exists, or that its grace period is over. The task verifies
    /// it.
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
            let condemned = state.condemned.iter().filter(|(_, owner)| *owner == vault).map(|(stripe, _)| *stripe);
            (state.followed.get(vault).cloned(), condemned.collect::<Vec<_>>())
        };
        let mut progress = wire::FollowLiveSetReply::default();
        for shard in condemned.iter().flat_map(|stripe| self.store.shards_of(stripe)) {
            progress.shards += 1;
            progress.bytes += u64::from(shard.len);
        }
        let Some(followed) = followed else { return progress };
        wire::FollowLiveSetReply {
            live_set: followed.live_set.number(),
            done: followed.is_applied,
            list: Bytes::copy_from_slice(followed.stripe.as_bytes()),
            delay_elapsed: followed.is_in_grace_period().then(|| followed.newest_past_grace_period()),
            waiting: followed.bytes_in_grace_period,
            ..progress
        }
    }

    /// Replaces the set of ended vaults, whose stripes are all condemned.
    pub(crate) fn set_ended(&self, vaults: BTreeSet<VaultId>) {
        let mut state = self.state.lock();
        let before = std::mem::replace(&mut state.ended, vaults);
        for vault in before.difference(&state.ended.clone()) {
            state.condemned.retain(|_, owner| owner != vault);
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

    /// Revives a stripe for a caller that names live set `number`, unless it is still condemned. Blocks on the disk.
    pub(crate) fn hold(&self, stripe: &StripeId, number: u64) -> Result<(), StoreError> {
        let touched = self.max_touched(stripe).max(number);
        if self.condemns(&self.store.header(stripe)?, touched) {
            return Ok(());
        }
        for held in self.store.shards_of(stripe) {
            self.store.revive_and_protect(ShardKey { stripe: *stripe, index: held.index }, touched)?;
        }
        self.state.lock().condemned.remove(stripe);
        Ok(())
    }

    /// Returns the highest `touched` number of a stripe's local shards.
    #[must_use]
    pub(crate) fn max_touched(&self, stripe: &StripeId) -> u64 {
        self.store.shards_of(stripe).iter().map(|held| held.protected_through_live_set).max().unwrap_or(0)
    }

    /// Forgets that a stripe is condemned, as when its last local shard is deleted.
    pub(crate) fn clear_condemned(&self, stripe: &StripeId) {
        self.state.lock().condemned.remove(stripe);
    }

    /// Trashes those of `stripes` that these vaults' live sets condemn. Blocks on the disk.
    pub(crate) fn collect_garbage(
        &self,
        vaults: &BTreeSet<VaultId>,
        stripes: &[StripeId],
        running_ms: u64,
    ) -> Result<GcBatchResult, StoreError> {
        let live_sets = self.followed_live_sets(vaults);
        let mut result = GcBatchResult::default();
        for stripe in stripes {
            let shards = self.store.shards_of(stripe);
            match list_status(&live_sets, stripe, shards.iter().map(|shard| shard.vault)) {
                ListStatus::Foreign => {}
                ListStatus::Needed => self.clear_condemned(stripe),
                ListStatus::Unlisted => {
                    result.headers_read += 1;
                    match self.store.header(stripe) {
                        Ok(header) if !vaults.contains(&header.vault) => {}
                        Ok(header) => {
                            *result.bytes_in_grace_period.entry(header.vault).or_default() +=
                                self.save_last_needed(&header, &shards)?;
                            result.trashed += self.trash_if_condemned(stripe, &header, &shards, running_ms)?;
                        }
                        // A stripe with a damaged header is left to repair.
                        Err(error) if error.is_shard_lost() || matches!(error, StoreError::NotFound) => {
                            self.clear_condemned(stripe)
                        }
                        Err(error) => return Err(error),
                    }
                }
            }
        }
        Ok(result)
    }

    /// Moves a stripe's live shards to the trash if it is condemned, and returns their number. Blocks on the disk.
    fn trash_if_condemned(
        &self,
        stripe: &StripeId,
        header: &SignedHeader,
        shards: &[ShardInfo],
        running_ms: u64,
    ) -> Result<u64, StoreError> {
        if !self.condemns_local_shards(header) {
            self.clear_condemned(stripe);
            return Ok(0);
        }
        let number = if self.has_ended(&header.vault) { ENDED } else { self.number(&header.vault) };
        let mut trashed_count = 0;
        for shard in shards.iter().filter(|shard| shard.state == ShardState::Live) {
            let key = ShardKey { stripe: *stripe, index: shard.index };
            trashed_count += u64::from(self.store.trash_unless_protected(key, number, running_ms)?);
        }
        // Check again, since a hold may have come meanwhile. A later hold removes the entry itself.
        let mut state = self.state.lock();
        if state.condemns(header, self.max_touched(stripe)) {
            state.condemned.insert(*stripe, header.vault);
        }
        Ok(trashed_count)
    }

    /// If a stripe is in its grace period, saves the last live set that needed it as its `touched` number, and returns
    /// the bytes of its live shards. Blocks on the disk.
    fn save_last_needed(&self, header: &SignedHeader, held: &[ShardInfo]) -> Result<u64, StoreError> {
        let touched = self.max_touched(&header.id());
        let mut bytes = 0;
        let Liveness::InGracePeriod(last_needed) = self.state.lock().liveness(header, touched) else { return Ok(0) };
        for held in held.iter().filter(|held| held.state == ShardState::Live) {
            self.store.revive_and_protect(ShardKey { stripe: header.id(), index: held.index }, last_needed)?;
            bytes += u64::from(held.len);
        }
        Ok(bytes)
    }

    /// Trashes those of `stripes` that belong to these ended vaults. Returns the number of shards. Blocks on the disk.
    pub(crate) fn trash_ended(
        &self,
        vaults: &BTreeSet<VaultId>,
        stripes: &[StripeId],
        running_ms: u64,
    ) -> Result<u64, StoreError> {
        Ok(self.collect_garbage(vaults, stripes, running_ms)?.trashed)
    }

    /// Returns the followed live sets of these vaults.
    fn followed_live_sets(&self, vaults: &BTreeSet<VaultId>) -> Lists {
        vaults.iter().filter_map(|vault| Some((VaultTag::from(vault), self.followed_live_set(vault)?))).collect()
    }

    /// Returns a vault's followed live set. An ended vault gets an empty one.
    pub(crate) fn followed_live_set(&self, vault: &VaultId) -> Option<Arc<LiveSet>> {
        let state = self.state.lock();
        if state.ended.contains(vault) {
            return Some(Arc::new(LiveSet::new(ENDED, &[])));
        }
        state.followed.get(vault).map(|followed| followed.live_set.clone())
    }

    /// Returns the version of each vault's followed live set, which changes whenever more stripes may be garbage. With
    /// `only_pending`, it omits those that are already applied to all local stripes.
    pub(crate) fn versions(&self, only_pending: bool) -> BTreeMap<VaultId, (StripeId, u64)> {
        let state = self.state.lock();
        let selected = state.followed.iter().filter(|(_, followed)| !only_pending || !followed.is_applied);
        selected.map(|(vault, followed)| (*vault, followed.version())).collect()
    }

    /// Takes the vaults that are reported to have a newer live set.
    pub(crate) fn take_hinted(&self) -> BTreeSet<VaultId> {
        std::mem::take(&mut self.state.lock().hinted)
    }

    /// Records that this `version` of a live set is applied to all local stripes, and that `waiting_bytes` are in their
    /// grace period. Returns false if the live set has changed meanwhile.
    pub(crate) fn mark_applied(&self, vault: &VaultId, version: (StripeId, u64), waiting_bytes: u64) -> bool {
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
    pub(crate) fn write(&self, vault: VaultId) -> Result<(), StoreError> {
        let Some(followed) = self.state.lock().followed.get(&vault).cloned() else { return Ok(()) };
        followed.encode().map_or(Ok(()), |record| self.store.put_fact(RecordKind::LiveSet, vault.0, &record))
    }

    /// Returns whether a live set differs from the followed one and is not older. Two devices may make live sets with
    /// the same number at once. The replicas then agree on the one whose writer has merged the other.
    pub(crate) fn is_newer(&self, vault: &VaultId, (number, live_set_stripe): (u64, StripeId)) -> bool {
        let state = self.state.lock();
        state.followed.get(vault).map_or(number > 0, |followed| {
            let known = followed.live_set.number();
            number > known || (number == known && live_set_stripe != followed.stripe)
        })
    }

    /// Starts to follow a live set, if it is new. `live_set_stripe` is the stripe that contains it.
    pub(crate) fn follow(&self, vault: VaultId, live_set_stripe: StripeId, live_set: LiveSet, now: DualTimestamp) {
        let is_newer = self.is_newer(&vault, (live_set.number(), live_set_stripe));
        let mut state = self.state.lock();
        if is_newer {
            tracing::info!(vault = %vault.short(), live_set = live_set.number(), "following a newer sweep");
            // The stripes that it lists are needed again. Like any other shard, theirs may now be deleted only if
            // another node proves that it has a copy.
            state.condemned.retain(|stripe, owner| *owner != vault || !live_set.contains(stripe));
            let followed = FollowedLiveSet::follow(state.followed.get(&vault), live_set_stripe, live_set, now);
            state.followed.insert(vault, followed);
        }
    }
}

/// The result of applying live sets to a batch of stripes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct GcBatchResult {
    /// The number of shards that went to the trash.
    pub(crate) trashed: u64,
    /// The number of headers that were read.
    pub(crate) headers_read: u64,
    /// The bytes that only a grace period still keeps.
    pub(crate) bytes_in_grace_period: BTreeMap<VaultId, u64>,
}

/// Live sets by vault.
type Lists = BTreeMap<VaultTag, Arc<LiveSet>>;

/// What the live sets alone say about a stripe, without its header.
#[derive(Debug, PartialEq, Eq)]
enum ListStatus {
    /// It belongs to none of their vaults.
    Foreign,
    Needed,
    /// No list has it. Its header must tell when it was written, and its vault if the store has no tag.
    Unlisted,
}

/// Classifies a stripe by the live sets and its shards' vault tags. Reading all headers would take a disk hours.
fn list_status(lists: &Lists, stripe: &StripeId, mut tags: impl Iterator<Item = VaultTag>) -> ListStatus {
    let needed = match tags.find(|vault| *vault != VaultTag::default()) {
        Some(vault) => match lists.get(&vault) {
            Some(live_set) => live_set.contains(stripe),
            None => return ListStatus::Foreign,
        },
        // Records of earlier versions have no tag.
        None => lists.values().any(|live_set| live_set.contains(stripe)),
    };
    if needed { ListStatus::Needed } else { ListStatus::Unlisted }
}

/// Returns the number of the live set that a quorum agrees on, and the stripe that contains it. `replicas` has, for
/// each settled replica, the live sets that its heads name.
///
/// A replica whose heads name different live sets has no vote: one head may have been acknowledged earlier and need
/// stripes that the list lacks. Once all its heads follow a live set, a replica never accepts a head with an older one.
/// So when a quorum has got there, the list covers everything acknowledged, and every later writer knows it.
pub(crate) fn agreed_on(
    replicas: impl IntoIterator<Item = BTreeSet<(u64, Digest)>>,
    quorum: usize,
) -> Option<(u64, StripeId)> {
    let mut votes: BTreeMap<(u64, Digest), usize> = BTreeMap::new();
    for mut named in replicas.into_iter().filter(|named| named.len() < 2) {
        *votes.entry(named.pop_first().unwrap_or((0, Digest([0; ID_LEN])))).or_default() += 1;
    }
    let ((number, list), _) = votes.into_iter().find(|(_, votes)| *votes >= quorum)?;
    Some((number, StripeId(list.0)))
}

#[cfg(test)]
mod tests;
