//! Sizes in bytes, and speeds in bytes per second. A unit is never guessed.

use std::fmt;
use std::str::FromStr;

use serde::Serialize;

use super::number::Number;
use super::{ParseFault, ParseValueError, parse_unquoted};
use crate::text::trimmed;

/// A number of bytes.
///
/// Written as a number and a unit: `B`, `kB`, `MB`, `GB`, `TB`, `PB` (powers of 1000) or `KiB`, `MiB`, `GiB`, `TiB`,
/// `PiB` (powers of 1024), in any case, also as `GByte` or `gigabytes`. A fraction is rounded down to whole bytes. A
/// large number alone is bytes. `500`, `500G` and `1.500GB` are refused: each may mean two things.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(into = "String")]
pub struct ByteSize(pub u64);

/// The prefixes of units: each spelled out, abbreviated, and in bytes. A size is printed with the first that divides
/// it.
const SIZES: [(&str, &str, u64); 11] = [
    ("pebi", "Pi", 1 << 50),
    ("peta", "P", 1000 * TERA),
    ("tebi", "Ti", 1 << 40),
    ("tera", "T", TERA),
    ("gibi", "Gi", 1 << 30),
    ("giga", "G", 1_000_000_000),
    ("mebi", "Mi", 1 << 20),
    ("mega", "M", 1_000_000),
    ("kibi", "Ki", 1 << 10),
    ("kilo", "k", 1_000),
    ("", "", 1),
];

/// From this unit on, three decimal places are not ambiguous: `1.819TiB` is a fraction, and never means 1,819 TiB.
const TERA: u64 = 1_000_000_000_000;

/// The smallest number that counts as bytes without a unit. With smaller ones, people mean megabytes or gigabytes.
const MIN_UNITLESS: u64 = 10_000;

/// The same for a capacity or a quota.
const MIN_UNITLESS_SPACE: u64 = 1_000_000;

impl ByteSize {
    /// Reads a capacity or a quota. A number below a million needs a unit here.
    pub fn space(text: &str) -> Result<Self, ParseValueError> {
        parse_unquoted(text, |text| size(text, MIN_UNITLESS_SPACE))
    }

    /// Parses bytes per second: `2MB`, `2MB/s`, or in bits, `16Mbit/s` and `16Mbps`.
    pub fn speed(text: &str) -> Result<Self, ParseValueError> {
        parse_unquoted(text, |text| {
            let each_second = strip_any_suffix(text, &["/s", "/ s", "/sec", "/second", "per second"]).map(trimmed);
            let amount = each_second.unwrap_or(text);
            match strip_any_suffix(amount, &["bit", "bits", "bps"]) {
                Some(number) => {
                    let units_per_byte = if amount.ends_with("Bps") { 1 } else { 8 };
                    Ok(Self(size(&format!("{number}B"), 0)?.0 / units_per_byte))
                }
                // `2Mb/s` usually means bits, but people also write it for bytes.
                None if each_second.is_some() && amount.ends_with('b') && amount.contains(char::is_uppercase) => {
                    Err(ParseFault::Bits)
                }
                None => size(amount, MIN_UNITLESS),
            }
        })
    }
}

impl FromStr for ByteSize {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        parse_unquoted(text, |text| size(text, MIN_UNITLESS))
    }
}

/// Parses a size. A number without a unit counts as bytes only if it is 0, or at least `min_unitless`.
fn size(text: &str, min_unitless: u64) -> Result<ByteSize, ParseFault> {
    let (number, unit) = Number::split(text)?;
    if unit.is_empty() && !number.has_fraction() {
        let bytes = number.times(1)?;
        return if (1..min_unitless).contains(&bytes) { Err(ParseFault::FewBytes(bytes)) } else { Ok(ByteSize(bytes)) };
    }
    let factor = factor(unit).ok_or(if unit.ends_with("/s") { ParseFault::Speed } else { ParseFault::SizeUnit })?;
    if number.may_be_thousands() && factor < TERA {
        return Err(ParseFault::Thousands);
    }
    match number.times(factor)? {
        // Refuse to round a tiny amount down to zero, which often means "no limit".
        0 if number.value() > 0.0 => Err(ParseFault::BelowByte),
        bytes => Ok(ByteSize(bytes)),
    }
}

/// Returns the bytes in a unit, such as `GB` or `gibibytes`.
fn factor(unit: &str) -> Option<u64> {
    // Kubernetes writes `500Gi`.
    let prefix = strip_any_suffix(unit, &["b", "byte", "bytes"]).or(unit.ends_with('i').then_some(unit))?;
    let found =
        SIZES.iter().find(|(long, short, _)| [long, short].iter().any(|name| name.eq_ignore_ascii_case(prefix)));
    found.map(|(.., factor)| *factor)
}

/// Strips one of these suffixes, ignoring case.
fn strip_any_suffix<'a>(text: &'a str, endings: &[&str]) -> Option<&'a str> {
    endings.iter().find_map(|ending| {
        let (rest, end) = text.split_at_checked(text.len().checked_sub(ending.len())?)?;
        end.eq_ignore_ascii_case(ending).then_some(rest)
    })
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fits = |factor: u64| self.0 != 0 && self.0.is_multiple_of(factor);
        let (name, factor) = SIZES.iter().find(|unit| fits(unit.2)).map_or(("", 1), |unit| (unit.1, unit.2));
        write!(f, "{}{name}B", self.0 / factor)
    }
}

impl From<ByteSize> for String {
    fn from(size: ByteSize) -> Self {
        size.to_string()
    }
}
