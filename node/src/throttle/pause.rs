//! Whether the machine's user has asked for quiet. Layout: FORMAT.md, "Pause".
//!
//! A paused node answers as ever. It only starts no transfer of its own: no repair, no move and no help.

use std::io::Read;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::core::Core;

/// The file in the data folder that says until when.
pub const PAUSE: &str = "pause";

/// The others count on this node's repairs, so it follows no pause for longer, in milliseconds.
pub const LONGEST_PAUSE_MS: u64 = 86_400_000;

const LOOK_INTERVAL: Duration = Duration::from_secs(2);

impl Core {
    pub(crate) fn is_paused(&self) -> bool {
        let mut text = String::new();
        let file = std::fs::File::open(self.identity.folder.join(PAUSE));
        let until_ms =
            file.and_then(|file| file.take(32).read_to_string(&mut text)).map(|_| text.trim().parse::<u64>());
        matches!(until_ms, Ok(Ok(ms)) if (1..=LONGEST_PAUSE_MS).contains(&ms.saturating_sub((self.clock)())))
    }

    /// Waits until no pause holds.
    pub(crate) async fn resumed(&self) {
        while self.is_paused() {
            self.repair.pauses.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }
}
