//! Measures the percentage of the time in which this node runs. The cluster's choice of a scheme depends on it.
//!
//! Once a day it takes a *sample*: it compares the progress of the wall clock with that of the *running time*, the
//! total time for which the node has run over all its starts. A wrong clock spoils one sample, which counts for at most
//! a week. FORMAT.md has the file's layout.

use std::io;
use std::path::{Path, PathBuf};

use potluck_proto::encoding::{Decoder, Encoder};
use potluck_proto::sync::Mutex;
use potluck_proto::time_units::DAY_MS;
use potluck_sys::durable;

/// The file's name in the data directory.
const FILE: &str = "attendance";

/// No percentage is published before the samples cover this much time.
const MIN_COVERED_MS: u64 = 7 * DAY_MS;

/// One sample counts for at most this much time.
const MAX_SAMPLE_MS: u64 = 7 * DAY_MS;

/// How the file stores that no percentage is published. Any value above 100 is read that way.
const NO_PERCENT: u8 = u8::MAX;

/// Older samples fade, so that all of them together count for this much time.
const WINDOW_MS: u64 = 60 * DAY_MS;

/// The published figure changes by at least this many percent, or schemes would change from day to day.
const MIN_CHANGE_PERCENT: u8 = 5;

/// The sums of all samples so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct UptimeSamples {
    /// The wall clock time and the running time at the last sample. `wall_ms` is 0 before the first.
    wall_ms: u64,
    running_ms: u64,
    /// The time that the samples cover, and the part of it in which the node ran.
    covered_ms: u64,
    up_ms: u64,
    /// The published uptime.
    percent: Option<u8>,
}

impl UptimeSamples {
    /// Returns the state after a sample at this wall clock time and running time.
    fn after_sample(self, wall_ms: u64, running_ms: u64) -> Self {
        // At the first sample, or if a clock has gone back, only set the starting point.
        if self.wall_ms == 0 || wall_ms < self.wall_ms || running_ms < self.running_ms {
            return Self { wall_ms, running_ms, ..self };
        }
        let sample_ms = (wall_ms - self.wall_ms).min(MAX_SAMPLE_MS);
        if sample_ms < DAY_MS {
            return self;
        }
        let sample_up_ms = sample_ms.min(running_ms - self.running_ms);

        // Shrink the older samples to make space for this one in the window, keeping their ratio of uptime.
        let retained_ms = self.covered_ms.min(WINDOW_MS - sample_ms);
        let retained_up_fraction = (self.up_ms as f64 / self.covered_ms.max(1) as f64).min(1.0);
        let retained_up_ms = (retained_up_fraction * retained_ms as f64) as u64;
        let covered_ms = retained_ms + sample_ms;
        let up_ms = retained_up_ms + sample_up_ms;

        // Adding half of the divisor rounds to the nearest percent.
        let measured_percent = ((100 * up_ms + covered_ms / 2) / covered_ms) as u8;
        let percent = match self.percent {
            Some(published) if published.abs_diff(measured_percent) < MIN_CHANGE_PERCENT => Some(published),
            _ if covered_ms >= MIN_COVERED_MS => Some(measured_percent),
            _ => None,
        };
        Self { wall_ms, running_ms, covered_ms, up_ms, percent }
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut decoder = Decoder::new(bytes);
        let mut time = || decoder.u64("time").ok();
        let wall_ms = time()?;
        let running_ms = time()?;
        let covered_ms = time()?;
        let up_ms = time()?;
        Some(Self {
            wall_ms,
            running_ms,
            covered_ms,
            up_ms,
            percent: decoder.u8("percent").ok().filter(|percent| *percent <= 100),
        })
    }
}

/// Keeps the samples, and saves them in a file.
pub(crate) struct UptimeMeter {
    file: PathBuf,
    samples: Mutex<UptimeSamples>,
}

impl UptimeMeter {
    /// Reads the saved samples. Measuring begins anew if the file is missing or damaged.
    pub(crate) fn open(folder: &Path) -> io::Result<Self> {
        let file = folder.join(FILE);
        let samples = durable::read(&file)?.and_then(|bytes| UptimeSamples::decode(&bytes)).unwrap_or_default();
        Ok(Self { file, samples: Mutex::new(samples) })
    }

    /// Returns the uptime to publish, or `None` during the first week.
    pub(crate) fn percent(&self) -> Option<u8> {
        self.samples.lock().percent
    }

    /// Takes a sample if the last is a day old. Blocks on the disk.
    pub(crate) fn sample(&self, wall_ms: u64, running_ms: u64) -> io::Result<()> {
        let previous = *self.samples.lock();
        let updated = previous.after_sample(wall_ms, running_ms);
        if updated != previous {
            let mut encoder = Encoder::new();
            encoder.u64(updated.wall_ms).u64(updated.running_ms).u64(updated.covered_ms).u64(updated.up_ms);
            durable::replace(&self.file, encoder.u8(updated.percent.unwrap_or(NO_PERCENT)).as_slice())?;
            *self.samples.lock() = updated;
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
