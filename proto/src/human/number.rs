//! Decimal numbers with a point or a comma, and percentages. No number is negative or has an exponent.

use std::str::FromStr;

use super::{ParseFault, ParseValueError, parse_unquoted};
use crate::text::trimmed;

/// Most decimal places that count: enough to express each byte of a PB.
const FRACTION_DIGITS: usize = 15;

/// A number, exactly as it was written.
#[derive(Clone, Copy)]
pub(super) struct Number {
    whole: u64,
    fraction: u64,
    /// Ten to the power of the number of decimal places.
    scale: u64,
}

impl Number {
    /// Splits a text into its leading number and the trimmed rest.
    pub(super) fn split(text: &str) -> Result<(Self, &str), ParseFault> {
        let text = text.strip_prefix('+').unwrap_or(text);
        let rest = text.trim_start_matches(|letter: char| letter.is_ascii_digit() || ".,".contains(letter));
        let number = &text[..text.len() - rest.len()];
        let rest = trimmed(rest);
        let (whole, fraction) = number.split_once(['.', ',']).unwrap_or((number, ""));
        if whole.is_empty() && fraction.is_empty() {
            return Err(ParseFault::Number);
        }
        if fraction.contains(['.', ',']) || rest.starts_with(|next: char| next.is_ascii_digit() || "'’_".contains(next))
        {
            return Err(ParseFault::Digits);
        }
        let fraction = &fraction[..fraction.len().min(FRACTION_DIGITS)];
        let value =
            |digits: &str| if digits.is_empty() { Ok(0) } else { digits.parse().map_err(|_| ParseFault::TooLarge) };
        Ok((Self { whole: value(whole)?, fraction: value(fraction)?, scale: 10_u64.pow(fraction.len() as u32) }, rest))
    }

    pub(super) fn has_fraction(self) -> bool {
        self.scale > 1
    }

    /// Whether the separator could be a thousands separator: `1.500`, `1,500`.
    pub(super) fn may_be_thousands(self) -> bool {
        self.scale == 1000 && (1..1000).contains(&self.whole)
    }

    /// The product, rounded down.
    pub(super) fn times(self, factor: u64) -> Result<u64, ParseFault> {
        let [whole, fraction, scale, factor] = [self.whole, self.fraction, self.scale, factor].map(u128::from);
        u64::try_from(whole * factor + fraction * factor / scale).map_err(|_| ParseFault::TooLarge)
    }

    /// Whether the product needs no rounding.
    pub(super) fn product_is_exact(self, factor: u64) -> bool {
        (u128::from(self.fraction) * u128::from(factor)).is_multiple_of(self.scale.into())
    }

    pub(super) fn value(self) -> f64 {
        (self.whole as f64 * self.scale as f64 + self.fraction as f64) / self.scale as f64
    }
}

/// A number without a unit: `2`, `0.5`, `0,5`. `1,500` is refused.
pub fn decimal(text: &str) -> Result<f64, ParseValueError> {
    parse_unquoted(text, |text| match Number::split(text)? {
        (number, "") if number.may_be_thousands() => Err(ParseFault::Thousands),
        (number, "") => Ok(number.value()),
        _ => Err(ParseFault::Digits),
    })
}

/// A percentage from 0 to 100.
///
/// Written as `30%`, `99,9 %` or `30`. A fraction up to 1 needs the percent sign, because `0.8` may mean 80 %.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Percent(pub f64);

impl Percent {
    /// The value as a fraction of 1.
    #[must_use]
    pub fn fraction(self) -> f64 {
        self.0 / 100.0
    }

    /// Reads a percentage that must be a whole number.
    pub fn whole(text: &str) -> Result<u8, ParseValueError> {
        let Self(value) = text.parse()?;
        parse_unquoted(text, |_| if value.fract() == 0.0 { Ok(value as u8) } else { Err(ParseFault::WholePercent) })
    }
}

impl FromStr for Percent {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        parse_unquoted(text, |text| {
            let (number, sign) = Number::split(text).map_err(|_| ParseFault::Percent)?;
            let value = number.value();
            match sign.to_lowercase().as_str() {
                "" if number.has_fraction() && value > 0.0 && value <= 1.0 => Err(ParseFault::PartOfOne),
                "" | "%" | "％" | "percent" | "per cent" if value <= 100.0 => Ok(Self(value)),
                _ => Err(ParseFault::Percent),
            }
        })
    }
}
