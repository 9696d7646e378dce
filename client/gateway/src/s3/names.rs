//! Maps S3 keys to paths in a bucket's folder. See FORMAT.md, "Gateways".
//!
//! Most keys are used as paths unchanged. A key that is not a valid path (such as `a//b`), or whose path is taken, is
//! *escaped*: it is stored in a reserved subfolder under its bytes in hexadecimal. Escaped paths sort in the same order
//! as their keys, so a listing can merge two ordered scans.

use potluck_engine::human::hex;

use crate::keys::RESERVED_FOLDER;

/// Bytes of a key per component of an escaped path. In hexadecimal they stay below the limit of 255 bytes for a name.
const BYTES_PER_COMPONENT: usize = 120;

/// Ends an escaped path. It sorts before the slash and the digits, so a key sorts before the keys that extend it.
const END: char = '-';

/// Whether a key can be a file's path or, with its last slash, a folder's.
pub(super) fn is_valid_path(key: &str) -> bool {
    let is_name = |name: &str| !matches!(name, "" | "." | "..") && !name.contains('\0');
    key.strip_suffix('/').unwrap_or(key).split('/').all(is_name) && key.split('/').next() != Some(RESERVED_FOLDER)
}

/// Returns whether all of a key's components are short enough for a restore or a mount.
pub(super) fn fits_file_systems(key: &str) -> bool {
    key.split('/').all(|name| name.len() <= 255)
}

/// Returns the common prefix of the escaped paths of all keys that begin with `start`.
pub(super) fn escaped_prefix(start: &[u8]) -> String {
    format!("{RESERVED_FOLDER}/{}", Vec::from_iter(start.chunks(BYTES_PER_COMPONENT).map(hex)).join("/"))
}

pub(super) fn escaped_path(key: &str) -> String {
    format!("{}{END}", escaped_prefix(key.as_bytes()))
}

/// Decodes an escaped path to its key; `None` if it is not one.
pub(super) fn unescape(path: &[u8]) -> Option<String> {
    let digits = str::from_utf8(path).ok()?.strip_prefix(RESERVED_FOLDER)?.strip_suffix(END)?.replace('/', "");
    String::from_utf8(unhex(&digits)?).ok().filter(|key| escaped_path(key).as_bytes() == path)
}

pub(super) fn unhex(digits: &str) -> Option<Vec<u8>> {
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok()).collect()
}

/// For the fuzzer: checks that escaping a key can be undone.
pub(super) fn check_parser(key: &str) {
    assert_eq!(unescape(escaped_path(key).as_bytes()).as_deref(), Some(key));
    unescape(key.as_bytes());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn escaped_paths_keep_order_and_prefixes(stem in "x{117,121}|", one in "[a/é\0.]{1,4}", other in "[a/é\0.]{1,4}") {
            let (one, other) = (stem.clone() + &one, stem + &other);
            check_parser(&one);
            prop_assert!(potluck_engine::vault::path::file(escaped_path(&one)).is_ok());
            prop_assert_eq!(escaped_path(&one).cmp(&escaped_path(&other)), one.cmp(&other));
            prop_assert_eq!(escaped_path(&one).starts_with(&escaped_prefix(other.as_bytes())), one.starts_with(&other));
            prop_assert_eq!(escaped_path(&one) >= escaped_prefix(other.as_bytes()), one >= other);
        }
    }
}
