//! What this node records about its own shards for the inventories, which the head replicas keep by polling each node.
//!
//! The store numbers its changes, and a *loss* is a change that removed a shard. Reporting losses keeps a
//! replica with old information from making data look safe. For example:
//!
//! 1. A replica has polled this node up to change 40. Change 41 then removes a shard.
//! 2. After `LOSS_REPORT_DELAY`, this node's status reports loss 41.
//! 3. A client reads both statuses. If the replica is still at change 40, the verdict leaves this node's shards out.
//!
//! `candidates` collects the local stripes that the inventory may not know yet.

pub(crate) mod candidates;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use potluck_proto::id::StripeId;
use potluck_proto::sync::Mutex;
use potluck_proto::verdict::VAULTS_LIMIT;
use potluck_proto::wire;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::candidates::Candidates;
use crate::store::VaultTag;

/// How long the replicas have to learn of a loss by polling, before the status reports it.
const LOSS_REPORT_DELAY: Duration = Duration::from_secs(8);

/// Losses within this time are recorded as one.
const LOSS_MERGE_WINDOW: Duration = Duration::from_secs(1);

/// A change of the store that removed a shard.
struct Loss {
    change_number: u64,
    at: Instant,
}

/// This node's recent losses and its candidates for listing.
pub(crate) struct LocalShards {
    /// Identifies this process, because the store numbers its changes anew at each start. It is never 0.
    pub(crate) run_id: u64,
    /// Notified when the store's live shards change.
    pub(crate) changed: Arc<Notify>,
    /// The vaults of the stripes whose log records have an old format, without a `VaultTag` (the first eight bytes of
    /// the vault's id). It is set soon after the start.
    pub(crate) vaults_of_untagged_stripes: OnceLock<BTreeMap<StripeId, VaultTag>>,
    /// Each vault's latest losses, oldest first.
    recent_losses: Mutex<BTreeMap<VaultTag, VecDeque<Loss>>>,
    candidates: Mutex<Candidates>,
}

impl LocalShards {
    pub(super) fn new(run: u64) -> Self {
        Self {
            run_id: run.max(1),
            changed: Arc::default(),
            vaults_of_untagged_stripes: OnceLock::new(),
            recent_losses: Mutex::default(),
            candidates: Mutex::new(Candidates::All),
        }
    }

    /// Returns a stripe's vault. `tag` is from its log record, and is all zero if that record has the old format.
    pub(crate) fn vault_of(&self, stripe: &StripeId, tag: VaultTag) -> VaultTag {
        let is_tagged = tag != VaultTag::default();
        if is_tagged {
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
    pub(crate) fn reportable_losses(&self, now: Instant) -> Vec<wire::Loss> {
        let mut reportable = Vec::new();
        for (vault, losses) in self.recent_losses.lock().iter() {
            if let Some(loss) = losses.iter().rfind(|loss| now - loss.at >= LOSS_REPORT_DELAY) {
                reportable.push(wire::Loss { vault: u64::from_le_bytes(vault.0), change: loss.change_number });
            }
        }
        reportable.sort_unstable_by_key(|loss| std::cmp::Reverse(loss.change));
        reportable.truncate(VAULTS_LIMIT);
        reportable
    }
}
