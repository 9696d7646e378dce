//! Starts the worker that updates a vault's copies, when one is due and its disk is there.

use std::path::Path;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::task::JoinHandle;

use super::worker::Worker;
use crate::machine::{copies, now_ms};
use crate::session::VaultFolder;

/// The time between two looks for a disk, and the rest after a worker that could not note its failure.
const LOOK_MS: u64 = 10_000;
const REST_MS: u64 = 3_600_000;

/// How long an update may show no progress.
const DEADLINE: Duration = Duration::from_secs(6 * 3600);

#[derive(Default)]
pub(super) struct Copying {
    pub(super) worker: Option<Worker>,
    /// A share may hang, so another thread looks, and only one at a time.
    looking: Option<JoinHandle<bool>>,
    is_due: bool,
    /// When the last look or rest began, and how long the next one waits.
    pause: (u64, u64),
}

impl Copying {
    pub(super) fn is_wanted(&self) -> bool {
        self.is_due || self.worker.is_some()
    }

    pub(super) async fn reap(&mut self, vault: &VaultFolder) {
        let Some(worker) = &mut self.worker else { return };
        let Some((status, said)) = worker.ended().await else { return };
        let has_failed = !status.success() && (!worker.is_stopping() || worker.stalled() > DEADLINE);
        if has_failed {
            tracing::warn!(vault = vault.name(), %status, ?said, "the copies were not updated");
        }
        (self.worker, self.pause) = (None, (now_ms(), if has_failed { REST_MS } else { LOOK_MS }));
    }

    /// An update can be killed at any time, and goes on from there.
    pub(super) fn tick(&mut self, (vault, program): (&VaultFolder, &Path), may_work: bool, now_ms: u64) {
        if let Some(worker) = &mut self.worker {
            if !may_work || worker.stalled() > DEADLINE {
                worker.stop(Duration::ZERO);
            }
        } else if let Some(looked) = self.looking.take_if(|look| look.is_finished()) {
            // The line and the battery are asked only from now on, so the next tick decides.
            self.is_due = matches!(looked.now_or_never(), Some(Ok(true)));
        } else if self.is_due && may_work {
            let started =
                Worker::start(program, "copy", vault).inspect_err(|error| tracing::error!(%error, "cannot copy"));
            (self.worker, self.is_due, self.looking) = (started.ok(), false, None);
        } else if self.looking.is_none() && now_ms.abs_diff(self.pause.0) >= self.pause.1 {
            let vault = vault.clone();
            self.looking = Some(tokio::task::spawn_blocking(move || !copies::due(&vault, now_ms).is_empty()));
            self.pause = (now_ms, LOOK_MS);
        }
    }
}
