//! Moves a mount's changes onto a newer state of the vault, without mixing two computers' work in one file group.
//!
//! The staging holds only the changed members of a [group](crate::file_group), and the others come from the base. So
//! before a new base replaces those others, they are *pinned*: staged as the mount has shown them. The group then stays
//! as this computer had it, and the commit finds the other writer's changes as a conflict. Pins cost nothing unless
//! another writer has changed the same group.
//!
//! The same comparison notices that another writer has renamed a file which was edited here.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::staging::{Draft, Frozen, Landed, Origin, Put, Staging, Version};
use super::view::{Base, View};
use super::{UploadError, Volume};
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

    pub(super) fn stage(self, staging: &mut Staging, now_ms: u64) -> io::Result<()> {
        let mut pins = Vec::from_iter(self.pins.into_values().flatten());
        pins.retain(|pin| !staging.changes().contains_key(&pin.key));
        staging.pin(pins, now_ms)?;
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

impl Volume {
    /// Compares the groups that have changed here since the journal's position `since`. The caller holds `rebasing`.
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
            let mut groups = self.view().staging.as_ref().map(|it| it.groups_changed_since(since)).unwrap_or_default();
            groups.retain(|group| !compared.contains(group));
            if groups.is_empty() {
                break;
            }
            for group in &groups {
                match comparison.compare(group).await {
                    Ok(()) => {}
                    Err(error) if is_loss(&error) && !comparison.may_be_group(group) => {}
                    Err(error) if if_unreadable == IfUnreadable::Fail && !is_gone(&error) => return Err(error),
                    Err(_) => comparison.assume_conflict(group).await,
                }
            }
            compared.extend(groups);
        }
        Box::pin(comparison.report_renames()).await;
        Ok(comparison.plan)
    }

    /// Moves the changes that an earlier mount has left onto the state that this one has opened. If that fails, the
    /// mount shows them on their own base, and the next refresh tries again.
    pub(super) async fn resume_staging(&self) {
        let opened = self.base();
        let heads = opened.state.encoded_heads();
        let recorded = self.view().staging.as_ref().and_then(Staging::base).cloned();
        if self.view().changes().is_empty() || recorded.as_ref() == Some(&heads) {
            return self.view().set_base(Base::clone(&opened));
        }
        let old = match recorded {
            Some(recorded) => self.session.files_of_heads(&recorded).await.unwrap_or_default(),
            None => None,
        };
        // Offline, only the state that was opened is certain to have all its names on this computer.
        let is_offline = opened.state.is_recalled();
        let if_unreadable = if is_offline || old.is_none() { IfUnreadable::AssumeConflict } else { IfUnreadable::Fail };
        let resumed = async {
            let old = old.as_ref().map_or(OldBase::Unknown, OldBase::Known);
            let plan = self.plan_rebase(old, &opened.state, 0, if_unreadable).await?;
            let mut view = self.view();
            self.stage_plan(&mut view, plan)?;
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
        self.stage_plan(&mut view, plan)?;
        view.set_base(base);
        Ok(())
    }

    pub(super) fn stage_plan(&self, view: &mut View, plan: RebasePlan) -> io::Result<()> {
        match &mut view.staging {
            Some(staging) => plan.stage(staging, self.session.now_ms()),
            None => Ok(()),
        }
    }

    /// Shows the base that follows a commit. A group that programs have gone on changing stays staged as a whole if
    /// another writer's version has its name now.
    pub(super) fn settle(
        &self,
        frozen: Frozen,
        mut landed: Landed,
        mut plan: RebasePlan,
        base: Base,
    ) -> io::Result<()> {
        let mut view = self.view();
        if let Some(staging) = &mut view.staging {
            let mut contested = std::mem::take(&mut landed.yielded);
            contested.extend(plan.pins.keys().chain(&plan.uncertain).cloned());
            contested.retain(|group| staging.has_changed_since(group, frozen.position));
            plan.pins.retain(|group, _| contested.contains(group));
            plan.stage(staging, self.session.now_ms())?;
            for group in &contested {
                landed.held.extend(group.members_in(staging.changes()).into_iter().map(|(key, _)| key.clone()));
            }
        }
        view.settle(frozen, &landed, base);
        Ok(())
    }
}

impl Comparison<'_> {
    async fn compare(&mut self, group: &FileGroup) -> Result<(), SessionError> {
        let Some((old_state, old_reader)) = &self.old else {
            self.assume_conflict(group).await;
            return Ok(());
        };
        let old = old_reader.group_state(group).await?;
        let new = self.new.group_state(group).await?;
        let view = self.volume.view();
        let Some(staging) = &view.staging else { return Ok(()) };
        let mut foreign = old.differing_keys(&new, self.new.keys());
        foreign.retain(|key| !staging.has_sent(key, new.members.get(*key).map_or(Version::ABSENT, Version::of)));
        if foreign.is_empty() {
            return Ok(());
        }
        let changes = group.members_in(staging.changes());
        let is_edited = changes.iter().any(|(key, change)| change.draft.is_some() && change.alters(group, key));
        if is_edited && new.is_empty() {
            self.vanished.extend(old.significant().map(|(key, entry)| (key.clone(), Version::of(entry))));
        }
        let staged_root = staging.changes().get(group.root()).and_then(|change| change.draft.as_ref());
        let has_implying_name = changes.iter().any(|(key, _)| group.is_implied_by(key));
        let has_plausible_root = staged_root.is_some_and(|root| group.allows_root_size(root.size));
        if (has_implying_name || old.has_implying_name() || new.has_implying_name())
            && (has_plausible_root || old.has_plausible_root() || new.has_plausible_root())
        {
            self.plan.pins.insert(group.clone(), pins(old_state, old, &new));
        }
        Ok(())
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
        if is_staged_group || self.new.group_state(group).await.is_ok_and(|new| GroupState::form_a_group(&[&new])) {
            self.plan.uncertain.insert(group.clone());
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
