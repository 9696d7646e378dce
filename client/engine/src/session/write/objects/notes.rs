//! The metadata ("notes") that a gateway stores with a file: headers, checksums, tags and properties. Layout:
//! FORMAT.md, "Gateways".

use std::collections::BTreeMap;

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::Digest;

use super::ObjectStore;
use crate::vault::entry::{ENTRY_LIMIT, Entry};

/// The tag of the optional field of a tree entry that holds the notes.
const TAG_NOTES: u64 = 21;

/// The notes begin with this many bytes of the content id, which ties them to one version of the file.
const CONTENT_ID_PREFIX_LEN: usize = 8;

/// A file's gateway metadata, as names and values.
pub type ObjectNotes = BTreeMap<String, String>;

impl ObjectStore {
    /// Returns a keyed hash of an entry's content, which also depends on its chunk boundaries.
    #[must_use]
    pub fn content_id(&self, entry: &Entry) -> Digest {
        entry.content_id(&self.session.inner.keys)
    }

    /// Returns an entry's notes. They are empty once another front end has changed the content, as the checksums would
    /// be wrong.
    #[must_use]
    pub fn notes(&self, entry: &Entry) -> ObjectNotes {
        let value = entry.other_attributes.iter().find(|(tag, _)| *tag == TAG_NOTES);
        let value = value.and_then(|(_, value)| value.strip_prefix(&self.content_id(entry).0[..CONTENT_ID_PREFIX_LEN]));
        value.and_then(|value| decode(value).ok()).unwrap_or_default()
    }

    /// Returns `entry` with its notes replaced by `notes`.
    #[must_use]
    pub fn with_notes(&self, mut entry: Entry, notes: &ObjectNotes) -> Entry {
        entry.other_attributes.retain(|(tag, _)| *tag != TAG_NOTES);
        if !notes.is_empty() {
            let mut value = Encoder::new();
            value.raw(&self.content_id(&entry).0[..CONTENT_ID_PREFIX_LEN]);
            for (name, text) in notes {
                value.bytes(name.as_bytes()).bytes(text.as_bytes());
            }
            entry.other_attributes.push((TAG_NOTES, value.into_bytes().into()));
            entry.other_attributes.sort_by_key(|(tag, _)| *tag);
        }
        entry
    }
}

fn decode(value: &[u8]) -> Result<ObjectNotes, DecodeError> {
    let mut decoder = Decoder::new(value);
    let mut notes = ObjectNotes::new();
    while decoder.left() > 0 {
        let mut text = || decoder.bytes("note", ENTRY_LIMIT).map(|text| String::from_utf8_lossy(text).into_owned());
        notes.insert(text()?, text()?);
    }
    Ok(notes)
}
