//! The countdowns of *ended* vaults: vaults that the holder of the cluster key has scheduled for deletion.
//!
//! The decision is a signed, numbered *statement* in the member table. Each node counts 90 days of its own running time
//! from when it received the statement, so a wrong clock deletes nothing. Until then the shards are repaired and served
//! as usual. Then `task` moves them to the trash, as if the vault had pruned everything. A newer statement cancels the
//! ending, and revives the shards that are still in the trash.

pub(crate) mod task;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::VaultId;
use potluck_proto::member::MemberTable;
use potluck_proto::records::vault_ending::ENDED_VAULT_RETENTION;
use potluck_proto::sync::Mutex;
use potluck_sys::durable;

use crate::store::{ShardInfo, VaultTag};

/// The maximum number of vaults with a countdown.
const MAX_VAULTS: usize = 65_536;

/// The file's name in the data folder.
const FILE: &str = "endings";

/// The countdown of one vault: when this node first saw the statement that ends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Countdown {
    /// The statement's number.
    pub(crate) number: u64,
    /// The node's running time then, in milliseconds.
    pub(crate) since_ms: u64,
}

impl Countdown {
    /// Returns how much longer this node keeps the vault's shards.
    #[must_use]
    pub fn remaining(&self, running_ms: u64) -> Duration {
        ENDED_VAULT_RETENTION.saturating_sub(Duration::from_millis(running_ms.saturating_sub(self.since_ms)))
    }
}

/// Returns the updated countdowns, and the vaults whose time is up. `ended` has each ended vault with the number of
/// its statement, and `countdowns` has the countdowns so far.
///
/// A countdown starts when its statement is first seen, and lasts as long as the statement. A start in the future means
/// that the running time was lost, so that countdown restarts now.
#[must_use]
pub(crate) fn update_countdowns(
    ended: impl IntoIterator<Item = (VaultId, u64)>,
    countdowns: &BTreeMap<VaultId, Countdown>,
    running_ms: u64,
) -> (BTreeMap<VaultId, Countdown>, BTreeSet<VaultId>) {
    let countdown = |(vault, number)| {
        let known = countdowns.get(&vault).filter(|countdown| countdown.number == number);
        let since_ms = known.map_or(running_ms, |countdown| countdown.since_ms.min(running_ms));
        (vault, Countdown { number, since_ms })
    };
    let countdowns: BTreeMap<VaultId, Countdown> = ended.into_iter().take(MAX_VAULTS).map(countdown).collect();
    let expired = countdowns.iter().filter(|(_, countdown)| countdown.remaining(running_ms).is_zero());
    let expired = expired.map(|(vault, _)| *vault).collect();
    (countdowns, expired)
}

/// Returns the vaults that a member table ends, each with the number of its statement.
pub(crate) fn ended_vaults(table: &MemberTable) -> Vec<(VaultId, u64)> {
    table
        .vault_states()
        .endings()
        .filter(|ending| ending.ends())
        .map(|ending| (ending.vault(), ending.number()))
        .collect()
}

/// This node's countdowns.
#[derive(Debug)]
pub struct Endings {
    file: PathBuf,
    pub(crate) countdowns: Mutex<BTreeMap<VaultId, Countdown>>,
}

impl Endings {
    /// Reads the countdowns saved in `folder`. If the file is damaged, they all restart.
    pub fn open(folder: &Path) -> io::Result<Self> {
        let file = folder.join(FILE);
        let countdowns = match durable::read(&file)?.map(|bytes| decode(&bytes)) {
            Some(Ok(countdowns)) => countdowns,
            Some(Err(error)) => {
                tracing::warn!(%error, "the countdowns of ended vaults are damaged: their 90 days restart");
                BTreeMap::new()
            }
            None => BTreeMap::new(),
        };
        Ok(Self { file, countdowns: Mutex::new(countdowns) })
    }

    /// Returns a vault's countdown, if it has one.
    #[must_use]
    pub fn countdown(&self, vault: &VaultId) -> Option<Countdown> {
        self.countdowns.lock().get(vault).copied()
    }

    /// Returns whether these shards belong to a vault with a countdown.
    #[must_use]
    pub(crate) fn is_ending(&self, held: &[ShardInfo]) -> bool {
        let countdowns = self.countdowns.lock();
        held.first().is_some_and(|held| countdowns.keys().any(|vault| VaultTag::from(vault) == held.vault))
    }

    /// Replaces and saves the countdowns. Blocks on the disk if they changed.
    pub(crate) fn set(&self, next: BTreeMap<VaultId, Countdown>) -> io::Result<()> {
        let mut countdowns = self.countdowns.lock();
        if *countdowns != next {
            durable::replace(&self.file, &encode(&next))?;
            *countdowns = next;
        }
        Ok(())
    }
}

fn encode(countdowns: &BTreeMap<VaultId, Countdown>) -> Vec<u8> {
    let mut encoder = Encoder::new();
    encoder.u16(1).varint(countdowns.len() as u64);
    for (vault, countdown) in countdowns {
        encoder.raw(vault.as_bytes()).u64(countdown.number).u64(countdown.since_ms);
    }
    encoder.into_bytes()
}

fn decode(bytes: &[u8]) -> Result<BTreeMap<VaultId, Countdown>, DecodeError> {
    let mut decoder = Decoder::new(bytes);
    decoder.version("endings", 1)?;
    let mut countdowns = BTreeMap::new();
    for _ in 0..decoder.count("vaults", MAX_VAULTS)? {
        let vault = decoder.id("vault")?;
        countdowns.insert(vault, Countdown { number: decoder.u64("number")?, since_ms: decoder.u64("since")? });
    }
    decoder.finish()?;
    Ok(countdowns)
}

#[cfg(test)]
mod tests {
    use potluck_proto::time_units::DAY_MS;

    use super::*;

    fn vault(number: u8) -> VaultId {
        VaultId([number; 32])
    }

    #[test]
    fn a_vault_is_over_after_90_days_of_this_nodes_running_time() {
        let (countdowns, expired) = update_countdowns([(vault(1), 1)], &BTreeMap::new(), 500 * DAY_MS);
        assert_eq!((countdowns[&vault(1)].since_ms, expired.len()), (500 * DAY_MS, 0), "however long it ran before");
        let at = |days: u64| update_countdowns([(vault(1), 1)], &countdowns, days * DAY_MS).1;
        assert!(at(589).is_empty());
        assert_eq!(at(590), BTreeSet::from([vault(1)]));
        assert_eq!(countdowns[&vault(1)].remaining(580 * DAY_MS), Duration::from_secs(10 * 86_400));
    }

    #[test]
    fn a_newer_statement_begins_anew_and_a_withdrawal_drops_the_count() {
        let countdowns = BTreeMap::from([
            (vault(1), Countdown { number: 1, since_ms: 0 }),
            (vault(2), Countdown { number: 1, since_ms: 0 }),
        ]);
        let (next, expired) = update_countdowns([(vault(1), 3), (vault(2), 1)], &countdowns, 100 * DAY_MS);
        assert_eq!(expired, BTreeSet::from([vault(2)]));
        assert_eq!(next[&vault(1)], Countdown { number: 3, since_ms: 100 * DAY_MS });
        let (none, expired) = update_countdowns([], &next, 1000 * DAY_MS);
        assert!(none.is_empty() && expired.is_empty());
    }

    #[test]
    fn where_the_running_time_was_lost_the_days_begin_anew() {
        let countdowns = BTreeMap::from([(vault(1), Countdown { number: 1, since_ms: 400 * DAY_MS })]);
        let (next, expired) = update_countdowns([(vault(1), 1)], &countdowns, DAY_MS);
        assert_eq!((next[&vault(1)].since_ms, expired.len()), (DAY_MS, 0));
    }

    #[test]
    fn counts_are_the_same_after_a_start() {
        let folder = tempfile::tempdir().unwrap();
        let countdowns = BTreeMap::from([(vault(1), Countdown { number: 7, since_ms: 8 })]);
        std::fs::write(folder.path().join(FILE), encode(&countdowns)).unwrap();
        assert_eq!(Endings::open(folder.path()).unwrap().countdown(&vault(1)), countdowns.get(&vault(1)).copied());
        std::fs::write(folder.path().join(FILE), b"damaged").unwrap();
        assert_eq!(Endings::open(folder.path()).unwrap().countdown(&vault(1)), None);
    }
}
