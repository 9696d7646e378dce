//! A daily sample of the space that each vault takes on this node (`taken`), and of the space that each member
//! contributes to the cluster (`earned`).
//!
//! A member may store as much as it contributes. The history keeps that allowance from falling suddenly when a node
//! fails, by a *floor* that sinks slowly. It also measures how fast each vault grows.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::time_units::DAY_MS;
use potluck_sys::durable;

const FILE: &str = "shares";
const VERSION: u16 = 1;

/// The maximum number of entries in each list of the file.
const ENTRIES_LIMIT: usize = 1 << 20;

/// A member's contribution falls by at most one part in this many per sample, which is by half in a month.
const MAX_FALL_DIVISOR: u64 = 40;

/// Growth is the mean of about so many days.
const GROWTH_DAYS: u64 = 14;

/// One day's figures, in bytes: the usage by the prefix of each vault's id, and the contribution by each member's hash.
pub(crate) struct UsageSample {
    pub(crate) taken: BTreeMap<u64, u64>,
    pub(crate) earned: BTreeMap<u64, u64>,
}

/// A vault's size at the last sample, and its mean growth per day.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Growth {
    bytes: u64,
    daily: i64,
    /// The number of days that `daily` is the mean of.
    days: u64,
}

impl Growth {
    /// Returns the figures after a sample of `bytes`. The daily growth is a moving average, in which the sample is
    /// weighted by the days that it covers: after two weeks, one day's growth has a weight of 1/14.
    fn after_sample(&self, bytes: u64, elapsed_days: f64) -> Self {
        let days = self.days.saturating_add(elapsed_days as u64).min(GROWTH_DAYS);
        let recent_daily = (bytes as f64 - self.bytes as f64) / elapsed_days;
        let weight = (elapsed_days / days as f64).min(1.0);
        let daily = (self.daily as f64 * (1.0 - weight) + recent_daily * weight).round() as i64;
        Self { bytes, daily, days }
    }
}

/// The smoothed figures as of the last sample.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct UsageHistory {
    at_ms: u64,
    taken: BTreeMap<u64, Growth>,
    /// The least that each member counts as contributing.
    floors: BTreeMap<u64, u64>,
}

impl UsageHistory {
    /// Returns whether a day has passed since the last sample.
    pub(crate) fn is_due(&self, now_ms: u64) -> bool {
        now_ms.abs_diff(self.at_ms) >= DAY_MS
    }

    /// Raises each member's contribution in `earned` to its floor.
    pub(crate) fn raise_to_floors(&self, earned: &mut BTreeMap<u64, u64>) {
        for (member, floor) in &self.floors {
            let bytes = earned.entry(*member).or_default();
            *bytes = (*floor).max(*bytes);
        }
    }

    /// Returns a vault's mean growth in bytes per day.
    pub(crate) fn daily_growth(&self, vault: u64) -> i64 {
        self.taken.get(&vault).map_or(0, |growth| growth.daily)
    }

    /// Returns the history after one more sample. A vault's size at its first sample is its first backup, and not
    /// growth.
    pub(crate) fn after_sample(&self, UsageSample { taken, mut earned }: UsageSample, at_ms: u64) -> Self {
        let elapsed_days = (at_ms.abs_diff(self.at_ms) as f64 / DAY_MS as f64).max(1.0);
        let growth_of = |vault: u64, bytes: u64| match self.taken.get(&vault) {
            Some(previous) => previous.after_sample(bytes, elapsed_days),
            None => Growth { bytes, daily: 0, days: 0 },
        };
        let taken = taken.into_iter().map(|(vault, bytes)| (vault, growth_of(vault, bytes))).collect();

        // Each new floor is the member's present contribution, less the most that it may fall until the next sample.
        self.raise_to_floors(&mut earned);
        let floors = earned.into_iter().map(|(member, bytes)| (member, bytes - bytes.div_ceil(MAX_FALL_DIVISOR)));
        Self { at_ms, taken, floors: floors.filter(|(_, floor)| *floor > 0).collect() }
    }

    /// Reads the history. It begins anew if its file is missing or damaged.
    pub(crate) fn read(folder: &Path) -> io::Result<Self> {
        let Some(bytes) = durable::read(&folder.join(FILE))? else { return Ok(Self::default()) };
        let read = Self::decode(&bytes);
        Ok(read.inspect_err(|error| tracing::warn!(%error, "the history of the shares is damaged")).unwrap_or_default())
    }

    pub(crate) fn write(&self, folder: &Path) -> io::Result<()> {
        let mut encoder = Encoder::new();
        encoder.u16(VERSION).u64(self.at_ms).varint(self.taken.len() as u64);
        for (vault, growth) in &self.taken {
            encoder.u64(*vault).u64(growth.bytes).u64(growth.daily.cast_unsigned()).u64(growth.days);
        }
        encoder.varint(self.floors.len() as u64);
        for (member, floor) in &self.floors {
            encoder.u64(*member).u64(*floor);
        }
        durable::replace(&folder.join(FILE), encoder.as_slice())
    }

    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        decoder.version("shares", VERSION)?;
        let mut history = Self { at_ms: decoder.u64("time")?, ..Self::default() };
        for _ in 0..decoder.count("vaults", ENTRIES_LIMIT)? {
            let vault = decoder.u64("vault")?;
            let bytes = decoder.u64("bytes")?;
            let daily = decoder.u64("growth")?.cast_signed();
            let days = decoder.u64("days")?;
            history.taken.insert(vault, Growth { bytes, daily, days });
        }
        for _ in 0..decoder.count("members", ENTRIES_LIMIT)? {
            history.floors.insert(decoder.u64("member")?, decoder.u64("floor")?);
        }
        decoder.finish().map(|()| history)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_halves_in_a_month_and_a_first_backup_is_no_growth() {
        let folder = tempfile::tempdir().unwrap();
        for day in 1..=28 {
            let taken = [(7, 1_000_000 + 500 * day)].into();
            let earned = (day == 1).then_some((9, 1_000_000));
            let sample = UsageSample { taken, earned: earned.into_iter().collect() };
            UsageHistory::read(folder.path()).unwrap().after_sample(sample, day * DAY_MS).write(folder.path()).unwrap();
        }
        let history = UsageHistory::read(folder.path()).unwrap();
        let mut earned = BTreeMap::new();
        history.raise_to_floors(&mut earned);
        assert_eq!((earned[&9] / 10_000, history.daily_growth(7)), (49, 500));
    }
}
