//! The task that reclaims the space of dead records in the log, and keeps the store's index up to date.
//!
//! The log consists of files called *segments*, and a record is *dead* once it is deleted or superseded. Each step
//! copies live records out of a mostly dead segment, which is deleted once it is empty. The *index* caches each
//! segment's list of records, to speed up the next start.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::Storage;
use crate::context::sleep_unless_stopped;
use crate::metrics::label::Loop;
use crate::store::segments::compaction::CompactionStep;
use crate::store::segments::space::SpacePressure;

/// The time between two checks for a segment worth compacting.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A check for work scans all segments. So a store with enough free space pauses this long for each segment.
const IDLE_PAUSE_PER_SEGMENT: Duration = Duration::from_millis(2);

/// The maximum number of finished segments indexed in one step.
const MAX_SEGMENTS_INDEXED: usize = 4;

/// Reclaims the space of dead records and keeps the index up to date, until `stop` is set.
pub(crate) async fn run(storage: Arc<Storage>, mut stop: watch::Receiver<bool>) {
    storage.ctx.metrics.loop_started(Loop::Compact, storage.ctx.uptime());
    let mut idle_until = Instant::now();
    while sleep_unless_stopped(&mut stop, CHECK_INTERVAL).await {
        let began = Instant::now();
        if began < idle_until && storage.store.space.pressure() == SpacePressure::None {
            continue;
        }
        loop {
            let shared = storage.clone();
            match storage.ctx.executor.run(move || shared.store.compact_step()).await {
                Ok(Ok(CompactionStep::Idle)) => break,
                Ok(Ok(CompactionStep::Copied(bytes))) => {
                    storage.ctx.metrics.compaction_copied_bytes.inc_by(bytes);
                    // Ignore the rate limit if space is urgently needed: refusing puts is worse than a busy disk.
                    if storage.store.space.pressure() < SpacePressure::Urgent {
                        // Each byte is read, written, and read back.
                        storage.throttle.pace(3 * bytes as usize).await;
                    }
                }
                Ok(Ok(CompactionStep::Emptied(done))) => {
                    storage.ctx.metrics.compaction_freed_bytes.inc_by(done.bytes - done.copied.min(done.bytes));
                    tracing::debug!(segment = done.segment, bytes = done.bytes, copied = done.copied, "emptied");
                }
                Ok(Err(error)) => {
                    tracing::error!(%error, "a segment could not be emptied");
                    break;
                }
                Err(error) => {
                    tracing::error!(%error, "compaction failed");
                    break;
                }
            }
            if *stop.borrow() {
                return;
            }
        }
        let shared = storage.clone();
        match storage.ctx.executor.run(move || shared.store.index_segments(MAX_SEGMENTS_INDEXED)).await {
            Ok(0) => {
                // No segment is left to index, so the task may rest.
                let segments = storage.store.with_table(|table| table.segments().len());
                idle_until = began + IDLE_PAUSE_PER_SEGMENT * segments as u32;
            }
            Ok(_) => {}
            Err(error) => tracing::error!(%error, "the index cannot be kept up to date"),
        }
        storage.ctx.metrics.loop_ran(Loop::Compact, began.elapsed(), storage.ctx.uptime());
    }
}
