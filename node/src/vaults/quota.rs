//! The rules of quotas: how many bytes of a vault this node accepts, and from whom. `rpc::quota` applies them to each
//! shard that arrives.
//!
//! A quota limits devices, but it does not limit repairs. Another node may send this one a shard beyond the quota if
//! further nodes hold enough of its stripe. That shows that the stripe was stored before, so nobody can add new data
//! this way.
//!
//! Deleting files writes some bytes too, so a full vault gets a *reserve* of extra space. The reserve counts from a
//! *baseline*: the vault's lowest usage since it began to use the reserve, but at least its quota. Space that the vault
//! frees refills the reserve.
//!
//! For example, a vault at its quota of 100 MiB may grow to 132 MiB. If a prune then shrinks it to 110 MiB, it has 22
//! MiB of its reserve again. If the quota of a vault with 500 MiB is lowered to 100 MiB, its baseline is 500 MiB, so it
//! can still write the 32 MiB with which it deletes files.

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

/// Extra bytes for a prune's stripes, so that a vault with no reserve left can still be pruned.
const PRUNE_RESERVE: u64 = 16 << 20;

/// Each rotation of the vault's keys (a new *epoch*) adds this much to its reserve, up to `MAX_EPOCHS` times. The
/// device that the rotation locks out may have used up both reserves.
const EPOCH_RESERVE: u64 = PRUNE_RESERVE + (8 << 20);
const MAX_EPOCHS: u16 = 16;

/// A baseline is saved again once it has changed by this many bytes.
const SAVE_THRESHOLD: u64 = 8 << 20;

/// The maximum number of vaults whose reserve is tracked.
const MAX_VAULTS: usize = 65_536;

/// The maximum number of stripes for which peers are asked at once whether they hold its shards.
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
    /// The baseline as `Quotas` last recorded it, or `None` if the vault is not using its reserve. `effective_baseline`
    /// brings it up to date.
    pub(crate) saved_baseline: Option<u64>,
}

impl QuotaAccount {
    /// Returns the level from which the reserve counts. It falls when the vault frees space. It never rises when
    /// devices store data, or each prune would grant them another reserve.
    pub(crate) fn effective_baseline(&self) -> u64 {
        let lowest_usage = self.saved_baseline.map_or(self.used, |baseline| baseline.min(self.used));
        lowest_usage.max(self.allowed)
    }

    /// Returns whether `bytes` more fit the quota.
    pub(crate) fn fits_quota(&self, bytes: u64) -> bool {
        self.used.saturating_add(bytes) <= self.allowed
    }

    /// Returns whether a device may store `bytes` more, counting the reserve. `is_prune` is true for the stripes of a
    /// prune. `epoch` is the vault's key epoch: each one after the first enlarges the reserve.
    pub(crate) fn fits_reserve(&self, bytes: u64, is_prune: bool, epoch: u16) -> bool {
        let epoch_bonus = EPOCH_RESERVE * u64::from(epoch.saturating_sub(1).min(MAX_EPOCHS));
        let reserve = RESERVE + epoch_bonus + if is_prune { PRUNE_RESERVE } else { 0 };
        self.used.saturating_add(bytes) <= self.effective_baseline().saturating_add(reserve)
    }
}

/// Returns a node's part of a vault's quota, in bytes. It is twice the node's fraction of the ring, so that the node
/// can be a fallback for absent ones. It is at least 1/n of the quota, which is enough for one shard of each stripe.
pub(crate) fn node_allowance(quota: u64, ring_fraction: f64, scheme: Scheme) -> u64 {
    let fraction = (2.0 * ring_fraction).max(1.0 / scheme.n() as f64).min(1.0);
    (quota as f64 * fraction) as u64
}

/// Returns whether a stripe was stored before, given the shard indices that nodes other than the sender claim to hold.
/// The sender's shard counts as one of the k that a repair needs. It never suffices alone, or anybody could make up a
/// stripe with one data shard.
pub(crate) fn was_stored_before(k: usize, known_indices: &BTreeSet<usize>) -> bool {
    known_indices.len() >= k.saturating_sub(1).max(1)
}

/// The result of asking peers about a stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StripeLookup {
    /// They hold enough of it, so a further shard is a repair.
    StoredBefore,
    /// They hold too little of it.
    Unconfirmed,
}

#[derive(Debug)]
struct CachedLookup {
    lookup: StripeLookup,
    expires_at: Instant,
}

/// The baseline of each vault that is using its reserve.
#[derive(Debug, Default)]
struct Baselines {
    current: BTreeMap<VaultId, u64>,
    /// The values on disk.
    saved: BTreeMap<VaultId, u64>,
}

/// This node's state for vaults that have reached their quota.
#[derive(Debug)]
pub(crate) struct Quotas {
    file: PathBuf,
    baselines: Mutex<Baselines>,
    lookup_cache: Mutex<BTreeMap<StripeId, CachedLookup>>,
    /// Limits how many stripes peers are asked about at once.
    pub(crate) lookups: Semaphore,
}

impl Quotas {
    /// Reads the baselines saved in `folder`. If the file is damaged, all reserves start out unused.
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
        let baselines = Mutex::new(Baselines { current: saved.clone(), saved });
        Ok(Self { file, baselines, lookup_cache: Mutex::default(), lookups: Semaphore::new(MAX_CONCURRENT_LOOKUPS) })
    }

    /// Sets a vault's baseline, or clears it with `None` if the vault is within its quota. Blocks on the disk after a
    /// large change.
    pub(crate) fn set_baseline(&self, vault: VaultId, baseline: Option<u64>) {
        let mut baselines = self.baselines.lock();
        match baseline {
            Some(baseline) if baselines.current.len() < MAX_VAULTS || baselines.current.contains_key(&vault) => {
                baselines.current.insert(vault, baseline);
            }
            _ => _ = baselines.current.remove(&vault),
        }
        let is_close_to_saved = match (baselines.current.get(&vault), baselines.saved.get(&vault)) {
            (Some(current), Some(saved)) => current.abs_diff(*saved) < SAVE_THRESHOLD,
            (current, saved) => current == saved,
        };
        if is_close_to_saved {
            return;
        }
        // The lock stays held, so that a later write is always newer.
        match durable::replace(&self.file, &encode(&baselines.current)) {
            Ok(()) => baselines.saved = baselines.current.clone(),
            Err(error) => tracing::warn!(%error, "a vault's quota reserve cannot be saved"),
        }
    }

    /// Returns a vault's baseline, if it is using its reserve.
    pub(crate) fn baseline(&self, vault: &VaultId) -> Option<u64> {
        self.baselines.lock().current.get(vault).copied()
    }

    /// Returns the cached answer to whether peers hold enough of a stripe.
    pub(crate) fn cached_lookup(&self, stripe: &StripeId) -> Option<StripeLookup> {
        let cache = self.lookup_cache.lock();
        cache.get(stripe).filter(|cached| Instant::now() < cached.expires_at).map(|cached| cached.lookup)
    }

    /// Caches whether peers hold enough of a stripe.
    pub(crate) fn cache_lookup(&self, stripe: StripeId, lookup: StripeLookup) {
        let mut cache = self.lookup_cache.lock();
        let now = Instant::now();
        if cache.len() >= MAX_CACHED_STRIPES {
            cache.retain(|_, cached| now < cached.expires_at);
        }
        if cache.len() >= MAX_CACHED_STRIPES {
            cache.clear();
        }
        let lifetime = match lookup {
            StripeLookup::StoredBefore => POSITIVE_CACHE_LIFETIME,
            StripeLookup::Unconfirmed => NEGATIVE_CACHE_LIFETIME,
        };
        cache.insert(stripe, CachedLookup { lookup, expires_at: now + lifetime });
    }
}

fn encode(baselines: &BTreeMap<VaultId, u64>) -> Vec<u8> {
    let mut encoder = Encoder::new();
    encoder.u16(1).varint(baselines.len() as u64);
    for (vault, baseline) in baselines {
        encoder.raw(vault.as_bytes()).u64(*baseline);
    }
    encoder.as_slice().to_vec()
}

fn decode(bytes: &[u8]) -> Result<BTreeMap<VaultId, u64>, DecodeError> {
    let mut decoder = Decoder::new(bytes);
    decoder.version("reserves", 1)?;
    let count = decoder.count("vaults", MAX_VAULTS)?;
    // "ground" is the format's older name for a baseline.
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
        assert_eq!(node_allowance(800, 0.25, scheme), 400);
        assert_eq!(node_allowance(800, 0.01, scheme), 100);
        assert_eq!(node_allowance(800, 0.9, scheme), 800);
    }

    #[test]
    fn a_stripe_was_stored_if_others_have_enough_beside_the_shard_that_comes() {
        let held = |count: usize| (0..count).collect::<BTreeSet<usize>>();
        for (k, others, stored) in
            [(5, 4, true), (5, 3, false), (2, 1, true), (2, 0, false), (1, 0, false), (1, 1, true)]
        {
            assert_eq!(was_stored_before(k, &held(others)), stored, "{k} of which others have {others}");
        }
    }

    /// A greedy vault: each step stores all that is accepted, and prunes free some of it.
    #[test]
    fn no_number_of_prunes_lets_a_vault_store_more_than_its_reserve() {
        const SHARD: u64 = 1 << 20;
        let mut account = QuotaAccount { allowed: 10 << 20, used: 500 << 20, saved_baseline: None };
        let began = account.used;
        let mut stored = 0;
        for round in 0..100 {
            assert!(account.fits_reserve(SHARD, true, 0), "what was given back can be used again");
            while account.fits_reserve(SHARD, true, 0) {
                account = QuotaAccount {
                    saved_baseline: Some(account.effective_baseline()),
                    used: account.used + SHARD,
                    ..account
                };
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
        let full = QuotaAccount { allowed: 10 << 20, used: 132 << 20, saved_baseline: Some(100 << 20) };
        assert!(!full.fits_reserve(1, false, 0) && full.fits_reserve(PRUNE_RESERVE, true, 0));
        let pruned = QuotaAccount { used: 90 << 20, ..full };
        assert!(pruned.fits_reserve(RESERVE, false, 0) && !pruned.fits_reserve(RESERVE + 1, false, 0));
        let small = QuotaAccount { used: 4 << 20, ..full };
        assert!(small.fits_quota(6 << 20) && !small.fits_quota((6 << 20) + 1));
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
        assert_eq!(
            again.baselines.lock().current,
            BTreeMap::from([(vault(1), 100 << 20)]),
            "a little less is not written"
        );
        std::fs::write(folder.path().join(FILE), b"damaged").unwrap();
        assert!(Quotas::open(folder.path()).unwrap().baselines.lock().current.is_empty());
    }
}
