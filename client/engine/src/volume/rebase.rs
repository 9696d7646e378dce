//! Moves a mount's changes onto a newer state of the vault, without mixing two computers' work in one file group.
//!
//! The staging holds only the changed members of a [group](crate::file_group), and the others come from the base. So
//! before a new base replaces those others, they are *pinned*: staged as the mount has shown them. The group then stays
//! as this computer had it, and the commit finds the other writer's changes as a conflict. Pins cost nothing unless
//! another writer has changed the same group. Those of a database that is open but unchanged stay in memory.
//!
//! The same comparison notices that another writer has renamed a file which was edited here.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::staging::{Change, Draft, Frozen, Landed, Origin, Put, Version};
use super::view::{Base, View};
use super::{UploadError, Volume};
use crate::archive::databases::HEADER;
use crate::file_group::FileGroup;
use crate::session::{Reader, SessionError, State, is_loss};
use crate::vault::entry::Kind;
use crate::vault::merge::RenameSearch;
use crate::vault::tree::GroupState;

/// How often a comparison takes in the files that programs have begun to change meanwhile. Each round is much shorter
/// than the one before. A change that comes later still is as good as one that was made on the new base.
const ROUNDS: usize = 4;

/// The state that staged changes were made on.
pub(super) enum OldBase<'a> {
    Known(&'a State),
    /// Its commit has been pruned, or the staging has not recorded it.
    Unknown,
}

/// What to do about a tree that cannot be read right now.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfUnreadable {
    Fail,
    /// Assume that the other writer has changed the groups in it, which keeps both versions.
    AssumeConflict,
}

/// What must be staged before the base changes.
#[derive(Default)]
pub(super) struct RebasePlan {
    /// The groups that another writer has changed, each with its pins.
    pins: BTreeMap<FileGroup, Vec<Put>>,
    /// The groups that cannot be compared.
    uncertain: BTreeSet<FileGroup>,
}

impl RebasePlan {
    fn is_empty(&self) -> bool {
        self.pins.is_empty() && self.uncertain.is_empty()
    }

    pub(super) fn apply(self, view: &mut View, now_ms: u64) -> io::Result<()> {
        let mut staged = Vec::new();
        for (group, pins) in self.pins {
            if !group.members_in(view.changes()).is_empty() {
                staged.extend(pins.into_iter().filter(|pin| !view.changes().contains_key(&pin.key)));
            } else if view.is_open_group(&group) {
                pins.into_iter().for_each(|pin| view.retain(pin));
            }
        }
        let Some(staging) = &mut view.staging else { return Ok(()) };
        staging.pin(staged, now_ms)?;
        self.uncertain.iter().try_for_each(|group| staging.force_conflict(group))
    }
}

/// One comparison of the old base with the new one.
struct Comparison<'a> {
    volume: &'a Volume,
    old: Option<(&'a State, Reader)>,
    new: Reader,
    plan: RebasePlan,
    /// Files that were edited here and that the new base lacks, each with the version before the edit.
    vanished: Vec<(Bytes, Version)>,
}

/// What this computer has done with a group that another writer has changed.
struct GroupUsage {
    is_edited: bool,
    need: PinNeed,
}

enum PinNeed {
    No,
    Yes,
    /// It is one open file. If that is a database, journals may follow.
    IfDatabase,
}

impl Volume {
    /// Compares the groups that are open, or have changed here since the journal's position `since`. The caller holds
    /// `rebasing`.
    pub(super) async fn plan_rebase(
        &self,
        old: OldBase<'_>,
        new: &State,
        since: u64,
        if_unreadable: IfUnreadable,
    ) -> Result<RebasePlan, SessionError> {
        let old = match old {
            OldBase::Known(old) if old.files_id() == new.files_id() => return Ok(RebasePlan::default()),
            OldBase::Known(old) => Some((old, self.session.reader(old))),
            OldBase::Unknown => None,
        };
        let was_pruned = old.as_ref().is_some_and(|(old, _)| old.sweep != new.sweep);
        // Otherwise the nodes that are away may have the tree.
        let is_gone =
            |error: &SessionError| is_loss(error) && (was_pruned || self.session.cluster().silent().is_empty());
        let new = self.session.reader(new);
        let mut comparison = Comparison { volume: self, old, new, plan: RebasePlan::default(), vanished: Vec::new() };
        let mut compared = BTreeSet::new();
        for _ in 0..ROUNDS {
            let mut groups = self.groups_in_use(since);
            groups.retain(|group| !compared.contains(group));
            if groups.is_empty() {
                break;
            }
            compared.extend(groups.iter().cloned());
            if let Some(differing) = comparison.differing_groups(groups.len()).await {
                groups.retain(|group| differing.contains(group));
            }
            for group in &groups {
                match comparison.compare(group).await {
                    Ok(()) => {}
                    Err(error) if is_loss(&error) && !comparison.may_be_group(group) => {}
                    Err(error) if if_unreadable == IfUnreadable::Fail && !is_gone(&error) => return Err(error),
                    Err(_) => comparison.assume_conflict(group).await,
                }
            }
        }
        Box::pin(comparison.report_renames()).await;
        Ok(comparison.plan)
    }

    fn groups_in_use(&self, since: u64) -> BTreeSet<FileGroup> {
        let view = self.view();
        let mut groups = view.open_groups();
        groups.extend(view.staging.iter().flat_map(|staging| staging.groups_changed_since(since)));
        groups
    }

    /// Moves the changes that an earlier mount has left onto the state that this one has opened. If that fails, the
    /// mount shows them on their own base, and the next refresh tries again.
    pub(super) async fn resume_staging(&self) {
        let opened = self.base();
        let heads = opened.state.encoded_heads();
        let recorded = self.view().staging.as_ref().and_then(|staging| staging.resumed_base(&self.session));
        if self.view().changes().is_empty() || recorded.as_ref() == Some(&heads) {
            return self.view().set_base(Base::clone(&opened));
        }
        let old = match recorded {
            Some(recorded) => self.session.files_of_heads(&recorded).await.unwrap_or_default(),
            // Release 0.6 did not record it, and kept the offline state at what its mount showed.
            None => self.session.last_state().await,
        };
        // Offline, only the state that was opened is certain to have all its names on this computer.
        let is_offline = opened.state.is_recalled();
        let if_unreadable = if is_offline || old.is_none() { IfUnreadable::AssumeConflict } else { IfUnreadable::Fail };
        let resumed = async {
            let old = old.as_ref().map_or(OldBase::Unknown, OldBase::Known);
            let plan = self.plan_rebase(old, &opened.state, 0, if_unreadable).await?;
            let mut view = self.view();
            plan.apply(&mut view, self.session.now_ms())?;
            view.set_base(Base::clone(&opened));
            Ok::<_, UploadError>(())
        };
        if let Err(error) = resumed.await {
            tracing::warn!(%error, "the staged changes stay on the state that they were made on");
            if let Some(old) = old {
                let base = Base::of(&self.session, old, Some(&opened)).await;
                self.view().set_base(base);
            }
        }
    }

    /// Shows another base, unless the view no longer has the base `before`.
    pub(super) async fn switch_base(
        &self,
        before: &Arc<Base>,
        base: Base,
        if_unreadable: IfUnreadable,
    ) -> Result<(), UploadError> {
        let _turn = self.rebasing.lock().await;
        if !Arc::ptr_eq(&self.base(), before) {
            return Ok(());
        }
        let plan = self.plan_rebase(OldBase::Known(&before.state), &base.state, 0, if_unreadable).await?;
        // A running upload has frozen its changes without these pins. It moves to the newest state when it ends.
        if !plan.is_empty() && self.committed.try_lock().is_err() {
            return Ok(());
        }
        let mut view = self.view();
        plan.apply(&mut view, self.session.now_ms())?;
        view.set_base(base);
        Ok(())
    }

    /// Shows the base that follows a commit. If another writer's version has the name of a group now, the group stays
    /// staged as a whole if programs have gone on changing it, and is retained if it is an open database.
    pub(super) fn settle(
        &self,
        frozen: Frozen,
        mut landed: Landed,
        mut plan: RebasePlan,
        base: Base,
    ) -> io::Result<()> {
        let mut view = self.view();
        let has_changed = |view: &View, group: &FileGroup| {
            view.staging.as_ref().is_some_and(|staging| staging.has_changed_since(group, frozen.position))
        };
        let mut contested = std::mem::take(&mut landed.yielded);
        contested.extend(plan.pins.keys().chain(&plan.uncertain).cloned());
        let (changed, mut open): (BTreeSet<_>, _) = contested.into_iter().partition(|group| has_changed(&view, group));
        open.retain(|group| view.is_open_group(group));
        plan.uncertain.retain(|group| changed.contains(group));
        let open_pins = BTreeMap::from_iter(open.iter().filter_map(|group| plan.pins.remove_entry(group)));
        plan.pins.retain(|group, _| changed.contains(group));
        plan.apply(&mut view, self.session.now_ms())?;
        let staged_members = |groups: &BTreeSet<FileGroup>| {
            let members = groups.iter().flat_map(|group| group.members_in(view.changes()));
            Vec::from_iter(members.map(|(key, _)| key.clone()))
        };
        landed.held.extend(staged_members(&changed));
        landed.retained.extend(staged_members(&open));
        view.settle(frozen, &landed, base);
        RebasePlan { pins: open_pins, ..RebasePlan::default() }.apply(&mut view, self.session.now_ms())
    }
}

impl Comparison<'_> {
    /// The groups in which the bases differ; `None` if finding them takes more than `limit` steps, or fails.
    async fn differing_groups(&self, limit: usize) -> Option<BTreeSet<FileGroup>> {
        let (_, old) = self.old.as_ref()?;
        let mut differences = old.differences(&self.new);
        let mut groups = BTreeSet::new();
        for _ in 0..limit {
            let Some(difference) = differences.next().await.ok()? else { return Some(groups) };
            groups.extend(FileGroup::of(&difference.key));
        }
        None
    }

    async fn compare(&mut self, group: &FileGroup) -> Result<(), SessionError> {
        let Some((old_state, old_reader)) = &self.old else {
            self.assume_conflict(group).await;
            return Ok(());
        };
        let old = old_reader.group_state(group).await?;
        let new = self.new.group_state(group).await?;
        let usage = self.usage_of(&old, &new);
        if usage.is_edited && new.is_empty() {
            self.vanished.extend(old.significant().map(|(key, entry)| (key.clone(), Version::of(entry))));
        }
        let needs_pins = match usage.need {
            PinNeed::No => false,
            PinNeed::Yes => true,
            PinNeed::IfDatabase => is_database(old_reader, &old).await || is_database(&self.new, &new).await,
        };
        if needs_pins {
            self.plan.pins.insert(group.clone(), pins(old_state, old, &new));
        }
        Ok(())
    }

    fn usage_of(&self, old: &GroupState, new: &GroupState) -> GroupUsage {
        let group = &old.group;
        let view = self.volume.view();
        let is_open = view.is_open_group(group);
        let version = |state: &GroupState, key: &Bytes| state.members.get(key).map_or(Version::ABSENT, Version::of);
        let is_foreign =
            |key: &Bytes| view.staging.as_ref().is_some_and(|staging| !staging.has_sent(key, version(new, key)));
        let is_changed_elsewhere = old.differing_keys(new, self.new.keys()).into_iter().any(is_foreign);
        // A reader on another computer replaces or deletes an empty journal, which an open database still needs.
        let has_lost_member = old.members.keys().any(|key| version(old, key) != version(new, key) && is_foreign(key));
        if !(is_changed_elsewhere || is_open && has_lost_member) {
            return GroupUsage { is_edited: false, need: PinNeed::No };
        }
        let changes = group.members_in(view.changes());
        let is_edited = changes.iter().any(|(key, change)| change.draft.is_some() && change.alters(group, key));
        let staged_root = view.changes().get(group.root()).and_then(|change| change.draft.as_ref());
        let has_plausible_root = staged_root.is_some_and(|root| group.allows_root_size(root.size))
            || old.has_plausible_root()
            || new.has_plausible_root();
        let has_implying_name = changes.iter().any(|(key, _)| group.is_implied_by(key))
            || old.has_implying_name()
            || new.has_implying_name();
        let need = if has_plausible_root && has_implying_name || view.retains(group) {
            PinNeed::Yes
        } else if has_plausible_root && is_open {
            PinNeed::IfDatabase
        } else {
            PinNeed::No
        };
        GroupUsage { is_edited, need }
    }

    /// Whether the staged members look like a group. An ordinary file's step in the commit deals with its own errors.
    fn may_be_group(&self, group: &FileGroup) -> bool {
        group.members_in(self.volume.view().changes()).iter().any(|(key, change)| {
            group.is_implied_by(key) || change.draft.as_ref().is_some_and(|root| group.allows_root_size(root.size))
        })
    }

    async fn assume_conflict(&mut self, group: &FileGroup) {
        let is_staged_group =
            group.members_in(self.volume.view().changes()).iter().any(|(key, _)| group.is_implied_by(key));
        let new = self.new.group_state(group).await.ok();
        if !is_staged_group && !new.as_ref().is_some_and(|new| GroupState::form_a_group(&[new])) {
            return;
        }
        self.plan.uncertain.insert(group.clone());
        // The vault's journals may belong to another version than the database that was written here.
        let is_written = |root: &Change| root.draft.is_some() && root.alters(group, group.root());
        if let Some(new) = new
            && self.volume.view().changes().get(group.root()).is_some_and(is_written)
        {
            let journals = group.companions().filter(|key| new.members.contains_key(key));
            self.plan.pins.insert(group.clone(), journals.map(|key| Put { key, shown: None, draft: None }).collect());
        }
    }

    /// An unreadable part of a tree only hides names from the search.
    async fn report_renames(&mut self) {
        let Some((_, old)) = self.old.as_ref().filter(|_| !self.vanished.is_empty()) else { return };
        let mut search = RenameSearch::new(std::mem::take(&mut self.vanished));
        let mut differences = old.differences(&self.new);
        loop {
            match differences.next().await {
                Ok(Some(difference)) => {
                    if let (None, Some(added)) = (&difference.left, &difference.right)
                        && added.kind != Kind::Dir
                    {
                        search.offer(&difference.key, Version::of(added));
                    }
                }
                Err(_) if differences.skip().is_some() => {}
                Ok(None) | Err(_) => break,
            }
        }
        for conflict in search.into_conflicts() {
            self.volume.tell_conflict(conflict);
        }
        self.volume.save_conflicts().await;
    }
}

/// Whether a group's root begins like a SQLite database, or cannot be read.
async fn is_database(reader: &Reader, state: &GroupState) -> bool {
    let Some(root) = state.members.get(state.group.root()) else { return false };
    !reader.open(root.clone()).read_at(0, HEADER.len()).await.is_ok_and(|start| start != HEADER)
}

/// The puts that keep a group as it is in the `old` state: its members, and the absence of those that are `new`.
fn pins(state: &State, old: GroupState, new: &GroupState) -> Vec<Put> {
    let added = new.members.keys().filter(|key| !old.members.contains_key(*key));
    let mut pins = Vec::from_iter(added.map(|key| Put { key: key.clone(), shown: None, draft: None }));
    pins.extend(old.members.into_iter().map(|(key, entry)| {
        let draft = Draft::of(Origin { key: key.clone(), sweep: state.sweep, entry });
        Put { key, shown: Some(draft.version), draft: Some(Arc::new(draft)) }
    }));
    pins
}
