//! The names that a backup has seen in a folder and has excluded. They tell an excluded file from a deleted one.
//!
//! Layout: FORMAT.md, "Excluded names".

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;

/// Most hashes in one folder's entry. A name that does not fit looks deleted, which is the cautious side.
const LIMIT: usize = 512;

/// No name has a slash. Alone it stands for all names, and before an extension for all names with that extension.
const WILDCARD: &[u8] = b"/";

type NameHash = [u8; 4];

/// The sorted hashes of the names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ExcludedNames(pub(super) Bytes);

fn hash(name: &[u8]) -> NameHash {
    let [a, b, c, d, ..] = *blake3::hash(name).as_bytes();
    [a, b, c, d]
}

/// The part of a name from its last dot on.
fn extension(name: &[u8]) -> Option<&[u8]> {
    name.iter().rposition(|byte| *byte == b'.').map(|dot| &name[dot..])
}

fn hash_of_extension(extension: &[u8]) -> NameHash {
    hash(&[WILDCARD, extension].concat())
}

impl ExcludedNames {
    /// The backup has not looked into the folder.
    pub(crate) fn all() -> Self {
        Self(Bytes::copy_from_slice(&hash(WILDCARD)))
    }

    /// If the `excluded` names are too many, an extension that no `included` name has stands for its names.
    pub(crate) fn new<'a>(excluded: &[impl AsRef<[u8]>], included: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut hashes = BTreeSet::new();
        if excluded.len() <= LIMIT {
            hashes.extend(excluded.iter().map(|name| hash(name.as_ref())));
        } else {
            let included: HashSet<_> = included.filter_map(extension).collect();
            hashes.extend(excluded.iter().map(|name| match extension(name.as_ref()) {
                Some(extension) if !included.contains(extension) => hash_of_extension(extension),
                _ => hash(name.as_ref()),
            }));
        }
        Self(hashes.into_iter().take(LIMIT).flatten().collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, name: &[u8]) -> bool {
        let has = |hash: NameHash| self.0.as_chunks().0.binary_search(&hash).is_ok();
        !self.is_empty()
            && (has(hash(name)) || has(hash(WILDCARD)) || extension(name).is_some_and(|it| has(hash_of_extension(it))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Golden: FORMAT.md, "Excluded names".
    #[test]
    fn the_record_is_as_documented() {
        let start = |name: &str| blake3::hash(name.as_bytes()).as_bytes()[..4].to_vec();
        let mut expected = [start("b"), start("a")];
        expected.sort();
        assert_eq!(ExcludedNames::new(&["a", "b"], std::iter::empty()).0, expected.concat());
        assert_eq!(ExcludedNames::all().0, start("/"));
        assert!(ExcludedNames::all().contains(b"any") && !ExcludedNames::default().contains(b"any"));
    }

    #[test]
    fn an_extension_stands_for_many_names_unless_an_included_file_has_it() {
        let names = Vec::from_iter((0..3000).map(|number| format!("{number}.raw")));
        let by_pattern = ExcludedNames::new(&names, [&b"1.jpg"[..]].into_iter());
        assert!(names.iter().all(|name| by_pattern.contains(name.as_bytes())));
        assert!(!by_pattern.contains(b"2.jpg"));
        let by_size = ExcludedNames::new(&names, [&b"small.raw"[..]].into_iter());
        assert!(!by_size.contains(b"deleted.raw"));
        assert_eq!(by_size.0.len(), 4 * LIMIT);
    }
}
