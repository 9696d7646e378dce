//! Computes the capacity and the fill level that a node publishes in its record.
//!
//! The ring weighs nodes by capacity, so every change moves shards, and both values change reluctantly.
//!
//! - `MeasuredCapacity` serves a node without a configured capacity. The capacity is then measured from the free space
//!   and saved (FORMAT.md). It changes at most once per day of running time, and only if it is clearly wrong.
//! - `CapacityLimiter` serves a node with a configured capacity, and cuts that if the disk has clearly been too small
//!   for hours.

use std::io;
use std::path::Path;
use std::time::Duration;

use potluck_proto::encoding::{Decoder, Encoder};
use potluck_proto::member::FILL_PARTS;
use potluck_sys::durable;

/// The minimum running time between two changes of a measured capacity.
pub(super) const MIN_CHANGE_INTERVAL: Duration = Duration::from_secs(86_400);

/// Two capacities differ *clearly* if they differ by more than this percentage.
const CHANGE_PERCENT: u64 = 10;

/// A disk must be too small for this long before the capacity is cut. A download or a backup may fill it for a while.
const SHORTAGE_TIME: Duration = Duration::from_secs(3 * 3600);

/// The file's name in the data folder.
const FILE: &str = "capacity";

/// The measured capacity that the node publishes, and when it was chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MeasuredCapacity {
    /// The capacity in bytes.
    pub(crate) bytes: u64,
    /// Milliseconds of the node's running time at which it was chosen.
    pub(crate) since_ms: u64,
}

impl MeasuredCapacity {
    /// Returns the capacity to publish after a new measurement. Keeps `old` while it is recent or close enough.
    #[must_use]
    pub(super) fn next(old: Option<Self>, measured: u64, running_ms: u64) -> Self {
        let new = Self { bytes: measured, since_ms: running_ms };
        let Some(old) = old else { return new };
        let is_recent = running_ms.saturating_sub(old.since_ms) < MIN_CHANGE_INTERVAL.as_millis() as u64;
        let is_close = measured.abs_diff(old.bytes) <= old.bytes / 100 * CHANGE_PERCENT;
        if is_recent || is_close { old } else { new }
    }

    /// Reads the saved capacity from `folder`. Returns `None` if the file is missing or damaged.
    pub(super) fn read(folder: &Path) -> io::Result<Option<Self>> {
        let Some(bytes) = durable::read(&folder.join(FILE))? else { return Ok(None) };
        let mut decoder = Decoder::new(&bytes);
        let decoded = decoder.u64("capacity").and_then(|bytes| {
            let since_ms = decoder.u64("since")?;
            decoder.finish()?;
            Ok(Self { bytes, since_ms })
        });
        if let Err(error) = &decoded {
            tracing::warn!(%error, "the saved capacity is damaged: measuring the disk again");
        }
        Ok(decoded.ok())
    }

    /// Saves the capacity; durable on return.
    pub(super) fn write(self, folder: &Path) -> io::Result<()> {
        let mut encoder = Encoder::new();
        encoder.u64(self.bytes).u64(self.since_ms);
        durable::replace(&folder.join(FILE), encoder.as_slice())
    }
}

/// Returns whether `bytes` is clearly less than `reference`.
pub(crate) fn falls_short(bytes: u64, reference: u64) -> bool {
    bytes < reference - reference / 100 * CHANGE_PERCENT
}

/// Limits a configured capacity to what the disk can hold.
#[derive(Debug, Default)]
pub(crate) struct CapacityLimiter {
    /// The running time since which the disk has been too small for the published capacity, in milliseconds.
    short_since_ms: Option<u64>,
}

impl CapacityLimiter {
    /// Returns the capacity to publish. `published` is that of the node's last record, and `disk_limit` is what the
    /// disk can hold.
    ///
    /// The capacity is cut after a lasting shortage, or at once for the first record. It rises at once when the disk
    /// has clearly more space again, or enough for all of `configured`.
    pub(crate) fn next(&mut self, published: Option<u64>, configured: u64, disk_limit: u64, running_ms: u64) -> u64 {
        let current = published.unwrap_or(configured).min(configured);
        let attainable = disk_limit.clamp(1, configured.max(1));
        if falls_short(attainable, current) {
            let short_since_ms = *self.short_since_ms.get_or_insert(running_ms);
            let has_lasted = running_ms.saturating_sub(short_since_ms) >= SHORTAGE_TIME.as_millis() as u64;
            if published.is_none() || has_lasted {
                return attainable;
            }
        } else {
            self.short_since_ms = None;
        }
        let should_rise = attainable == configured || falls_short(current, attainable);
        if should_rise { attainable } else { current }
    }
}

/// Returns the fill level to publish, in *parts*: sixteenths of the capacity.
///
/// The `published` level is kept for half a part beyond its boundaries, so that a node near a boundary does not flap.
/// For example, level 8 spans 50 to 56 %, and is kept from 47 to 59 %.
#[must_use]
pub(super) fn fill(published: Option<u8>, used: u64, capacity: u64) -> u8 {
    let half_parts = u128::from(used) * 2 * u128::from(FILL_PARTS) / u128::from(capacity.max(1));
    if let Some(level) = published {
        let level_start = 2 * u128::from(level);
        let level_end = level_start + 2;
        if (level_start.saturating_sub(1)..level_end + 1).contains(&half_parts) {
            return level;
        }
    }
    (half_parts / 2).min(u128::from(FILL_PARTS - 1)) as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    #[test]
    fn how_full_a_node_is_changes_only_clearly() {
        let reported = |before, percent: u64| fill(before, percent * 10, 1_000);
        assert_eq!([0, 6, 7, 50, 99, 100, 300].map(|percent| reported(None, percent)), [0, 0, 1, 8, 15, 15, 15]);
        // Part 8 spans 50 to 56.25 %, and holds for half a part beyond that.
        assert_eq!([46, 47, 50, 59, 60].map(|percent| reported(Some(8), percent)), [7, 8, 8, 8, 9]);
        assert_eq!([reported(Some(3), 0), reported(Some(0), 3), reported(Some(0), 100)], [0, 0, 15]);
        assert_eq!(fill(None, 5, 0), 15);
    }

    #[test]
    fn it_changes_at_most_daily_and_not_by_little() {
        let first = MeasuredCapacity::next(None, 1_000, 5 * HOUR);
        assert_eq!(first, MeasuredCapacity { bytes: 1_000, since_ms: 5 * HOUR });
        // Neither restarts nor small or early changes of the free space move it.
        for (measured, running_ms) in
            [(500, 5 * HOUR), (2_000, 6 * HOUR), (0, 28 * HOUR), (1_100, 99 * HOUR), (900, 99 * HOUR)]
        {
            assert_eq!(MeasuredCapacity::next(Some(first), measured, running_ms), first, "{measured}");
        }
        let second = MeasuredCapacity::next(Some(first), 1_101, 29 * HOUR);
        assert_eq!(second, MeasuredCapacity { bytes: 1_101, since_ms: 29 * HOUR });
        assert_eq!(MeasuredCapacity::next(Some(second), 500, 30 * HOUR), second);
    }

    #[test]
    fn an_offer_falls_only_after_a_lasting_shortage_and_returns_at_once() {
        let mut cap = CapacityLimiter::default();
        assert_eq!([950, 500].map(|holds| cap.next(None, 1_000, holds, 0)), [1_000, 500]);
        let mut announced = 1_000;
        let hours = [2_000, 100, 100, 2_000, 400, 400, 400, 400, 380, 420, 600, 1_000];
        let all = Vec::from_iter((0..).zip(hours).map(|(hour, holds)| {
            announced = cap.next(Some(announced), 1_000, holds, hour * HOUR);
            announced
        }));
        assert_eq!(all, [1_000, 1_000, 1_000, 1_000, 1_000, 1_000, 1_000, 400, 400, 400, 600, 1_000]);
        assert_eq!([500, 3_000].map(|offered| cap.next(Some(1_000), offered, 2_000, 0)), [500, 2_000]);
    }

    #[test]
    fn it_is_remembered() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(MeasuredCapacity::read(folder.path()).unwrap(), None);
        let announced = MeasuredCapacity { bytes: u64::MAX - 7, since_ms: 3 };
        announced.write(folder.path()).unwrap();
        assert_eq!(MeasuredCapacity::read(folder.path()).unwrap(), Some(announced));
        std::fs::write(folder.path().join(FILE), b"short").unwrap();
        assert_eq!(MeasuredCapacity::read(folder.path()).unwrap(), None);
    }
}
