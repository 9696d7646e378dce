//! Coalesces many small reads of a stripe into few large ones. It is used by sessions with a disk cache, such as a
//! mount.
//!
//! A stripe is divided into *areas* of 1 MiB. The tree nodes and files of a folder are stored together, so a program
//! that reads the whole folder soon needs the whole area. An area is fetched after several small reads, or
//! speculatively by spending *credit*, which reading small files earns. A single lookup therefore fetches nothing
//! extra.
//!
//! Areas go into the disk cache, because `cp -r` reads files in no useful order. To avoid fetching bytes twice, an area
//! is never fetched whole once much of it has been read directly.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_proto::id::StripeId;
use potluck_proto::sync::Mutex;
use tokio::sync::OnceCell;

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

/// Maximum areas in memory. This is more than the credit can pay for.
const MAX_CACHED_AREAS: usize = 24;
/// Maximum areas whose read statistics are remembered.
const MAX_TRACKED_AREAS: usize = 8192;

/// Bytes of credit earned for each byte of a small file or a tree node.
const CREDIT_PER_BYTE: u64 = 6;
const CREDIT_LIMIT: u64 = 16 * AREA_LEN;

/// A read that is needed only after this many bytes belongs to a long file, which has its own read-ahead.
const STREAMING_LEAD: u64 = 4 * AREA_LEN;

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

/// How an area has been read.
#[derive(Clone, Copy, Default)]
struct AreaUse {
    small_reads: usize,
    /// Bytes that larger reads have fetched directly.
    fetched_directly: u64,
}

/// Decides which areas to fetch. It does no I/O.
struct AreaPolicy {
    uses: Lru<AreaKey, AreaUse>,
    fetches: Lru<AreaKey, AreaFetch>,
    /// Bytes that may be fetched before enough reads have asked for them.
    credit: u64,
    /// A task is spending that credit.
    is_spending: bool,
}

impl AreaPolicy {
    fn new() -> Self {
        Self { uses: Lru::new(MAX_TRACKED_AREAS), fetches: Lru::new(MAX_CACHED_AREAS), credit: 0, is_spending: false }
    }

    fn use_of(&mut self, key: AreaKey) -> AreaUse {
        self.uses.get(&key).copied().unwrap_or_default()
    }

    /// Registers the fetch of an area that is not on disk, if it `is_wanted` or the credit pays for it. Returns `None`
    /// otherwise, and if much of the area has been read directly.
    fn begin(&mut self, key: AreaKey, is_wanted: bool) -> Option<AreaFetch> {
        if self.use_of(key).fetched_directly > DIRECT_READ_LIMIT {
            return None;
        }
        if !is_wanted {
            self.credit = self.credit.checked_sub(AREA_LEN)?;
        }
        let area = AreaFetch::default();
        self.uses.remove(&key);
        self.fetches.insert(key, area.clone(), 1);
        Some(area)
    }

    /// Returns the area from which to serve `len` bytes that are not on disk, or `None` to read them directly.
    fn serve(&mut self, key: AreaKey, len: u64, kind: ReadKind) -> Option<AreaFetch> {
        if let Some(area) = self.fetches.get(&key) {
            return Some(area.clone());
        }
        let mut used = self.use_of(key);
        used.small_reads += usize::from(kind == ReadKind::Small);
        if kind != ReadKind::Streamed
            && let Some(area) = self.begin(key, used.small_reads >= SMALL_READS_PER_FETCH)
        {
            return Some(area);
        }
        used.fetched_directly += if kind == ReadKind::Small { 0 } else { len };
        self.uses.insert(key, used, 1);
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
        match len {
            _ if lead >= STREAMING_LEAD => Self::Streamed,
            ..=SMALL_READ_LEN => Self::Small,
            _ => Self::Large,
        }
    }
}

/// Serves reads from whole areas of stripes, and fetches those areas.
pub(super) struct ReadCoalescer {
    cluster: Cluster,
    keys: VaultKeys,
    disk: Arc<DiskCache>,
    areas: Mutex<AreaPolicy>,
}

impl ReadCoalescer {
    pub(super) fn new(cluster: Cluster, keys: VaultKeys, disk: Arc<DiskCache>) -> Arc<Self> {
        Arc::new(Self { cluster, keys, disk, areas: Mutex::new(AreaPolicy::new()) })
    }

    /// Reports that a whole file or a tree node of `len` bytes must be fetched. Small ones indicate a folder traversal,
    /// and earn credit. The first chunk of a large file is small too, but must not be reported.
    pub(super) fn report_whole_fetch(&self, len: u64) {
        self.areas.lock().earn(if len <= SMALL_READ_LEN { CREDIT_PER_BYTE * len } else { 0 });
    }

    /// Reads a range of a stripe as far as whole areas cover it. The caller needs it after `lead` other bytes.
    pub(super) async fn read(self: &Arc<Self>, stripe: StripeId, range: Range<u64>, lead: u64) -> Vec<CoalescedRead> {
        let kind = ReadKind::of(range.end.saturating_sub(range.start), lead);
        let numbers = range.start / AREA_LEN..range.end.div_ceil(AREA_LEN);
        let reads = numbers.map(|number| {
            let part = range.start.max(number * AREA_LEN)..range.end.min((number + 1) * AREA_LEN);
            self.read_part((stripe, number), part, kind)
        });
        let mut parts = Vec::new();
        let mut served = 0;
        for part in join_all(Vec::from_iter(reads)).await {
            match (parts.last_mut(), part) {
                (Some(CoalescedRead::Uncached(before)), CoalescedRead::Uncached(next)) => before.end = next.end,
                (_, part) => {
                    served += if let CoalescedRead::Cached(bytes) = &part { bytes.len() as u64 } else { 0 };
                    parts.push(part);
                }
            }
        }
        if kind == ReadKind::Streamed {
            return parts;
        }
        let mut areas = self.areas.lock();
        // Prefetched bytes that were used earn twice their size, so the link stays busy.
        areas.earn(2 * served);
        // If there is credit for an area, start a task that spends it, unless one is running.
        if areas.credit >= AREA_LEN && !std::mem::replace(&mut areas.is_spending, true) {
            let this = self.clone();
            let last = range.end / AREA_LEN;
            tokio::spawn(async move {
                this.fetch_around((stripe, last)).await;
                this.areas.lock().is_spending = false;
            });
        }
        parts
    }

    /// Reads a `range` of the stripe that lies within one area.
    async fn read_part(&self, key @ (_, number): AreaKey, range: Range<u64>, kind: ReadKind) -> CoalescedRead {
        let len = range.end - range.start;
        let start = (range.start - number * AREA_LEN) as usize;
        let within = start..start + len as usize;
        let fetch = Box::pin(async {
            let area = self.areas.lock().serve(key, len, kind).ok_or(())?;
            let bytes = self.load(key, &area, 0).await.ok_or(())?;
            Ok::<_, ()>(bytes.slice_ref(bytes.get(within.clone()).ok_or(())?))
        });
        match self.disk.read_or(self.pages(key), within.clone(), fetch).await {
            Ok(bytes) if bytes.len() as u64 == len => CoalescedRead::Cached(bytes),
            _ => CoalescedRead::Uncached(range),
        }
    }

    /// Returns the cipher that identifies and encrypts an area in the disk cache.
    fn pages(&self, (stripe, number): AreaKey) -> PageCipher {
        PageCipher::of_area(&self.keys, &stripe, number)
    }

    /// Begins to fetch the stripe's other areas, nearest first, as far as the credit goes.
    async fn fetch_around(self: &Arc<Self>, (stripe, first): AreaKey) -> Option<()> {
        let count = u64::from(self.cluster.reader().header(stripe).await.ok()?.data_len).div_ceil(AREA_LEN);
        let mut numbers = Vec::from_iter(0..count);
        // Most programs read forwards.
        numbers.sort_by_key(|number| (*number < first, number.abs_diff(first)));
        for (lead, number) in (1..).zip(numbers) {
            let key = (stripe, number);
            let is_known = |areas: &mut AreaPolicy| areas.fetches.get(&key).is_some();
            if is_known(&mut self.areas.lock()) || self.disk.prefetch(self.pages(key)).await {
                continue;
            }
            let mut areas = self.areas.lock();
            if !is_known(&mut areas)
                && let Some(area) = areas.begin(key, false)
            {
                let this = self.clone();
                tokio::spawn(async move { this.load(key, &area, lead * AREA_LEN).await });
            }
        }
        Some(())
    }

    /// Returns an area's bytes. The first caller fetches them and queues them for the disk cache.
    async fn load(&self, key @ (stripe, number): AreaKey, area: &AreaFetch, lead: u64) -> Option<Bytes> {
        let fetch = || async {
            let len = u64::from(self.cluster.reader().header(stripe).await.ok()?.data_len);
            let range = number * AREA_LEN..len.min((number + 1) * AREA_LEN);
            let bytes = self.cluster.reader().read_ahead(stripe, range, VerifyWhen::Now, lead).await.ok()?.join();
            self.disk.keep([(self.pages(key), bytes.clone())], WriteMode::Buffered);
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
        areas.serve((StripeId([0; 32]), number), len, kind).is_some()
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
