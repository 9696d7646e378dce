//! Measures the percentage of the time in which this node runs. The cluster's choice of a scheme depends on it.
//!
//! Once a day it compares the running time with the wall clock. A wrong clock spoils one sample, which counts for at
//! most a week. Layout of the file: FORMAT.md.

use std::io;
use std::path::{Path, PathBuf};

use potluck_proto::encoding::{Decoder, Encoder};
use potluck_proto::sync::Mutex;
use potluck_proto::time_units::DAY_MS;
use potluck_sys::durable;

const FILE: &str = "attendance";

/// No figure is published before this much time was measured, and one sample counts for no more.
const WEEK_MS: u64 = 7 * DAY_MS;

/// Older samples fade, so that all of them together count for this much time.
const MEMORY_MS: u64 = 60 * DAY_MS;

/// The published figure changes by at least this many percent, or schemes would change from day to day.
const MIN_CHANGE_PERCENT: u8 = 5;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct UptimeSamples {
    /// The wall clock time and the running time at the last sample. `at_ms` is 0 before the first.
    at_ms: u64,
    running_ms: u64,
    /// The time that the samples cover, and the part of it in which the node ran.
    seen_ms: u64,
    up_ms: u64,
    /// The published uptime.
    percent: Option<u8>,
}

impl UptimeSamples {
    /// Returns the state after a sample at this wall clock time and running time.
    fn next(self, at_ms: u64, running_ms: u64) -> Self {
        // At the first sample, or if a clock has gone back, only set the starting point.
        if self.at_ms == 0 || at_ms < self.at_ms || running_ms < self.running_ms {
            return Self { at_ms, running_ms, ..self };
        }
        let seen = (at_ms - self.at_ms).min(WEEK_MS);
        if seen < DAY_MS {
            return self;
        }
        let kept = self.seen_ms.min(MEMORY_MS - seen);
        let kept_up = (self.up_ms as f64 / self.seen_ms.max(1) as f64).min(1.0) * kept as f64;
        let seen_ms = kept + seen;
        let up_ms = kept_up as u64 + seen.min(running_ms - self.running_ms);
        let now = ((100 * up_ms + seen_ms / 2) / seen_ms) as u8;
        let percent = self
            .percent
            .filter(|published| published.abs_diff(now) < MIN_CHANGE_PERCENT)
            .or((seen_ms >= WEEK_MS).then_some(now));
        Self { at_ms, running_ms, seen_ms, up_ms, percent }
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut decoder = Decoder::new(bytes);
        let mut time = || decoder.u64("time").ok();
        let at_ms = time()?;
        let running_ms = time()?;
        let seen_ms = time()?;
        let up_ms = time()?;
        Some(Self { at_ms, running_ms, seen_ms, up_ms, percent: decoder.u8("percent").ok().filter(|it| *it <= 100) })
    }
}

pub(crate) struct UptimeMeter {
    file: PathBuf,
    measured: Mutex<UptimeSamples>,
}

impl UptimeMeter {
    /// Measuring begins anew if the file is missing or damaged.
    pub(crate) fn open(folder: &Path) -> io::Result<Self> {
        let file = folder.join(FILE);
        let measured = durable::read(&file)?.and_then(|bytes| UptimeSamples::decode(&bytes)).unwrap_or_default();
        Ok(Self { file, measured: Mutex::new(measured) })
    }

    /// The uptime to publish.
    pub(crate) fn percent(&self) -> Option<u8> {
        self.measured.lock().percent
    }

    /// Takes a sample if the last is a day old. Blocks on the disk.
    pub(crate) fn sample(&self, at_ms: u64, running_ms: u64) -> io::Result<()> {
        let before = *self.measured.lock();
        let next = before.next(at_ms, running_ms);
        if next != before {
            let mut encoder = Encoder::new();
            encoder.u64(next.at_ms).u64(next.running_ms).u64(next.seen_ms).u64(next.up_ms);
            durable::replace(&self.file, encoder.u8(next.percent.unwrap_or(u8::MAX)).as_slice())?;
            *self.measured.lock() = next;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_desktop_that_runs_six_hours_a_day_says_so_after_a_week() {
        let folder = tempfile::tempdir().unwrap();
        let open = || UptimeMeter::open(folder.path()).unwrap();
        for day in 1..=70 {
            open().sample(day * DAY_MS, day * DAY_MS / 4).unwrap();
            assert_eq!(open().percent(), (day > 7).then_some(25), "day {day}");
        }
        for wrong_day in [9000, 1] {
            open().sample(wrong_day * DAY_MS, 70 * DAY_MS / 4).unwrap();
            assert_eq!(open().percent(), Some(25));
        }
    }
}
