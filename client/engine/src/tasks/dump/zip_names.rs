//! Chooses zip member names that are valid on Windows, where most zips are opened.
//!
//! Forbidden characters and reserved names are percent-escaped, and names that collide get a number.

use std::collections::{HashMap, HashSet};

use crate::os::windows_names::safe;

/// The names that one zip has used so far.
#[derive(Default)]
pub(super) struct ZipNames {
    /// The name of each folder so far, by its key.
    folders: HashMap<Vec<u8>, String>,
    /// All names, in lower case and without a slash at the end.
    taken: HashSet<String>,
}

impl ZipNames {
    /// Returns the name for `key`. A name that differs from an earlier one only in case gets a number.
    pub(super) fn member_name(&mut self, key: &[u8]) -> String {
        // Build the name one component at a time. A folder keeps the name that it has got first.
        let mut name = String::new();
        let mut end = 0;
        for part in key.split_inclusive(|byte| *byte == b'/') {
            end += part.len();
            name = match (self.folders.get(&key[..end]), part.strip_suffix(b"/")) {
                (Some(known), _) => known.clone(),
                (None, Some(part)) => {
                    let new = self.reserve_name(&name, part) + "/";
                    self.folders.entry(key[..end].into()).or_insert(new).clone()
                }
                (None, None) => self.reserve_name(&name, part),
            };
        }
        name
    }

    /// Reserves and returns an unused path for `name` in `folder`.
    fn reserve_name(&mut self, folder: &str, name: &[u8]) -> String {
        let (stem, extension) =
            name.split_at(name.iter().rposition(|byte| *byte == b'.').filter(|dot| *dot > 0).unwrap_or(name.len()));
        let numbered = (2u64..).map(|number| [stem, format!(" ({number})").as_bytes(), extension].concat());
        let mut names = [name.into()].into_iter().chain(numbered).map(|name| format!("{folder}{}", escaped(&name)));
        names.find(|name| self.taken.insert(name.to_lowercase())).unwrap_or_default()
    }
}

/// Escapes a symbolic link's target like a member name. Numbers added for collisions are not applied.
pub(super) fn link_target(target: &[u8]) -> String {
    let shown = |part: &[u8]| if matches!(part, b"." | b"..") { ".".repeat(part.len()) } else { escaped(part) };
    Vec::from_iter(target.split(|byte| *byte == b'/').map(shown)).join("/")
}

fn escaped(name: &[u8]) -> String {
    String::from_utf16_lossy(&safe(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_is_forbidden_or_taken_twice() {
        let keys = ["A", "a/", "a/X.txt", "a/x.txt", "b:c/nul", "b%3Ac/d.", "e\\f"];
        let mut names = ZipNames::default();
        assert_eq!(
            keys.map(|key| names.member_name(key.as_bytes())),
            ["A", "a (2)/", "a (2)/X.txt", "a (2)/x (2).txt", "b%3Ac/%6Eul", "b%3Ac (2)/d%2E", "e%5Cf"]
        );
        assert_eq!(link_target(b"/../b:c/."), "/../b%3Ac/.");
    }
}
