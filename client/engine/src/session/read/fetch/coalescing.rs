//! Coalesces many small reads of a stripe into few large ones. It is used by sessions with a disk cache, such as a
//! mount.
//!
//! A stripe is divided into *areas* of 1 MiB. The tree nodes and files of a folder are stored together, so a program
//! that reads the whole folder soon needs the whole area. An area is fetched after several small reads in it, or
//! speculatively.
//!
//! *Credit* is the number of bytes that may be fetched speculatively. Fetching a small file earns six times its size,
//! and a read that an area serves earns twice its size. So about 170 KiB of small files pay for one area, while a
//! single lookup fetches nothing extra.
//!
//! Areas go into the disk cache, because `cp -r` reads files in no useful order. To avoid fetching bytes twice, an area
//! is never fetched whole once much of it has been read directly.
//!
//! A read's *lead* is the number of bytes that its caller will consume before it needs the result. Reads with less lead
//! go first.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_proto::id::StripeId;
use potluck_proto::sync::Mutex;
use tokio::sync::OnceCell;

use super::NO_LEAD;
use crate::cluster::{Cluster, VerifyWhen};
use crate::local::disk_cache::{DiskCache, WriteMode};
use crate::lru::Lru;
use crate::vault::keys::VaultKeys;
use crate::vault::pages::PageCipher;

/// Bytes in an area.
const AREA_LEN: u64 = 1 << 20;

/// Maximum bytes in a read that counts as small.
pub(super) const SMALL_READ_LEN: u64 = 256 << 10;

/// After this many small reads in an area, the whole area is fetched.
const SMALL_READS_PER_FETCH: usize = 8;

/// An area is not fetched whole once larger reads have fetched more than this many of its bytes.
const DIRECT_READ_LIMIT: u64 = AREA_LEN / 8;

/// Maximum areas in memory. It exceeds the 16 that a full credit pays for, so one round of speculation fits.
const MAX_CACHED_AREAS: usize = 24;
/// Maximum areas whose read statistics are remembered.
const MAX_TRACKED_AREAS: usize = 8192;

/// Bytes of credit earned for each byte of a small file or a tree node.
const CREDIT_PER_BYTE: u64 = 6;
const CREDIT_LIMIT: u64 = 16 * AREA_LEN;
/// Bytes of credit earned for each byte that a read takes from a fetched area. More than one keeps the link busy.
const CREDIT_PER_SERVED_BYTE: u64 = 2;

/// A read with at least this lead belongs to a long file, which has its own read-ahead.
const STREAMING_LEAD: u64 = 4 * AREA_LEN;

/// The cost of each entry in the policy's LRU tables, whose limits count entries.
const ENTRY_COST: usize = 1;
/// A stripe, and the number of an area in it.
type AreaKey = (StripeId, u64);

/// An area that is being fetched or was fetched recently. It holds `None` after a failure.
type AreaFetch = Arc<OnceCell<Option<Bytes>>>;

/// A part of a read.
pub(super) enum CoalescedRead {
    /// Verified bytes.
    Cached(Bytes),
    /// This range is in no fetched area, so the caller must read it directly.
    Uncached(Range<u64>),
}

impl CoalescedRead {
    fn cached_len(&self) -> u64 {
        match self {
            Self::Cached(bytes) => bytes.len() as u64,
            Self::Uncached(_) => 0,
        }
    }
}

/// Joins consecutive uncached parts, so that the caller reads them at once.
fn join_uncached(parts: Vec<CoalescedRead>) -> Vec<CoalescedRead> {
    let mut joined = Vec::new();
    for part in parts {
        match (joined.last_mut(), part) {
            (Some(CoalescedRead::Uncached(previous)), CoalescedRead::Uncached(next)) => previous.end = next.end,
            (_, part) => joined.push(part),
        }
    }
    joined
}

/// The error for bytes that no fetch of an area supplies.
struct NotCoalesced;

/// How an area has been read.
#[derive(Clone, Copy, Default)]
struct AreaStats {
    small_reads: usize,
    /// Bytes that larger reads have fetched directly.
    fetched_directly: u64,
}

/// Why a whole area is fetched.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FetchReason {
    ManySmallReads,
    /// It may be needed soon. This costs credit.
    Speculative,
}

/// Decides which areas to fetch. It does no I/O.
struct AreaPolicy {
    stats: Lru<AreaKey, AreaStats>,
    fetches: Lru<AreaKey, AreaFetch>,
    /// Bytes that may be fetched before enough reads have asked for them.
    credit: u64,
    /// Whether a task is spending that credit.
    is_spending: bool,
}

impl AreaPolicy {
    fn new() -> Self {
        Self { stats: Lru::new(MAX_TRACKED_AREAS), fetches: Lru::new(MAX_CACHED_AREAS), credit: 0, is_spending: false }
    }

    fn stats_of(&mut self, key: AreaKey) -> AreaStats {
        self.stats.get(&key).copied().unwrap_or_default()
    }

    fn has_fetch(&mut self, key: AreaKey) -> bool {
        self.fetches.get(&key).is_some()
    }

    /// Registers the fetch of an area that is not on disk. Returns `None` if much of the area has been read directly,
    /// or if the credit cannot pay for a speculative fetch.
    fn start_fetch(&mut self, key: AreaKey, reason: FetchReason) -> Option<AreaFetch> {
        if self.stats_of(key).fetched_directly > DIRECT_READ_LIMIT {
            return None;
        }
        if reason == FetchReason::Speculative {
            self.credit = self.credit.checked_sub(AREA_LEN)?;
        }
        let fetch = AreaFetch::default();
        self.stats.remove(&key);
        self.fetches.insert(key, fetch.clone(), ENTRY_COST);
        Some(fetch)
    }

    /// Records a read of `len` bytes that are not on disk. Returns the fetch of the area from which to serve it, or
    /// `None` to read the bytes directly.
    fn fetch_for_read(&mut self, key: AreaKey, len: u64, kind: ReadKind) -> Option<AreaFetch> {
        if let Some(fetch) = self.fetches.get(&key) {
            return Some(fetch.clone());
        }
        let mut stats = self.stats_of(key);
        if kind == ReadKind::Small {
            stats.small_reads += 1;
        } else {
            stats.fetched_directly += len;
        }
        // Try to fetch the whole area. That is free after enough small reads, and otherwise needs credit.
        let reason = if stats.small_reads >= SMALL_READS_PER_FETCH {
            FetchReason::ManySmallReads
        } else {
            FetchReason::Speculative
        };
        if kind != ReadKind::Streamed
            && let Some(fetch) = self.start_fetch(key, reason)
        {
            return Some(fetch);
        }
        self.stats.insert(key, stats, ENTRY_COST);
        None
    }

    fn earn(&mut self, bytes: u64) {
        self.credit = CREDIT_LIMIT.min(self.credit + bytes);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadKind {
    /// At most `SMALL_READ_LEN` bytes.
    Small,
    /// More than that.
    Large,
    /// Part of a long file's read-ahead. It never causes an area to be fetched.
    Streamed,
}

impl ReadKind {
    fn of(len: u64, lead: u64) -> Self {
        if lead >= STREAMING_LEAD {
            Self::Streamed
        } else if len <= SMALL_READ_LEN {
            Self::Small
        } else {
            Self::Large
        }
    }
}

/// Serves reads from whole areas of stripes, and fetches those areas.
pub(super) struct ReadCoalescer {
    cluster: Cluster,
    keys: VaultKeys,
    disk: Arc<DiskCache>,
    policy: Mutex<AreaPolicy>,
}

impl ReadCoalescer {
    pub(super) fn new(cluster: Cluster, keys: VaultKeys, disk: Arc<DiskCache>) -> Arc<Self> {
        Arc::new(Self { cluster, keys, disk, policy: Mutex::new(AreaPolicy::new()) })
    }

    /// Reports that a whole file or a tree node of `len` bytes must be fetched. Small ones indicate a folder traversal,
    /// and earn credit. Do not report single chunks, because the first chunk of a large file is small too.
    pub(super) fn report_needed_fetch(&self, len: u64) {
        self.policy.lock().earn(if len <= SMALL_READ_LEN { CREDIT_PER_BYTE * len } else { 0 });
    }

    /// Reads a range of a stripe as far as whole areas cover it. Returns the range's parts in order.
    pub(super) async fn read(self: &Arc<Self>, stripe: StripeId, range: Range<u64>, lead: u64) -> Vec<CoalescedRead> {
        let kind = ReadKind::of(range.end.saturating_sub(range.start), lead);
        let area_numbers = range.start / AREA_LEN..range.end.div_ceil(AREA_LEN);
        let reads = area_numbers.map(|number| {
            let part = range.start.max(number * AREA_LEN)..range.end.min((number + 1) * AREA_LEN);
            self.read_part((stripe, number), part, kind)
        });
        let parts = join_uncached(join_all(Vec::from_iter(reads)).await);
        if kind != ReadKind::Streamed {
            let served_bytes = parts.iter().map(CoalescedRead::cached_len).sum();
            self.earn_and_spend_credit(served_bytes, (stripe, range.end / AREA_LEN));
        }
        parts
    }

    /// Earns credit for the bytes that a read has taken from fetched areas. If the credit pays for an area, starts a
    /// task that spends it around the area where the read has ended, unless such a task is running.
    fn earn_and_spend_credit(self: &Arc<Self>, served_bytes: u64, read_end: AreaKey) {
        let mut policy = self.policy.lock();
        policy.earn(CREDIT_PER_SERVED_BYTE * served_bytes);
        if policy.credit < AREA_LEN || policy.is_spending {
            return;
        }
        policy.is_spending = true;
        let coalescer = self.clone();
        tokio::spawn(async move {
            coalescer.fetch_around(read_end).await;
            coalescer.policy.lock().is_spending = false;
        });
    }

    /// Reads a `range` of the stripe that lies within one area, from the disk cache or else from a fetch of that area.
    async fn read_part(&self, key: AreaKey, range: Range<u64>, kind: ReadKind) -> CoalescedRead {
        let (_, number) = key;
        let len = range.end - range.start;
        let start = (range.start - number * AREA_LEN) as usize;
        let range_in_area = start..start + len as usize;
        // The disk cache falls back to this future.
        let from_fetched_area = Box::pin(async {
            let fetch = self.policy.lock().fetch_for_read(key, len, kind).ok_or(NotCoalesced)?;
            let area = self.load(key, &fetch, NO_LEAD).await.ok_or(NotCoalesced)?;
            let bytes = area.get(range_in_area.clone()).ok_or(NotCoalesced)?;
            Ok::<_, NotCoalesced>(area.slice_ref(bytes))
        });
        match self.disk.read_or_fetch(self.cache_cipher(key), range_in_area.clone(), from_fetched_area).await {
            Ok(bytes) if bytes.len() as u64 == len => CoalescedRead::Cached(bytes),
            _ => CoalescedRead::Uncached(range),
        }
    }

    /// Returns the cipher that identifies and encrypts an area in the disk cache.
    fn cache_cipher(&self, (stripe, number): AreaKey) -> PageCipher {
        PageCipher::of_area(&self.keys, &stripe, number)
    }

    /// Begins to fetch the stripe's areas, those nearest to the area `center` first, as far as the credit goes.
    async fn fetch_around(self: &Arc<Self>, (stripe, center): AreaKey) {
        let Ok(header) = self.cluster.reader().header(stripe).await else { return };
        let area_count = u64::from(header.data_len).div_ceil(AREA_LEN);
        let mut area_numbers = Vec::from_iter(0..area_count);
        // The areas after the center come first, because most programs read forwards.
        area_numbers.sort_by_key(|number| (*number < center, number.abs_diff(center)));
        // Each further area gets more lead, and so a lower priority.
        for (lead_in_areas, number) in (1..).zip(area_numbers) {
            let key = (stripe, number);
            if self.policy.lock().has_fetch(key) {
                continue;
            }
            let is_on_disk = self.disk.check_and_prefetch(self.cache_cipher(key)).await;
            if is_on_disk {
                continue;
            }
            // A read may have started a fetch while the disk was checked.
            let mut policy = self.policy.lock();
            if !policy.has_fetch(key)
                && let Some(fetch) = policy.start_fetch(key, FetchReason::Speculative)
            {
                let coalescer = self.clone();
                tokio::spawn(async move { coalescer.load(key, &fetch, lead_in_areas * AREA_LEN).await });
            }
        }
    }

    /// Returns an area's bytes. The first caller fetches them and queues them for the disk cache.
    async fn load(&self, key @ (stripe, number): AreaKey, area: &AreaFetch, lead: u64) -> Option<Bytes> {
        let fetch = || async {
            let len = u64::from(self.cluster.reader().header(stripe).await.ok()?.data_len);
            let range = number * AREA_LEN..len.min((number + 1) * AREA_LEN);
            let bytes = self.cluster.reader().read_ahead(stripe, range, VerifyWhen::Now, lead).await.ok()?.join();
            self.disk.insert([(self.cache_cipher(key), bytes.clone())], WriteMode::Buffered);
            Some(bytes)
        };
        area.get_or_init(|| Box::pin(fetch())).await.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::ReadKind::{Large, Small, Streamed};
    use super::*;

    fn serves(areas: &mut AreaPolicy, number: u64, len: u64, kind: ReadKind) -> bool {
        areas.fetch_for_read((StripeId([0; 32]), number), len, kind).is_some()
    }

    #[test]
    fn an_area_is_fetched_for_many_small_reads_or_on_credit_and_then_serves_all() {
        let areas = &mut AreaPolicy::new();
        let served = Vec::from_iter((0..SMALL_READS_PER_FETCH).map(|_| serves(areas, 0, 1000, Small)));
        assert_eq!(served.iter().position(|is_served| *is_served), Some(SMALL_READS_PER_FETCH - 1));
        assert!(serves(areas, 0, AREA_LEN, Streamed) && !serves(areas, 1, 1000, Small));
        areas.earn(AREA_LEN);
        assert!(!serves(areas, 2, 1000, Streamed), "a stream spends no credit");
        assert!(serves(areas, 3, 2 * SMALL_READ_LEN, Large) && !serves(areas, 4, 2 * SMALL_READ_LEN, Large));
    }

    #[test]
    fn an_area_of_which_much_was_read_alone_is_not_fetched_again() {
        let areas = &mut AreaPolicy::new();
        assert!(!serves(areas, 0, 2 * SMALL_READ_LEN, Large));
        areas.credit = CREDIT_LIMIT;
        assert!((0..2 * SMALL_READS_PER_FETCH).all(|_| !serves(areas, 0, 1000, Small)));
    }
}
