//! Units of time in milliseconds, the unit of all stored timestamps.

/// One minute.
pub const MINUTE_MS: u64 = 60_000;

/// One hour.
pub const HOUR_MS: u64 = 60 * MINUTE_MS;

/// One day of 24 hours, whatever the time zone does.
pub const DAY_MS: u64 = 24 * HOUR_MS;
