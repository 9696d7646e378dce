//! A snapshot's *gaps*: the paths that a backup lacks, or has stored in a doubtful state, each with the cause.
//!
//! Exit codes, `status`, notifications and `restore` all read this one record. A gap is *open* until it is *accepted*:
//! by the user, or automatically if it is harmless.
//!
//! The record is an attribute in the tree entry of the first folder that the snapshot backs up, so it must be small.
//! When it grows too long, gaps in the same folder are merged into one gap for that folder. The counts stay exact. Only
//! gaps of one *class* are merged: they have the same kind, and are both open or both accepted. Layout: FORMAT.md,
//! "Gaps".
//!
//! The record includes its snapshot's time. A later snapshot may inherit the entry unchanged, and the time then shows
//! that the record is not that snapshot's.

use std::collections::BTreeMap;

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use serde::{Deserialize, Serialize};

use super::entry::{ENTRY_LIMIT, Entry};

/// The number of the entry's attribute that holds the record.
const GAPS_ATTRIBUTE: u64 = 23;

/// Most gaps in one record.
const MAX_GAPS: usize = 64;

/// Most bytes that an entry needs for an attribute besides its value: the tag and the length.
const ATTRIBUTE_OVERHEAD: usize = 8;

/// Why a backup lacks something. The variants' order only decides how gaps are sorted; `code` gives the stored number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GapKind {
    /// A disk or a named folder was absent.
    #[serde(rename = "disk")]
    DiskMissing,
    /// The vault's share or quota was full.
    #[serde(rename = "room")]
    OutOfSpace,
    /// The path could not be read.
    Unreadable,
    /// A link leads out of the folders that are backed up.
    Link,
    /// The file is a placeholder, and only a cloud service has its bytes.
    Cloud,
    /// Another program kept the file locked.
    Locked,
    /// The file kept changing, and is stored as it was read.
    #[serde(rename = "changed")]
    ChangedWhileRead,
    /// The file is stored without some extended attributes.
    Attributes,
    /// A recovery has not restored the path, so only the lost computer's backup has it.
    Unrecovered = 9,
    /// The folder of a database server was read while the server ran, so its files may not fit together.
    Database,
    /// A cloud drive or a decrypted view is mounted here, and the user has not selected it. Such a gap is always
    /// accepted.
    Mount,
    /// The file's bytes have changed on disk, although nobody seems to have edited it. They are not stored.
    Damaged,
    /// The file's bytes have changed in a way that may be damage. They are stored, and the earlier version is kept too.
    Altered,
    /// Another disk is mounted here, and was not read. Accepting the gap confirms that disk.
    #[serde(rename = "exchanged")]
    DiskReplaced,
    /// Another disk is mounted here, but it has most of the old files. It was read, and the files that it lacks are
    /// kept.
    Cloned,
    /// Another computer has erased a path in this folder from the backup.
    Erased,
    /// A `CACHEDIR.TAG` excludes a folder that was backed up before, or that looks like a project. If the folder only
    /// has documents or photos, the gap is accepted automatically.
    Cache,
    /// A file contains one of the vault's secrets among other text, and is not stored.
    Secret,
    /// A new file or folder has the name of an erased one, which is still excluded.
    Excluded,
    /// Another version of Potluck made the snapshot, and the cause is not known.
    ///
    /// Serde needs this variant to be the last. The two explicit numbers make it sort just before `Unrecovered`, and
    /// are not the stored codes.
    #[serde(other)]
    Unknown = 8,
}

/// The kinds, indexed by their stored codes.
const KINDS: &[GapKind] = &[
    GapKind::Unknown,
    GapKind::DiskMissing,
    GapKind::OutOfSpace,
    GapKind::Unreadable,
    GapKind::Link,
    GapKind::Cloud,
    GapKind::Locked,
    GapKind::ChangedWhileRead,
    GapKind::Attributes,
    GapKind::Unrecovered,
    GapKind::Database,
    GapKind::Mount,
    GapKind::Damaged,
    GapKind::Altered,
    GapKind::DiskReplaced,
    GapKind::Cloned,
    GapKind::Erased,
    GapKind::Cache,
    GapKind::Secret,
    GapKind::Excluded,
];

impl GapKind {
    /// Returns the number under which the kind is stored.
    fn code(self) -> u8 {
        KINDS.iter().position(|kind| *kind == self).unwrap_or(0) as u8
    }

    fn from_code(code: u8) -> Self {
        KINDS.get(usize::from(code)).copied().unwrap_or(Self::Unknown)
    }
}

/// One path with a gap, or several of one kind in a folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The cause.
    pub kind: GapKind,
    /// The path, in the form of `Snapshot::paths`. Bytes that are not UTF-8 are replaced.
    pub path: String,
    /// The number of paths. A folder that could not be listed counts as one.
    pub count: u64,
    /// Their size in bytes, as far as it is known.
    pub(crate) bytes: u64,
    /// How many of them the snapshot has in an earlier version instead.
    #[serde(rename = "stand_ins")]
    pub(crate) earlier_versions: u64,
    /// The gap was accepted, by the user or automatically, and is no longer a problem.
    pub accepted: bool,
}

/// Whether a path is this folder, or lies in it.
pub(crate) fn is_within(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder.trim_end_matches('/')).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map(|(above, _)| above).filter(|above| !above.is_empty()).unwrap_or("/")
}

/// Returns a gap with zero counts for the deepest folder that contains both gaps. It has the class of `first`.
fn empty_gap_above(first: &Gap, second: &Gap) -> Gap {
    let mut folder = first.path.as_str();
    while folder != "/" && !is_within(&second.path, folder) {
        folder = parent(folder);
    }
    Gap { path: folder.into(), count: 0, bytes: 0, earlier_versions: 0, ..*first }
}

impl Gap {
    /// Creates an open gap for one path.
    pub(crate) fn new(kind: GapKind, path: &[u8], bytes: u64, has_earlier_version: bool) -> Self {
        let path = String::from_utf8_lossy(path).into();
        Self { kind, path, count: 1, bytes, earlier_versions: has_earlier_version.into(), accepted: false }
    }

    fn has_same_class(&self, other: &Self) -> bool {
        (self.kind, self.accepted) == (other.kind, other.accepted)
    }

    /// Whether `other` is of the same class, and lies at or below this gap's path.
    fn covers(&self, other: &Self) -> bool {
        self.has_same_class(other) && is_within(&other.path, &self.path)
    }

    /// Adds the counts of `other`.
    fn absorb(&mut self, other: &Self) {
        self.count = self.count.saturating_add(other.count);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.earlier_versions = self.earlier_versions.saturating_add(other.earlier_versions);
    }

    /// Whether the gap is at or below this path, or is a folder above it.
    #[must_use]
    pub fn touches(&self, path: &str) -> bool {
        is_within(&self.path, path) || is_within(path, &self.path)
    }
}

/// All gaps of a snapshot. The open ones come first, by kind and path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Gaps(Vec<Gap>);

impl Gaps {
    /// Returns all gaps, including the accepted ones.
    #[must_use]
    pub fn all(&self) -> &[Gap] {
        &self.0
    }

    /// Returns the gaps that the user has not accepted.
    pub fn open(&self) -> impl Iterator<Item = &Gap> {
        self.0.iter().filter(|gap| !gap.accepted)
    }

    /// Returns the automatically accepted gaps that the user is notified of once. They are returned as open, so that
    /// they can be counted and compared like other open gaps.
    #[must_use]
    pub fn to_notify_once(&self) -> Self {
        let is_notified_once = |kind| matches!(kind, GapKind::Altered | GapKind::Erased | GapKind::Cache);
        let gaps = self.0.iter().filter(|gap| gap.accepted && is_notified_once(gap.kind));
        gaps.map(|gap| Gap { accepted: false, ..gap.clone() }).collect()
    }

    /// Returns the number of paths and their bytes for each kind of open gap.
    #[must_use]
    pub fn totals(&self) -> BTreeMap<GapKind, (u64, u64)> {
        let mut totals = BTreeMap::<_, (u64, u64)>::new();
        for gap in self.open() {
            let (count, bytes) = totals.entry(gap.kind).or_default();
            *count = count.saturating_add(gap.count);
            *bytes = bytes.saturating_add(gap.bytes);
        }
        totals
    }

    /// Returns the open gaps that are new since the record `before`, or have more paths than in it. For example, 100
    /// paths in `/a` have grown from 99 paths in `/a`, whether either record lists them singly or as one gap.
    pub(crate) fn grown_since<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = &'a Gap> {
        self.open().filter(move |gap| {
            // The two records may have merged the same paths into different folders, so compare the number of paths
            // below the wider of the two gaps.
            let old_gap = before.0.iter().find(|old_gap| old_gap.covers(gap));
            let scope = old_gap.unwrap_or(gap);
            // A gap for one path that no old gap covers is always new. For example, the folder `/a` is unreadable now,
            // and before only `/a/x` was: the count is the same, but more is missing.
            let is_new_path = old_gap.is_none() && gap.count == 1;
            is_new_path || self.path_count_in(scope) > before.path_count_in(scope)
        })
    }

    /// Counts the paths of the gaps that `scope` covers.
    fn path_count_in(&self, scope: &Gap) -> u128 {
        self.0.iter().filter(|gap| scope.covers(gap)).map(|gap| u128::from(gap.count)).sum()
    }

    /// Adds a gap, and merges gaps if the record then has too many.
    pub(crate) fn add(&mut self, mut gap: Gap) {
        if let Some(covering_gap) = self.0.iter_mut().find(|existing| existing.covers(&gap)) {
            return covering_gap.absorb(&gap);
        }
        let covered_gaps = Vec::from_iter(self.0.extract_if(.., |existing| gap.covers(existing)));
        for existing in &covered_gaps {
            gap.absorb(existing);
        }
        let index = self.0.partition_point(|existing| {
            (existing.accepted, existing.kind, &existing.path) < (gap.accepted, gap.kind, &gap.path)
        });
        self.0.insert(index, gap);
        while self.0.len() > MAX_GAPS && self.merge_nearest() {}
    }

    /// Merges the two gaps of one class that share the deepest folder into that folder. Returns false if no class has
    /// two.
    fn merge_nearest(&mut self) -> bool {
        let mergeable_pairs = self.0.windows(2).filter(|pair| pair[0].has_same_class(&pair[1]));
        let folder_gaps = mergeable_pairs.map(|pair| empty_gap_above(&pair[0], &pair[1]));
        let Some(deepest) = folder_gaps.max_by_key(|gap| gap.path.split_terminator('/').count()) else { return false };
        let old_len = self.0.len();
        // The folder's gap absorbs all gaps of its class below it.
        self.add(deepest);
        self.0.len() < old_len
    }

    /// Stores the record in a folder's entry, for the snapshot of this time. If the entry has too little space even for
    /// the shortest form of the record, nothing is stored.
    pub(crate) fn write_to(&self, entry: &mut Entry, time_ms: u64) {
        entry.other_attributes.retain(|(tag, _)| *tag != GAPS_ATTRIBUTE);
        // An entry's identity is its encoding, and so gives its size.
        let entry_len = entry.identity().len();
        let available_bytes = ENTRY_LIMIT.saturating_sub(entry_len + ATTRIBUTE_OVERHEAD);
        let gaps = self.clone().shortened_to(available_bytes);
        if gaps.encoded_len() <= available_bytes {
            entry.other_attributes.push((GAPS_ATTRIBUTE, gaps.encode(time_ms).into()));
        }
        entry.other_attributes.sort_by_key(|(tag, _)| *tag);
    }

    /// Merges gaps until they fit into `available_bytes`. If one gap per class is still too much, all paths become "/".
    fn shortened_to(mut self, available_bytes: usize) -> Self {
        while self.encoded_len() > available_bytes && self.merge_nearest() {}
        if self.encoded_len() > available_bytes {
            for gap in &mut self.0 {
                gap.path = "/".into();
            }
        }
        self
    }

    fn encoded_len(&self) -> usize {
        // The time has a fixed size.
        self.encode(0).len()
    }

    fn encode(&self, time_ms: u64) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.u64(time_ms).varint(self.0.len() as u64);
        for Gap { kind, path, count, bytes, earlier_versions, accepted } in &self.0 {
            encoder.u8(kind.code()).u8((*accepted).into());
            encoder.varint(*count).varint(*bytes).varint(*earlier_versions).bytes(path.as_bytes());
        }
        encoder.into_bytes()
    }

    /// Whether a folder's entry has a record that names this path or one below it, even an earlier snapshot's record.
    pub(crate) fn mentions(entry: &Entry, path: &str) -> bool {
        // The first 8 bytes are the snapshot's time.
        let record =
            entry.other_attributes.iter().find(|(tag, _)| *tag == GAPS_ATTRIBUTE).and_then(|(_, value)| value.get(8..));
        let Some(gaps) = record.and_then(|bytes| Self::decode(bytes).ok()) else { return false };
        gaps.0.iter().any(|gap| is_within(&gap.path, path))
    }

    /// Returns the record in a folder's entry, if it belongs to the snapshot of this time. A later snapshot without
    /// gaps inherits the entry unchanged, and must not get the old record.
    pub(crate) fn read_from(entry: &Entry, time_ms: u64) -> Option<Self> {
        let (_, value) = entry.other_attributes.iter().find(|(tag, _)| *tag == GAPS_ATTRIBUTE)?;
        Self::decode(value.strip_prefix(&time_ms.to_le_bytes())?).ok()
    }

    /// Decodes the attribute after its time. Bytes after the list are for later versions.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        let mut gaps = Self::default();
        for _ in 0..decoder.count("gaps", MAX_GAPS)? {
            let kind = GapKind::from_code(decoder.u8("kind")?);
            let accepted = decoder.u8("flags")? & 1 == 1;
            let count = decoder.varint("count")?;
            let bytes = decoder.varint("bytes")?;
            let earlier_versions = decoder.varint("stand-ins")?;
            let path = decoder.text("path", ENTRY_LIMIT)?.into();
            gaps.add(Gap { kind, path, count, bytes, earlier_versions, accepted });
        }
        Ok(gaps)
    }

    /// Creates the record for a snapshot that has none, and that only states how many paths it has left out.
    pub(crate) fn from_count(count: u64) -> Self {
        Self::from_iter((count > 0).then(|| Gap { count, ..Gap::new(GapKind::Unknown, b"/", 0, false) }))
    }
}

impl FromIterator<Gap> for Gaps {
    fn from_iter<I: IntoIterator<Item = Gap>>(all: I) -> Self {
        let mut gaps = Self::default();
        for gap in all {
            gaps.add(gap);
        }
        gaps
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    fn of(kind: GapKind, paths: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Gaps {
        paths.into_iter().map(|path| Gap::new(kind, path.as_ref(), 5, true)).collect()
    }

    /// Golden: FORMAT.md, "Gaps".
    #[test]
    fn a_record_is_as_documented() {
        let gaps = of(GapKind::Cloud, ["/a"]);
        let mut entry = Entry::dir();
        gaps.write_to(&mut entry, 258);
        assert_eq!(
            entry.other_attributes.last(),
            Some(&(23, Bytes::from_static(b"\x02\x01\0\0\0\0\0\0\x01\x05\0\x01\x05\x01\x02/a")))
        );
        assert_eq!((Gaps::read_from(&entry, 258), Gaps::read_from(&entry, 259)), (Some(gaps), None));
    }

    #[test]
    fn a_crowded_folder_does_not_hide_a_single_file() {
        let crowd = (0..500).map(|number| format!("/srv/OneDrive/{}/{number}.jpg", number / 5));
        let gaps = of(GapKind::Cloud, ["/srv/Letters/a".to_string()].into_iter().chain(crowd));
        let named = Vec::from_iter(gaps.all().iter().map(|gap| (&gap.path[..], gap.count)));
        assert_eq!(named, [("/srv/Letters/a", 1), ("/srv/OneDrive", 500)]);
    }

    #[test]
    fn only_a_new_path_or_a_larger_count_is_growth() {
        let crowd = |count: usize| of(GapKind::OutOfSpace, (0..count).map(|number| format!("/a/{number}")));
        let has_grown = |new: &Gaps, old: &Gaps| new.grown_since(old).next().is_some();
        assert!(has_grown(&crowd(100), &crowd(99)) && has_grown(&crowd(100), &crowd(3)));
        assert!(has_grown(&of(GapKind::OutOfSpace, ["/a"]), &crowd(1)), "the whole folder");
        assert!(!has_grown(&crowd(3), &crowd(100)) && !has_grown(&crowd(100), &crowd(100)));
        assert!(
            has_grown(&of(GapKind::OutOfSpace, ["/b"]), &crowd(100))
                && has_grown(&of(GapKind::Link, ["/a/1"]), &crowd(3))
        );
    }

    #[test]
    fn one_gap_of_every_class_fits_beside_large_attributes() {
        let classes = KINDS
            .iter()
            .flat_map(|&kind| [false, true].map(|accepted| Gap { accepted, ..Gap::new(kind, b"/a", 3, false) }));
        let gaps = Gaps::from_iter(classes);
        let mut entry = Entry { other_attributes: vec![(99, vec![0; 15_500].into())], ..Entry::dir() };
        gaps.write_to(&mut entry, 1);
        assert!(entry.check().is_ok());
        assert_eq!(Gaps::read_from(&entry, 1), Some(gaps));
    }

    proptest! {
        #[test]
        fn any_gaps_fit_into_any_entry_with_their_counts(
            all in prop::collection::vec((0..KINDS.len(), "(/[ab]{1,2}){1,5}", 0..900_usize, any::<bool>()), 0..150),
            taken in 0..15_000_usize,
        ) {
            let all = Vec::from_iter(all.into_iter().map(|(kind, path, long, accepted)| Gap {
                accepted,
                ..Gap::new(KINDS[kind], (path + &"x".repeat(long)).as_bytes(), 3, false)
            }));
            let mut entry = Entry { other_attributes: vec![(99, vec![0; taken].into())], ..Entry::dir() };
            Gaps::from_iter(all.clone()).write_to(&mut entry, 1);
            prop_assert!(entry.check().is_ok());
            let read = Gaps::read_from(&entry, 1).unwrap_or_default();
            prop_assert_eq!(read.all().iter().map(|gap| gap.count).sum::<u64>(), all.len() as u64);
            prop_assert!(all.iter().all(|gap| read.all().iter().any(|named| named.covers(gap))));
        }
    }
}
