//! The rules of quotas: how many bytes of a vault this node accepts, and from whom. `rpc::quota` applies them to each
//! shard that arrives.
//!
//! A quota limits devices, never repair. A node may send a shard beyond the quota if other nodes hold enough of its
//! stripe. That shows that the stripe was stored before, so nobody can add new data this way.
//!
//! Deleting files writes some bytes too, so a full vault gets a *reserve* of extra space. The reserve counts from a
//! *baseline*: the vault's usage when it began to use the reserve. Space that the vault frees refills the reserve.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::{StripeId, VaultId};
use potluck_proto::stripe::Scheme;
use potluck_proto::sync::Mutex;
use potluck_sys::durable;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Bytes that a vault's devices may store on a node beyond its part of the quota. It is enough to forget a few thousand
/// snapshots, one by one.
const RESERVE: u64 = 32 << 20;

/// Extra bytes for stripes written for the next live set, so that a vault with no reserve left can still be pruned.
const PRUNE_RESERVE: u64 = 16 << 20;

/// Each rotation of the vault's keys (a new *epoch*) adds this much to its reserve, up to `MAX_EPOCHS` times. The
/// device that the rotation locks out may have used up both reserves.
const EPOCH_RESERVE: u64 = PRUNE_RESERVE + (8 << 20);
const MAX_EPOCHS: u16 = 16;

/// A baseline is saved again once it has changed by this many bytes.
const SAVE_THRESHOLD: u64 = 8 << 20;

/// The maximum number of vaults whose reserve is tracked.
const MAX_VAULTS: usize = 65_536;

/// The maximum number of stripes asked about at once.
const MAX_CONCURRENT_LOOKUPS: usize = 16;

/// How long to cache that peers hold a stripe, and that they do not.
const POSITIVE_CACHE_LIFETIME: Duration = Duration::from_secs(600);
const NEGATIVE_CACHE_LIFETIME: Duration = Duration::from_secs(60);

/// The maximum number of stripes in that cache.
const MAX_CACHED_STRIPES: usize = 16_384;

/// The file's name in the data folder.
const FILE: &str = "reserves";

/// A vault's usage and allowance on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct QuotaAccount {
    /// The bytes of shards that the quota allows on this node.
    pub(crate) allowed: u64,
    /// The bytes of shards that the vault has on this node.
    pub(crate) used: u64,
    /// The vault's usage when its devices began to use the reserve, or its lowest usage since.
    pub(crate) baseline: Option<u64>,
}

impl QuotaAccount {
    /// The level from which the reserve counts. It falls when the vault frees space. It never rises when devices store
    /// data, or each prune would grant them another reserve.
    pub(crate) fn baseline(&self) -> u64 {
        self.baseline.map_or(self.used, |ground| ground.min(self.used)).max(self.allowed)
    }

    /// Returns whether `bytes` more fit the quota.
    pub(crate) fn is_within(&self, bytes: u64) -> bool {
        self.used.saturating_add(bytes) <= self.allowed
    }

    /// Returns whether a device may store `bytes` more, counting the reserve. `prunes` is true for the stripes of a
    /// prune. `epoch` is the vault's key epoch: each one after the first enlarges the reserve.
    pub(crate) fn fits_reserve(&self, bytes: u64, prunes: bool, epoch: u16) -> bool {
        let renewed = EPOCH_RESERVE * u64::from(epoch.saturating_sub(1).min(MAX_EPOCHS));
        let reserve = RESERVE + renewed + if prunes { PRUNE_RESERVE } else { 0 };
        self.used.saturating_add(bytes) <= self.baseline().saturating_add(reserve)
    }
}

/// Returns a node's part of a vault's quota, in bytes. It is twice the node's share of the ring, so that the node can
/// be a fallback for absent ones, and at least enough for one shard of each stripe.
pub(crate) fn part_of(quota: u64, share: f64, scheme: Scheme) -> u64 {
    let part = (2.0 * share).max(1.0 / scheme.n() as f64).min(1.0);
    (quota as f64 * part) as u64
}

/// Returns whether a stripe was stored before, given the shard indices that nodes other than the sender claim to hold.
/// The sender's shard counts as one of the k that a repair needs. It never suffices alone, or anybody could make up a
/// stripe with one data shard.
pub(crate) fn is_stored(k: usize, others: &BTreeSet<usize>) -> bool {
    others.len() >= k.saturating_sub(1).max(1)
}

/// The baseline of each vault that is using its reserve.
#[derive(Debug, Default)]
struct Baselines {
    now: BTreeMap<VaultId, u64>,
    /// The values on disk.
    saved: BTreeMap<VaultId, u64>,
}

/// This node's state for vaults that have reached their quota.
#[derive(Debug)]
pub(crate) struct Quotas {
    file: PathBuf,
    baselines: Mutex<Baselines>,
    /// Whether peers hold enough of a stripe, and when that answer expires.
    stored: Mutex<BTreeMap<StripeId, (bool, Instant)>>,
    /// Limits how many stripes peers are asked about at once.
    pub(crate) lookups: Semaphore,
}

impl Quotas {
    /// Reads the reserves saved in `folder`. If the file is damaged, they start out full.
    pub(crate) fn open(folder: &Path) -> io::Result<Self> {
        let file = folder.join(FILE);
        let saved = match durable::read(&file)?.map(|bytes| decode(&bytes)) {
            Some(Ok(saved)) => saved,
            Some(Err(error)) => {
                tracing::warn!(%error, "the file of quota reserves is damaged: all reserves start out full");
                BTreeMap::new()
            }
            None => BTreeMap::new(),
        };
        let baselines = Mutex::new(Baselines { now: saved.clone(), saved });
        Ok(Self { file, baselines, stored: Mutex::default(), lookups: Semaphore::new(MAX_CONCURRENT_LOOKUPS) })
    }

    /// Sets a vault's baseline, or clears it with `None` if the vault is within its quota. Blocks on the disk after a
    /// large change.
    pub(crate) fn set_baseline(&self, vault: VaultId, ground: Option<u64>) {
        let mut baselines = self.baselines.lock();
        match ground {
            Some(ground) if baselines.now.len() < MAX_VAULTS || baselines.now.contains_key(&vault) => {
                baselines.now.insert(vault, ground);
            }
            _ => _ = baselines.now.remove(&vault),
        }
        let now = baselines.now.get(&vault);
        let saved = baselines.saved.get(&vault);
        let is_saved = match (now, saved) {
            (Some(now), Some(saved)) => now.abs_diff(*saved) < SAVE_THRESHOLD,
            (now, saved) => now == saved,
        };
        if is_saved {
            return;
        }
        // The lock stays held, so that a later write is always newer.
        match durable::replace(&self.file, &encode(&baselines.now)) {
            Ok(()) => baselines.saved = baselines.now.clone(),
            Err(error) => tracing::warn!(%error, "a vault's quota reserve cannot be saved"),
        }
    }

    /// Returns a vault's baseline, if it is using its reserve.
    pub(crate) fn baseline(&self, vault: &VaultId) -> Option<u64> {
        self.baselines.lock().now.get(vault).copied()
    }

    /// Returns the cached answer to whether peers hold enough of a stripe.
    pub(crate) fn cached_lookup(&self, stripe: &StripeId) -> Option<bool> {
        let stored = self.stored.lock();
        stored.get(stripe).filter(|(_, until)| Instant::now() < *until).map(|(stored, _)| *stored)
    }

    /// Caches whether peers hold enough of a stripe.
    pub(crate) fn cache_lookup(&self, stripe: StripeId, is_stored: bool) {
        let mut stored = self.stored.lock();
        let now = Instant::now();
        if stored.len() >= MAX_CACHED_STRIPES {
            stored.retain(|_, (_, until)| now < *until);
        }
        if stored.len() >= MAX_CACHED_STRIPES {
            stored.clear();
        }
        stored.insert(
            stripe,
            (is_stored, now + if is_stored { POSITIVE_CACHE_LIFETIME } else { NEGATIVE_CACHE_LIFETIME }),
        );
    }
}

fn encode(baselines: &BTreeMap<VaultId, u64>) -> Vec<u8> {
    let mut encoder = Encoder::new();
    encoder.u16(1).varint(baselines.len() as u64);
    for (vault, ground) in baselines {
        encoder.raw(vault.as_bytes()).u64(*ground);
    }
    encoder.as_slice().to_vec()
}

fn decode(bytes: &[u8]) -> Result<BTreeMap<VaultId, u64>, DecodeError> {
    let mut decoder = Decoder::new(bytes);
    decoder.version("reserves", 1)?;
    let count = decoder.count("vaults", MAX_VAULTS)?;
    let baselines = (0..count).map(|_| Ok((decoder.id("vault")?, decoder.u64("ground")?)));
    let baselines = baselines.collect::<Result<_, DecodeError>>()?;
    decoder.finish()?;
    Ok(baselines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_takes_twice_its_share_of_a_quota_and_a_shard_of_each_stripe() {
        let scheme = Scheme::new(5, 3).unwrap();
        assert_eq!(part_of(800, 0.25, scheme), 400);
        assert_eq!(part_of(800, 0.01, scheme), 100);
        assert_eq!(part_of(800, 0.9, scheme), 800);
    }

    #[test]
    fn a_stripe_was_stored_if_others_have_enough_beside_the_shard_that_comes() {
        let held = |count: usize| (0..count).collect::<BTreeSet<usize>>();
        for (k, others, stored) in
            [(5, 4, true), (5, 3, false), (2, 1, true), (2, 0, false), (1, 0, false), (1, 1, true)]
        {
            assert_eq!(is_stored(k, &held(others)), stored, "{k} of which others have {others}");
        }
    }

    /// A greedy vault: each step stores all that is accepted, and prunes free some of it.
    #[test]
    fn no_number_of_prunes_lets_a_vault_store_more_than_its_reserve() {
        const SHARD: u64 = 1 << 20;
        let mut account = QuotaAccount { allowed: 10 << 20, used: 500 << 20, baseline: None };
        let began = account.used;
        let mut stored = 0;
        for round in 0..100 {
            assert!(account.fits_reserve(SHARD, true, 0), "what was given back can be used again");
            while account.fits_reserve(SHARD, true, 0) {
                account = QuotaAccount { baseline: Some(account.baseline()), used: account.used + SHARD, ..account };
                stored += 1;
            }
            assert!(account.used <= began + RESERVE + PRUNE_RESERVE, "round {round}");
            // The next live set removes the garbage.
            account.used -= 5 * SHARD;
        }
        assert_eq!(stored, 48 + 99 * 5);
    }

    #[test]
    fn what_a_vault_gives_back_makes_its_reserve_whole() {
        let full = QuotaAccount { allowed: 10 << 20, used: 132 << 20, baseline: Some(100 << 20) };
        assert!(!full.fits_reserve(1, false, 0) && full.fits_reserve(PRUNE_RESERVE, true, 0));
        let pruned = QuotaAccount { used: 90 << 20, ..full };
        assert!(pruned.fits_reserve(RESERVE, false, 0) && !pruned.fits_reserve(RESERVE + 1, false, 0));
        let small = QuotaAccount { used: 4 << 20, ..full };
        assert!(small.is_within(6 << 20) && !small.is_within((6 << 20) + 1));
        assert!(
            small.fits_reserve((6 << 20) + RESERVE, false, 0) && !small.fits_reserve((6 << 20) + RESERVE + 1, false, 0)
        );
    }

    #[test]
    fn reserves_are_the_same_after_a_start() {
        let folder = tempfile::tempdir().unwrap();
        let vault = |number: u8| VaultId([number; 32]);
        let quotas = Quotas::open(folder.path()).unwrap();
        quotas.set_baseline(vault(1), Some(100 << 20));
        quotas.set_baseline(vault(2), Some(50 << 20));
        quotas.set_baseline(vault(2), None);
        quotas.set_baseline(vault(1), Some((100 << 20) - 1));
        let again = Quotas::open(folder.path()).unwrap();
        assert_eq!(again.baselines.lock().now, BTreeMap::from([(vault(1), 100 << 20)]), "a little less is not written");
        std::fs::write(folder.path().join(FILE), b"damaged").unwrap();
        assert!(Quotas::open(folder.path()).unwrap().baselines.lock().now.is_empty());
    }
}
