//! Applies the vaults' live sets, their lists of needed stripes, to the local shards, and moves the garbage to the
//! trash.
//!
//! Live sets are numbered, and this node *follows* one for each vault, by which it collects garbage. Each shard stores
//! the number through which it is *protected*, and only a higher live set can trash it. For example, a shard that is
//! protected through 5 survives if live set 5 omits it, but not if 6 does. A writer that reuses a stripe raises that
//! number, which is called a *hold*.
//!
//! A stripe is *condemned* if its vault's live set omits it and the grace period has passed, or if the whole vault was
//! deleted (it has *ended*). A condemned stripe is marked in `trashed_as_garbage`, which allows the trash to delete its
//! shards without proof of another copy. Clearing that mark restores no shard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use potluck_proto::id::{StripeId, VaultId};
use potluck_proto::live_set::LiveSet;
use potluck_proto::stripe::SignedHeader;

use super::followed::Liveness;
use super::{ENDED, LiveSets};
use crate::store::{ShardInfo, ShardKey, ShardState, StoreError, VaultTag};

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

type LiveSetsByVault = BTreeMap<VaultTag, Arc<LiveSet>>;

/// What the live sets alone say about a stripe, without its header.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ListStatus {
    /// It belongs to none of their vaults.
    Foreign,
    Needed,
    /// No live set has it. Its header must tell when it was written, and its vault if the store has no tag.
    Unlisted,
}

/// Classifies a stripe by the live sets and its shards' vault tags. Reading all headers would take a disk hours.
pub(super) fn list_status(
    live_sets: &LiveSetsByVault,
    stripe: &StripeId,
    mut tags: impl Iterator<Item = VaultTag>,
) -> ListStatus {
    let needed = match tags.find(|vault| *vault != VaultTag::default()) {
        Some(vault) => match live_sets.get(&vault) {
            Some(live_set) => live_set.contains(stripe),
            None => return ListStatus::Foreign,
        },
        // Records of earlier versions have no tag.
        None => live_sets.values().any(|live_set| live_set.contains(stripe)),
    };
    if needed { ListStatus::Needed } else { ListStatus::Unlisted }
}

impl LiveSets {
    /// Trashes those of `stripes` that these vaults' live sets condemn, and updates their marks in
    /// `trashed_as_garbage`. A stripe that is still in its grace period gets its protection raised instead. Blocks on
    /// the disk.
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
                ListStatus::Needed => self.clear_trashed_as_garbage(stripe),
                ListStatus::Unlisted => {
                    result.headers_read += 1;
                    match self.store.header(stripe) {
                        Ok(header) if !vaults.contains(&header.vault) => {}
                        Ok(header) => {
                            *result.bytes_in_grace_period.entry(header.vault).or_default() +=
                                self.protect_for_grace_period(&header, &shards)?;
                            result.trashed += self.trash_if_condemned(stripe, &header, &shards, running_ms)?;
                        }
                        // A stripe with a damaged header is left to repair.
                        Err(error) if error.is_shard_lost() || matches!(error, StoreError::NotFound) => {
                            self.clear_trashed_as_garbage(stripe)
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
            self.clear_trashed_as_garbage(stripe);
            return Ok(0);
        }
        // This is the live set that condemns the stripe. `ENDED` is the highest possible number, and stands for a
        // deleted vault.
        let number = if self.has_ended(&header.vault) { ENDED } else { self.followed_number(&header.vault) };
        let mut trashed_count = 0;
        for shard in shards.iter().filter(|shard| shard.state == ShardState::Live) {
            let key = ShardKey { stripe: *stripe, index: shard.index };
            trashed_count += u64::from(self.store.trash_unless_protected(key, number, running_ms)?);
        }
        // Check again before marking the stripe, since a hold may have protected it meanwhile. A later hold clears the
        // mark itself.
        let mut state = self.state.lock();
        if state.condemns(header, self.max_protected_through(stripe)) {
            state.trashed_as_garbage.insert(*stripe, header.vault);
        }
        Ok(trashed_count)
    }

    /// If a stripe is in its grace period, protects its live shards through the last live set that needed it, and
    /// returns their bytes. Blocks on the disk.
    ///
    /// If live set 6 is the first to omit the stripe, its shards get the number 5. That records that the grace period
    /// of 6 applies, even after a restart or a move to another node.
    fn protect_for_grace_period(&self, header: &SignedHeader, shards: &[ShardInfo]) -> Result<u64, StoreError> {
        let protected_through = self.max_protected_through(&header.id());
        let mut bytes = 0;
        let Liveness::InGracePeriod(last_needed) = self.state.lock().liveness(header, protected_through) else {
            return Ok(0);
        };
        for shard in shards.iter().filter(|shard| shard.state == ShardState::Live) {
            // The shard is live already, so this only raises its protection.
            self.store.revive_and_protect(ShardKey { stripe: header.id(), index: shard.index }, last_needed)?;
            bytes += u64::from(shard.len);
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
    fn followed_live_sets(&self, vaults: &BTreeSet<VaultId>) -> LiveSetsByVault {
        vaults.iter().filter_map(|vault| Some((VaultTag::from(vault), self.followed_live_set(vault)?))).collect()
    }
}
