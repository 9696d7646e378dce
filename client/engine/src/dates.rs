//! Formats dates in local time, and parses them as people write them.
//!
//! A formatted date parses to the same minute on any machine. A date must start with its year, because `01/02/2026`
//! means different days in America and Europe.

use std::str::FromStr;

use jiff::civil::{DateTime, Time};
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, ZonedDateTime};
use potluck_proto::human::CalendarSpan;
use potluck_proto::text::{excerpt, is_blank, strip_blanks_and_quotes, trimmed};

/// Converts milliseconds since 1970 to UTC, saturating at the end of the year 9999.
pub(crate) fn utc(ms: u64) -> DateTime {
    TimeZone::UTC.to_datetime(timestamp(ms))
}

fn timestamp(ms: u64) -> Timestamp {
    Timestamp::from_millisecond(i64::try_from(ms).unwrap_or(i64::MAX)).unwrap_or(Timestamp::MAX)
}

/// Formats milliseconds since 1970 in local time: `2026-12-20 06:43 +01:00`, or `2026-12-20 05:43 UTC`.
#[must_use]
pub fn format_local(ms: i64) -> String {
    format_in(ms, &TimeZone::system())
}

/// Formats milliseconds since 1970 in local time, as a folder's name: `2026-12-20_06-43-05`.
pub(crate) fn format_as_folder_name(ms: u64) -> String {
    ZonedDateTime::new(timestamp(ms), TimeZone::system()).strftime("%Y-%m-%d_%H-%M-%S").to_string()
}

/// Formats milliseconds since 1970 so that [`parse`] gives the same number, and a shell needs no quotes.
#[must_use]
pub fn format_exact(ms: u64) -> String {
    let time = timestamp(ms);
    format!("{:.3}", time.display_with_offset(TimeZone::system().to_offset(time)))
}

fn format_in(ms: i64, zone: &TimeZone) -> String {
    let time = Timestamp::from_millisecond(ms).unwrap_or(if ms < 0 { Timestamp::MIN } else { Timestamp::MAX });
    let pattern = if zone.to_offset(time).seconds() == 0 { "%Y-%m-%d %H:%M UTC" } else { "%Y-%m-%d %H:%M %:z" };
    ZonedDateTime::new(time, zone.clone()).strftime(pattern).to_string()
}

/// Parses `2026-12-19`, `2026-12-19 9:30`, `2026-12-19 10:30 UTC`, `2026-12-19T10:30:05+01:00` or
/// `2026-12-19T10:30[Europe/Berlin]` to milliseconds since 1970. The defaults are local time and the day's start.
pub fn parse(text: &str) -> Result<u64, String> {
    parse_in(text, &TimeZone::system(), Time::MIN)
}

/// Like [`parse`], but a day alone means its end: "until the 24th" includes the 24th.
pub fn parse_end(text: &str) -> Result<u64, String> {
    parse_in(text, &TimeZone::system(), Time::MAX)
}

fn parse_in(text: &str, local_zone: &TimeZone, default_time: Time) -> Result<u64, String> {
    let error = |reason| format!("\"{}\" {reason}", excerpt(text));
    let unquoted = strip_blanks_and_quotes(text);
    let time = parse_timestamp(unquoted, local_zone, default_time).map_err(error)?;
    u64::try_from(time.as_millisecond()).map_err(|_| error("is before 1970"))
}

/// Parses a date and time. `local_zone` and `default_time` apply if the text has no zone or no time of day.
fn parse_timestamp(text: &str, local_zone: &TimeZone, default_time: Time) -> Result<Timestamp, &'static str> {
    const INVALID_FORMAT: &str = "is not a date: write year, month and day, for example 2026-12-24 10:30";
    const UNKNOWN_ZONE: &str = "has a time zone that is not known here: write for example 2026-12-24 10:30 +01:00";
    let normalized = match Pieces::parse(text) {
        Ok(_) => Rfc9557Text::without_abbreviation(text.into()),
        Err(_) => date_to_rfc9557(text, default_time).ok_or(INVALID_FORMAT)?,
    };
    let parsed = Pieces::parse(&normalized.text).map_err(|_| INVALID_FORMAT)?;
    let zone = match parsed.to_numeric_offset() {
        Some(offset) => TimeZone::fixed(offset),
        None => parsed.to_time_zone().map_err(|_| UNKNOWN_ZONE)?.unwrap_or_else(|| local_zone.clone()),
    };
    let wall_time = DateTime::from_parts(parsed.date(), parsed.time().unwrap_or(default_time));
    if normalized.zone_abbreviation.is_empty() {
        zone.to_timestamp(wall_time).map_err(|_| INVALID_FORMAT)
    } else {
        timestamp_with_abbreviation(wall_time, &zone, normalized.zone_abbreviation).ok_or(UNKNOWN_ZONE)
    }
}

/// Converts a wall-clock time in `zone` to a timestamp, if the zone has this abbreviation at that time. Other zones'
/// abbreviations are not accepted, because they are ambiguous: three zones are called CST.
fn timestamp_with_abbreviation(wall_time: DateTime, zone: &TimeZone, abbreviation: &str) -> Option<Timestamp> {
    // When summer time ends, an hour occurs twice, and the abbreviation says which one is meant.
    let candidates = [zone.to_ambiguous_timestamp(wall_time).earlier(), zone.to_ambiguous_timestamp(wall_time).later()];
    let has_abbreviation =
        |time: &Timestamp| zone.to_offset_info(*time).abbreviation().eq_ignore_ascii_case(abbreviation);
    candidates.into_iter().flatten().find(has_abbreviation)
}

/// A date, or its time zone alone, in the standard syntax of RFC 9557, which the `jiff` library parses.
struct Rfc9557Text<'a> {
    text: String,
    /// An abbreviation such as `CET`, which that syntax cannot express. Empty if there is none.
    zone_abbreviation: &'a str,
}

impl Rfc9557Text<'_> {
    fn without_abbreviation(text: String) -> Self {
        Self { text, zone_abbreviation: "" }
    }
}

/// Rewrites a date in the standard syntax: `2026/12/2, 2:00 pm GMT+5:30` becomes `2026-12-02T14:00+05:30`.
fn date_to_rfc9557(text: &str, default_time: Time) -> Option<Rfc9557Text<'_>> {
    let (day, after_day) = split_calendar_day(text)?;
    let time_and_zone = trimmed(after_day.strip_prefix(['T', 't', '_', ',']).unwrap_or(after_day));
    let (written_time, after_time) = split_time(time_and_zone, &[':', '.', ',']);
    let (time, written_zone) = if written_time.is_empty() {
        (default_time.to_string(), after_time)
    } else {
        to_24_hours(written_time, trimmed(after_time))?
    };
    let zone = zone_to_rfc9557(written_zone)?;
    Some(Rfc9557Text { text: format!("{day}T{time}{}", zone.text), zone_abbreviation: zone.zone_abbreviation })
}

/// Reads a leading day such as `2026/12/2`. Returns it as `2026-12-02`, and the text after it.
fn split_calendar_day(text: &str) -> Option<(String, &str)> {
    const SEPARATORS: [char; 6] = ['-', '/', '.', '‐', '‑', '–'];
    let (year, after_year) = split_digits(text);
    let (month, after_month) = split_digits(after_year.strip_prefix(SEPARATORS)?);
    let (day, after_day) = split_digits(after_month.strip_prefix(SEPARATORS)?);
    (year.len() == 4).then(|| (format!("{year}-{month:0>2}-{day:0>2}"), after_day))
}

/// Rewrites a time zone: `UTC` becomes `Z`, `GMT+5:30` becomes `+05:30`, and `Europe/Berlin` is put in brackets. Any
/// other text counts as an abbreviation.
fn zone_to_rfc9557(written: &str) -> Option<Rfc9557Text<'_>> {
    let after_utc_prefix =
        ["UTC", "utc", "GMT", "gmt", "Z", "z"].iter().find_map(|prefix| written.strip_prefix(prefix));
    let zone = trimmed(after_utc_prefix.unwrap_or(written));
    if zone.starts_with(['+', '-']) {
        offset_to_rfc9557(zone).map(Rfc9557Text::without_abbreviation)
    } else if after_utc_prefix.is_some() {
        zone.is_empty().then(|| Rfc9557Text::without_abbreviation("Z".into()))
    } else if zone.contains(['/', '[']) {
        Some(Rfc9557Text::without_abbreviation(format!("[{}]", zone.trim_matches(['[', ']']))))
    } else {
        Some(Rfc9557Text { text: String::new(), zone_abbreviation: zone })
    }
}

/// Rewrites an offset, which must start with its sign: `+5:30` becomes `+05:30`.
fn offset_to_rfc9557(offset: &str) -> Option<String> {
    let (sign, unsigned) = offset.split_at(1);
    let (hours, after_hours) = split_digits(unsigned);
    if hours.is_empty() {
        return None;
    }
    // Some programs print the zone's name after its offset.
    let minutes = after_hours.trim_end_matches(|letter: char| letter.is_ascii_uppercase() || is_blank(letter));
    Some(format!("{sign}{hours:0>2}{minutes}"))
}

/// Parses `03:00`, `3.30`, `3:30 pm` or `3am` to hour and minute. A number alone is ambiguous and is rejected.
pub fn parse_time_of_day(text: &str) -> Result<(u8, u8), String> {
    let unquoted = strip_blanks_and_quotes(text);
    parse_hour_and_minute(unquoted).ok_or_else(|| "a time of day is written like 03:00".into())
}

fn parse_hour_and_minute(text: &str) -> Option<(u8, u8)> {
    let (written_time, am_or_pm) = split_time(text, &[':', '.']);
    let (time, unparsed) = to_24_hours(written_time, trimmed(am_or_pm))?;
    if !unparsed.is_empty() {
        return None;
    }
    let fields: Vec<&str> = time.split([':', '.']).collect();
    let (hour, minute) = match fields[..] {
        [hour] if !am_or_pm.is_empty() => (hour, "0"),
        // After a dot the minute needs two digits, because `3.5` could mean half past three.
        [hour, minute] | [hour, minute, "00"] if minute.len() == 2 || time.contains(':') => (hour, minute),
        _ => return None,
    };
    let hour: u8 = hour.parse().ok()?;
    let minute: u8 = minute.parse().ok()?;
    (hour < 24 && minute < 60).then_some((hour, minute))
}

/// Converts a time to 24-hour form, using the `am` or `pm` with which `after_time` may start. Also returns the
/// remaining text: `2:00` and `pm UTC` give `14:00` and `UTC`.
fn to_24_hours<'a>(time: &str, after_time: &'a str) -> Option<(String, &'a str)> {
    let (written_hour, after_hour) = split_digits(time);
    let (next_word, after_word) = after_time.split_once(is_blank).unwrap_or((after_time, ""));
    let am_or_pm = next_word.to_lowercase().replace('.', "");
    let (hour, remainder) = match (written_hour.parse::<u8>().ok()?, am_or_pm.as_str()) {
        (hour @ 1..=12, "am") => (hour % 12, after_word),
        (hour @ 1..=12, "pm") => (hour % 12 + 12, after_word),
        (hour, _) => (hour, after_time),
    };
    Some((format!("{hour:02}{after_hour}"), trimmed(remainder)))
}

/// Splits a text after its leading digits.
fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len()))
}

/// Splits a text after a leading time, which consists of digits and these `separators`.
fn split_time<'a>(text: &'a str, separators: &[char]) -> (&'a str, &'a str) {
    let end = text.find(|letter: char| !letter.is_ascii_digit() && !separators.contains(&letter));
    text.split_at(end.unwrap_or(text.len()))
}

/// A calendar duration in restic's syntax, where `m` means months.
#[derive(Debug, Clone, Copy)]
pub struct CalendarDuration(Span);

impl FromStr for CalendarDuration {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parsed = text.parse::<CalendarSpan>().map_err(|error| error.to_string())?;
        let [months, days, hours] = [parsed.months, parsed.days, parsed.hours].map(i64::from);
        let span = Span::new().try_months(months).and_then(|span| span.try_days(days)?.try_hours(hours));
        span.map(Self).map_err(|_| format!("\"{}\" is too large", excerpt(text)))
    }
}

impl CalendarDuration {
    /// Subtracts the duration from a time in milliseconds since 1970, using the local calendar.
    #[must_use]
    pub fn before(self, time_ms: u64) -> u64 {
        self.before_in(time_ms, TimeZone::system())
    }

    fn before_in(self, time_ms: u64, zone: TimeZone) -> u64 {
        let earlier = ZonedDateTime::new(timestamp(time_ms), zone).checked_sub(self.0);
        earlier.map_or(0, |earlier| u64::try_from(earlier.timestamp().as_millisecond()).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_are_those_of_the_calendar() {
        for (days, text) in [(0, "1970-01-01"), (59, "1970-03-01"), (11_016, "2000-02-29"), (20_777, "2026-11-20")] {
            assert_eq!(utc(days * 86_400_000 + 86_399_999).date().to_string(), text);
        }
        assert_eq!(utc(u64::MAX).year(), 9999);
    }

    fn berlin() -> TimeZone {
        TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap()
    }

    fn in_berlin(text: &str) -> Result<u64, String> {
        parse_in(text, &berlin(), Time::MIN)
    }

    #[test]
    fn a_date_is_read_with_and_without_its_zone() {
        for text in [
            "2026-12-02 9:30",
            " 2026/12/2, 9:30 AM ",
            "20261202T093000",
            "2026-12-02 08:30 UTC",
            "2026-12-02 08:30Z",
            "2026-12-02 10:30:00 +0200",
            "2026-12-02 10:30:00.000 +0200 EET",
            "2026-12-02 2:00 pm GMT+5:30",
            "2026-12-02T03:30:00-05:00",
            "2026-12-02 09:30 CET",
        ] {
            assert_eq!(in_berlin(text).map(|ms| utc(ms).to_string()), Ok("2026-12-02T08:30:00".into()), "{text}");
        }
        // The machine may lack a time zone database, but the name must never be ignored.
        let there = TimeZone::get("America/New_York").ok().and(in_berlin("2026-12-20 15:00Z").ok());
        assert_eq!(in_berlin("2026-12-20T10:00[America/New_York]").ok(), there);
        assert_eq!(in_berlin("2026-12-20 10:00 America/New_York").ok(), there);
        for wrong in
            ["", "yesterday", "24.12.2026", "12/24/2026", "26-12-24", "2026-02-30", "10:30", "2026-12-02 9:30 CST"]
        {
            assert!(in_berlin(wrong).unwrap_err().contains("for example 2026-12-24 10:30"), "{wrong}");
        }
        assert!(in_berlin("1969-12-30").unwrap_err().contains("before 1970"));
    }

    #[test]
    fn until_a_day_means_its_end() {
        assert_eq!(parse_end("2027-12-24 ").unwrap() + 1, parse("2027-12-25").unwrap());
        assert_eq!(parse_end("2027-12-24 UTC").unwrap() + 1, parse("2027-12-25 UTC").unwrap());
        assert_eq!(parse_end("2027-12-24 0:00"), parse("2027-12-24"));
    }

    #[test]
    fn what_is_shown_reads_back_in_the_hour_that_comes_twice() {
        for (name, text) in [("CEST", "2026-10-25 02:30 +02:00"), ("CET", "2026-10-25 02:30 +01:00")] {
            let ms = in_berlin(&format!("2026-10-25 02:30 {name}")).unwrap();
            assert_eq!((format_in(ms as i64, &berlin()), parse(text)), (text.into(), Ok(ms)));
            assert_eq!(parse(&format_local(ms as i64)), Ok(ms));
        }
        assert_eq!(format_in(-60_000, &TimeZone::UTC), "1969-12-31 23:59 UTC");
        assert!(format_local(i64::MAX).starts_with("9999") && format_local(i64::MIN).starts_with("-9999"));
    }

    #[test]
    fn a_time_by_the_calendar_keeps_the_time_of_day() {
        let now = in_berlin("2026-03-30 04:00").unwrap();
        for (text, then) in
            [("2m", "2026-01-30 04:00"), ("1y 5m 7d 2h", "2024-10-23 02:00"), ("14 days", "2026-03-16 04:00")]
        {
            assert_eq!(
                Ok(text.parse::<CalendarDuration>().unwrap().before_in(now, berlin())),
                in_berlin(then),
                "{text}"
            );
        }
        assert_eq!("100y".parse::<CalendarDuration>().unwrap().before(now), 0);
        assert!("99999y".parse::<CalendarDuration>().is_err());
    }
}
