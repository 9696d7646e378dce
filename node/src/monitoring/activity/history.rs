//! The data of the activity history, which the node's web page shows: figures for the last hours, and the last events,
//! within fixed bounds.
//!
//! The caller supplies all times. Layout of the file: FORMAT.md, "Activity".

use std::io::{self, BufReader, Read};

use potluck_proto::time_units::HOUR_MS;
use serde::{Deserialize, Serialize};

/// The maximum number of hours kept: two days.
const HOURS: usize = 48;

/// The maximum number of events kept.
const EVENTS: usize = 100;

/// The longest file, in bytes: several times what the longest events fill.
const FILE_LIMIT: u64 = 1 << 20;

/// The hours and the events with their times, oldest first.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ActivityHistory {
    hours: Vec<HourlyFigures>,
    events: Vec<(u64, ActivityEvent)>,
}

/// The work of one hour, or of a part of it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HourlyFigures {
    pub(crate) start_ms: u64,
    pub(crate) in_bytes: u64,
    pub(crate) out_bytes: u64,
    pub(crate) scrubbed_bytes: u64,
    pub(crate) audits: u64,
    /// Bytes stored at its end.
    pub(crate) used_bytes: u64,
}

/// Something that happened.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ActivityEvent {
    pub(crate) level: Level,
    pub(crate) text: String,
    /// An everyday event. It is not logged, because the log has its own line for it.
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
    pub(crate) fn read(file: impl Read) -> io::Result<Self> {
        let saved: Self = serde_json::from_reader(BufReader::new(file.take(FILE_LIMIT)))?;
        let mut history = Self::default();
        saved.hours.into_iter().for_each(|hour| history.count(HourlyFigures::default(), hour));
        saved.events.into_iter().for_each(|(time_ms, event)| history.note(time_ms, event));
        Ok(history)
    }

    /// Adds the work between two readings of the counters to the hour of the second.
    pub(crate) fn count(&mut self, before: HourlyFigures, now: HourlyFigures) {
        let start_ms = now.start_ms - now.start_ms % HOUR_MS;
        let place = self.hours.binary_search_by_key(&start_ms, |hour| hour.start_ms).unwrap_or_else(|place| {
            self.hours.insert(place, HourlyFigures { start_ms, ..HourlyFigures::default() });
            place
        });
        let sum =
            |of: fn(HourlyFigures) -> u64| of(self.hours[place]).saturating_add(of(now).saturating_sub(of(before)));
        self.hours[place] = HourlyFigures {
            start_ms,
            in_bytes: sum(|hour| hour.in_bytes),
            out_bytes: sum(|hour| hour.out_bytes),
            scrubbed_bytes: sum(|hour| hour.scrubbed_bytes),
            audits: sum(|hour| hour.audits),
            used_bytes: now.used_bytes,
        };
        if self.hours.len() > HOURS {
            // Drop the oldest hour. But if the clock was set back, drop the last one, which lies in the future.
            self.hours.remove(if place == HOURS { 0 } else { HOURS });
        }
    }

    /// Adds an event. When the list is full, the oldest routine event is dropped if those fill more than half of it,
    /// and otherwise the oldest of all.
    pub(crate) fn note(&mut self, time_ms: u64, event: ActivityEvent) {
        self.events.push((time_ms, event));
        if self.events.len() > EVENTS {
            let routine: Vec<usize> = (0..=EVENTS).filter(|at| self.events[*at].1.routine).collect();
            self.events.remove(if routine.len() > EVENTS / 2 { routine[0] } else { 0 });
        }
    }

    /// The hours of the last two days in which the node ran, oldest first.
    pub(crate) fn hours(&self, now_ms: u64) -> Vec<HourlyFigures> {
        let is_recent =
            |hour: &HourlyFigures| now_ms.checked_sub(hour.start_ms).is_some_and(|age| age < HOURS as u64 * HOUR_MS);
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
        let reading =
            |start_ms, in_bytes| HourlyFigures { start_ms, in_bytes, used_bytes: 7, ..HourlyFigures::default() };
        for half in [9000].into_iter().chain(100..300) {
            history.count(reading(0, 10), reading(half * HOUR_MS / 2, 13));
        }
        let expected: Vec<HourlyFigures> = (102..150).map(|hour| reading(hour * HOUR_MS, 6)).collect();
        assert_eq!((&history.hours, &history.hours(150 * HOUR_MS - 1)), (&expected, &expected));
        // A machine without a battery starts in 1970.
        history.count(reading(0, 0), reading(5, 1));
        assert_eq!((history.hours(5), history.hours(149 * HOUR_MS).len()), (vec![reading(0, 1)], HOURS - 1));
    }

    #[test]
    fn routine_does_not_bury_what_matters() {
        let mut history = ActivityHistory::default();
        history.note(0, ActivityEvent::new(Level::Warn, "full"));
        (1..=500).for_each(|time| history.note(time, ActivityEvent::routine("away")));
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
