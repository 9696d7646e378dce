//! Vaults that the cluster's key has ended: how long this node still keeps what it has of them.
//!
//! Each node counts for itself how long it has run since it has the statement, and goes by no date: a clock that is
//! wrong ends nothing. Until the time is over, what is here is repaired and read as ever. Then it goes to the trash, as
//! if the vault had pruned itself of all that it stored. A newer statement takes the end back: the count is dropped,
//! and what is still in the trash is wanted again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use potluck_proto::durable;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::ending::READ_ONLY;
use potluck_proto::id::{StripeId, VaultId};
use potluck_proto::member::MemberTable;
use tokio::sync::watch;

use crate::core::Core;
use crate::repair::rebuild::pace;
use crate::store::{Held, StoreError, VaultTag};

/// Time between two looks at the counts.
const INTERVAL: Duration = Duration::from_secs(60);

/// Stripes that are looked at in one go.
const BATCH: usize = 256;

/// What looking at a stripe takes of the background budget, in bytes: its header is read.
const LOOK_BYTES: usize = 4096;

/// Most vaults whose end is counted.
const VAULTS: usize = 65_536;

/// The file's name in the data folder.
const FILE: &str = "endings";

/// Since when a statement is here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Count {
    /// The statement's number.
    pub number: u64,
    /// The node's running time then, in milliseconds.
    pub since_ms: u64,
}

impl Count {
    /// How much longer this node keeps what it has of the vault.
    #[must_use]
    pub fn left(&self, running_ms: u64) -> Duration {
        READ_ONLY.saturating_sub(Duration::from_millis(running_ms.saturating_sub(self.since_ms)))
    }
}

/// The counts of the vaults that end, and those of which the time is over.
///
/// A count begins when its statement is first seen here, and ends with it. One that seems to begin in the future begins
/// now: the running time was lost.
#[must_use]
pub fn judge(
    stated: impl IntoIterator<Item = (VaultId, u64)>,
    counts: &BTreeMap<VaultId, Count>,
    running_ms: u64,
) -> (BTreeMap<VaultId, Count>, BTreeSet<VaultId>) {
    let count = |(vault, number)| {
        let known = counts.get(&vault).filter(|count| count.number == number);
        let since_ms = known.map_or(running_ms, |count| count.since_ms.min(running_ms));
        (vault, Count { number, since_ms })
    };
    let counts: BTreeMap<VaultId, Count> = stated.into_iter().take(VAULTS).map(count).collect();
    let over = counts.iter().filter(|(_, count)| count.left(running_ms).is_zero());
    let over = over.map(|(vault, _)| *vault).collect();
    (counts, over)
}

/// The vaults that end by a member table, each with its statement's number.
fn stated(table: &MemberTable) -> Vec<(VaultId, u64)> {
    table.endings().filter(|ending| ending.ends()).map(|ending| (ending.vault(), ending.number())).collect()
}

/// The counts of this node.
#[derive(Debug)]
pub struct Endings {
    file: PathBuf,
    counts: Mutex<BTreeMap<VaultId, Count>>,
}

impl Endings {
    /// Reads what the node in `folder` has counted. If that is damaged, all counts begin anew.
    pub fn open(folder: &Path) -> io::Result<Self> {
        let file = folder.join(FILE);
        let counts = match durable::read(&file)?.map(|bytes| decode(&bytes)) {
            Some(Ok(counts)) => counts,
            Some(Err(error)) => {
                tracing::warn!(%error, "how long ended vaults are kept cannot be read: their 90 days begin anew");
                BTreeMap::new()
            }
            None => BTreeMap::new(),
        };
        Ok(Self { file, counts: Mutex::new(counts) })
    }

    fn counts(&self) -> MutexGuard<'_, BTreeMap<VaultId, Count>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What is counted of a vault that ends.
    #[must_use]
    pub fn of(&self, vault: &VaultId) -> Option<Count> {
        self.counts().get(vault).copied()
    }

    /// Whether what is held of a stripe is of a vault that ends.
    #[must_use]
    pub fn is_ending(&self, held: &[Held]) -> bool {
        let counts = self.counts();
        held.first().is_some_and(|held| counts.keys().any(|vault| VaultTag::from(vault) == held.vault))
    }

    /// Keeps these counts. Blocks on the disk if they are others than before.
    fn set(&self, next: BTreeMap<VaultId, Count>) -> io::Result<()> {
        let mut counts = self.counts();
        if *counts != next {
            durable::replace(&self.file, &encode(&next))?;
            *counts = next;
        }
        Ok(())
    }
}

fn encode(counts: &BTreeMap<VaultId, Count>) -> Vec<u8> {
    let mut encoder = Encoder::new();
    encoder.u16(1).varint(counts.len() as u64);
    for (vault, count) in counts {
        encoder.raw(vault.as_bytes()).u64(count.number).u64(count.since_ms);
    }
    encoder.into_bytes()
}

fn decode(bytes: &[u8]) -> Result<BTreeMap<VaultId, Count>, DecodeError> {
    let mut decoder = Decoder::new(bytes);
    decoder.version("endings", 1)?;
    let mut counts = BTreeMap::new();
    for _ in 0..decoder.count("vaults", VAULTS)? {
        let vault = decoder.id("vault")?;
        counts.insert(vault, Count { number: decoder.u64("number")?, since_ms: decoder.u64("since")? });
    }
    decoder.finish()?;
    Ok(counts)
}

/// Counts, and puts what is here of vaults whose time is over into the trash, until `stop` is set.
pub async fn run(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    let mut given = BTreeSet::new();
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            looked = look(&core, &mut given) => if let Err(error) = looked {
                tracing::error!(%error, "the end of a vault cannot be carried out: it is tried again");
            }
        }
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

/// Does what the counts say now. What was `given` to the trash since the start is not looked at again.
async fn look(core: &Arc<Core>, given: &mut BTreeSet<VaultId>) -> Result<(), StoreError> {
    let (view, before, running_ms) = (core.membership.view(), core.endings.counts().clone(), core.running_ms());
    let (counts, over) = judge(stated(&view.table), &before, running_ms);
    let was_over = before.iter().filter(|(_, count)| count.left(running_ms).is_zero()).map(|(vault, _)| *vault);
    let back: BTreeSet<VaultId> = was_over.filter(|vault| !over.contains(vault)).collect();
    core.sweeps.set_ended(over.clone());
    given.retain(|vault| over.contains(vault));
    if !back.is_empty() {
        let wanted = back.clone();
        let shards = go_over(core, &back, move |core, stripes| take_back(core, &wanted, stripes)).await?;
        tracing::info!(
            vaults = back.len(),
            shards,
            "vaults stay after all: what was left of them here is wanted again"
        );
    }
    // Last, so that a node which was stopped before goes on with that.
    let shared = core.clone();
    core.executor.run(move || shared.endings.set(counts)).await.map_err(io::Error::other)??;
    // A node that reaches no more than half of the ring moves nothing.
    if !over.is_subset(given) && view.majority() {
        let ended = over.clone();
        let shards =
            go_over(core, &over, move |core, stripes| core.sweeps.give_up(&ended, stripes, running_ms)).await?;
        tracing::info!(vaults = over.len(), shards, "what ended vaults had here is in the trash");
        *given = over;
    }
    Ok(())
}

/// Takes what is left of these vaults out of the trash, but for what their own sweeps condemn. Blocks on the disk.
fn take_back(core: &Core, vaults: &BTreeSet<VaultId>, stripes: &[StripeId]) -> Result<u64, StoreError> {
    let mut taken = 0;
    for stripe in stripes {
        match core.store.header(stripe) {
            Ok(header) if vaults.contains(&header.vault) => core.sweeps.hold(stripe, 0)?,
            // Whose it is can no longer be read: repair's business.
            Err(error) if !error.lost() => return Err(error),
            _ => continue,
        }
        taken += 1;
    }
    Ok(taken)
}

/// Does something with all that is here of these vaults, within the background budget. Adds up what that gives.
async fn go_over(
    core: &Arc<Core>,
    vaults: &BTreeSet<VaultId>,
    act: impl Fn(&Core, &[StripeId]) -> Result<u64, StoreError> + Clone + Send + 'static,
) -> Result<u64, StoreError> {
    let mut tags: Vec<VaultTag> = vaults.iter().map(VaultTag::from).collect();
    // Only the header says whose it is, if an older version has stored it.
    tags.push(VaultTag::default());
    let (mut after, mut done) = (None, 0);
    loop {
        let mut stripes = core.store.stripes(after, BATCH);
        let Some(last) = stripes.last() else { return Ok(done) };
        after = Some(*last);
        stripes.retain(|stripe| core.store.held(stripe).first().is_some_and(|held| tags.contains(&held.vault)));
        pace(core, stripes.len() * LOOK_BYTES).await;
        let (shared, act) = (core.clone(), act.clone());
        done += core.executor.run(move || act(&shared, &stripes)).await.map_err(io::Error::other)??;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    fn vault(number: u8) -> VaultId {
        VaultId([number; 32])
    }

    #[test]
    fn a_vault_is_over_after_90_days_of_this_nodes_running_time() {
        let (counts, over) = judge([(vault(1), 1)], &BTreeMap::new(), 500 * DAY_MS);
        assert_eq!((counts[&vault(1)].since_ms, over.len()), (500 * DAY_MS, 0), "however long it ran before");
        let at = |days: u64| judge([(vault(1), 1)], &counts, days * DAY_MS).1;
        assert!(at(589).is_empty());
        assert_eq!(at(590), BTreeSet::from([vault(1)]));
        assert_eq!(counts[&vault(1)].left(580 * DAY_MS), Duration::from_secs(10 * 86_400));
    }

    #[test]
    fn a_newer_statement_begins_anew_and_a_withdrawal_drops_the_count() {
        let counts = BTreeMap::from([
            (vault(1), Count { number: 1, since_ms: 0 }),
            (vault(2), Count { number: 1, since_ms: 0 }),
        ]);
        let (next, over) = judge([(vault(1), 3), (vault(2), 1)], &counts, 100 * DAY_MS);
        assert_eq!(over, BTreeSet::from([vault(2)]));
        assert_eq!(next[&vault(1)], Count { number: 3, since_ms: 100 * DAY_MS });
        let (none, over) = judge([], &next, 1000 * DAY_MS);
        assert!(none.is_empty() && over.is_empty());
    }

    #[test]
    fn where_the_running_time_was_lost_the_days_begin_anew() {
        let counts = BTreeMap::from([(vault(1), Count { number: 1, since_ms: 400 * DAY_MS })]);
        let (next, over) = judge([(vault(1), 1)], &counts, DAY_MS);
        assert_eq!((next[&vault(1)].since_ms, over.len()), (DAY_MS, 0));
    }

    #[test]
    fn counts_are_the_same_after_a_start() {
        let folder = tempfile::tempdir().unwrap();
        let counts = BTreeMap::from([(vault(1), Count { number: 7, since_ms: 8 })]);
        std::fs::write(folder.path().join(FILE), encode(&counts)).unwrap();
        assert_eq!(Endings::open(folder.path()).unwrap().of(&vault(1)), counts.get(&vault(1)).copied());
        std::fs::write(folder.path().join(FILE), b"damaged").unwrap();
        assert_eq!(Endings::open(folder.path()).unwrap().of(&vault(1)), None);
    }
}
