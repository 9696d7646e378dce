//! Records which names in a folder a backup has excluded, so that an excluded file is not mistaken for a deleted one.
//!
//! The folder's entry stores 4-byte hashes of the names. Layout: FORMAT.md, "Excluded names".

use std::collections::BTreeSet;

use bytes::Bytes;

/// Most hashes in one folder's entry. A name that does not fit looks deleted, so the limit never hides a real loss.
const MAX_HASHES: usize = 512;

/// A slash, which no name contains. Alone it matches all names, and before an extension all names with that extension.
const WILDCARD: &[u8] = b"/";

type NameHash = [u8; 4];

/// The sorted hashes of the names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ExcludedNames(pub(super) Bytes);

fn hash(name: &[u8]) -> NameHash {
    let [a, b, c, d, ..] = *blake3::hash(name).as_bytes();
    [a, b, c, d]
}

/// Returns the part of a name from its last dot on.
fn extension(name: &[u8]) -> Option<&[u8]> {
    name.iter().rposition(|byte| *byte == b'.').map(|dot| &name[dot..])
}

fn hash_of_extension(extension: &[u8]) -> NameHash {
    hash(&[WILDCARD, extension].concat())
}

impl ExcludedNames {
    /// Matches all names, for a folder that the backup has not read.
    pub(crate) fn all() -> Self {
        Self(Bytes::copy_from_slice(&hash(WILDCARD)))
    }

    /// Records these names. If they are too many, one hash stands for all names with the same extension, provided that
    /// `excludes_extension` says that a rule excludes that whole extension.
    pub(crate) fn new(names: &[impl AsRef<[u8]>], excludes_extension: impl Fn(&[u8]) -> bool) -> Self {
        let hash_of = |name: &[u8]| match extension(name) {
            Some(extension) if names.len() > MAX_HASHES && excludes_extension(extension) => {
                hash_of_extension(extension)
            }
            _ => hash(name),
        };
        let hashes = BTreeSet::from_iter(names.iter().map(|name| hash_of(name.as_ref())));
        Self(hashes.into_iter().take(MAX_HASHES).flatten().collect())
    }

    fn has_hash(&self, hash: NameHash) -> bool {
        self.0.as_chunks().0.binary_search(&hash).is_ok()
    }

    pub(crate) fn is_subset(&self, other: &Self) -> bool {
        self.0.as_chunks().0.iter().all(|hash| other.has_hash(*hash))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, name: &[u8]) -> bool {
        let has_extension = || extension(name).is_some_and(|extension| self.has_hash(hash_of_extension(extension)));
        !self.is_empty() && (self.has_hash(hash(name)) || self.has_hash(hash(WILDCARD)) || has_extension())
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
        assert_eq!(ExcludedNames::new(&["a", "b"], |_| true).0, expected.concat());
        assert_eq!(ExcludedNames::all().0, start("/"));
        assert!(ExcludedNames::all().contains(b"any") && !ExcludedNames::default().contains(b"any"));
    }

    #[test]
    fn an_extension_stands_for_many_names_only_if_all_such_names_are_excluded() {
        let names = Vec::from_iter((0..3000).map(|number| format!("{number}.raw")));
        let by_pattern = ExcludedNames::new(&names, |extension| extension == b".raw");
        assert!(names.iter().all(|name| by_pattern.contains(name.as_bytes())));
        assert!(!by_pattern.contains(b"2.jpg"));
        let by_size = ExcludedNames::new(&names, |_| false);
        assert!(!by_size.contains(b"deleted.raw"));
        assert_eq!(by_size.0.len(), 4 * MAX_HASHES);
    }
}
