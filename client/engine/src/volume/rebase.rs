//! Moves a mount's changes onto a newer state of the vault, without mixing two computers' work in one file group.
//!
//! The staging holds only the changed members of a [group](crate::file_group), and the others come from the base. So
//! before a new base replaces those others, they are *pinned*: staged as the mount has shown them. The group then stays
//! as this computer had it, and the commit finds the other writer's changes as a conflict. Pins cost nothing unless
//! another writer has changed the same group. Those of a database that is open but unchanged stay in memory.
//!
//! The same comparison notices that another writer has renamed a file which was edited here.

mod comparison;
mod moves;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use self::comparison::{ComparedBase, Comparison};
pub(super) use self::plan::RebasePlan;
use super::staging::{Frozen, Landed};
use super::view::{Base, View};
use super::{UploadError, Volume};
use crate::file_group::FileGroup;
use crate::session::{SessionError, State, is_loss};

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
            OldBase::Known(old) => Some(ComparedBase::new(self, old)),
            OldBase::Unknown => None,
        };
        let was_pruned = old.as_ref().is_some_and(|old| old.state.live_set != new.live_set);
        // Otherwise the nodes that are away may have the tree.
        let is_gone =
            |error: &SessionError| is_loss(error) && (was_pruned || self.session.cluster().silent().is_empty());
        let is_fatal = |error: &SessionError| if_unreadable == IfUnreadable::Fail && !is_gone(error);
        let new = ComparedBase::new(self, new);
        let mut comparison = Comparison { volume: self, old, new, plan: RebasePlan::default(), vanished: Vec::new() };
        let mut compared = BTreeSet::new();
        for _ in 0..ROUNDS {
            let mut groups = self.groups_in_use(since, &mut comparison.plan);
            let position = comparison.plan.position;
            comparison.new.apply_moves(self, position).await?;
            if let Some(old) = &mut comparison.old
                && let Err(error) = old.apply_moves(self, position).await
            {
                if is_fatal(&error) {
                    return Err(error);
                }
                comparison.old = None;
            }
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
                    Err(error) if is_fatal(&error) => return Err(error),
                    Err(_) => comparison.assume_conflict(group).await,
                }
            }
        }
        let removed = Box::pin(comparison.rescue_removed_folders()).await;
        let trashed = Box::pin(comparison.rescue_from_trash()).await;
        if let Some(error) = [removed, trashed].into_iter().filter_map(Result::err).find(is_fatal) {
            return Err(error);
        }
        Box::pin(comparison.report_renames()).await;
        self.save_conflicts().await;
        Ok(comparison.plan)
    }

    /// The groups to compare. It brings the plan's keys to the same moment.
    fn groups_in_use(&self, since: u64, plan: &mut RebasePlan) -> BTreeSet<FileGroup> {
        let view = self.view();
        let Some(staging) = &view.staging else { return BTreeSet::new() };
        plan.follow_moves(staging);
        let mut groups = staging.groups_changed_since(since);
        groups.extend(view.open_groups());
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
            Some(recorded) => self.session.offline().files_of_heads(&recorded).await.unwrap_or_default(),
            None => None,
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
    /// staged as a whole if any member does, and is retained if it is an open database.
    pub(super) fn settle(
        &self,
        frozen: Frozen,
        mut landed: Landed,
        mut plan: RebasePlan,
        base: Base,
    ) -> io::Result<()> {
        let mut view = self.view();
        if let Some(staging) = &view.staging {
            plan.follow_moves(staging);
            staging.moves_since(frozen.position).iter().for_each(|step| landed.follow(step));
        }
        let mut contested = std::mem::take(&mut landed.yielded);
        let stays_staged = |view: &View, group: &FileGroup| {
            let members = group.members_in(view.changes());
            members.iter().any(|(key, change)| landed.held.contains(*key) || change.outlasts(&frozen))
        };
        contested.extend(plan.pins.keys().chain(&plan.uncertain).cloned());
        let (changed, mut open): (BTreeSet<_>, _) = contested.into_iter().partition(|group| stays_staged(&view, group));
        open.retain(|group| view.is_open_group(group));
        plan.uncertain.retain(|group| changed.contains(group));
        let open_pins = BTreeMap::from_iter(open.iter().filter_map(|group| plan.pins.remove_entry(group)));
        plan.pins.retain(|group, _| changed.contains(group));
        let position = plan.position;
        plan.apply(&mut view, self.session.now_ms())?;
        let staged_members = |groups: &BTreeSet<FileGroup>| {
            let members = groups.iter().flat_map(|group| group.members_in(view.changes()));
            Vec::from_iter(members.map(|(key, _)| key.clone()))
        };
        landed.held.extend(staged_members(&changed));
        landed.retained.extend(staged_members(&open));
        view.settle(frozen, &landed, base);
        RebasePlan { pins: open_pins, position, ..RebasePlan::default() }.apply(&mut view, self.session.now_ms())
    }
}
