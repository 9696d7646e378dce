//! Turns many small reads in one area of a stripe into one large read, and fetches no byte twice.
//!
//! The tree nodes and files of a folder lie together, so a walk needs their neighbours next. A single lookup does not
//! pay for them, while a walk earns further areas in advance. Areas go into the cache on disk, because `cp -r` takes
//! files and folders in no useful order. Every read uses the areas that are there, and an area of which much was read
//! alone is never fetched whole.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_proto::id::StripeId;
use potluck_proto::sync::Mutex;
use tokio::sync::OnceCell;

use crate::cluster::{Cluster, Proof};
use crate::local::disk_cache::{DiskCache, Route};
use crate::lru::Lru;
use crate::vault::keys::VaultKeys;
use crate::vault::pages::Pages;

/// Bytes in an area.
const AREA: u64 = 1 << 20;

/// Most bytes in a small read.
pub(super) const SMALL: u64 = 256 << 10;

/// The small read with this number fetches the whole area.
const READS: usize = 8;

/// An area is not fetched whole once larger reads have fetched more than so many of its bytes.
const TOUCHED: u64 = AREA / 8;

/// Most areas in memory, which is more than the credit pays for, and most areas whose reads are remembered.
const AREAS: usize = 24;
const NOTED: usize = 8192;

/// Each byte of a small file or a tree node pays for so many fetched in advance.
const EARNED: u64 = 6;
const CREDIT_LIMIT: u64 = 16 * AREA;

/// A read that is needed only after so many bytes belongs to a long file, which has its own read-ahead.
const STREAMING: u64 = 4 * AREA;

/// A stripe, and the number of an area in it.
type Key = (StripeId, u64);

/// An area that is on its way, or has come lately. It holds `None` after a failure.
type Arrival = Arc<OnceCell<Option<Bytes>>>;

/// A part of a read.
pub(super) enum Part {
    /// Verified bytes.
    Here(Bytes),
    /// The caller reads this range alone.
    Lacking(Range<u64>),
}

/// How an area has been read.
#[derive(Clone, Copy, Default)]
struct AreaUse {
    small_reads: usize,
    /// Bytes that larger reads have fetched alone.
    fetched_alone: u64,
}

struct Areas {
    uses: Lru<Key, AreaUse>,
    arrivals: Lru<Key, Arrival>,
    /// Bytes that may be fetched before enough reads have asked for them.
    credit: u64,
    /// A task is spending that credit.
    is_spending: bool,
}

impl Areas {
    fn new() -> Self {
        Self { uses: Lru::new(NOTED), arrivals: Lru::new(AREAS), credit: 0, is_spending: false }
    }

    fn use_of(&mut self, key: Key) -> AreaUse {
        self.uses.get(&key).copied().unwrap_or_default()
    }

    /// Begins an area that the disk lacks, if it is `wanted` or the credit pays for it.
    fn begin(&mut self, key: Key, is_wanted: bool) -> Option<Arrival> {
        if self.use_of(key).fetched_alone > TOUCHED {
            return None;
        }
        if !is_wanted {
            self.credit = self.credit.checked_sub(AREA)?;
        }
        let arrival = Arrival::default();
        self.uses.remove(&key);
        self.arrivals.insert(key, arrival.clone(), 1);
        Some(arrival)
    }

    /// The area for `len` bytes of a read that the disk lacks. `None` if they are to be read alone.
    fn serve(&mut self, key: Key, len: u64, kind: ReadKind) -> Option<Arrival> {
        if let Some(arrival) = self.arrivals.get(&key) {
            return Some(arrival.clone());
        }
        let mut used = self.use_of(key);
        used.small_reads += usize::from(kind == ReadKind::Small);
        if kind != ReadKind::Streamed
            && let Some(arrival) = self.begin(key, used.small_reads >= READS)
        {
            return Some(arrival);
        }
        used.fetched_alone += if kind == ReadKind::Small { 0 } else { len };
        self.uses.insert(key, used, 1);
        None
    }

    fn earn(&mut self, bytes: u64) {
        self.credit = CREDIT_LIMIT.min(self.credit + bytes);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadKind {
    Small,
    Large,
    Streamed,
}

impl ReadKind {
    fn of(len: u64, lead: u64) -> Self {
        match len {
            _ if lead >= STREAMING => Self::Streamed,
            ..=SMALL => Self::Small,
            _ => Self::Large,
        }
    }
}

pub(super) struct Neighbours {
    cluster: Cluster,
    keys: VaultKeys,
    disk: Arc<DiskCache>,
    areas: Mutex<Areas>,
}

impl Neighbours {
    pub(super) fn new(cluster: Cluster, keys: VaultKeys, disk: Arc<DiskCache>) -> Arc<Self> {
        Arc::new(Self { cluster, keys, disk, areas: Mutex::new(Areas::new()) })
    }

    /// Notes that a whole file or a tree node of `len` bytes must be fetched. Small ones are the sign of a walk. The
    /// first chunk of a photo is none, though it is small too.
    pub(super) fn note_whole(&self, len: u64) {
        self.areas.lock().earn(if len <= SMALL { EARNED * len } else { 0 });
    }

    /// A range of a stripe, in parts. The caller needs it after `lead` other bytes.
    pub(super) async fn read(self: &Arc<Self>, stripe: StripeId, range: Range<u64>, lead: u64) -> Vec<Part> {
        let kind = ReadKind::of(range.end.saturating_sub(range.start), lead);
        let numbers = range.start / AREA..range.end.div_ceil(AREA);
        let reads = numbers.map(|number| {
            let part = range.start.max(number * AREA)..range.end.min((number + 1) * AREA);
            self.read_part((stripe, number), part, kind)
        });
        let mut parts = Vec::new();
        let mut served = 0;
        for part in join_all(Vec::from_iter(reads)).await {
            match (parts.last_mut(), part) {
                (Some(Part::Lacking(before)), Part::Lacking(next)) => before.end = next.end,
                (_, part) => {
                    served += if let Part::Here(bytes) = &part { bytes.len() as u64 } else { 0 };
                    parts.push(part);
                }
            }
        }
        if kind == ReadKind::Streamed {
            return parts;
        }
        let mut areas = self.areas.lock();
        // What was fetched in advance and then used pays for twice as much, so the line stays busy.
        areas.earn(2 * served);
        if areas.credit >= AREA && !std::mem::replace(&mut areas.is_spending, true) {
            let this = self.clone();
            let last = range.end / AREA;
            tokio::spawn(async move {
                this.fetch_around((stripe, last)).await;
                this.areas.lock().is_spending = false;
            });
        }
        parts
    }

    /// A `range` of the stripe that lies within one area.
    async fn read_part(&self, key @ (_, number): Key, range: Range<u64>, kind: ReadKind) -> Part {
        let len = range.end - range.start;
        let start = (range.start - number * AREA) as usize;
        let within = start..start + len as usize;
        let fetch = Box::pin(async {
            let arrival = self.areas.lock().serve(key, len, kind).ok_or(())?;
            let bytes = self.load(key, &arrival, 0).await.ok_or(())?;
            Ok::<_, ()>(bytes.slice_ref(bytes.get(within.clone()).ok_or(())?))
        });
        match self.disk.read_or(self.pages(key), within.clone(), fetch).await {
            Ok(bytes) if bytes.len() as u64 == len => Part::Here(bytes),
            _ => Part::Lacking(range),
        }
    }

    fn pages(&self, (stripe, number): Key) -> Pages {
        Pages::of_area(&self.keys, &stripe, number)
    }

    /// Begins to fetch the stripe's other areas, nearest first, as far as the credit goes.
    async fn fetch_around(self: &Arc<Self>, (stripe, first): Key) -> Option<()> {
        let count = u64::from(self.cluster.reader().header(stripe).await.ok()?.data_len).div_ceil(AREA);
        let mut numbers = Vec::from_iter(0..count);
        // Most programs go forward.
        numbers.sort_by_key(|number| (*number < first, number.abs_diff(first)));
        for (lead, number) in (1..).zip(numbers) {
            let key = (stripe, number);
            let is_known = |areas: &mut Areas| areas.arrivals.get(&key).is_some();
            if is_known(&mut self.areas.lock()) || self.disk.prefetch(self.pages(key)).await {
                continue;
            }
            let mut areas = self.areas.lock();
            if !is_known(&mut areas)
                && let Some(arrival) = areas.begin(key, false)
            {
                let this = self.clone();
                tokio::spawn(async move { this.load(key, &arrival, lead * AREA).await });
            }
        }
        Some(())
    }

    async fn load(&self, key @ (stripe, number): Key, arrival: &Arrival, lead: u64) -> Option<Bytes> {
        let fetch = || async {
            let len = u64::from(self.cluster.reader().header(stripe).await.ok()?.data_len);
            let range = number * AREA..len.min((number + 1) * AREA);
            let bytes = self.cluster.reader().read_ahead(stripe, range, Proof::Now, lead).await.ok()?.join();
            self.disk.keep([(self.pages(key), bytes.clone())], Route::Buffered);
            Some(bytes)
        };
        arrival.get_or_init(|| Box::pin(fetch())).await.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::ReadKind::{Large, Small, Streamed};
    use super::*;

    fn serves(areas: &mut Areas, number: u64, len: u64, kind: ReadKind) -> bool {
        areas.serve((StripeId([0; 32]), number), len, kind).is_some()
    }

    #[test]
    fn an_area_is_fetched_for_many_small_reads_or_on_credit_and_then_serves_all() {
        let areas = &mut Areas::new();
        let served = Vec::from_iter((0..READS).map(|_| serves(areas, 0, 1000, Small)));
        assert_eq!(served.iter().position(|is_served| *is_served), Some(READS - 1));
        assert!(serves(areas, 0, AREA, Streamed) && !serves(areas, 1, 1000, Small));
        areas.earn(AREA);
        assert!(!serves(areas, 2, 1000, Streamed), "a stream spends no credit");
        assert!(serves(areas, 3, 2 * SMALL, Large) && !serves(areas, 4, 2 * SMALL, Large));
    }

    #[test]
    fn an_area_of_which_much_was_read_alone_is_not_fetched_again() {
        let areas = &mut Areas::new();
        assert!(!serves(areas, 0, 2 * SMALL, Large));
        areas.credit = CREDIT_LIMIT;
        assert!((0..2 * READS).all(|_| !serves(areas, 0, 1000, Small)));
    }
}
