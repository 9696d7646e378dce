//! The task that verifies the store's checkpoint after a start, and then keeps it up to date.
//!
//! The store's log consists of files called *segments*. The *checkpoint* lists the records of the older ones, so that a
//! start need not open each of them.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::Storage;
use crate::context::{Subsystem, sleep_unless_stopped};
use crate::store::segments::checkpointing::Checkpointer;

/// The number of segments that are verified in one step. Each takes a seek, and another for its inode.
const SEGMENTS_PER_STEP: usize = 16;

/// The pause after each file that was read. It leaves a spinning disk idle for at least a third of the time.
const PAUSE_PER_FILE: Duration = Duration::from_millis(10);

/// The time between two checks for work. A check does not touch the disk.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The pause after a failure, as on a full disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(5 * 3600);

/// Runs until `stop` is set.
pub(crate) async fn run(storage: Arc<Storage>, mut stop: watch::Receiver<bool>) {
    let mut pause = Duration::ZERO;
    while sleep_unless_stopped(&mut stop, pause).await {
        pause = CHECK_INTERVAL;
        if !Checkpointer::new(&storage.store).is_needed() {
            continue;
        }
        // Verify first, and write only once nothing is left to verify. Both return the number of files that they have
        // accessed.
        let step =
            |storage: &Storage| match Checkpointer::new(&storage.store).verify_some_segments(SEGMENTS_PER_STEP)? {
                0 => Checkpointer::new(&storage.store).write_step(),
                verified_count => Ok(verified_count),
            };
        match storage.blocking(step).await.flatten() {
            Ok(0) => {}
            Ok(files) => {
                pause = (PAUSE_PER_FILE * files as u32).max(storage.throttle.idle_time_after_seeks(2 * files as u64))
            }
            Err(error) => {
                tracing::warn!(%error, "the store's checkpoint cannot be kept up to date: the next start may take longer");
                pause = RETRY_INTERVAL;
            }
        }
    }
}
