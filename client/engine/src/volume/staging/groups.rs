//! The staging's operations on [file groups](crate::file_group).

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;

use super::changes::Record;
use super::{Change, PATHS_SHOWN, Put, Staging, Version};
use crate::file_group::FileGroup;

impl Staging {
    /// The groups with an unfinished file, or a change from this position of the journal on. Most are single files.
    pub(in crate::volume) fn groups_changed_since(&self, position: u64) -> BTreeSet<FileGroup> {
        let changed =
            self.changes().iter().filter(|(_, change)| change.made >= position || change.unfinished.is_some());
        changed.filter_map(|(key, _)| FileGroup::of(key)).collect()
    }

    /// The first unfinished files that matter to a user, and the roots of the groups that wait for them.
    pub(super) fn held_back(&self) -> BTreeSet<Bytes> {
        let mut keys = BTreeSet::new();
        for key in self.unfinished().iter().take(PATHS_SHOWN) {
            let size = self.changes().get(key).and_then(Change::shown).map_or(0, |draft| draft.size);
            if let Some(group) = FileGroup::of(key).filter(|group| !group.is_reader_trace(key, size)) {
                keys.extend([group.root().clone(), key.clone()]);
            }
        }
        keys
    }

    /// Stages members of a group as the mount shows them.
    pub(in crate::volume) fn pin(&mut self, pins: Vec<Put>, now_ms: u64) -> io::Result<()> {
        if pins.is_empty() {
            return Ok(());
        }
        // That earlier moment lacks the pins.
        self.small_save = None;
        self.put(pins, now_ms)
    }

    /// Makes the commit keep the vault's version of a group as a conflict copy, if the mount has changed the group.
    pub(in crate::volume) fn force_conflict(&mut self, group: &FileGroup) -> io::Result<()> {
        let members = group.members_in(self.changes());
        let Some((key, change)) = members.into_iter().find(|(key, change)| change.alters(group, key)) else {
            return Ok(());
        };
        let record = (key.clone(), Record::Set(Change { based: Some(Version::UNKNOWN), ..change.clone() }));
        self.small_save = None;
        self.append(vec![record], &[])
    }
}
