//! Normalises the names of zones (failure domains), which people spell in several ways: `Attic`, `attic`, `attic `.
//!
//! The ring must keep comparing zones byte for byte, because every version has to compute the same ring. So the
//! spelling is normalised once, when a certificate is issued. Existing certificates never change.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::cert::ZONE_LIMIT;
use potluck_proto::text::{case_fold, composed, strip_blanks_and_quotes};

/// Normalises a zone name: strips surrounding blanks and quotes, and composes Unicode characters.
pub(crate) fn normalize(typed: &str) -> Result<String, String> {
    let name = composed(strip_blanks_and_quotes(typed));
    if name.is_empty() || name.len() > ZONE_LIMIT || name.chars().any(char::is_control) {
        return Err(format!("must be 1 to {ZONE_LIMIT} bytes of plain text"));
    }
    Ok(name.into())
}

/// Returns the form in which names are compared: case-folded, and without surrounding blanks and quotes.
fn key(zone: &str) -> String {
    case_fold(strip_blanks_and_quotes(zone))
}

/// Returns whether two names are spellings of the same zone.
pub fn is_same(one: &str, other: &str) -> bool {
    key(one) == key(other)
}

/// Returns the zone for a new certificate. Uses the cluster's spelling if the zone is `known`.
pub(crate) fn spelling(requested: &str, known: &[String]) -> String {
    // Prefer an exact match, so that a member that rejoins keeps its own spelling.
    let found =
        known.iter().find(|zone| *zone == requested).or_else(|| known.iter().find(|zone| is_same(zone, requested)));
    found.cloned().or_else(|| normalize(requested).ok()).unwrap_or_else(|| requested.into())
}

/// Returns the spellings of each zone that has several. Only certificates from earlier versions can differ like this.
pub fn ambiguous_spellings<'a>(zones: impl Iterator<Item = &'a str>) -> Vec<BTreeSet<&'a str>> {
    let mut spellings: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for zone in zones {
        spellings.entry(key(zone)).or_default().insert(zone);
    }
    spellings.into_values().filter(|spellings| spellings.len() > 1).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newcomer_takes_the_spelling_of_the_cluster() {
        let known = ["Küche ", "Attic", "attic"].map(String::from);
        let given = ["ku\u{308}che", "ATTIC", "attic", " \"Shed\"\r"].map(|requested| spelling(requested, &known));
        assert_eq!(given, ["Küche ", "Attic", "attic", "Shed"]);
        assert_eq!(ambiguous_spellings(known.iter().map(String::as_str)), [["Attic", "attic"].into()]);
    }
}
