//! What this node records about its own shards for the inventories, which the head replicas keep by polling each node.
//!
//! **Losses.** The store numbers its changes, and a *loss* is a change that removed a shard. Reporting losses keeps a
//! replica with old information from making data look safe. For example:
//!
//! 1. A replica has polled this node up to change 40. Change 41 then removes a shard.
//! 2. After `LOSS_REPORT_DELAY`, this node's status reports loss 41.
//! 3. A client reads both statuses. If the replica is still at change 40, the verdict leaves this node's shards out.
//!
//! **Candidates for listing.** A writer normally adds its stripes to the inventory's list when it commits, but the list
//! may have been lost since. So local stripes that have gained a shard or passed an audit become *candidates*.
//! `sync::maintenance` takes them, and lists those that have enough holders.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use potluck_proto::id::StripeId;
use potluck_proto::sync::Mutex;
use potluck_proto::verdict::VAULTS_LIMIT;
use potluck_proto::wire;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::store::VaultTag;

/// How long the replicas have to learn of a loss by polling, before the status reports it.
const LOSS_REPORT_DELAY: Duration = Duration::from_secs(8);

/// Losses within this time are recorded as one.
const LOSS_MERGE_WINDOW: Duration = Duration::from_secs(1);

/// The maximum number of candidates. Beyond it, all stripes are checked instead.
const MAX_CANDIDATES: usize = 65_536;

/// A change of the store that removed a shard.
struct Loss {
    change_number: u64,
    at: Instant,
}

/// The local stripes that may have to be added to the inventory's list.
pub(crate) enum Candidates {
    /// Every local stripe must be checked, as after a start.
    All,
    Only(BTreeSet<StripeId>),
}

/// This node's recent losses and its candidates for listing.
pub(crate) struct LocalSource {
    /// Distinguishes this run of the node from all others. It is never 0.
    pub(crate) run_id: u64,
    /// Notified when the store's live shards change.
    pub(crate) changed: Arc<Notify>,
    /// A log record normally has a *tag*, the first eight bytes of its vault's id. This has the vaults of the stripes
    /// whose records are too old for that. It is set soon after the start.
    pub(crate) vaults_of_untagged_stripes: OnceLock<BTreeMap<StripeId, VaultTag>>,
    /// Each vault's latest losses, oldest first.
    recent_losses: Mutex<BTreeMap<VaultTag, VecDeque<Loss>>>,
    candidates: Mutex<Candidates>,
}

impl LocalSource {
    pub(super) fn new(run: u64) -> Self {
        Self {
            run_id: run.max(1),
            changed: Arc::default(),
            vaults_of_untagged_stripes: OnceLock::new(),
            recent_losses: Mutex::default(),
            candidates: Mutex::new(Candidates::All),
        }
    }

    /// Returns the vault of a stripe whose record has this `tag`, which is empty in old records.
    pub(crate) fn vault_of(&self, stripe: &StripeId, tag: VaultTag) -> VaultTag {
        if tag != VaultTag::default() {
            return tag;
        }
        self.vaults_of_untagged_stripes.get().and_then(|vaults| vaults.get(stripe)).copied().unwrap_or(tag)
    }

    /// Records that the store's change with this number has removed a shard of `vault`.
    pub(crate) fn record_loss(&self, vault: VaultTag, change_number: u64, now: Instant) {
        let mut losses_by_vault = self.recent_losses.lock();
        let losses = losses_by_vault.entry(vault).or_default();
        match losses.back_mut() {
            Some(latest) if now - latest.at < LOSS_MERGE_WINDOW => latest.change_number = change_number,
            _ => losses.push_back(Loss { change_number, at: now }),
        }
        // Of the losses that are older than the delay, keep only the newest.
        while losses.get(1).is_some_and(|loss| now - loss.at >= LOSS_REPORT_DELAY) {
            losses.pop_front();
        }
    }

    /// Returns, for each vault, the latest loss that every replica must have seen by now. The latest come first.
    pub(crate) fn overdue_losses(&self, now: Instant) -> Vec<wire::Loss> {
        let mut overdue = Vec::new();
        for (vault, losses) in self.recent_losses.lock().iter() {
            if let Some(loss) = losses.iter().rfind(|loss| now - loss.at >= LOSS_REPORT_DELAY) {
                overdue.push(wire::Loss { vault: u64::from_le_bytes(vault.0), change: loss.change_number });
            }
        }
        overdue.sort_unstable_by_key(|loss| std::cmp::Reverse(loss.change));
        overdue.truncate(VAULTS_LIMIT);
        overdue
    }

    /// Adds candidates for listing.
    pub(crate) fn propose_for_listing(&self, stripes: impl IntoIterator<Item = StripeId>) {
        let mut candidates = self.candidates.lock();
        let Candidates::Only(selected) = &mut *candidates else { return };
        selected.extend(stripes);
        if selected.len() > MAX_CANDIDATES {
            *candidates = Candidates::All;
        }
    }

    /// Makes every local stripe a candidate for listing.
    pub(crate) fn propose_all_for_listing(&self) {
        *self.candidates.lock() = Candidates::All;
    }

    /// Takes the candidates, and leaves none.
    pub(crate) fn take_candidates(&self) -> Candidates {
        std::mem::replace(&mut *self.candidates.lock(), Candidates::Only(BTreeSet::new()))
    }
}
