//! Compares a mount's old and new *base* (the committed state of the vault below its uncommitted changes), and finds
//! the files that the mount must preserve before it switches. The result is a `RebasePlan`.
//!
//! Suppose that a program has the SQLite database `db` open here, and another device commits a new `db` and `db-wal`.
//! After the switch, the program would combine its old database with the new journal. To prevent that, the whole *file
//! group* is *pinned*: the main file (the group's root) and its journals keep their state from the old base. A *pin* is
//! a request to record one file's state, or its absence, among the uncommitted (*staged*) changes.
//!
//! The caller passes each group that the mount is using to `compare`. It needs pins if another device has changed it,
//! and it is a *real group*. Every file has a `FileGroup`, since any name could be a database's, but only these are
//! real:
//!
//! - a Git repository;
//! - a file whose size is a whole number of SQLite pages, beside a file that is named like its journal.
//!
//! The comparison also reports the files that were edited here and that another device has renamed.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::plan::RebasePlan;
use crate::archive::databases::SQLITE_HEADER;
use crate::file_group::FileGroup;
use crate::session::{Reader, SessionError, State};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::merge::RenameSearch;
use crate::vault::tree::GroupVersion;
use crate::volume::Volume;
use crate::volume::redirects::MovedTree;
use crate::volume::staging::{ContentVersion, Draft, DraftOrigin, StagedChange, StagedPut};
use crate::volume::view::View;

/// One side of the comparison: a state of the vault with the staged folder moves applied.
pub(super) struct ComparedBase<'a> {
    pub(super) state: &'a State,
    pub(super) tree: MovedTree,
    /// The moves before this offset in the log of staged changes have been applied to `tree`.
    pub(super) moves_applied_until: u64,
}

impl ComparedBase<'_> {
    /// Returns the pin for an entry of this base: a request to stage it at `key`, unchanged.
    pub(super) fn staged_put_for(&self, key: Bytes, entry: Entry) -> StagedPut {
        let stored_key = self.tree.stored_key(&key).unwrap_or_default();
        let draft = Draft::of(DraftOrigin { key: stored_key, live_set: self.state.live_set, entry });
        StagedPut::new(key, Some(draft.original_version), Some(Arc::new(draft)))
    }
}

/// A comparison in progress. `old` is `None` if the old base is unknown or unreadable.
pub(super) struct Comparison<'a> {
    pub(super) volume: &'a Volume,
    pub(super) old: Option<ComparedBase<'a>>,
    pub(super) new: ComparedBase<'a>,
    pub(super) plan: RebasePlan,
    /// The files that were edited here and are missing from the new base, each with its version before the edit.
    pub(super) missing_edited_files: Vec<(Bytes, ContentVersion)>,
}

/// What a comparison has found out about one group.
struct GroupFindings {
    /// Both another device and this mount have changed the group's content.
    is_edited_on_both_sides: bool,
    pin_need: PinNeed,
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

    /// Compares one group, and adds its pins to the plan if it needs any. If the group was edited here and is gone from
    /// the new base, adds its files to `missing_edited_files`.
    pub(super) async fn compare(&mut self, group: &FileGroup) -> Result<(), SessionError> {
        let Some(old_base) = &self.old else {
            self.assume_conflict(group).await;
            return Ok(());
        };
        let old = old_base.tree.group_state(group).await?;
        let new = self.new.tree.group_state(group).await?;
        let findings = self.examine(&old, &new);
        if findings.is_edited_on_both_sides && new.is_empty() {
            // The other device has removed or renamed the group. `report_renames` looks for its new name.
            let members_with_data = old.significant();
            self.missing_edited_files
                .extend(members_with_data.map(|(key, entry)| (key.clone(), ContentVersion::of(entry))));
        }
        let needs_pins = match findings.pin_need {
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
    fn examine(&self, old: &GroupVersion, new: &GroupVersion) -> GroupFindings {
        let view = self.volume.view();
        if !self.is_changed_elsewhere(&view, old, new) {
            return GroupFindings { is_edited_on_both_sides: false, pin_need: PinNeed::No };
        }
        let group = &old.group;
        // A change without a draft (the file's new state) is a removal, and not an edit.
        let changes = group.members_in(view.overlay.changes());
        let is_edited_on_both_sides =
            changes.iter().any(|(key, change)| change.draft.is_some() && change.alters_group(group, key));
        GroupFindings { is_edited_on_both_sides, pin_need: pin_need(&view, old, new) }
    }

    /// Whether another device has changed a group between the `old` and the `new` base in a way that matters here.
    fn is_changed_elsewhere(&self, view: &View, old: &GroupVersion, new: &GroupVersion) -> bool {
        let version_in = |state: &GroupVersion, key: &Bytes| {
            state.members.get(key).map_or(ContentVersion::ABSENT, ContentVersion::of)
        };
        // The new version is another device's, unless one of this mount's own commits has sent it.
        let is_from_other_device = |key: &Bytes| {
            view.overlay.staging.as_ref().is_some_and(|staging| !staging.has_sent(key, version_in(new, key)))
        };
        let cipher_keys = self.new.tree.stored.keys();
        let differing_paths = old.differing_paths(new, cipher_keys);
        let has_new_data = differing_paths.into_iter().any(is_from_other_device);
        // A program that merely reads the database on another computer may replace or delete an empty journal. That
        // changes no data, but a database that is open here still needs the file.
        let has_replaced_member =
            old.members.keys().any(|key| version_in(old, key) != version_in(new, key) && is_from_other_device(key));
        has_new_data || (has_replaced_member && view.is_open_group(&old.group))
    }

    /// Guesses whether a group is real from its staged members alone, for when the stored ones cannot be read. One sign
    /// is then enough: a name like a journal's (`db-wal`), or a size that a database can have.
    pub(super) fn may_be_database_or_repository(&self, group: &FileGroup) -> bool {
        group.members_in(self.volume.view().overlay.changes()).iter().any(|(key, change)| {
            group.is_indicated_by_name(key) || change.drafts().any(|draft| group.allows_root_size(draft.size))
        })
    }

    /// Plans for a group that cannot be compared. It is marked as uncertain, so that the commit keeps both versions.
    pub(super) async fn assume_conflict(&mut self, group: &FileGroup) {
        let has_staged_journal_name = group
            .members_in(self.volume.view().overlay.changes())
            .iter()
            .any(|(key, _)| group.is_indicated_by_name(key));
        let new = self.new.tree.group_state(group).await.ok();
        let is_real_group =
            has_staged_journal_name || new.as_ref().is_some_and(|new| GroupVersion::form_a_group(&[new]));
        if !is_real_group {
            return;
        }
        self.plan.uncertain_groups.insert(group.clone());
        // The vault's journals may belong to another version than the database that was written here, so stage their
        // removal.
        let is_written_here = |root: &StagedChange| root.draft.is_some() && root.alters_group(group, group.root());
        if let Some(new) = new
            && self.volume.view().overlay.changes().get(group.root()).is_some_and(is_written_here)
        {
            let journals = group.companions().filter(|key| new.members.contains_key(key));
            self.plan.pins.insert(group.clone(), journals.map(|key| StagedPut::removal(key, None)).collect());
        }
    }

    /// Reports the files that were edited here and that another device has renamed, as conflicts. Unreadable parts of
    /// the trees are skipped.
    pub(super) async fn report_renames(&mut self) {
        let Some(old) = &self.old else { return };
        if self.missing_edited_files.is_empty() {
            return;
        }
        let mut search = RenameSearch::new(std::mem::take(&mut self.missing_edited_files));
        let mut differences = old.tree.stored.differences(&self.new.tree.stored);
        loop {
            match differences.next().await {
                Ok(Some(difference)) => {
                    // The old base is on the left, so this matches the files that the new base has added.
                    if let (None, Some(added_entry)) = (&difference.left, &difference.right)
                        && added_entry.kind != EntryKind::Dir
                    {
                        search.offer(&self.new.tree.shown_key(&difference.key), ContentVersion::of(added_entry));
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

/// Decides whether a group that another device has changed is more than an ordinary file, and so needs pins.
fn pin_need(view: &View, old: &GroupVersion, new: &GroupVersion) -> PinNeed {
    let group = &old.group;
    let changes = view.overlay.changes();
    // The files really form a group if the root has a database's size, and a member is named like a journal. Either may
    // be true of the staged files, the old base or the new base.
    let staged_root = changes.get(group.root()).and_then(StagedChange::visible_draft);
    let has_plausible_root = staged_root.is_some_and(|root| group.allows_root_size(root.size))
        || old.has_plausible_root()
        || new.has_plausible_root();
    let has_journal_name = group.members_in(changes).iter().any(|(key, _)| group.is_indicated_by_name(key))
        || old.has_group_only_name()
        || new.has_group_only_name();
    let is_real_group = has_plausible_root && has_journal_name;
    // An earlier switch may have kept the group's pins in memory, because its database is open.
    let is_already_pinned = view.overlay.retains(group);

    if is_real_group || is_already_pinned {
        PinNeed::Yes
    } else if has_plausible_root && view.is_open_group(group) {
        PinNeed::IfDatabase
    } else {
        PinNeed::No
    }
}

/// Whether a group's main file has a SQLite header. An unreadable file counts as a database.
async fn is_database(reader: &Reader, state: &GroupVersion) -> bool {
    let Some(root) = state.members.get(state.group.root()) else { return false };
    match reader.open(root.clone()).read_at(0, SQLITE_HEADER.len()).await {
        Ok(header) => header == SQLITE_HEADER,
        Err(_) => true,
    }
}

/// Returns the pins that preserve the `old` state of a group: its members, and removals of those added in `new`.
fn pins(base: &ComparedBase<'_>, old: GroupVersion, new: &GroupVersion) -> Vec<StagedPut> {
    let added_keys = new.members.keys().filter(|key| !old.members.contains_key(*key));
    let mut pins = Vec::from_iter(added_keys.map(|key| StagedPut::removal(key.clone(), None)));
    pins.extend(old.members.into_iter().map(|(key, entry)| base.staged_put_for(key, entry)));
    pins
}
