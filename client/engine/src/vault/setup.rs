//! How the computer that made a snapshot was set up, so that its successor can be set up alike.
//!
//! The record is an attribute of the snapshot's first folder. Layout: FORMAT.md, "A computer's set-up".

use bytes::Bytes;
use potluck_proto::encoding::Encoder;
use serde::{Deserialize, Serialize};

use super::entry::{ENTRY_LIMIT, Entry};

const TAG_SETUP: u64 = 25;

/// Longest record, in bytes. The snapshot's gaps need the rest of the entry.
const RECORD_LIMIT: usize = 10 << 10;

/// Bytes of an entry that its own fields and the attribute's frame may take.
const FRAME_LEN: usize = 64;

/// A computer's set-up. Its reader must not trust it: a thief can write one too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Setup {
    /// The user's home folder, in the form of a snapshot's paths.
    pub home: String,
    /// The ids of the computer's devices.
    pub devices: Vec<String>,
    /// The id of the paths and tags that the schedule has backed up. A backup with others has only inherited the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selection: Option<String>,
    /// Whether the computer may prune without a passphrase.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prunes: Option<bool>,
    /// The text of `agent.toml`.
    pub agent: Option<String>,
    /// The text of `choices.json`.
    pub choices: Option<String>,
    /// The text of `nightly.toml`.
    pub profile: Option<String>,
}

impl Setup {
    /// Its record. If that would be too long, the longest texts are left out. Also returns whether all are in it.
    #[must_use]
    pub fn encode(mut self) -> (Bytes, bool) {
        let mut is_whole = true;
        loop {
            let record = serde_json::to_vec(&self).unwrap_or_default();
            let texts = [&mut self.agent, &mut self.choices, &mut self.profile].into_iter().filter(|it| it.is_some());
            match texts.max_by_key(|text| text.as_ref().map(String::len)) {
                Some(longest) if record.len() > RECORD_LIMIT => (*longest, is_whole) = (None, false),
                _ => return (record.into(), is_whole),
            }
        }
    }

    /// A record that also says which paths and tags it was made for.
    pub(crate) fn with_selection(record: Bytes, paths: &[Bytes], tags: &[String]) -> Bytes {
        let selection = Some(selection_id(paths, tags));
        serde_json::from_slice(&record).map_or(record, |setup| Self { selection, ..setup }.encode().0)
    }

    pub(crate) fn record_in(entry: &Entry) -> Option<&Bytes> {
        entry.other.iter().find(|(tag, _)| *tag == TAG_SETUP).map(|(_, record)| record)
    }

    /// The set-up in a folder's entry, if it has one that can be read.
    #[must_use]
    pub fn of(entry: &Entry) -> Option<Self> {
        serde_json::from_slice(Self::record_in(entry)?).ok()
    }

    /// Adds a record to a new entry, if that has room for it.
    pub(crate) fn give(record: Bytes, entry: &mut Entry) {
        if entry.identity().len() + record.len() + FRAME_LEN <= ENTRY_LIMIT {
            entry.other.push((TAG_SETUP, record));
            entry.other.sort_by_key(|(tag, _)| *tag);
        }
    }
}

/// The id of a snapshot's paths and tags.
pub(crate) fn selection_id(paths: &[Bytes], tags: &[String]) -> String {
    let mut encoder = Encoder::new();
    encoder.varint(paths.len() as u64);
    paths.iter().for_each(|path| _ = encoder.bytes(path));
    tags.iter().for_each(|tag| _ = encoder.bytes(tag.as_bytes()));
    blake3::hash(encoder.as_slice()).to_hex()[..32].into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Golden: FORMAT.md, "A computer's set-up".
    #[test]
    fn a_record_is_as_documented() {
        let setup = Setup { home: "/people/a".into(), profile: Some("p".into()), ..Setup::default() };
        let mut entry = Entry::dir();
        Setup::give(setup.clone().encode().0, &mut entry);
        let json = r#"{"home":"/people/a","devices":[],"agent":null,"choices":null,"profile":"p"}"#;
        assert_eq!(entry.other, [(25, Bytes::from(json))]);
        assert_eq!(Setup::of(&entry), Some(setup));
    }

    #[test]
    fn a_long_profile_does_not_cost_the_notices() {
        let setup = Setup { agent: Some("a".into()), profile: Some("p".repeat(20_000)), ..Setup::default() };
        let ((record, is_whole), mut entry) = (setup.clone().encode(), Entry::dir());
        Setup::give(record, &mut entry);
        assert_eq!((Setup::of(&entry), is_whole), (Some(Setup { profile: None, ..setup }), false));
    }
}
