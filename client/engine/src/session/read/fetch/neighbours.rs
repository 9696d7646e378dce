//! Turns many small reads in one area of a stripe into one large read.
//!
//! The tree nodes and small files of a folder lie together, so a walk needs their neighbours next. A single lookup does
//! not pay for them, while a walk that uses its areas earns further ones in advance. Areas go into the cache on disk,
//! because `cp -r` takes files and folders in no useful order.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::id::StripeId;
use potluck_proto::sync::Mutex;
use tokio::sync::OnceCell;

use crate::cluster::Cluster;
use crate::lru::Lru;
use crate::session::local::disk_cache::{DiskCache, Route};
use crate::vault::keys::VaultKeys;
use crate::vault::pages::Pages;

/// Bytes in an area.
const AREA: u64 = 1 << 20;

/// Most bytes in a small read.
const SMALL: u64 = 256 << 10;

/// The small read with this number fetches the whole area.
const READS: usize = 8;

/// Most areas in memory: more than a stripe has.
const AREAS: usize = 20;

/// Each byte that an area serves pays for so many fetched in advance, up to a limit.
const EARNED: (u64, u64) = (6, 16 * AREA);

/// A stripe, and the number of an area in it.
type Key = (StripeId, u64);

#[derive(Clone, Default)]
struct Area {
    reads: usize,
    /// Holds `None` after a failure.
    bytes: Arc<OnceCell<Option<Bytes>>>,
}

struct Areas {
    known: Lru<Key, Area>,
    /// Bytes that may be fetched before enough reads have asked for them.
    credit: u64,
}

impl Areas {
    /// Counts so many `reads` of an area. Returns it if it is to be fetched whole, and whether that is new.
    fn want(&mut self, key: Key, reads: usize) -> Option<(Area, bool)> {
        let mut area = self.known.get(&key).cloned().unwrap_or_default();
        let is_new = area.reads < READS;
        area.reads = READS.min(area.reads + reads);
        if area.reads < READS && self.credit >= AREA {
            (area.reads, self.credit) = (READS, self.credit - AREA);
        }
        if area.reads > 0 {
            self.known.insert(key, area.clone(), 1);
        }
        (area.reads == READS).then_some((area, is_new))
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
        Arc::new(Self { cluster, keys, disk, areas: Mutex::new(Areas { known: Lru::new(AREAS), credit: 0 }) })
    }

    /// A verified range of a stripe; `None` if the caller should read it alone.
    pub(super) async fn read(self: &Arc<Self>, stripe: StripeId, range: &Range<u64>) -> Option<Bytes> {
        let len = Some(range.end - range.start).filter(|len| (1..=SMALL).contains(len))?;
        let mut bytes = Vec::new();
        for number in range.start / AREA..range.end.div_ceil(AREA) {
            let (key, start) = ((stripe, number), number * AREA);
            let part = range.start.saturating_sub(start) as usize..AREA.min(range.end - start) as usize;
            let fetch = Box::pin(async { self.fetch(key, part.clone()).await.ok_or(()) });
            bytes.extend_from_slice(&self.disk.read_or(self.pages(key), part.clone(), fetch).await.ok()?);
        }
        let mut areas = self.areas.lock();
        areas.credit = EARNED.1.min(areas.credit + EARNED.0 * len);
        (bytes.len() as u64 == len).then(|| bytes.into())
    }

    fn pages(&self, (stripe, number): Key) -> Pages {
        Pages::of_area(&self.keys, &stripe, number)
    }

    async fn fetch(self: &Arc<Self>, key: Key, part: Range<usize>) -> Option<Bytes> {
        let (area, is_new) = self.areas.lock().want(key, 1)?;
        if is_new {
            tokio::spawn(self.clone().fetch_around(key));
        }
        let bytes = self.load(key, &area).await?;
        Some(bytes.slice_ref(bytes.get(part)?))
    }

    /// Begins to fetch the stripe's other areas, nearest first, as far as the credit goes.
    async fn fetch_around(self: Arc<Self>, (stripe, first): Key) -> Option<()> {
        let count = u64::from(self.cluster.header(stripe).await.ok()?.data_len).div_ceil(AREA);
        let mut keys: Vec<Key> = (0..count).map(|number| (stripe, number)).collect();
        keys.sort_by_key(|(_, number)| number.abs_diff(first));
        for key in keys {
            if !self.disk.prefetch(self.pages(key)).await
                && let (area, true) = self.areas.lock().want(key, 0)?
            {
                let this = self.clone();
                tokio::spawn(async move { this.load(key, &area).await });
            }
        }
        Some(())
    }

    async fn load(&self, key @ (stripe, number): Key, area: &Area) -> Option<Bytes> {
        let fetch = || async {
            let len = u64::from(self.cluster.header(stripe).await.ok()?.data_len);
            let bytes = self.cluster.read(stripe, number * AREA..len.min((number + 1) * AREA)).await.ok()?;
            self.disk.keep([(self.pages(key), bytes.clone())], Route::Buffered);
            Some(bytes)
        };
        area.bytes.get_or_init(|| Box::pin(fetch())).await.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_area_is_fetched_for_many_reads_or_on_credit() {
        let mut areas = Areas { known: Lru::new(AREAS), credit: AREA };
        let mut want = |number, reads| areas.want((StripeId([0; 32]), number), reads).map(|(_, is_new)| is_new);
        assert_eq!([want(0, 0), want(0, 1), want(1, 0)], [Some(true), Some(false), None]);
        assert_eq!([want(1, READS - 1), want(1, 1)], [None, Some(true)]);
    }
}
