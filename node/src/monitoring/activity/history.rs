//! The data of the activity history, which the node's web page shows: figures for the last hours, and the last events,
//! within fixed bounds.
//!
//! The caller supplies all times. Layout of the file: FORMAT.md, "Activity".

use std::io::{self, BufReader, Read};

use potluck_proto::time_units::HOUR_MS;
use serde::{Deserialize, Serialize};

/// The maximum number of hours kept: two days.
const MAX_HOURS: usize = 48;

/// The maximum number of events kept.
const MAX_EVENTS: usize = 100;

/// The longest file, in bytes: several times what the longest events fill.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The figures of each hour, and the events. Both lists are ordered oldest first.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ActivityHistory {
    hours: Vec<HourlyFigures>,
    /// Each event comes after its time, in milliseconds since 1970.
    events: Vec<(u64, ActivityEvent)>,
}

/// The node's work in one hour, or in a part of it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HourlyFigures {
    /// The start of the hour, in milliseconds since 1970.
    start_ms: u64,
    /// The bytes that the node received and sent.
    in_bytes: u64,
    out_bytes: u64,
    /// The bytes of its own shards that it reread and verified.
    scrubbed_bytes: u64,
    /// The number of its audits of other nodes.
    audits: u64,
    /// The bytes that it stored at the end of that time.
    used_bytes: u64,
}

/// The node's counters at one moment. They are those of `HourlyFigures`, but as totals since the node started.
#[derive(Clone, Copy, Default)]
pub(super) struct CounterReading {
    /// The time of the reading, in milliseconds since 1970.
    pub(super) time_ms: u64,
    pub(super) in_bytes: u64,
    pub(super) out_bytes: u64,
    pub(super) scrubbed_bytes: u64,
    pub(super) audits: u64,
    /// The bytes that are stored at this moment.
    pub(super) used_bytes: u64,
}

impl CounterReading {
    /// Returns the work since an `earlier` reading. All of it counts for the hour of this reading.
    pub(super) fn work_since(self, earlier: Self) -> HourlyFigures {
        HourlyFigures {
            start_ms: start_of_hour(self.time_ms),
            in_bytes: self.in_bytes.saturating_sub(earlier.in_bytes),
            out_bytes: self.out_bytes.saturating_sub(earlier.out_bytes),
            scrubbed_bytes: self.scrubbed_bytes.saturating_sub(earlier.scrubbed_bytes),
            audits: self.audits.saturating_sub(earlier.audits),
            used_bytes: self.used_bytes,
        }
    }
}

fn start_of_hour(time_ms: u64) -> u64 {
    time_ms - time_ms % HOUR_MS
}

/// Something that happened.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ActivityEvent {
    pub(crate) level: Level,
    pub(crate) text: String,
    /// Whether this is an everyday event, such as a peer going away. Such events are dropped first when the history is
    /// full, and are not copied to the log.
    pub(crate) routine: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    Info,
    Warn,
    Error,
}

impl ActivityEvent {
    pub(crate) fn new(level: Level, text: impl Into<String>) -> Self {
        Self { level, text: text.into(), routine: false }
    }

    pub(crate) fn routine(text: impl Into<String>) -> Self {
        Self { routine: true, ..Self::new(Level::Info, text) }
    }
}

impl ActivityHistory {
    /// Parses a saved history.
    pub(crate) fn read(file: impl Read) -> io::Result<Self> {
        let saved: Self = serde_json::from_reader(BufReader::new(file.take(MAX_FILE_BYTES)))?;
        // Add the entries one by one, so that the bounds and the order of the hours hold whatever the file contains.
        let mut history = Self::default();
        for hour in saved.hours {
            history.add_work(hour);
        }
        for (time_ms, event) in saved.events {
            history.add_event(time_ms, event);
        }
        Ok(history)
    }

    /// Adds `work` to the figures of its hour, which is inserted if it is new.
    pub(crate) fn add_work(&mut self, work: HourlyFigures) {
        let start_ms = start_of_hour(work.start_ms);
        let index = match self.hours.binary_search_by_key(&start_ms, |hour| hour.start_ms) {
            Ok(index) => index,
            Err(index) => {
                self.hours.insert(index, HourlyFigures { start_ms, ..HourlyFigures::default() });
                index
            }
        };
        let hour = &mut self.hours[index];
        hour.in_bytes = hour.in_bytes.saturating_add(work.in_bytes);
        hour.out_bytes = hour.out_bytes.saturating_add(work.out_bytes);
        hour.scrubbed_bytes = hour.scrubbed_bytes.saturating_add(work.scrubbed_bytes);
        hour.audits = hour.audits.saturating_add(work.audits);
        hour.used_bytes = work.used_bytes;

        if self.hours.len() > MAX_HOURS {
            let is_latest_hour = index == self.hours.len() - 1;
            if is_latest_hour {
                self.hours.remove(0);
            } else {
                // The clock was set back, so the last hour lies in the future. Drop that one instead of the oldest.
                self.hours.pop();
            }
        }
    }

    /// Adds an event. If the list is full, the oldest event is dropped. But while routine events fill more than half of
    /// the list, the oldest of those is dropped, so that they cannot push out the important ones.
    pub(crate) fn add_event(&mut self, time_ms: u64, event: ActivityEvent) {
        self.events.push((time_ms, event));
        if self.events.len() <= MAX_EVENTS {
            return;
        }
        let routine_count = self.events.iter().filter(|(_, event)| event.routine).count();
        let oldest_routine = self.events.iter().position(|(_, event)| event.routine);
        let dropped_index = match oldest_routine {
            Some(index) if routine_count > MAX_EVENTS / 2 => index,
            _ => 0,
        };
        self.events.remove(dropped_index);
    }

    /// The hours of the last two days in which the node ran, oldest first.
    pub(crate) fn hours(&self, now_ms: u64) -> Vec<HourlyFigures> {
        let is_recent = |hour: &HourlyFigures| {
            now_ms.checked_sub(hour.start_ms).is_some_and(|age| age < MAX_HOURS as u64 * HOUR_MS)
        };
        self.hours.iter().copied().filter(is_recent).collect()
    }

    /// The events with their times, newest first.
    pub(crate) fn events(&self) -> impl Iterator<Item = &(u64, ActivityEvent)> {
        self.events.iter().rev()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_days_are_kept_whatever_the_clock_does() {
        let mut history = ActivityHistory::default();
        let figures =
            |start_ms, in_bytes| HourlyFigures { start_ms, in_bytes, used_bytes: 7, ..HourlyFigures::default() };
        let counters =
            |time_ms, in_bytes| CounterReading { time_ms, in_bytes, used_bytes: 7, ..CounterReading::default() };
        for half in [9000].into_iter().chain(100..300) {
            history.add_work(counters(half * HOUR_MS / 2, 13).work_since(counters(0, 10)));
        }
        let expected: Vec<HourlyFigures> = (102..150).map(|hour| figures(hour * HOUR_MS, 6)).collect();
        assert_eq!((&history.hours, &history.hours(150 * HOUR_MS - 1)), (&expected, &expected));
        // A machine without a battery starts in 1970.
        history.add_work(counters(5, 1).work_since(counters(0, 0)));
        assert_eq!((history.hours(5), history.hours(149 * HOUR_MS).len()), (vec![figures(0, 1)], MAX_HOURS - 1));
    }

    #[test]
    fn routine_does_not_bury_what_matters() {
        let mut history = ActivityHistory::default();
        history.add_event(0, ActivityEvent::new(Level::Warn, "full"));
        (1..=500).for_each(|time| history.add_event(time, ActivityEvent::routine("away")));
        assert!(history.events().map(|(time, _)| *time).eq((402..=500).rev().chain([0])));
    }

    #[test]
    fn the_file_is_as_documented() {
        let file =
            include_str!("../../../FORMAT.md").split("```").find_map(|block| block.strip_prefix("json")).unwrap();
        let written = serde_json::to_value(ActivityHistory::read(file.as_bytes()).unwrap()).unwrap();
        assert_eq!(written, file.parse::<serde_json::Value>().unwrap());
        assert!(ActivityHistory::read(&file.as_bytes()[..50]).is_err());
    }
}
