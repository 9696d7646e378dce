//! The scrub task, which reads the whole log once in each period to find damage before a reader does.
//!
//! A damaged shard is reported to repair. A damaged head, member record or live set is written again from memory. The
//! position in the log is saved, so that a restart does not begin the pass again, and so is the time of the last pass.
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

/// The file with the `ScrubProgress`, in the data folder.
const PROGRESS_FILE: &str = "scrub";

/// What scrub remembers across a restart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct ScrubProgress {
    /// Where the next step begins.
    cursor: ScrubCursor,
    /// When the last pass ended, in milliseconds since 1970; 0 if none is known to have.
    completed_ms: u64,
}

impl ScrubProgress {
    fn encode(self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.u64(self.cursor.segment).u64(self.cursor.offset).u64(self.completed_ms);
        encoder.as_slice().to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut decoder = Decoder::new(bytes);
        let cursor = ScrubCursor { segment: decoder.u64("segment").ok()?, offset: decoder.u64("offset").ok()? };
        // Before version 0.7, the file ends here.
        let completed_ms = decoder.u64("completed").unwrap_or(0);
        decoder.finish().ok().map(|()| Self { cursor, completed_ms })
    }

    /// Shows the progress in the metrics and on the node's page.
    fn publish(self, storage: &Storage) {
        *storage.scrub_cursor.lock() = self.cursor;
        storage.ctx.metrics.scrub_completed_seconds.set((self.completed_ms / 1000).cast_signed());
    }
}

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
    let mut progress = read_progress(&storage.ctx.identity.folder);
    progress.publish(&storage);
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
        let start = progress.cursor;
        let step = scrub_step(&storage, start).await;
        progress.cursor = step.next.unwrap_or_default();
        if step.next.is_none() {
            progress.completed_ms = storage.ctx.now_ms();
        }
        progress.publish(&storage);
        if saved_at.elapsed() >= disk_hours::SAVE_INTERVAL {
            save_progress(&storage, progress).await;
            saved_at = Instant::now();
        }

        storage.throttle.pace(step.bytes as usize).await;
        pause = pace.pause_after(&step, start, began.elapsed()).max(storage.throttle.idle_time_after_seeks(1));
        storage.ctx.metrics.loop_ran(Loop::Scrub, began.elapsed(), storage.ctx.uptime());
    }
    save_progress(&storage, progress).await;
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

/// Returns the saved progress, or the beginning of the first pass.
fn read_progress(folder: &Path) -> ScrubProgress {
    let bytes = durable::read(&folder.join(PROGRESS_FILE)).ok().flatten();
    bytes.and_then(|bytes| ScrubProgress::decode(&bytes)).unwrap_or_default()
}

async fn save_progress(storage: &Arc<Storage>, progress: ScrubProgress) {
    let path = storage.ctx.identity.folder.join(PROGRESS_FILE);
    let saved = storage.ctx.executor.run(move || durable::replace(&path, &progress.encode())).await;
    if let Ok(Err(error)) = saved {
        tracing::warn!(%error, "scrub's progress cannot be saved: a restart will lose it");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_is_read_back_and_a_file_of_version_0_6_keeps_its_cursor() {
        let progress = ScrubProgress { cursor: ScrubCursor { segment: 3, offset: 4096 }, completed_ms: 77 };
        let bytes = progress.encode();
        assert_eq!(ScrubProgress::decode(&bytes), Some(progress));
        assert_eq!(ScrubProgress::decode(&bytes[..16]), Some(ScrubProgress { completed_ms: 0, ..progress }));
        assert_eq!(ScrubProgress::decode(&bytes[..15]), None);
    }
}
