//! Decides when an *old copy* may be deleted ahead of its time, and estimates how long the others hold their space.
//!
//! An old copy is a local shard that has moved to another node, its *keeper*. It stays live for a while, and then lies
//! in the trash for `trash_time`. A node that is short of space skips the first wait, and deletes the copy from the
//! trash once its space is needed.

use std::time::Duration;

use potluck_proto::id::NodeId;

use super::Placement;
use crate::membership::scores::Trust;
use crate::repair::policy::census::has;
use crate::repair::policy::plan::{self, ShardMove};

/// The old copies whose space cannot be used yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct OldCopies {
    /// Their total size.
    pub(crate) bytes: u64,
    /// The running time until the last of them is freed, not counting the wait for vetting.
    pub(crate) wait: Duration,
    /// Whether the `wait` of some begins only once a new node is vetted.
    pub(crate) awaits_vetting: bool,
}

impl OldCopies {
    /// Adds more copies.
    pub(crate) fn add(&mut self, more: Self) {
        self.bytes += more.bytes;
        self.wait = self.wait.max(more.wait);
        self.awaits_vetting |= more.awaits_vetting;
    }
}

impl Placement<'_> {
    /// Returns the node on whose proof the trashed local shard `index` may be deleted before the trash time is over, or
    /// `None` if the shard must stay.
    ///
    /// Only a live shard counts as another copy. So of two nodes that have the same shard in their trash, neither
    /// deletes it.
    pub(crate) fn keeper_for_early_deletion(&self, index: usize) -> Option<NodeId> {
        let Self { context, up, stripe, census } = self;
        let view = &context.view;
        // `is_vault_being_deleted` also covers a stripe in its deletion grace period.
        if !view.has_majority() || census.is_vault_being_deleted || !has(&census.trash, &view.me, index) {
            return None;
        }
        let preference_list = context.preference_list(stripe, census.scheme);
        let has_unvetted_absent_holder = census.absent.keys().any(|node| !view.is_vetted(node));
        if self.involves_unvetted_node(&preference_list) || has_unvetted_absent_holder {
            return None;
        }
        let facts = census.facts(&preference_list, up);
        // If the stripe has no spare shard, this copy is what lets it survive the keeper's loss.
        if plan::one_holder_per_index(&facts).len() <= census.scheme.k() {
            return None;
        }
        plan::sole_holders_of(&facts, view.me, index).find(|keeper| context.scores.trust(keeper) == Trust::Full)
    }

    /// Returns the live local shards that their homes hold too, and that will go to the trash for that reason.
    pub(crate) fn live_old_copies(&self) -> OldCopies {
        let Self { context, up, stripe, census } = self;
        let preference_list = context.preference_list(stripe, census.scheme);
        let awaits_vetting = self.involves_unvetted_node(&preference_list);
        let mut copies = OldCopies::default();
        for (_, shard_move) in plan::moves_to_homes(&census.facts(&preference_list, up), context.view.me) {
            let ShardMove::Release { home } = shard_move else { continue };
            let wait = if context.is_short_of_space {
                Duration::ZERO
            } else if self.keeps_copy_for(&home) {
                // It is kept on purpose, in space that nobody needs.
                continue;
            } else {
                self.time_until_steady(&home) + context.config.trash_time
            };
            copies.add(OldCopies { bytes: census.shard_len.into(), wait, awaits_vetting });
        }
        copies
    }
}
