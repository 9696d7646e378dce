//! Snapshots: the immutable file trees that backups produce, each with the time, host and paths of its backup.
//!
//! A commit has a tree of snapshots, in which each is one entry. The entry's content is the root of the file tree, and
//! an attribute holds the metadata. Listing all snapshots is therefore one short scan. Layout: FORMAT.md, "Snapshot".
//!
//! A snapshot has three names. Its *id* is a hash that users type. Its *key* is its place in the tree of snapshots.
//! Both change with its tags, whereas its *identity* does not.
//!
//! A *guest* is a device that may only read or add snapshots. Unlike the *owner*'s devices, it is not trusted to state
//! the time.

use bytes::Bytes;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::{ChunkId, DeviceId};
use potluck_proto::text::truncate_to_bytes;
use potluck_proto::time_units::HOUR_MS;

use super::commit::HOST_LIMIT;
use super::entry::{ChunkRef, Content, ENTRY_LIMIT, Entry, EntryKind};
use super::keys::VaultKeys;
use super::path::PATH_LIMIT;
use super::subtree::{HEIGHT_LIMIT, Root, Subtree};

// The numbers of the entry's attributes that hold the metadata, `device` and `not_before_ms`.
const METADATA_ATTRIBUTE: u64 = 16;
const DEVICE_ATTRIBUTE: u64 = 17;
const TIME_BOUND_ATTRIBUTE: u64 = 18;

/// The [`Snapshot::not_before_ms`] of a snapshot dated in the future, whose time is never trusted.
pub(crate) const NEVER: u64 = u64::MAX;

/// Most tags per snapshot.
pub(crate) const TAGS_LIMIT: usize = 64;

/// Longest tag, in bytes.
pub(crate) const TAG_LIMIT: usize = 100;

/// A snapshot dated more than this far ahead, in milliseconds, comes from a wrong clock.
const MAX_CLOCK_LEAD_MS: u64 = 24 * HOUR_MS;

/// Hexadecimal digits of an id that are in a snapshot's key.
const KEY_DIGITS: usize = 16;

/// A saved state of files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The files, under their paths on the source computer.
    pub files: Root,
    /// The start time, in milliseconds since 1970 by that computer's clock.
    pub time_ms: u64,
    /// That computer's name.
    pub host: String,
    /// The device that made the snapshot, since computers can share a name. `None` if the user chose the host name.
    pub device: Option<DeviceId>,
    /// The absolute paths requested.
    pub paths: Vec<Bytes>,
    /// The user's tags, sorted and unique.
    pub tags: Vec<String>,
    /// Whether the backup finished. If not, the remaining files are those of the previous snapshot.
    pub complete: bool,
    /// The number of paths that the backup lacks, without those whose absence the user has accepted.
    pub left_out: u64,
    /// Bytes that the vault did not have before.
    pub new_bytes: u64,
    /// How long it took, in milliseconds.
    pub took_ms: u64,
    /// A lower bound on the snapshot's time that does not depend on its author's clock, in milliseconds since 1970.
    ///
    /// - For the owner's snapshot, it is normally 0, which means no bound. If the clock was set back, it is just after
    ///   the newest earlier snapshot.
    /// - For a guest's snapshot, it is when the owner last checked and did not find the snapshot. If that was on
    ///   Monday, the snapshot counts as made no earlier than Monday, whatever its date. The value is `NEVER` if the
    ///   guest has dated the snapshot in the future.
    pub not_before_ms: u64,
}

/// The placeholder in `paths` of a snapshot of the vault's live files.
pub(crate) const LIVE_FILES: &str = "(present files)";

/// A snapshot's time, host and root id. Unlike its id, these stay the same when its tags change.
pub(crate) type SnapshotIdentity = (u64, String, Option<ChunkId>);

impl Snapshot {
    /// Whether the snapshot holds the vault's live files, and not a computer's.
    #[must_use]
    pub fn is_of_live_files(&self) -> bool {
        self.paths == [LIVE_FILES]
    }

    /// Returns the total size of the files, in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.files.as_ref().map_or(0, |root| root.size)
    }

    /// Encodes the snapshot as an entry. [`Entry::check`] refuses one with too many paths.
    #[must_use]
    pub(crate) fn entry(&self) -> Entry {
        let mut metadata = Encoder::new();
        let (height, count) = self.files.as_ref().map_or((0, 0), |root| (root.height, root.count));
        metadata.u8(height).varint(count).u8(u8::from(self.complete));
        metadata.varint(self.left_out).varint(self.new_bytes).varint(self.took_ms).u64(self.time_ms);
        metadata.bytes(self.host.as_bytes()).varint(self.paths.len() as u64);
        for path in &self.paths {
            metadata.bytes(path);
        }
        metadata.varint(self.tags.len() as u64);
        for tag in &self.tags {
            metadata.bytes(tag.as_bytes());
        }
        let content = match &self.files {
            None => Content::Inline(Bytes::new()),
            Some(root) => Content::Chunks(vec![ChunkRef { id: root.id, size: root.size, pointer: root.pointer }]),
        };
        let size = self.size();
        let mut other_attributes = vec![(METADATA_ATTRIBUTE, metadata.into_bytes().into())];
        if let Some(device) = self.device {
            other_attributes.push((DEVICE_ATTRIBUTE, Bytes::copy_from_slice(device.as_bytes())));
        }
        if self.not_before_ms > 0 {
            other_attributes.push((TIME_BOUND_ATTRIBUTE, Bytes::copy_from_slice(&self.not_before_ms.to_le_bytes())));
        }
        Entry { size, content, other_attributes, ..Entry::inline(EntryKind::Snapshot, Bytes::new()) }
    }

    /// Like `entry`, but keeps the attributes of `old` that this version does not know.
    pub(crate) fn to_entry_keeping_unknown(&self, old: &Entry) -> Entry {
        let mut entry = self.entry();
        entry
            .other_attributes
            .extend(old.other_attributes.iter().filter(|(tag, _)| *tag > TIME_BOUND_ATTRIBUTE).cloned());
        entry
    }

    /// Checks that every version of Potluck can decode the snapshot's entry.
    pub(crate) fn check(&self) -> Result<(), DecodeError> {
        let too_long = |field| Err(DecodeError::Invalid { field, why: "longer than its limit" });
        if self.host.len() > HOST_LIMIT {
            return too_long("host");
        }
        if self.paths.iter().any(|path| path.len() > PATH_LIMIT) {
            return too_long("path");
        }
        Self::from_entry(&self.entry()).map(drop)
    }

    /// Truncates host and paths to their limits. File names are unaffected.
    #[must_use]
    pub(crate) fn clipped(mut self) -> Self {
        self.host.truncate(truncate_to_bytes(&self.host, HOST_LIMIT).len());
        for path in &mut self.paths {
            path.truncate(PATH_LIMIT);
        }
        self
    }

    /// Decodes an entry. Accepts hosts and paths over their limits, which version 0.1.0 wrote.
    pub fn from_entry(entry: &Entry) -> Result<Self, DecodeError> {
        let value = |wanted| {
            entry.other_attributes.iter().find(|(tag, _)| *tag == wanted).map(|(_, value)| Decoder::new(value))
        };
        let missing = || DecodeError::Invalid { field: "snapshot", why: "missing" };
        let mut metadata = value(METADATA_ATTRIBUTE).ok_or_else(missing)?;
        let height = metadata.u8("height")?;
        let count = metadata.varint("count")?;
        let files = match &entry.content {
            Content::Inline(bytes) if bytes.is_empty() && count == 0 => None,
            Content::Chunks(chunks) if chunks.len() == 1 && height <= HEIGHT_LIMIT => {
                let ChunkRef { id, size, pointer } = chunks[0].clone();
                Some(Subtree { id, height, pointer, count, size })
            }
            _ => return Err(DecodeError::Invalid { field: "snapshot", why: "without a tree" }),
        };
        let complete = metadata.u8("complete")? == 1;
        let left_out = metadata.varint("left out")?;
        let new_bytes = metadata.varint("new bytes")?;
        let took_ms = metadata.varint("duration")?;
        let time_ms = metadata.u64("time")?;
        let host = metadata.text("host", ENTRY_LIMIT)?.to_string();
        let paths = (0..metadata.count("paths", ENTRY_LIMIT)?)
            .map(|_| Ok(Bytes::copy_from_slice(metadata.bytes("path", ENTRY_LIMIT)?)))
            .collect::<Result<_, DecodeError>>()?;
        let tags = (0..metadata.count("tags", TAGS_LIMIT)?)
            .map(|_| Ok(metadata.text("tag", TAG_LIMIT)?.to_string()))
            .collect::<Result<_, DecodeError>>()?;
        metadata.finish()?;

        let device = value(DEVICE_ATTRIBUTE).map(|mut value| value.id("device")).transpose()?;
        let not_before_ms = value(TIME_BOUND_ATTRIBUTE).map_or(Ok(0), |mut value| value.u64("heard of after"))?;
        Ok(Self { files, time_ms, host, device, paths, tags, complete, left_out, new_bytes, took_ms, not_before_ms })
    }

    pub(crate) fn identity(&self) -> SnapshotIdentity {
        (self.time_ms, truncate_to_bytes(&self.host, HOST_LIMIT).into(), self.files.as_ref().map(|root| root.id))
    }

    /// Whether one computer made both snapshots. A host name may change from day to day, so it counts only if the user
    /// chose it, in which case `device` is `None`.
    pub(crate) fn is_of_same_computer(&self, other: &Self) -> bool {
        self.device == other.device && (self.device.is_some() || self.host == other.host)
    }

    /// Whether the snapshot is dated in the future. A clock was then wrong, and it does not count as newer than others.
    #[must_use]
    pub fn is_dated_in_future(&self, now_ms: u64) -> bool {
        self.not_before_ms == NEVER || is_in_future(self.time_ms, now_ms)
    }

    /// Returns the best estimate of when the snapshot was made, in milliseconds since 1970.
    #[must_use]
    pub fn made_ms(&self, now_ms: u64) -> u64 {
        // Ignore a bound that came from a wrong clock on an owner's device.
        if is_in_future(self.not_before_ms, now_ms) { self.time_ms } else { self.time_ms.max(self.not_before_ms) }
    }

    /// Sets `not_before_ms` so that the snapshot sorts after all `older` ones, even if the clock was set back.
    /// Retention would otherwise drop the newest snapshot.
    pub(crate) fn order_after<'a>(&mut self, older: impl IntoIterator<Item = &'a Self>) {
        // Unlike `made_ms`, this does not know the current time, and so accepts even a bound that lies in the future.
        let times = older.into_iter().map(|snapshot| snapshot.time_ms.max(snapshot.not_before_ms));
        // Skip the times for which the new bound would be `NEVER` or overflow.
        let newest_ms = times.filter(|&time_ms| time_ms < NEVER - 1).max();
        self.not_before_ms = match newest_ms {
            Some(newest_ms) if newest_ms >= self.time_ms => newest_ms + 1,
            _ => 0,
        };
    }

    /// Returns the id: a keyed hash of all fields that the author sets, as 64 hex digits. Users give a short prefix of
    /// it.
    #[must_use]
    pub fn id(&self, keys: &VaultKeys) -> String {
        // This is the entry's identity, its encoding without locations, and not the snapshot's.
        let encoding = Self { not_before_ms: 0, ..self.clone() }.entry().identity();
        blake3::keyed_hash(&keys.tree_id, &[&b"snapshot"[..], &encoding].concat()).to_hex().to_string()
    }

    /// Returns the key in the tree of snapshots. Keys sort by time, and different snapshots have different keys.
    #[must_use]
    pub(crate) fn key(&self, keys: &VaultKeys) -> Bytes {
        format!("{:016x}-{}", self.time_ms, &self.id(keys)[..KEY_DIGITS]).into()
    }
}

fn is_in_future(time_ms: u64, now_ms: u64) -> bool {
    time_ms > now_ms.saturating_add(MAX_CLOCK_LEAD_MS)
}

#[cfg(test)]
mod tests {
    use potluck_proto::id::{Digest, StripeId};

    use super::*;
    use crate::vault::keys::VaultSecret;
    use crate::vault::pointer::{PendingPointer, PlaceholderTarget, StripeRef};

    fn snapshot() -> Snapshot {
        let stripe = StripeRef::Sealed(StripeId([7; 32]));
        let pointer = PendingPointer { stripe, offset: 1, len: 2, hash: Digest([3; 32]) };
        Snapshot {
            files: Some(Subtree { id: ChunkId([9; 32]), height: 1, pointer, count: 4, size: 5 }),
            time_ms: 258,
            host: "h".into(),
            device: Some(DeviceId([4; 32])),
            paths: vec!["/a".into()],
            tags: vec!["t".into()],
            complete: true,
            left_out: 6,
            new_bytes: 7,
            took_ms: 8,
            not_before_ms: 259,
        }
    }

    /// Golden: FORMAT.md, "Snapshot".
    #[test]
    fn a_snapshot_is_as_documented() {
        let entry = snapshot().entry();
        let metadata = b"\x01\x04\x01\x06\x07\x08\x02\x01\0\0\0\0\0\0\x01h\x01\x02/a\x01\x01t";
        let device = [4; 32];
        let after = [3, 1, 0, 0, 0, 0, 0, 0];
        let other = [(16, &metadata[..]), (17, &device[..]), (18, &after[..])];
        assert_eq!(entry.other_attributes, other.map(|(tag, value)| (tag, Bytes::copy_from_slice(value))));
        let bytes = entry.encode(&PlaceholderTarget).unwrap();
        let read = Entry::decode(&bytes, StripeRef::Open(0)).unwrap();
        assert_eq!(Snapshot::from_entry(&read), Ok(snapshot()));
        let keys = VaultSecret::from_bytes([3; 32]).keys();
        assert_eq!(snapshot().key(&keys), format!("0000000000000102-{}", &snapshot().id(&keys)[..16]));
        assert!(Snapshot::from_entry(&Entry::dir()).is_err());
    }

    #[test]
    fn a_guests_time_is_trusted_within_limits() {
        let keys = VaultSecret::from_bytes([3; 32]).keys();
        let snapshot = snapshot();
        assert_eq!(snapshot.made_ms(1_000), 259);
        assert_eq!(Snapshot { time_ms: 300, ..snapshot.clone() }.made_ms(1_000), 300);
        assert_eq!(Snapshot { not_before_ms: 1_001 + MAX_CLOCK_LEAD_MS, ..snapshot.clone() }.made_ms(1_000), 258);
        assert!(
            Snapshot { not_before_ms: NEVER, ..snapshot.clone() }.is_dated_in_future(1_000)
                && !snapshot.is_dated_in_future(1_000)
        );
        assert_eq!(Snapshot { not_before_ms: 0, ..snapshot.clone() }.id(&keys), snapshot.id(&keys));
    }

    #[test]
    fn the_newest_is_the_newest_though_the_clock_was_set_back() {
        const HOUR: u64 = 3_600_000;
        let at = |time_ms| Snapshot { time_ms, ..Snapshot::default() };
        let old = at(100 * HOUR);
        let now_ms = 101 * HOUR;
        let [mut back, mut next, mut right] = [99 * HOUR, 99 * HOUR + 1, now_ms].map(at);
        back.order_after([&old]);
        next.order_after([&back, &old]);
        assert!(old.made_ms(now_ms) < back.made_ms(now_ms) && back.made_ms(now_ms) < next.made_ms(now_ms));
        right.order_after([&old, &back, &next]);
        assert_eq!((right.not_before_ms, right.made_ms(now_ms)), (0, now_ms));
        // A clock that was years ahead does not affect other snapshots' times.
        right.order_after([&at(u64::MAX), &at(10_000 * HOUR)]);
        assert_eq!(right.made_ms(now_ms), now_ms);
    }

    #[test]
    fn an_empty_snapshot_round_trips() {
        let empty = Snapshot { files: None, ..snapshot() };
        assert_eq!(Snapshot::from_entry(&empty.entry()), Ok(empty.clone()));
        let keys = VaultSecret::from_bytes([3; 32]).keys();
        assert_ne!(empty.id(&keys), snapshot().id(&keys));
    }
}
