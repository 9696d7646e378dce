//! Turns many small reads in one area of a stripe into one large read.
//!
//! Tree nodes and small files lie in the order of their paths, so a walk needs their neighbours next. A single lookup
//! does not pay for them. A walk that uses its areas earns the next ones in advance.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::id::StripeId;
use potluck_proto::sync::Mutex;
use tokio::sync::OnceCell;

use crate::cluster::Cluster;
use crate::lru::Lru;

/// Bytes in an area.
const AREA: u64 = 1 << 20;

/// Most bytes in a small read.
const SMALL: u64 = 256 << 10;

/// The small read with this number fetches the whole area.
const READS: usize = 8;

/// Most areas remembered.
const AREAS: usize = 16;

/// Most areas that are fetched ahead of a read.
const AHEAD: u64 = 4;

/// Each byte that an area serves pays for so many fetched in advance, up to a limit.
const EARNED: (u64, u64) = (2, 8 * AREA);

#[derive(Clone, Default)]
struct Area {
    reads: usize,
    /// Holds `None` after a failure.
    bytes: Arc<OnceCell<Option<Bytes>>>,
}

impl Area {
    async fn load(&self, cluster: &Cluster, stripe: StripeId, number: u64) -> Option<Bytes> {
        let fetch = || async {
            let len = u64::from(cluster.header(stripe).await.ok()?.data_len);
            cluster.read(stripe, number * AREA..len.min((number + 1) * AREA)).await.ok()
        };
        self.bytes.get_or_init(|| Box::pin(fetch())).await.clone()
    }
}

struct Areas {
    known: Lru<(StripeId, u64), Area>,
    /// Bytes that may be fetched before enough reads have asked for them.
    credit: u64,
}

impl Areas {
    /// Counts so many `reads` of an area. Returns it if it is to be fetched whole, and whether that is new.
    fn want(&mut self, key: (StripeId, u64), reads: usize) -> Option<(Area, bool)> {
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

pub(super) struct Neighbours(Mutex<Areas>);

impl Neighbours {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Areas { known: Lru::new(AREAS), credit: 0 }))
    }

    /// A verified range of a stripe; `None` if the caller should read it alone.
    pub(super) async fn read(&self, cluster: &Cluster, stripe: StripeId, range: &Range<u64>) -> Option<Bytes> {
        let len = Some(range.end - range.start).filter(|len| (1..=SMALL).contains(len))?;
        let (first, last) = (range.start / AREA, (range.end - 1) / AREA);
        let wanted = (first..=last).map(|number| Some((number, self.0.lock().want((stripe, number), 1)?.0)));
        let wanted: Vec<(u64, Area)> = wanted.collect::<Option<_>>()?;
        let count = u64::from(cluster.header(stripe).await.ok()?.data_len).div_ceil(AREA);
        for number in last + 1..count.min(last + 1 + AHEAD) {
            if let Some((area, true)) = self.0.lock().want((stripe, number), 0) {
                let cluster = cluster.clone();
                tokio::spawn(async move { area.load(&cluster, stripe, number).await });
            }
        }
        let mut bytes = Vec::with_capacity(len as usize);
        for (number, area) in wanted {
            let (from, to) = (range.start.saturating_sub(number * AREA), AREA.min(range.end - number * AREA));
            bytes.extend_from_slice(area.load(cluster, stripe, number).await?.get(from as usize..to as usize)?);
        }
        let mut areas = self.0.lock();
        areas.credit = EARNED.1.min(areas.credit + EARNED.0 * len);
        Some(bytes.into())
    }
}
