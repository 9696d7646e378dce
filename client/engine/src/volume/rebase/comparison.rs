//! Builds a `RebasePlan` by comparing a mount's old and new *base*, the committed state of the vault below its *staged*
//! (uncommitted) changes. Only the file groups that the mount is using are compared.
//!
//! A *file group* is a set of files (*members*) that are only valid together, such as a SQLite database (the group's
//! *root*) and its journals. Any other file is a group of one. To *pin* a file means to stage it unchanged, so that the
//! new base does not replace it. A *key* is a path in the vault, and a *put* stages a file or a removal at a key.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::plan::RebasePlan;
use crate::archive::databases::SQLITE_HEADER;
use crate::file_group::FileGroup;
use crate::session::{Reader, SessionError, State};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::merge::RenameSearch;
use crate::vault::tree::GroupState;
use crate::volume::Volume;
use crate::volume::redirects::MovedTree;
use crate::volume::staging::{ContentVersion, Draft, DraftOrigin, StagedChange, StagedPut};

/// One side of the comparison: a state of the vault with the staged folder moves applied.
pub(super) struct ComparedBase<'a> {
    pub(super) state: &'a State,
    pub(super) tree: MovedTree,
    /// The moves before this journal position have been applied to `tree`.
    pub(super) moved_until: u64,
}

impl ComparedBase<'_> {
    /// Returns the put that stages an entry of this base at `key`, unchanged.
    pub(super) fn pin(&self, key: Bytes, entry: Entry) -> StagedPut {
        let stored_key = self.tree.stored_key(&key).unwrap_or_default();
        let draft = Draft::of(DraftOrigin { key: stored_key, live_set: self.state.live_set, entry });
        StagedPut::new(key, Some(draft.version), Some(Arc::new(draft)))
    }
}

/// A comparison in progress. `old` is `None` if the old base is unknown or unreadable.
pub(super) struct Comparison<'a> {
    pub(super) volume: &'a Volume,
    pub(super) old: Option<ComparedBase<'a>>,
    pub(super) new: ComparedBase<'a>,
    pub(super) plan: RebasePlan,
    /// The files that were edited here and are missing from the new base, each with its version before the edit.
    pub(super) vanished: Vec<(Bytes, ContentVersion)>,
}

/// How this mount uses a group that another device has changed.
struct GroupUsage {
    /// This mount has changed the content of a member.
    is_edited: bool,
    need: PinNeed,
}

/// Whether a group must be pinned.
enum PinNeed {
    No,
    Yes,
    /// The group is a single open file. If it is a database, SQLite may still create journals for it.
    IfDatabase,
}

impl Comparison<'_> {
    /// Returns the groups in which the bases differ. Returns `None` if the diff fails or has `limit` or more entries.
    pub(super) async fn differing_groups(&self, limit: usize) -> Option<BTreeSet<FileGroup>> {
        let old = &self.old.as_ref()?.tree;
        let mut differences = old.stored.differences(&self.new.tree.stored);
        let mut groups = BTreeSet::new();
        for _ in 0..limit {
            let Some(difference) = differences.next().await.ok()? else { return Some(groups) };
            groups.extend(
                [old, &self.new.tree].iter().filter_map(|tree| FileGroup::of(&tree.shown_key(&difference.key))),
            );
        }
        None
    }

    /// Compares one group, and adds its pins to the plan if it needs any.
    pub(super) async fn compare(&mut self, group: &FileGroup) -> Result<(), SessionError> {
        let Some(old_base) = &self.old else {
            self.assume_conflict(group).await;
            return Ok(());
        };
        let old = old_base.tree.group_state(group).await?;
        let new = self.new.tree.group_state(group).await?;
        let usage = self.usage_of(&old, &new);
        if usage.is_edited && new.is_empty() {
            self.vanished.extend(old.significant().map(|(key, entry)| (key.clone(), ContentVersion::of(entry))));
        }
        let needs_pins = match usage.need {
            PinNeed::No => false,
            PinNeed::Yes => true,
            PinNeed::IfDatabase => {
                is_database(&old_base.tree.stored, &old).await || is_database(&self.new.tree.stored, &new).await
            }
        };
        if needs_pins {
            self.plan.pins.insert(group.clone(), pins(old_base, old, &new));
        }
        Ok(())
    }

    /// Decides whether a group needs pins, from its state in the `old` and the `new` base.
    fn usage_of(&self, old: &GroupState, new: &GroupState) -> GroupUsage {
        let group = &old.group;
        let view = self.volume.view();
        let is_open = view.is_open_group(group);
        let version =
            |state: &GroupState, key: &Bytes| state.members.get(key).map_or(ContentVersion::ABSENT, ContentVersion::of);
        // A version is foreign unless this mount's own commit has sent it.
        let is_foreign = |key: &Bytes| {
            view.overlay.staging.as_ref().is_some_and(|staging| !staging.has_sent(key, version(new, key)))
        };
        let is_changed_elsewhere = old.differing_keys(new, self.new.tree.stored.keys()).into_iter().any(is_foreign);
        // A reader on another computer replaces or deletes an empty journal, which an open database still needs.
        let has_lost_member = old.members.keys().any(|key| version(old, key) != version(new, key) && is_foreign(key));
        if !(is_changed_elsewhere || is_open && has_lost_member) {
            return GroupUsage { is_edited: false, need: PinNeed::No };
        }
        let changes = group.members_in(view.overlay.changes());
        let is_edited = changes.iter().any(|(key, change)| change.draft.is_some() && change.alters(group, key));
        // The files really form a group if the root has a database's size, and a member is named like a journal.
        let staged_root = view.overlay.changes().get(group.root()).and_then(StagedChange::visible_draft);
        let has_plausible_root = staged_root.is_some_and(|root| group.allows_root_size(root.size))
            || old.has_plausible_root()
            || new.has_plausible_root();
        let has_implying_name = changes.iter().any(|(key, _)| group.is_implied_by(key))
            || old.has_implying_name()
            || new.has_implying_name();
        let need = if has_plausible_root && has_implying_name || view.overlay.retains(group) {
            PinNeed::Yes
        } else if has_plausible_root && is_open {
            PinNeed::IfDatabase
        } else {
            PinNeed::No
        };
        GroupUsage { is_edited, need }
    }

    /// Whether the staged members look like a group. For an ordinary file, the commit handles read errors itself.
    pub(super) fn may_be_group(&self, group: &FileGroup) -> bool {
        group.members_in(self.volume.view().overlay.changes()).iter().any(|(key, change)| {
            group.is_implied_by(key) || change.drafts().any(|root| group.allows_root_size(root.size))
        })
    }

    /// Plans for a group that cannot be compared, so that the commit keeps both versions.
    pub(super) async fn assume_conflict(&mut self, group: &FileGroup) {
        let is_staged_group =
            group.members_in(self.volume.view().overlay.changes()).iter().any(|(key, _)| group.is_implied_by(key));
        let new = self.new.tree.group_state(group).await.ok();
        if !is_staged_group && !new.as_ref().is_some_and(|new| GroupState::form_a_group(&[new])) {
            return;
        }
        self.plan.uncertain.insert(group.clone());
        // The vault's journals may belong to another version than the database that was written here, so stage their
        // removal.
        let is_written = |root: &StagedChange| root.draft.is_some() && root.alters(group, group.root());
        if let Some(new) = new
            && self.volume.view().overlay.changes().get(group.root()).is_some_and(is_written)
        {
            let journals = group.companions().filter(|key| new.members.contains_key(key));
            self.plan.pins.insert(group.clone(), journals.map(|key| StagedPut::new(key, None, None)).collect());
        }
    }

    /// Reports the files that were edited here and that another device has renamed, as conflicts. Unreadable parts of
    /// the trees are skipped.
    pub(super) async fn report_renames(&mut self) {
        let Some(old) = &self.old else { return };
        if self.vanished.is_empty() {
            return;
        }
        let mut search = RenameSearch::new(std::mem::take(&mut self.vanished));
        let mut differences = old.tree.stored.differences(&self.new.tree.stored);
        loop {
            match differences.next().await {
                Ok(Some(difference)) => {
                    if let (None, Some(added)) = (&difference.left, &difference.right)
                        && added.kind != EntryKind::Dir
                    {
                        search.offer(&self.new.tree.shown_key(&difference.key), ContentVersion::of(added));
                    }
                }
                Err(_) if differences.skip().is_some() => {}
                Ok(None) | Err(_) => break,
            }
        }
        for conflict in search.into_conflicts() {
            self.volume.notifier.report_conflict(conflict);
        }
    }
}

/// Whether a group's main file has a SQLite header. An unreadable file counts as a database.
async fn is_database(reader: &Reader, state: &GroupState) -> bool {
    let Some(root) = state.members.get(state.group.root()) else { return false };
    !reader.open(root.clone()).read_at(0, SQLITE_HEADER.len()).await.is_ok_and(|start| start != SQLITE_HEADER)
}

/// Returns the puts that preserve the `old` state of a group: its members, and removals of those added in `new`.
fn pins(base: &ComparedBase<'_>, old: GroupState, new: &GroupState) -> Vec<StagedPut> {
    let added = new.members.keys().filter(|key| !old.members.contains_key(*key));
    let mut pins = Vec::from_iter(added.map(|key| StagedPut::new(key.clone(), None, None)));
    pins.extend(old.members.into_iter().map(|(key, entry)| base.pin(key, entry)));
    pins
}
