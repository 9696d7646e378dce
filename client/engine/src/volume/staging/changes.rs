//! The staged changes by key. Live operations and the replay of the journal both go through [`Changes::apply`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::Frozen;
use super::draft::{Draft, Fill, Metadata, Version};
use super::folder_move::FolderMove;
use super::journal::Data;
use crate::file_group::FileGroup;

/// Memory that a change, a draft and an extent take, roughly, in bytes.
const CHANGE_COST: usize = 200;
const DRAFT_COST: usize = 500;
const EXTENT_COST: usize = 80;

/// What is to become of one key.
#[derive(Clone)]
pub(in crate::volume) struct Change {
    /// What the vault had there when the change began. Anything else at the commit is another device's work.
    pub(in crate::volume) based: Option<Version>,
    /// What a commit publishes. `None` removes the key.
    pub(in crate::volume) draft: Option<Arc<Draft>>,
    /// A new or truncated file that is still open for writing. Only this mount sees it, in the place of `draft`.
    pub(in crate::volume) unfinished: Option<Arc<Draft>>,
    /// When it began to wait, in milliseconds since 1970.
    pub(super) since_ms: u64,
    /// The position of the last frame that touched it.
    pub(super) made: u64,
}

impl Change {
    /// What the mount shows at its key.
    pub(in crate::volume) fn shown(&self) -> Option<&Arc<Draft>> {
        self.unfinished.as_ref().or(self.draft.as_ref())
    }

    pub(in crate::volume) fn drafts(&self) -> impl Iterator<Item = &Arc<Draft>> {
        self.draft.iter().chain(&self.unfinished)
    }

    pub(in crate::volume) fn bytes(&self) -> u64 {
        self.drafts().map(|draft| draft.staged).sum()
    }

    /// Whether it has work that a commit of these frozen changes does not publish.
    pub(in crate::volume) fn outlasts(&self, frozen: &Frozen) -> bool {
        self.made >= frozen.position || self.unfinished.is_some()
    }

    /// Whether publishing its unfinished file would replace any contents.
    pub(in crate::volume) fn has_previous_version(&self) -> bool {
        self.draft.as_ref().is_some_and(|draft| draft.size > 0)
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

    pub(super) fn memory(&self) -> usize {
        CHANGE_COST + self.drafts().map(|draft| DRAFT_COST + draft.extents.len() * EXTENT_COST).sum::<usize>()
    }
}

/// One step of an operation, on one key.
#[derive(Clone)]
pub(super) enum Record {
    Set(Change),
    Describe(Metadata),
    /// Its bytes are the frame's data.
    Write(Fill),
    Zero(Fill),
    /// The heads of the state that the changes lie on from here. Its key is empty.
    Base(Bytes),
    /// The unfinished file becomes the draft.
    Finish,
    /// Its key is the source.
    Move(FolderMove),
}

impl Record {
    pub(super) fn edit(self, draft: &mut Draft, made: u64, data: &Data) {
        match self {
            Self::Set(_) | Self::Base(_) | Self::Finish | Self::Move(_) => {}
            Self::Describe(metadata) => draft.metadata = metadata,
            Self::Write(fill) => draft.fill(&fill, made, Some(data.clone())),
            Self::Zero(fill) => draft.fill(&fill, made, None),
        }
    }
}

#[derive(Default)]
pub(super) struct Changes {
    pub(super) by_key: BTreeMap<Bytes, Change>,
    /// The keys at which a file or folder is shown, as opposed to removed.
    pub(super) shown: BTreeSet<Bytes>,
    /// The keys of the unfinished files.
    pub(super) unfinished: BTreeSet<Bytes>,
    /// The folder moves, in order. The keys of all changes are those after the last one.
    pub(super) moves: Vec<FolderMove>,
    /// Bytes of files that wait.
    pub(super) bytes: u64,
    pub(super) memory: usize,
    /// When the oldest change began to wait, in milliseconds since 1970.
    pub(super) since_ms: Option<u64>,
    /// The heads of the state that they lie on, if those are known.
    pub(super) base: Option<Bytes>,
}

impl Changes {
    /// Applies a record from the frame at `made`; `None` if it edits a key that has no draft.
    ///
    /// Only a write needs the frame's `data`.
    pub(super) fn apply(&mut self, key: Bytes, record: Record, made: u64, data: Option<&Data>) -> Option<()> {
        match record {
            Record::Set(change) => self.insert(key, Change { made, ..change }),
            Record::Base(heads) => self.base = Some(heads),
            Record::Move(step) => {
                step.rekey(&mut self.by_key);
                step.rekey_set(&mut self.shown);
                step.rekey_set(&mut self.unfinished);
                self.moves.push(FolderMove { position: made, ..step });
            }
            Record::Finish => {
                self.unfinished.take(&key)?;
                self.update(&key, made, |change| change.draft = change.unfinished.take())?;
            }
            edit => {
                self.shown.get(&key)?;
                let data = data?;
                self.update(&key, made, |change| {
                    if let Some(draft) = change.unfinished.as_mut().or(change.draft.as_mut()) {
                        edit.edit(Arc::make_mut(draft), made, data);
                    }
                })?;
            }
        }
        Some(())
    }

    /// The base, if any change lies on it.
    pub(super) fn base_in_use(&self) -> Option<&Bytes> {
        if self.by_key.is_empty() { None } else { self.base.as_ref() }
    }

    fn update(&mut self, key: &[u8], made: u64, update: impl FnOnce(&mut Change)) -> Option<()> {
        let change = self.by_key.get_mut(key)?;
        self.bytes -= change.bytes();
        self.memory -= change.memory();
        update(change);
        change.made = made;
        self.bytes += change.bytes();
        self.memory += change.memory();
        Some(())
    }

    pub(super) fn insert(&mut self, key: Bytes, change: Change) {
        for (keys, is_member) in
            [(&mut self.shown, change.shown().is_some()), (&mut self.unfinished, change.unfinished.is_some())]
        {
            if is_member {
                keys.insert(key.clone());
            } else {
                keys.remove(&key);
            }
        }
        self.bytes += change.bytes();
        self.memory += change.memory();
        self.since_ms = self.since_ms.into_iter().chain([change.since_ms]).min();
        if let Some(old) = self.by_key.insert(key, change) {
            self.bytes -= old.bytes();
            self.memory -= old.memory();
        }
    }
}
