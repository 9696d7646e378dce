//! Computes the capacity and the fill level that a node publishes in its record.
//!
//! The ring weighs nodes by capacity, so every change moves shards, and both values change reluctantly. Without a
//! configured capacity, it is measured and saved (FORMAT.md). It then changes at most once per day of running time, and
//! only if it is clearly wrong. A configured capacity is cut only if the disk has clearly been too small for hours.

use std::io;
use std::path::Path;
use std::time::Duration;

use potluck_proto::encoding::{Decoder, Encoder};
use potluck_proto::member::FILL_PARTS;
use potluck_sys::durable;

/// Least running time between two changes of the announced capacity.
pub(super) const MIN_CHANGE_INTERVAL: Duration = Duration::from_secs(86_400);

/// The announced capacity changes only if the measured one differs by more than this percentage.
const CHANGE_PERCENT: u64 = 10;

/// A disk must be too small for this long before the capacity is cut. A download or a backup may fill it for a while.
const SHORTAGE_TIME: Duration = Duration::from_secs(3 * 3600);

/// The file's name in the data folder.
const FILE: &str = "capacity";

/// The announced capacity, and when it was chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AnnouncedCapacity {
    /// Bytes offered.
    pub(crate) bytes: u64,
    /// Milliseconds of the node's running time at which it was chosen.
    pub(crate) since_ms: u64,
}

impl AnnouncedCapacity {
    /// Returns the capacity to announce if the disk offers `measured` bytes. Keeps `old` while it is recent or close
    /// enough.
    #[must_use]
    pub(super) fn next(old: Option<Self>, measured: u64, running_ms: u64) -> Self {
        let new = Self { bytes: measured, since_ms: running_ms };
        let Some(old) = old else { return new };
        let recent = running_ms.saturating_sub(old.since_ms) < MIN_CHANGE_INTERVAL.as_millis() as u64;
        let near = measured.abs_diff(old.bytes) <= old.bytes / 100 * CHANGE_PERCENT;
        if recent || near { old } else { new }
    }

    /// Reads the saved capacity from `folder`. Returns `None` if the file is missing or damaged.
    pub(super) fn read(folder: &Path) -> io::Result<Option<Self>> {
        let Some(bytes) = durable::read(&folder.join(FILE))? else { return Ok(None) };
        let mut decoder = Decoder::new(&bytes);
        let announced = decoder.u64("capacity").and_then(|bytes| {
            let since_ms = decoder.u64("since")?;
            decoder.finish()?;
            Ok(Self { bytes, since_ms })
        });
        if let Err(error) = &announced {
            tracing::warn!(%error, "the saved capacity is damaged: measuring the disk again");
        }
        Ok(announced.ok())
    }

    /// Saves the capacity; durable on return.
    pub(super) fn write(self, folder: &Path) -> io::Result<()> {
        let mut encoder = Encoder::new();
        encoder.u64(self.bytes).u64(self.since_ms);
        durable::replace(&folder.join(FILE), encoder.as_slice())
    }
}

/// Returns whether a disk that `holds` so many bytes is clearly too small for this `capacity`.
pub(crate) fn falls_short(holds: u64, capacity: u64) -> bool {
    holds < capacity - capacity / 100 * CHANGE_PERCENT
}

/// Caps a configured offer by what its disk holds.
#[derive(Debug, Default)]
pub(crate) struct OfferCap {
    /// The running time since which the disk has been too small for what is announced, in milliseconds.
    short_since_ms: Option<u64>,
}

impl OfferCap {
    /// Returns the capacity to announce. `before` is that of the node's last record, `offered` the configured one, and
    /// `holds` what the disk can hold.
    pub(crate) fn next(&mut self, before: Option<u64>, offered: u64, holds: u64, running_ms: u64) -> u64 {
        let announced = before.unwrap_or(offered).min(offered);
        let real = holds.clamp(1, offered.max(1));
        let is_short = falls_short(real, announced);
        self.short_since_ms = is_short.then(|| self.short_since_ms.unwrap_or(running_ms));
        let lasted_ms = self.short_since_ms.map_or(0, |since_ms| running_ms.saturating_sub(since_ms));
        let falls = is_short && (before.is_none() || lasted_ms >= SHORTAGE_TIME.as_millis() as u64);
        let rises = real == offered || falls_short(announced, real);
        if falls || rises { real } else { announced }
    }
}

/// The fill level to report, in sixteenths of the capacity. Keeps `before` while it is close enough, so that a node
/// near a boundary does not flap.
#[must_use]
pub(super) fn fill(before: Option<u8>, used: u64, capacity: u64) -> u8 {
    // Count in half parts: the hysteresis is half a part beyond either boundary.
    let steps = u128::from(used) * 2 * u128::from(FILL_PARTS) / u128::from(capacity.max(1));
    let is_right = |fill: &u8| (2 * u128::from(*fill)..2 * u128::from(*fill) + 4).contains(&(steps + 1));
    before.filter(is_right).unwrap_or((steps / 2).min(u128::from(FILL_PARTS - 1)) as u8)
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
        let first = AnnouncedCapacity::next(None, 1_000, 5 * HOUR);
        assert_eq!(first, AnnouncedCapacity { bytes: 1_000, since_ms: 5 * HOUR });
        // Neither restarts nor small or early changes of the free space move it.
        for (measured, running_ms) in
            [(500, 5 * HOUR), (2_000, 6 * HOUR), (0, 28 * HOUR), (1_100, 99 * HOUR), (900, 99 * HOUR)]
        {
            assert_eq!(AnnouncedCapacity::next(Some(first), measured, running_ms), first, "{measured}");
        }
        let second = AnnouncedCapacity::next(Some(first), 1_101, 29 * HOUR);
        assert_eq!(second, AnnouncedCapacity { bytes: 1_101, since_ms: 29 * HOUR });
        assert_eq!(AnnouncedCapacity::next(Some(second), 500, 30 * HOUR), second);
    }

    #[test]
    fn an_offer_falls_only_after_a_lasting_shortage_and_returns_at_once() {
        let mut cap = OfferCap::default();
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
        assert_eq!(AnnouncedCapacity::read(folder.path()).unwrap(), None);
        let announced = AnnouncedCapacity { bytes: u64::MAX - 7, since_ms: 3 };
        announced.write(folder.path()).unwrap();
        assert_eq!(AnnouncedCapacity::read(folder.path()).unwrap(), Some(announced));
        std::fs::write(folder.path().join(FILE), b"short").unwrap();
        assert_eq!(AnnouncedCapacity::read(folder.path()).unwrap(), None);
    }
}
