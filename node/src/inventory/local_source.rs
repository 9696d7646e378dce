//! What this node tracks about its own shards, as a source for the inventories of the head replicas.
//!
//! The store numbers its changes, and a *loss* is a change that removed a shard. The status reports the recent losses,
//! so that a reader can tell whether a replica's summary of the inventory (its *count*) has missed one. A *nominee* is
//! a local stripe that may have to be added to the inventory although no writer has named it.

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

/// A count that has not seen a loss within this time no longer relies on this node.
const LOSS_REPORT_DELAY: Duration = Duration::from_secs(8);

/// Losses within this time are recorded as one.
const LOSS_MERGE_WINDOW: Duration = Duration::from_secs(1);

/// The maximum number of nominees. Beyond it, all stripes are checked instead.
const MAX_NOMINEES: usize = 65_536;

pub(crate) struct LocalSource {
    /// Distinguishes this run of the node from all others. It is never 0.
    pub(crate) run: u64,
    /// Notified when the store's live shards change.
    pub(crate) changed: Arc<Notify>,
    /// The vaults of the stripes whose log records are too old to have a vault tag. It is set soon after the start.
    pub(crate) untagged: OnceLock<BTreeMap<StripeId, VaultTag>>,
    /// For each vault, the numbers and times of the store's last changes that removed a shard.
    losses: Mutex<BTreeMap<VaultTag, VecDeque<(u64, Instant)>>>,
    /// The nominees, or `None` if every stripe must be checked.
    nominees: Mutex<Option<BTreeSet<StripeId>>>,
}

impl LocalSource {
    pub(super) fn new(run: u64) -> Self {
        Self {
            run: run.max(1),
            changed: Arc::default(),
            untagged: OnceLock::new(),
            losses: Mutex::default(),
            nominees: Mutex::default(),
        }
    }

    /// Returns the vault of a stripe whose record has this `tag`, which is empty in old records.
    pub(crate) fn vault_of(&self, stripe: &StripeId, tag: VaultTag) -> VaultTag {
        let untagged = self.untagged.get().filter(|_| tag == VaultTag::default());
        untagged.and_then(|vaults| vaults.get(stripe)).copied().unwrap_or(tag)
    }

    /// Records that the store's change with this number has removed a shard of `vault`.
    pub(crate) fn note_loss(&self, vault: VaultTag, change: u64, now: Instant) {
        let mut losses = self.losses.lock();
        let losses = losses.entry(vault).or_default();
        match losses.back_mut().filter(|(_, at)| now - *at < LOSS_MERGE_WINDOW) {
            Some((last, _)) => *last = change,
            None => losses.push_back((change, now)),
        }
        // Of the losses that are older than the delay, keep only the newest.
        while losses.get(1).is_some_and(|(_, at)| now - *at >= LOSS_REPORT_DELAY) {
            losses.pop_front();
        }
    }

    /// Returns the losses that every count must have seen by now, latest first.
    pub(crate) fn losses(&self, now: Instant) -> Vec<wire::Loss> {
        let due = |(vault, losses): (&VaultTag, &VecDeque<(u64, Instant)>)| {
            let (change, _) = losses.iter().rfind(|(_, at)| now - *at >= LOSS_REPORT_DELAY)?;
            Some(wire::Loss { vault: u64::from_le_bytes(vault.0), change: *change })
        };
        let mut due: Vec<_> = self.losses.lock().iter().filter_map(due).collect();
        due.sort_unstable_by_key(|loss| std::cmp::Reverse(loss.change));
        due.truncate(VAULTS_LIMIT);
        due
    }

    pub(crate) fn nominate(&self, stripes: impl IntoIterator<Item = StripeId>) {
        let mut nominees = self.nominees.lock();
        if let Some(nominees) = &mut *nominees {
            nominees.extend(stripes);
        }
        nominees.take_if(|nominees| nominees.len() > MAX_NOMINEES);
    }

    pub(crate) fn nominate_all(&self) {
        *self.nominees.lock() = None;
    }

    /// Takes the nominees; `None` stands for all stripes.
    pub(crate) fn take_nominees(&self) -> Option<BTreeSet<StripeId>> {
        self.nominees.lock().replace(BTreeSet::new())
    }
}
