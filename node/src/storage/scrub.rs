//! The scrub task, which reads the whole log once in each period to find damage before a reader does.
//!
//! A damaged shard is reported to repair. A damaged head, member record or live set is written again from memory. The
//! position in the log is saved, so that a restart does not begin the pass again.
//!
//! If the log is small enough, scrub reads only in the *disk hours*, the one hour in five that is for routine disk
//! work.

pub(crate) mod schedule;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::encoding::{Decoder, Encoder};
use potluck_proto::id::VaultId;
use potluck_sys::durable;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Storage;
use crate::context::{Subsystem, sleep_unless_stopped};
use crate::metrics::label::{FoundBy, Loop};
use crate::store::segments::format::RecordKind;
use crate::store::segments::scrub::{ScrubCursor, ScrubResult};
use crate::throttle::disk_hours;

/// For this long after a start, scrub runs at any hour. The disk is spinning anyway, and may have been moved or
/// dropped.
const STARTUP_SCRUB_TIME: Duration = Duration::from_secs(600);

/// The cursor's file in the data folder.
const CURSOR_FILE: &str = "scrub";

/// Reads the whole log once in each period, until `stop` is set.
pub(crate) async fn run(storage: Arc<Storage>, mut stop: watch::Receiver<bool>) {
    storage.ctx.metrics.loop_started(Loop::Scrub, storage.ctx.uptime());
    let mut cursor = read_cursor(&storage.ctx.identity.folder);
    let mut saved = Instant::now();
    let mut pause = schedule::MIN_PAUSE;
    while sleep_unless_stopped(&mut stop, pause).await {
        let stored = storage.store.with_table(|table| table.bytes());
        let keeps_disk_hours = schedule::fits_in_disk_hours(&storage.ctx.config, stored);
        let scrub_time =
            schedule::period(&storage.ctx.config, stored) / if keeps_disk_hours { disk_hours::CYCLE_HOURS } else { 1 };
        if keeps_disk_hours
            && storage.ctx.uptime() > STARTUP_SCRUB_TIME
            && !disk_hours::is_disk_hour(storage.ctx.now_ms())
        {
            storage.ctx.metrics.loop_ran(Loop::Scrub, Duration::ZERO, storage.ctx.uptime());
            pause = schedule::MAX_PAUSE;
            continue;
        }
        let began = Instant::now();
        let shared = storage.clone();
        let step = storage.ctx.executor.run(move || shared.store.scrub(cursor, schedule::STEP_BYTES)).await;
        let (next, bytes) = match step {
            Ok(Ok(found)) => {
                let done = (found.next, found.bytes);
                handle_findings(&storage, found).await;
                done
            }
            Ok(Err(error)) => {
                tracing::error!(%error, "scrub cannot record what it found");
                (Some(cursor), 0)
            }
            Err(error) => {
                tracing::error!(%error, "scrub failed");
                (Some(cursor), 0)
            }
        };
        // Pause in proportion to the part of the log that was read. If nothing was, the end of the log is reached or
        // the disk is failing, so take the longest pause.
        let share = scrub_time.mul_f64(f64::min(bytes as f64 / stored.max(1) as f64, 1.0)).min(schedule::MAX_PAUSE);
        pause = if bytes == 0 && next.is_none_or(|next| next == cursor) {
            schedule::MAX_PAUSE
        } else {
            schedule::MIN_PAUSE
        };
        cursor = next.unwrap_or_default();
        *storage.scrub_cursor.lock() = cursor;
        if saved.elapsed() >= disk_hours::SAVE_INTERVAL {
            save_cursor(&storage, cursor).await;
            saved = Instant::now();
        }
        storage.throttle.pace(bytes as usize).await;
        pause = pause.max(share.saturating_sub(began.elapsed())).max(storage.throttle.seek_pause(1));
        storage.ctx.metrics.loop_ran(Loop::Scrub, began.elapsed(), storage.ctx.uptime());
    }
    save_cursor(&storage, cursor).await;
}

/// Reports the damaged shards that a step has found, and rewrites the other damaged records.
async fn handle_findings(storage: &Arc<Storage>, found: ScrubResult) {
    storage.ctx.metrics.scrubbed_bytes.inc_by(found.bytes);
    storage.ctx.metrics.store_mended.inc_by(found.rewritten);
    for stripe in found.lost {
        storage.report_corrupt(stripe, FoundBy::Scrub);
    }
    for (kind, key) in found.facts {
        tracing::warn!(?kind, "rewriting a record that scrub found damaged");
        storage.ctx.metrics.store_mended.inc();
        rewrite(storage, kind, key).await;
    }
}

/// Stores a vault's heads or live set again from memory, with the vault's id as `key`. For any other `kind`, it stores
/// the member table.
pub(crate) async fn rewrite(storage: &Arc<Storage>, kind: RecordKind, key: [u8; 32]) {
    let written = match kind {
        RecordKind::Head => storage.vaults.heads.rewrite(VaultId(key)).await.map_err(|error| error.message),
        RecordKind::LiveSet => {
            let written = storage.blocking(move |storage| storage.vaults.live_sets.write(VaultId(key))).await;
            written.map_err(|error| error.to_string()).and_then(|done| done.map_err(|error| error.to_string()))
        }
        _ => {
            storage.blocking(|storage| storage.membership.rewrite()).await.flatten().map_err(|error| error.to_string())
        }
    };
    if let Err(error) = written {
        tracing::error!(?kind, error, "a damaged record could not be rewritten");
    }
}

/// Returns the saved cursor, or the beginning of the log.
fn read_cursor(folder: &Path) -> ScrubCursor {
    let read = || {
        let bytes = durable::read(&folder.join(CURSOR_FILE)).ok()??;
        let mut decoder = Decoder::new(&bytes);
        let cursor = ScrubCursor { segment: decoder.u64("segment").ok()?, offset: decoder.u64("offset").ok()? };
        decoder.finish().ok().map(|()| cursor)
    };
    read().unwrap_or_default()
}

async fn save_cursor(storage: &Arc<Storage>, cursor: ScrubCursor) {
    let path = storage.ctx.identity.folder.join(CURSOR_FILE);
    let mut encoder = Encoder::new();
    encoder.u64(cursor.segment).u64(cursor.offset);
    let saved = storage.ctx.executor.run(move || durable::replace(&path, encoder.as_slice())).await;
    if let Ok(Err(error)) = saved {
        tracing::warn!(%error, "scrub's progress cannot be saved: a restart will lose it");
    }
}
