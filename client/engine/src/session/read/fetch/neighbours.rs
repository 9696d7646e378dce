//! Turns many small reads in one area of a stripe into one large read.
//!
//! Tree nodes and small files lie in the order of their paths, so a walk needs their neighbours next. A single lookup
//! does not pay for them.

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

/// Most bytes in a small read. Areas overlap by as much, so a small read lies within one.
const SMALL: u64 = 64 << 10;

/// The small read with this number fetches the whole area.
const READS: usize = 8;

/// Most areas remembered.
const AREAS: usize = 12;

#[derive(Clone, Default)]
struct Area {
    reads: usize,
    /// Holds `None` after a failure.
    bytes: Arc<OnceCell<Option<Bytes>>>,
}

pub(super) struct Neighbours(Mutex<Lru<(StripeId, u64), Area>>);

impl Neighbours {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Lru::new(AREAS)))
    }

    /// A verified range of a stripe; `None` if the caller should read it alone.
    pub(super) async fn read(&self, cluster: &Cluster, stripe: StripeId, range: &Range<u64>) -> Option<Bytes> {
        if range.end - range.start > SMALL {
            return None;
        }
        let start = range.start / AREA * AREA;
        let area = Some(self.count(stripe, start)).filter(|area| area.reads >= READS)?;
        let fetch = || async {
            let len = u64::from(cluster.header(stripe).await.ok()?.data_len);
            cluster.read(stripe, start..len.min(start + AREA + SMALL)).await.ok()
        };
        let bytes = area.bytes.get_or_init(|| Box::pin(fetch())).await.as_ref()?;
        Some(bytes.slice_ref(bytes.get((range.start - start) as usize..(range.end - start) as usize)?))
    }

    fn count(&self, stripe: StripeId, start: u64) -> Area {
        let mut areas = self.0.lock();
        let mut area = areas.get(&(stripe, start)).cloned().unwrap_or_default();
        area.reads = READS.min(area.reads + 1);
        areas.insert((stripe, start), area.clone(), 1);
        area
    }
}
