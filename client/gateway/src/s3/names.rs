//! Where in its bucket's folder an object lies. See FORMAT.md, "Gateways".
//!
//! A key that is no path, or whose path is taken, lies aside under its bytes in hexadecimal. Those names sort as the
//! keys do, so a listing merges two ordered scans.

use potluck_engine::human::hex;

use crate::keys::RESERVED;

/// Bytes of a key in one name.
const PIECE: usize = 120;

/// Ends a key's last name. It sorts before the slash and the digits.
const END: char = '-';

/// Whether a key can be a file's path or, with its last slash, a folder's.
pub(super) fn is_path(key: &str) -> bool {
    let is_name = |name: &str| !matches!(name, "" | "." | "..") && !name.contains('\0');
    key.strip_suffix('/').unwrap_or(key).split('/').all(is_name) && key.split('/').next() != Some(RESERVED)
}

/// Whether a restore or a mount could hold its names.
pub(super) fn fits_disks(key: &str) -> bool {
    key.split('/').all(|name| name.len() <= 255)
}

/// What the places of all keys with this beginning begin with.
pub(super) fn aside_prefix(start: &[u8]) -> String {
    format!("{RESERVED}/{}", Vec::from_iter(start.chunks(PIECE).map(hex)).join("/"))
}

pub(super) fn aside(key: &str) -> String {
    format!("{}{END}", aside_prefix(key.as_bytes()))
}

/// The key that lies aside at this place.
pub(super) fn key_at(place: &[u8]) -> Option<String> {
    let digits = str::from_utf8(place).ok()?.strip_prefix(RESERVED)?.strip_suffix(END)?.replace('/', "");
    String::from_utf8(unhex(&digits)?).ok().filter(|key| aside(key).as_bytes() == place)
}

pub(super) fn unhex(digits: &str) -> Option<Vec<u8>> {
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok()).collect()
}

pub(super) fn check_parser(key: &str) {
    assert_eq!(key_at(aside(key).as_bytes()).as_deref(), Some(key));
    key_at(key.as_bytes());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn places_sort_and_begin_as_their_keys(stem in "x{117,121}|", one in "[a/é\0.]{1,4}", other in "[a/é\0.]{1,4}") {
            let (one, other) = (stem.clone() + &one, stem + &other);
            check_parser(&one);
            prop_assert!(potluck_engine::vault::path::file(aside(&one)).is_ok());
            prop_assert_eq!(aside(&one).cmp(&aside(&other)), one.cmp(&other));
            prop_assert_eq!(aside(&one).starts_with(&aside_prefix(other.as_bytes())), one.starts_with(&other));
            prop_assert_eq!(aside(&one) >= aside_prefix(other.as_bytes()), one >= other);
        }
    }
}
