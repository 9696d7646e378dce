//! The rolls: for each vault, the stripes whose put was acknowledged. README.md in this module's folder tells why.
//!
//! This file keeps the rolls in memory, and `book` on disk. `call` finds out whether each stripe still has a holder,
//! `share` passes stripes on to the vault's other head replicas, and `follow` is the loop that runs both. `assurance`
//! knows whether the rolls are whole.

mod assurance;
mod book;
pub(crate) mod call;
mod called;
pub(crate) mod follow;
pub(crate) mod share;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::encoding::DecodeError;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::sync::Mutex;
use potluck_proto::wire;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::assurance::Assurance;
use self::book::Book;
use self::called::Called;
use crate::store::VaultTag;

/// Most stripes on all rolls: about 100 MB of memory, for 16 TB of files. Further stripes are known only to holders.
const STRIPES_LIMIT: usize = 1 << 20;

/// With so many stripes, a vault gets no more than its `FAIR_SHARE`. One vault then cannot fill the rolls.
const CROWDED: usize = STRIPES_LIMIT / 2;
const FAIR_SHARE: usize = STRIPES_LIMIT / 32;

/// Most stripes that wait for their writer's head. A further one counts as if an older program had put it.
const UNCLAIMED_LIMIT: usize = 65_536;

/// A stripe of a vault.
type Key = (VaultTag, StripeId);

/// What a roll knows of a stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Entry {
    /// The stripe is needed until a later sweep does not list it.
    sweep: u64,
    /// Bytes of its data; 0 if that is not known.
    bytes: u32,
    found: Found,
    /// Its n, as the last call heard it; 0 if that is not known.
    width: u8,
}

/// Where the last call found a stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    /// No other node was asked about it.
    Unasked,
    /// The node with this mark reports it, and is its home, so it keeps its shard.
    AtHome(u32),
    /// The node with this mark reports it, and may hand its shard on.
    Elsewhere(u32),
    /// The node with this mark reports it, and too few shards answer. That may be its last holder.
    Remains(u32),
    /// Enough shards to read it exist, although no holder reports it.
    Scattered,
    /// It cannot be read, or only from the trash, and no node that answered reports that.
    Missing,
}

/// A stripe that is to go on a roll.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Enrolled {
    pub stripe: StripeId,
    pub sweep: u64,
    pub bytes: u32,
    /// Shards beyond k that its put has just placed.
    pub spare: Option<u32>,
}

impl Enrolled {
    /// Reads the stripes of a call.
    pub(crate) fn read(all: &[wire::Enrolled]) -> Result<Vec<Self>, DecodeError> {
        if all.len() > wire::ENROLL_LIMIT {
            return Err(DecodeError::Invalid { field: "stripes", why: "more than their limit" });
        }
        let read = |&wire::Enrolled { ref stripe, sweep, bytes, spare }| {
            Ok(Self { stripe: wire::id("stripe", stripe)?, sweep, bytes, spare })
        };
        all.iter().map(read).collect()
    }
}

#[derive(Default)]
struct State {
    entries: BTreeMap<Key, Entry>,
    /// Stripes that were put here, by writers that will name them if the put succeeds.
    unclaimed: BTreeSet<StripeId>,
    /// Vaults with a head that named no stripes. All their stripes here are to go on the roll.
    unnamed: BTreeSet<VaultTag>,
    /// Counts the changes that call for a new round.
    version: u64,
    assurance: Assurance,
}

/// The rolls of the vaults whose heads this node replicates.
pub(crate) struct Rolls {
    state: Mutex<State>,
    book: Mutex<Book>,
    /// The result of the last call.
    pub called: watch::Sender<Option<Arc<Called>>>,
    /// Notified when a round is wanted.
    pub wake: Notify,
}

impl Rolls {
    /// Reads the rolls from a node's data folder.
    pub(crate) fn open(folder: &Path) -> Self {
        let (book, entries) = Book::open(folder);
        let mut state = State { entries, ..State::default() };
        if state.entries.is_empty() {
            state.assurance = Assurance::of_nothing(Instant::now());
        }
        Self { state: Mutex::new(state), book: Mutex::new(book), called: watch::Sender::new(None), wake: Notify::new() }
    }

    /// Whether a stripe's put is known to have been acknowledged.
    pub(crate) fn has(&self, vault: VaultTag, stripe: &StripeId) -> bool {
        self.state.lock().entries.contains_key(&(vault, *stripe))
    }

    /// Whether a stripe's put is known not to be part of any head yet.
    pub(crate) fn is_unclaimed(&self, stripe: &StripeId) -> bool {
        self.state.lock().unclaimed.contains(stripe)
    }

    /// Notes a put whose writer will name the stripe if it succeeds.
    pub(crate) fn await_claim(&self, vault: VaultTag, stripe: StripeId) {
        let mut state = self.state.lock();
        if state.unclaimed.len() < UNCLAIMED_LIMIT && !state.entries.contains_key(&(vault, stripe)) {
            state.unclaimed.insert(stripe);
        }
    }

    /// Notes a head of an older program, which may need any stripe of its vault that was put lately.
    pub(crate) fn note_unnamed(&self, vault: VaultTag) {
        self.state.lock().unnamed.insert(vault);
        self.stir();
    }

    /// Notes that this node is back from a leave or from an older image, and may lack any commit of that time.
    pub(crate) fn note_return(&self) {
        self.state.lock().assurance.note_return(Instant::now());
        self.stir();
    }

    /// Asks for a new round, because a stripe may be new to the rolls.
    pub(crate) fn stir(&self) {
        self.state.lock().version += 1;
        self.wake.notify_one();
    }

    fn version(&self) -> u64 {
        self.state.lock().version
    }

    /// Puts stripes on a vault's roll. Blocks on the disk.
    fn add(&self, vault: VaultTag, stripes: impl IntoIterator<Item = Enrolled>) {
        // The book's lock comes first, so that a rewrite cannot miss these stripes.
        let mut book = self.book.lock();
        let (mut written, mut state) = (Vec::new(), self.state.lock());
        let own = state.entries.range((vault, StripeId([0; 32]))..=(vault, StripeId([0xff; 32])));
        let share = FAIR_SHARE - own.take(FAIR_SHARE).count();
        let most = (state.entries.len() + share).clamp(CROWDED, STRIPES_LIMIT);
        for enrolled in stripes {
            let (key, Enrolled { sweep, bytes, .. }) = ((vault, enrolled.stripe), enrolled);
            let before = state.entries.get(&key).copied();
            state.unclaimed.remove(&enrolled.stripe);
            if before.is_none() && state.entries.len() >= most {
                continue;
            }
            let (sweep, bytes) = before.map_or((sweep, bytes), |it| (it.sweep.max(sweep), it.bytes.max(bytes)));
            let entry = before.map_or(Entry::new(sweep, bytes), |it| Entry { sweep, bytes, ..it });
            state.entries.insert(key, entry);
            written.extend((before != Some(entry)).then_some((key, entry)));
        }
        let all = book.is_bloated(state.entries.len()).then(|| Book::encode(state.entries.iter()));
        drop(state);
        if !written.is_empty() {
            let saved = match all {
                Some(lines) => book.replace(&lines),
                None => book.append(&written),
            };
            if let Err(error) = saved {
                tracing::warn!(%error, "the list of acknowledged stripes cannot be written: peers have it too");
            }
            self.stir();
        }
    }

    /// Has the next call ask about these stripes again.
    fn doubt(&self, vault: VaultTag, stripes: impl Iterator<Item = StripeId>) {
        stripes.for_each(|stripe| self.set_found(&(vault, stripe), Found::Unasked));
        self.stir();
    }

    fn set_found(&self, key: &Key, found: Found) {
        self.state.lock().entries.entry(*key).and_modify(|entry| entry.found = found);
    }

    fn set_width(&self, key: &Key, width: u8) {
        self.state.lock().entries.entry(*key).and_modify(|entry| entry.width = entry.width.max(width));
    }

    /// Notes that another replica has the same roll of a vault, and whether it knows that to be whole.
    fn agree(&self, vault: VaultTag, node: NodeId, is_whole: bool) {
        if self.state.lock().assurance.agree(vault, node, is_whole) {
            self.wake.notify_one();
        }
    }

    /// Takes stripes off the rolls. Blocks on the disk.
    fn remove(&self, keys: &[Key]) -> io::Result<()> {
        let mut book = self.book.lock();
        let mut state = self.state.lock();
        keys.iter().for_each(|key| _ = state.entries.remove(key));
        let lines = Book::encode(state.entries.iter());
        drop(state);
        book.replace(&lines)
    }

    /// Up to `limit` stripes of a vault's roll, in order and starting after `after`.
    fn page(&self, vault: VaultTag, after: Option<StripeId>, limit: usize) -> Vec<(StripeId, Entry)> {
        let from = after.map_or(Bound::Included((vault, StripeId([0; 32]))), |after| Bound::Excluded((vault, after)));
        let state = self.state.lock();
        let all = state.entries.range((from, Bound::Included((vault, StripeId([0xff; 32])))));
        all.take(limit).map(|((_, stripe), entry)| (*stripe, *entry)).collect()
    }

    /// A fingerprint of a vault's roll: see `Enroll.sums` in the wire schema.
    fn sums(&self, vault: VaultTag) -> Vec<u64> {
        let (mut sums, state) = (vec![0; 256], self.state.lock());
        for ((_, StripeId(id)), _) in state.entries.range((vault, StripeId([0; 32]))..=(vault, StripeId([0xff; 32]))) {
            sums[usize::from(id[0])] ^= id[8..].first_chunk().copied().map_or(0, u64::from_le_bytes);
        }
        sums
    }

    fn len(&self) -> usize {
        self.state.lock().entries.len()
    }
}

impl Entry {
    fn new(sweep: u64, bytes: u32) -> Self {
        Self { sweep, bytes, found: Found::Unasked, width: 0 }
    }

    fn to_wire(self, stripe: &StripeId) -> wire::Enrolled {
        let stripe = Bytes::copy_from_slice(stripe.as_bytes());
        wire::Enrolled { stripe, sweep: self.sweep, bytes: self.bytes, spare: None }
    }
}

#[cfg(test)]
mod tests;
