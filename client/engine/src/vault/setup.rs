//! Records how the computer that made a snapshot was set up, so that a replacement can be set up the same way.
//!
//! The nightly backup writes the record, as JSON in an attribute of the snapshot's first folder, and recovery reads it.
//! Layout: FORMAT.md, "A computer's set-up".

use std::collections::BTreeMap;

use bytes::Bytes;
use potluck_proto::encoding::Encoder;
use serde::{Deserialize, Serialize};

use super::entry::{ENTRY_LIMIT, Entry};

const TAG_SETUP: u64 = 25;

/// Longest record, in bytes. The snapshot's list of missing files needs the rest of the folder's entry.
const RECORD_LIMIT: usize = 10 << 10;

/// Bytes of an entry that its own fields and the attribute's frame may take.
const ENTRY_OVERHEAD: usize = 64;

/// The start times of one computer's last nightly backups, in milliseconds since 1970, in ascending order.
///
/// They detect a cloned computer. A clone has the same key, and perhaps the same name, but from then on each of the two
/// lacks the other's times.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct BackupTimes(Vec<u64>);

impl BackupTimes {
    /// Most times that are kept.
    pub(crate) const LIMIT: usize = 32;

    /// Most bytes that the times add to a record: the JSON key, and 20 digits and a comma for each.
    const MAX_ENCODED_LEN: usize = 16 + 21 * Self::LIMIT;

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Appends a backup's start time, and drops the oldest times beyond the limit.
    pub(crate) fn push(&mut self, time_ms: u64) {
        // If the clock was set back, continue after the last time. The milliseconds keep two clones' numbers different.
        let after_last = self.0.last().filter(|last| **last >= time_ms).map(|it| it.saturating_add(1 + time_ms % 1000));
        self.0.push(after_last.unwrap_or(time_ms));
        self.0.drain(..self.0.len().saturating_sub(Self::LIMIT));
    }

    pub(crate) fn has(&self, time_ms: u64) -> bool {
        self.0.contains(&time_ms)
    }

    /// Whether the list reaches back to this time, but does not contain it.
    pub(crate) fn lacks(&self, time_ms: u64) -> bool {
        self.0.first().is_some_and(|first| *first < time_ms) && !self.has(time_ms)
    }

    /// Whether this list contains the other's last backup.
    pub(crate) fn continues(&self, other: &Self) -> bool {
        other.0.last().is_some_and(|last| self.has(*last))
    }

    /// Whether the other computer has backed up after the two diverged. A computer that was restored from a disk image
    /// also diverges from its former self, but that one never backs up again.
    pub(crate) fn is_active_clone(&self, other: &Self) -> bool {
        let Some(&last) = other.0.last() else { return false };
        self.lacks(last) && self.0.iter().any(|own| *own < last && other.lacks(*own))
    }

    /// Whether each list has a backup that the other lacks.
    pub(crate) fn has_diverged_from(&self, other: &Self) -> bool {
        let is_unknown_to = |one: &Self, other: &Self| one.0.last().is_some_and(|last| other.lacks(*last));
        is_unknown_to(self, other) && is_unknown_to(other, self)
    }
}

/// A copy of the vault that a computer keeps up to date.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecordedCopy {
    /// Its folder, as that computer's system writes it.
    pub path: String,
    /// When its last complete update began, in milliseconds since 1970.
    pub updated_ms: Option<u64>,
}

/// A computer's set-up. Its reader must not trust it: a thief can write one too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ComputerSetup {
    /// The user's home folder, in the form of a snapshot's paths.
    pub(crate) home: String,
    /// The ids of the computer's devices.
    pub(crate) devices: Vec<String>,
    /// The `selection_id` of the paths and tags that the schedule has backed up. If the snapshot has other paths or
    /// tags, it has only inherited this record from an earlier one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) selection: Option<String>,
    /// Whether the computer may prune without a passphrase.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) prunes: Option<bool>,
    /// Whether the computer runs a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_node: Option<bool>,
    /// The text of `agent.toml`.
    pub agent: Option<String>,
    /// The text of `choices.json`.
    pub choices: Option<String>,
    /// The text of `nightly.toml`.
    pub profile: Option<String>,
    /// The copies that the computer keeps up to date.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) copies: Vec<RecordedCopy>,
    /// The folders and copies that are not on the computer's own disk, by their paths in the form of a snapshot's.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) disks: BTreeMap<String, FolderOnDisk>,
    /// When the computer's last nightly backups began.
    #[serde(skip_serializing_if = "BackupTimes::is_empty")]
    pub(crate) trail: BackupTimes,
    /// This is the final backup of a computer that has been replaced. The computer stops backing up if this backup is
    /// complete and has no gap that the user has not accepted. The run sets the flag in advance, and the backup clears
    /// it if it finds no successor.
    #[serde(rename = "last", skip_serializing_if = "std::ops::Not::not")]
    pub is_last: bool,
}

/// The location of a folder that is not on the computer's own disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FolderOnDisk {
    /// The folder's path from the top of the disk.
    pub(crate) inside: std::path::PathBuf,
    /// The identities of the disks that take turns holding it, the latest first. Not every disk has one.
    pub(crate) ids: Vec<String>,
    /// The disk is not built into the computer, so it has probably survived the computer's loss.
    pub(crate) is_external: bool,
    /// A snapshot of the previous computer that has the folder. It stands in for a backup until the disk has been
    /// connected here.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "stand_in")]
    pub(crate) predecessor_snapshot: Option<String>,
}

impl FolderOnDisk {
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        !self.ids.is_empty() && self.ids == other.ids && self.inside == other.inside
    }
}

impl ComputerSetup {
    /// Encodes the record, and returns whether it is complete. If it would be too long, the longest texts are left out.
    #[must_use]
    pub fn encode(mut self) -> (Bytes, bool) {
        let mut is_complete = true;
        loop {
            let record = serde_json::to_vec(&self).unwrap_or_default();
            let texts = [&mut self.agent, &mut self.choices, &mut self.profile].into_iter().filter(|it| it.is_some());
            let is_too_long = record.len() + BackupTimes::MAX_ENCODED_LEN > RECORD_LIMIT;
            match texts.max_by_key(|text| text.as_ref().map(String::len)) {
                Some(longest) if is_too_long => {
                    *longest = None;
                    is_complete = false;
                }
                None if is_too_long && self.disks.pop_last().is_some() => is_complete = false,
                None if is_too_long && self.copies.pop().is_some() => is_complete = false,
                _ => return (record.into(), is_complete),
            }
        }
    }

    /// Adds to an encoded record which paths and tags it was made for.
    pub(crate) fn with_selection(record: Bytes, paths: &[Bytes], tags: &[String]) -> Bytes {
        let selection = Some(selection_id(paths, tags));
        serde_json::from_slice(&record).map_or(record, |setup| Self { selection, ..setup }.encode().0)
    }

    /// Encodes the record with the backup times, for which [`ComputerSetup::encode`] has left space.
    pub(crate) fn with_backup_times(self, trail: BackupTimes) -> Bytes {
        serde_json::to_vec(&Self { trail, ..self }).unwrap_or_default().into()
    }

    /// Returns the encoded record in a folder's entry.
    pub(crate) fn record_in(entry: &Entry) -> Option<&Bytes> {
        entry.other.iter().find(|(tag, _)| *tag == TAG_SETUP).map(|(_, record)| record)
    }

    /// Returns the set-up in a folder's entry, if it has one that can be read.
    #[must_use]
    pub fn of(entry: &Entry) -> Option<Self> {
        serde_json::from_slice(Self::record_in(entry)?).ok()
    }

    /// Stores an encoded record in an entry, if it fits.
    pub(crate) fn write_to(record: Bytes, entry: &mut Entry) {
        entry.other.retain(|(tag, _)| *tag != TAG_SETUP);
        if entry.identity().len() + record.len() + ENTRY_OVERHEAD <= ENTRY_LIMIT {
            entry.other.push((TAG_SETUP, record));
            entry.other.sort_by_key(|(tag, _)| *tag);
        }
    }
}

/// Returns a hash that identifies a snapshot's paths and tags.
pub(crate) fn selection_id(paths: &[Bytes], tags: &[String]) -> String {
    let mut encoder = Encoder::new();
    encoder.varint(paths.len() as u64);
    for path in paths {
        encoder.bytes(path);
    }
    for tag in tags {
        encoder.bytes(tag.as_bytes());
    }
    blake3::hash(encoder.as_slice()).to_hex()[..32].into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Golden: FORMAT.md, "A computer's set-up".
    #[test]
    fn a_record_is_as_documented() {
        let setup = ComputerSetup { home: "/people/a".into(), profile: Some("p".into()), ..ComputerSetup::default() };
        let mut entry = Entry::dir();
        ComputerSetup::write_to(setup.clone().encode().0, &mut entry);
        let json = r#"{"home":"/people/a","devices":[],"agent":null,"choices":null,"profile":"p"}"#;
        assert_eq!(entry.other, [(25, Bytes::from(json))]);
        assert_eq!(ComputerSetup::of(&entry), Some(setup));
    }

    #[test]
    fn copies_and_the_trail_are_as_documented() {
        let copies = vec![RecordedCopy { path: "/disk".into(), updated_ms: Some(1) }];
        let record = ComputerSetup { copies, is_last: true, ..ComputerSetup::default() }
            .with_backup_times(BackupTimes(vec![2, 3]));
        assert!(record.ends_with(br#""copies":[{"path":"/disk","updated_ms":1}],"trail":[2,3],"last":true}"#));
    }

    #[test]
    fn backup_times_diverge_only_if_both_computers_continue() {
        let mut states = vec![BackupTimes::default()];
        for time_ms in (1..50).chain([9000, 50, 2]).chain(51..100) {
            let mut next = states[states.len() - 1].clone();
            next.push(time_ms);
            assert!(states.iter().all(|earlier| !next.has_diverged_from(earlier)), "a wrong clock makes no twin");
            states.push(next);
        }
        assert!(BackupTimes(vec![1, 2]).has_diverged_from(&BackupTimes(vec![1, 3])));
        assert!(!BackupTimes(vec![1, 2]).has_diverged_from(&BackupTimes(vec![3])), "it has only lost its file");
        assert!(BackupTimes(vec![1, 2]).is_active_clone(&BackupTimes(vec![1, 3])));
        assert!(
            !BackupTimes(vec![1, 4, 5]).is_active_clone(&BackupTimes(vec![1, 2, 3])),
            "the old one has not run since the move"
        );
    }

    #[test]
    fn a_long_profile_does_not_displace_the_agents_settings() {
        let setup =
            ComputerSetup { agent: Some("a".into()), profile: Some("p".repeat(20_000)), ..ComputerSetup::default() };
        let (record, is_complete) = setup.clone().encode();
        let mut entry = Entry::dir();
        ComputerSetup::write_to(record, &mut entry);
        assert_eq!((ComputerSetup::of(&entry), is_complete), (Some(ComputerSetup { profile: None, ..setup }), false));
    }
}
