//! The scrub task, which reads the whole log once in each period to find damage before a reader does.
//!
//! A damaged shard is reported to repair. A damaged head, member record or live set is written again from memory. The
//! position in the log is saved, so that a restart does not begin the pass again.
//!
//! If the log is small enough, scrub reads only in the *disk hours*, the one hour in five that is for routine disk
//! work. The disk can then spin down for the other four.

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
use crate::store::segments::scrub::{ScrubCursor, ScrubResult, Scrubber};
use crate::throttle::disk_hours;

/// For this long after a start, scrub runs at any hour. The disk is spinning anyway, and may have suffered in transport
/// while the node was off.
const STARTUP_SCRUB_TIME: Duration = Duration::from_secs(600);

/// The cursor's file in the data folder.
const CURSOR_FILE: &str = "scrub";

/// How fast scrub should read the log at its present size.
struct Pace {
    log_bytes: u64,
    runs_only_in_disk_hours: bool,
    /// The time in which scrub is active during one pass.
    active_time_per_pass: Duration,
}

impl Pace {
    fn current(storage: &Storage) -> Self {
        let log_bytes = storage.store.with_table(|table| table.bytes());
        let runs_only_in_disk_hours = schedule::fits_in_disk_hours(&storage.ctx.config, log_bytes);
        let period = schedule::period(&storage.ctx.config, log_bytes);
        // Only one hour in each cycle is a disk hour.
        let active_time_per_pass = if runs_only_in_disk_hours { period / disk_hours::CYCLE_HOURS } else { period };
        Self { log_bytes, runs_only_in_disk_hours, active_time_per_pass }
    }

    fn must_wait_for_disk_hour(&self, storage: &Storage) -> bool {
        self.runs_only_in_disk_hours
            && storage.ctx.uptime() > STARTUP_SCRUB_TIME
            && !disk_hours::is_disk_hour(storage.ctx.now_ms())
    }

    /// Returns the pause after a step that began at `start` and took `elapsed`.
    fn pause_after(&self, step: &StepOutcome, start: ScrubCursor, elapsed: Duration) -> Duration {
        // Without progress, the end of the log is reached or the disk is failing.
        if step.bytes == 0 && step.next.is_none_or(|next| next == start) {
            return schedule::MAX_PAUSE;
        }
        // A step gets as much of the pass's time as it has read of the log.
        let fraction_read = f64::min(step.bytes as f64 / self.log_bytes.max(1) as f64, 1.0);
        let time_for_step = self.active_time_per_pass.mul_f64(fraction_read).min(schedule::MAX_PAUSE);
        time_for_step.saturating_sub(elapsed).max(schedule::MIN_PAUSE)
    }
}

/// How far one step has come.
struct StepOutcome {
    /// Where the next step begins; `None` at the end of the pass.
    next: Option<ScrubCursor>,
    /// Bytes that were verified.
    bytes: u64,
}

/// Reads the whole log once in each period, until `stop` is set.
pub(crate) async fn run(storage: Arc<Storage>, mut stop: watch::Receiver<bool>) {
    storage.ctx.metrics.loop_started(Loop::Scrub, storage.ctx.uptime());
    let mut cursor = read_cursor(&storage.ctx.identity.folder);
    let mut saved_at = Instant::now();
    let mut pause = schedule::MIN_PAUSE;
    while sleep_unless_stopped(&mut stop, pause).await {
        let pace = Pace::current(&storage);
        if pace.must_wait_for_disk_hour(&storage) {
            storage.ctx.metrics.loop_ran(Loop::Scrub, Duration::ZERO, storage.ctx.uptime());
            pause = schedule::MAX_PAUSE;
            continue;
        }

        let began = Instant::now();
        let start = cursor;
        let step = scrub_step(&storage, start).await;
        cursor = step.next.unwrap_or_default();
        *storage.scrub_cursor.lock() = cursor;
        if saved_at.elapsed() >= disk_hours::SAVE_INTERVAL {
            save_cursor(&storage, cursor).await;
            saved_at = Instant::now();
        }

        storage.throttle.pace(step.bytes as usize).await;
        pause = pace.pause_after(&step, start, began.elapsed()).max(storage.throttle.idle_time_after_seeks(1));
        storage.ctx.metrics.loop_ran(Loop::Scrub, began.elapsed(), storage.ctx.uptime());
    }
    save_cursor(&storage, cursor).await;
}

/// Verifies the next part of the log from `start` on, and handles any damage. After a failure, the next step begins at
/// `start` again.
async fn scrub_step(storage: &Arc<Storage>, start: ScrubCursor) -> StepOutcome {
    let shared = storage.clone();
    match storage.ctx.executor.run(move || Scrubber::new(&shared.store).step(start, schedule::STEP_BYTES)).await {
        Ok(Ok(findings)) => {
            let outcome = StepOutcome { next: findings.next, bytes: findings.bytes };
            handle_findings(storage, findings).await;
            return outcome;
        }
        Ok(Err(error)) => tracing::error!(%error, "scrub cannot record what it found"),
        Err(error) => tracing::error!(%error, "scrub failed"),
    }
    StepOutcome { next: Some(start), bytes: 0 }
}

/// Reports the damaged shards that a step has found, and rewrites the damaged heads, member records and live sets.
async fn handle_findings(storage: &Arc<Storage>, findings: ScrubResult) {
    storage.ctx.metrics.scrubbed_bytes.inc_by(findings.bytes);
    // This metric counts the damaged records that the node has rewritten by itself.
    storage.ctx.metrics.store_mended.inc_by(findings.rewritten_count);
    for stripe in findings.damaged_stripes {
        storage.report_corrupt(stripe, FoundBy::Scrub);
    }
    for (kind, key) in findings.damaged_metadata {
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
            let written = storage.blocking(move |storage| storage.vaults.live_sets.save(VaultId(key))).await;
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
