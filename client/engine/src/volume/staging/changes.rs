//! The staged changes by key. Live operations and the replay of the journal both go through [`Changes::apply`].

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::draft::{Draft, Fill, Metadata, Version};
use super::journal::Data;
use crate::file_group::FileGroup;

/// Memory that a change, its draft and an extent take, roughly, in bytes.
const CHANGE_COST: usize = 200;
const DRAFT_COST: usize = 500;
const EXTENT_COST: usize = 80;

/// What is to become of one key.
#[derive(Clone)]
pub(in crate::volume) struct Change {
    /// What the vault had there when the change began. Anything else at the commit is another device's work.
    pub(in crate::volume) based: Option<Version>,
    /// `None` removes the key.
    pub(in crate::volume) draft: Option<Arc<Draft>>,
    /// When it began to wait, in milliseconds since 1970.
    pub(super) since_ms: u64,
    /// The position of the last frame that touched it.
    pub(super) made: u64,
}

impl Change {
    pub(in crate::volume) fn bytes(&self) -> u64 {
        self.draft.as_ref().map_or(0, |draft| draft.staged)
    }

    /// Whether it changes the group that it is in. A pin, new metadata and a reader's trace do not.
    pub(in crate::volume) fn alters(&self, group: &FileGroup, key: &[u8]) -> bool {
        match &self.draft {
            Some(draft) if group.is_significant(key, draft.size) => {
                !draft.is_unwritten() || self.based != Some(Version::of(&draft.origin.entry))
            }
            _ => self.based.is_some_and(|based| based.is_significant_in(group, key)),
        }
    }

    fn memory(&self) -> usize {
        CHANGE_COST + self.draft.as_ref().map_or(0, |draft| DRAFT_COST + draft.extents.len() * EXTENT_COST)
    }
}

/// One step of an operation, on one key.
pub(super) enum Record {
    Set(Change),
    Describe(Metadata),
    /// Its bytes are the frame's data.
    Write(Fill),
    Zero(Fill),
    /// The heads of the state that the changes lie on from here. Its key is empty.
    Base(Bytes),
}

impl Record {
    pub(super) fn edit(self, draft: &mut Draft, made: u64, data: &Data) {
        match self {
            Self::Set(_) | Self::Base(_) => {}
            Self::Describe(metadata) => draft.metadata = metadata,
            Self::Write(fill) => draft.fill(&fill, made, Some(data.clone())),
            Self::Zero(fill) => draft.fill(&fill, made, None),
        }
    }
}

#[derive(Default)]
pub(super) struct Changes {
    pub(super) by_key: BTreeMap<Bytes, Change>,
    /// Bytes of files that wait.
    pub(super) bytes: u64,
    pub(super) memory: usize,
    /// The heads of the state that they lie on, if those are known.
    pub(super) base: Option<Bytes>,
}

impl Changes {
    /// Applies a record from the frame at `made`; `None` if it edits a key that has no draft.
    pub(super) fn apply(&mut self, key: Bytes, record: Record, made: u64, data: &Data) -> Option<()> {
        let change = match record {
            Record::Set(change) => change,
            Record::Base(heads) => {
                self.base = Some(heads);
                return Some(());
            }
            edit => {
                self.by_key.get(&key)?.draft.as_ref()?;
                let mut change = self.remove(&key)?;
                edit.edit(Arc::make_mut(change.draft.as_mut()?), made, data);
                change
            }
        };
        self.insert(key, Change { made, ..change });
        Some(())
    }

    pub(super) fn insert(&mut self, key: Bytes, change: Change) {
        self.remove(&key);
        self.bytes += change.bytes();
        self.memory += change.memory();
        self.by_key.insert(key, change);
    }

    fn remove(&mut self, key: &[u8]) -> Option<Change> {
        let change = self.by_key.remove(key)?;
        self.bytes -= change.bytes();
        self.memory -= change.memory();
        Some(change)
    }
}
