//! What a node keeps about its own shards for the counts of others.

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

/// A count that has not heard of a loss within this time no longer counts on the node.
const HEARD_WITHIN: Duration = Duration::from_secs(8);

/// Losses within this time are remembered as one.
const TOGETHER: Duration = Duration::from_secs(1);

/// Most new stripes that wait for their place on the list.
const NOMINEES: usize = 65_536;

pub(crate) struct Own {
    /// Tells this run of the node from all others. It is never 0.
    pub run: u64,
    /// Notified when the store's live shards change.
    pub changed: Arc<Notify>,
    /// The vaults of the stripes whose records are too old to name one. It is set soon after the start.
    pub untagged: OnceLock<BTreeMap<StripeId, VaultTag>>,
    /// For each vault, the numbers and times of the last changes that took a shard.
    losses: Mutex<BTreeMap<VaultTag, VecDeque<(u64, Instant)>>>,
    /// Stripes that may have to be listed although no writer has named them; `None` if any stripe may.
    nominees: Mutex<Option<BTreeSet<StripeId>>>,
}

impl Own {
    pub(super) fn new(run: u64) -> Self {
        let (changed, untagged, losses, nominees) = Default::default();
        Self { run: run.max(1), changed, untagged, losses, nominees }
    }

    /// The vault of a stripe whose record has this `tag`.
    pub(crate) fn vault_of(&self, stripe: &StripeId, tag: VaultTag) -> VaultTag {
        let untagged = self.untagged.get().filter(|_| tag == VaultTag::default());
        untagged.and_then(|vaults| vaults.get(stripe)).copied().unwrap_or(tag)
    }

    pub(crate) fn note_loss(&self, vault: VaultTag, change: u64, now: Instant) {
        let mut losses = self.losses.lock();
        let losses = losses.entry(vault).or_default();
        match losses.back_mut().filter(|(_, at)| now - *at < TOGETHER) {
            Some((last, _)) => *last = change,
            None => losses.push_back((change, now)),
        }
        while losses.get(1).is_some_and(|(_, at)| now - *at >= HEARD_WITHIN) {
            losses.pop_front();
        }
    }

    /// The losses that every count must know by now, the latest first.
    pub(crate) fn losses(&self, now: Instant) -> Vec<wire::Loss> {
        let due = |(vault, losses): (&VaultTag, &VecDeque<(u64, Instant)>)| {
            let (change, _) = losses.iter().rfind(|(_, at)| now - *at >= HEARD_WITHIN)?;
            Some(wire::Loss { vault: u64::from_le_bytes(vault.0), change: *change })
        };
        let mut due: Vec<_> = self.losses.lock().iter().filter_map(due).collect();
        due.sort_unstable_by_key(|loss| std::cmp::Reverse(loss.change));
        due.truncate(VAULTS_LIMIT);
        due
    }

    pub(crate) fn nominate(&self, stripes: impl IntoIterator<Item = StripeId>) {
        let mut nominees = self.nominees.lock();
        nominees.iter_mut().zip([stripes]).for_each(|(nominees, stripes)| nominees.extend(stripes));
        nominees.take_if(|nominees| nominees.len() > NOMINEES);
    }

    pub(crate) fn nominate_all(&self) {
        *self.nominees.lock() = None;
    }

    /// Takes the nominees; `None` stands for all stripes.
    pub(crate) fn take_nominees(&self) -> Option<BTreeSet<StripeId>> {
        self.nominees.lock().replace(BTreeSet::new())
    }
}
