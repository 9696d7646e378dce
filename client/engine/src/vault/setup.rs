//! Records how the computer that made a snapshot was set up, so that a replacement can be set up the same way.
//!
//! The nightly backup writes the record, and recovery reads it. It is JSON, in an attribute of the tree entry of the
//! first folder that the snapshot backs up. A later snapshot that reuses that entry unchanged *inherits* the record.
//! Layout: FORMAT.md, "A computer's set-up".
//!
//! `encode` makes the record. `with_selection` and `with_backup_times` each add a field and encode it again, and
//! `write_to` stores it in the entry.

mod backup_times;

use std::collections::BTreeMap;

use bytes::Bytes;
use potluck_proto::encoding::Encoder;
use serde::{Deserialize, Serialize};

pub(crate) use self::backup_times::BackupTimes;
use super::entry::{ENTRY_LIMIT, Entry};

/// The number of the entry's attribute that holds the record.
const SETUP_ATTRIBUTE: u64 = 25;

/// Longest record, in bytes. The snapshot's list of missing files needs the rest of the folder's entry.
const RECORD_LIMIT: usize = 10 << 10;

/// Bytes of an entry that its own fields and the attribute's frame may take.
const ENTRY_OVERHEAD: usize = 64;

/// A copy of the vault in a local folder, such as on an external disk, that a computer keeps up to date.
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
    /// A hash (`selection_id`) of the paths and tags that the schedule has backed up. If the snapshot has other paths
    /// or tags, it has only inherited this record from an earlier one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) selection: Option<String>,
    /// Whether the computer may prune without a passphrase.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "prunes")]
    pub(crate) may_prune_unattended: Option<bool>,
    /// Whether the computer runs a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_node: Option<bool>,
    /// The text of `agent.toml`.
    #[serde(rename = "agent")]
    pub agent_toml: Option<String>,
    /// The text of `choices.json`.
    #[serde(rename = "choices")]
    pub choices_json: Option<String>,
    /// The text of `nightly.toml`.
    #[serde(rename = "profile")]
    pub profile_toml: Option<String>,
    /// The copies that the computer keeps up to date.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) copies: Vec<RecordedCopy>,
    /// The folders and copies that are not on the computer's own disk, by their paths in the form of a snapshot's.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) disks: BTreeMap<String, FolderOnDisk>,
    /// When the computer's last nightly backups began. They reveal a cloned computer, whose list has other times.
    #[serde(skip_serializing_if = "BackupTimes::is_empty")]
    #[serde(rename = "trail")]
    pub(crate) backup_times: BackupTimes,
    /// This is the final backup of a computer that another one replaces.
    ///
    /// The nightly run sets the flag if this backup could be the final one. The backup clears it unless the vault names
    /// a computer that replaces this one. After a complete final backup without any unaccepted gap, the computer stops
    /// backing up.
    #[serde(rename = "last", skip_serializing_if = "std::ops::Not::not")]
    pub is_final_backup: bool,
}

/// The location of a folder that is not on the computer's own disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FolderOnDisk {
    /// The folder's path from the top of the disk.
    #[serde(rename = "inside")]
    pub(crate) path_on_disk: std::path::PathBuf,
    /// The identities of the disks that are used in rotation for it, the latest first. Not every disk has one.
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
        !self.ids.is_empty() && self.ids == other.ids && self.path_on_disk == other.path_on_disk
    }
}

impl ComputerSetup {
    /// Encodes the record, and returns whether it is complete. Parts are left out until it is short enough.
    #[must_use]
    pub fn encode(mut self) -> (Bytes, bool) {
        let mut is_complete = true;
        loop {
            let record = serde_json::to_vec(&self).unwrap_or_default();
            let fits = record.len() + BackupTimes::MAX_ENCODED_LEN <= RECORD_LIMIT;
            if fits || !self.drop_one_part() {
                return (record.into(), is_complete);
            }
            is_complete = false;
        }
    }

    /// Drops the longest of the files' texts, or else one disk, or else one copy. Returns false if none is left.
    fn drop_one_part(&mut self) -> bool {
        let texts = [&mut self.agent_toml, &mut self.choices_json, &mut self.profile_toml]
            .into_iter()
            .filter(|text| text.is_some());
        if let Some(longest_text) = texts.max_by_key(|text| text.as_ref().map(String::len)) {
            *longest_text = None;
            return true;
        }
        self.disks.pop_last().is_some() || self.copies.pop().is_some()
    }

    /// Adds to an encoded record which paths and tags it was made for.
    pub(crate) fn with_selection(record: Bytes, paths: &[Bytes], tags: &[String]) -> Bytes {
        let selection = Some(selection_id(paths, tags));
        let Ok(setup) = serde_json::from_slice(&record) else { return record };
        let (new_record, _is_complete) = Self { selection, ..setup }.encode();
        new_record
    }

    /// Encodes the record with the backup times, for which [`ComputerSetup::encode`] has left space.
    pub(crate) fn with_backup_times(self, backup_times: BackupTimes) -> Bytes {
        serde_json::to_vec(&Self { backup_times, ..self }).unwrap_or_default().into()
    }

    /// Returns the encoded record in a folder's entry.
    pub(crate) fn record_in(entry: &Entry) -> Option<&Bytes> {
        entry.other_attributes.iter().find(|(tag, _)| *tag == SETUP_ATTRIBUTE).map(|(_, record)| record)
    }

    /// Returns the set-up in a folder's entry, if it has one that can be read.
    #[must_use]
    pub fn of(entry: &Entry) -> Option<Self> {
        serde_json::from_slice(Self::record_in(entry)?).ok()
    }

    /// Stores an encoded record in an entry, if it fits.
    pub(crate) fn write_to(record: Bytes, entry: &mut Entry) {
        entry.other_attributes.retain(|(tag, _)| *tag != SETUP_ATTRIBUTE);
        // An entry's identity is its encoding, and so gives its size.
        let entry_len = entry.identity().len();
        if entry_len + record.len() + ENTRY_OVERHEAD <= ENTRY_LIMIT {
            entry.other_attributes.push((SETUP_ATTRIBUTE, record));
            entry.other_attributes.sort_by_key(|(tag, _)| *tag);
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
        let setup =
            ComputerSetup { home: "/people/a".into(), profile_toml: Some("p".into()), ..ComputerSetup::default() };
        let mut entry = Entry::dir();
        ComputerSetup::write_to(setup.clone().encode().0, &mut entry);
        let json = r#"{"home":"/people/a","devices":[],"agent":null,"choices":null,"profile":"p"}"#;
        assert_eq!(entry.other_attributes, [(25, Bytes::from(json))]);
        assert_eq!(ComputerSetup::of(&entry), Some(setup));
    }

    #[test]
    fn copies_and_the_trail_are_as_documented() {
        let copies = vec![RecordedCopy { path: "/disk".into(), updated_ms: Some(1) }];
        let record = ComputerSetup { copies, is_final_backup: true, ..ComputerSetup::default() }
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
        let setup = ComputerSetup {
            agent_toml: Some("a".into()),
            profile_toml: Some("p".repeat(20_000)),
            ..ComputerSetup::default()
        };
        let (record, is_complete) = setup.clone().encode();
        let mut entry = Entry::dir();
        ComputerSetup::write_to(record, &mut entry);
        assert_eq!(
            (ComputerSetup::of(&entry), is_complete),
            (Some(ComputerSetup { profile_toml: None, ..setup }), false)
        );
    }
}
