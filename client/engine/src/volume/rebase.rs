//! Moves a mount's *staged* (uncommitted) changes onto a newer *base*, the committed state of the vault that they are
//! laid over. It runs after each poll of the vault, around each upload, and when a mount is resumed.
//!
//! A rebase must not mix two devices' work in one *file group*, a set of files (*members*) that are only valid
//! together, such as a SQLite database and its journals. Only the changed members are staged, and the others come from
//! the base. Before a new base replaces those other members, they are *pinned*: staged exactly as the mount has shown
//! them. The group then stays as this computer had it, and the commit detects the other device's changes as a conflict.
//! Pins are only needed if another device has changed the same group. For a database that is open but unchanged, they
//! are *retained* instead: kept in memory, and not committed.
//!
//! The same comparison detects that another device has renamed a file which was edited here.
//!
//! A *position* is an offset in the log of staged changes, and serves as a logical clock.

mod comparison;
mod moves;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use self::comparison::{ComparedBase, Comparison};
pub(super) use self::plan::RebasePlan;
use super::staging::{CommitOutcome, FrozenChanges};
use super::view::{BaseState, View};
use super::{UploadError, Volume};
use crate::file_group::FileGroup;
use crate::session::{SessionError, State, is_loss};

/// How often a comparison is repeated for the files that programs have changed while it ran. Each round is much shorter
/// than the previous one. Any later change is treated as if it had been made on the new base.
const MAX_COMPARISON_ROUNDS: usize = 4;

/// The state that staged changes were made on.
pub(super) enum OldBase<'a> {
    Known(&'a State),
    /// Its commit has been pruned, or the staging has not recorded it.
    Unknown,
}

/// What to do about a tree that cannot be read right now.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfUnreadable {
    /// Return the error.
    Fail,
    /// Assume that another device has changed the groups in the unreadable part. This keeps both versions.
    AssumeConflict,
}

/// The operations that replace a volume's base.
pub(super) struct Rebaser<'a> {
    volume: &'a Volume,
}

impl Volume {
    pub(super) fn rebaser(&self) -> Rebaser<'_> {
        Rebaser { volume: self }
    }
}

impl Rebaser<'_> {
    /// Compares `old` and `new` in the groups that are open, or that have changed here since position `since` (0 for
    /// all), and returns what must be pinned. The caller must hold `rebase_lock`.
    pub(super) async fn plan_rebase(
        &self,
        old: OldBase<'_>,
        new: &State,
        since: u64,
        if_unreadable: IfUnreadable,
    ) -> Result<RebasePlan, SessionError> {
        let old = match old {
            OldBase::Known(old) if old.files_id() == new.files_id() => return Ok(RebasePlan::default()),
            OldBase::Known(old) => Some(ComparedBase::new(self.volume, old)),
            OldBase::Unknown => None,
        };
        let was_pruned = old.as_ref().is_some_and(|old| old.state.live_set != new.live_set);
        // Without a prune, a tree that is missing may still be on the nodes that are down.
        let is_gone = |error: &SessionError| {
            is_loss(error) && (was_pruned || self.volume.session.cluster().unresponsive_nodes().is_empty())
        };
        let is_fatal = |error: &SessionError| if_unreadable == IfUnreadable::Fail && !is_gone(error);
        let new = ComparedBase::new(self.volume, new);
        let mut comparison =
            Comparison { volume: self.volume, old, new, plan: RebasePlan::default(), vanished: Vec::new() };
        let mut compared = BTreeSet::new();
        for _ in 0..MAX_COMPARISON_ROUNDS {
            let mut groups = self.groups_in_use(since, &mut comparison.plan);
            let position = comparison.plan.position;
            comparison.new.apply_moves(self.volume, position).await?;
            if let Some(old) = &mut comparison.old
                && let Err(error) = old.apply_moves(self.volume, position).await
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
            // Skip the groups that are equal in both bases, if a diff of the trees finds that out cheaply.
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
        self.volume.notifier.save_conflicts().await;
        Ok(comparison.plan)
    }

    /// Returns the groups to compare. Also updates the plan's paths for the folder renames that were staged meanwhile.
    fn groups_in_use(&self, since: u64, plan: &mut RebasePlan) -> BTreeSet<FileGroup> {
        let view = self.volume.view();
        let Some(staging) = &view.overlay.staging else { return BTreeSet::new() };
        plan.follow_moves(staging);
        let mut groups = staging.groups_changed_since(since);
        groups.extend(view.open_groups());
        groups
    }

    /// Rebases the changes that an earlier mount has left onto the state that this mount has opened. If that fails,
    /// they are shown on their original base, and the next refresh tries again.
    pub(super) async fn resume_staging(&self) {
        let opened = self.volume.base();
        let heads = opened.state.encoded_heads();
        let recorded =
            self.volume.view().overlay.staging.as_ref().and_then(|staging| staging.resumed_base(&self.volume.session));
        if self.volume.view().overlay.changes().is_empty() || recorded.as_ref() == Some(&heads) {
            return self.volume.view().overlay.set_base(BaseState::clone(&opened));
        }
        let old = match recorded {
            Some(recorded) => self.volume.session.offline().files_of_heads(&recorded).await.unwrap_or_default(),
            None => None,
        };
        // Offline, only the tree of the opened state is certain to be cached.
        let is_offline = opened.state.is_cached();
        let if_unreadable = if is_offline || old.is_none() { IfUnreadable::AssumeConflict } else { IfUnreadable::Fail };
        let resumed = async {
            let old = old.as_ref().map_or(OldBase::Unknown, OldBase::Known);
            let plan = self.plan_rebase(old, &opened.state, 0, if_unreadable).await?;
            let mut view = self.volume.view();
            plan.apply(&mut view, self.volume.session.now_ms())?;
            view.overlay.set_base(BaseState::clone(&opened));
            Ok::<_, UploadError>(())
        };
        if let Err(error) = resumed.await {
            tracing::warn!(%error, "the staged changes stay on the state that they were made on");
            if let Some(old) = old {
                let base = BaseState::of(&self.volume.session, old, Some(&opened)).await;
                self.volume.view().overlay.set_base(base);
            }
        }
    }

    /// Replaces the base `before` with `base`. Does nothing if the view's base is no longer `before`.
    pub(super) async fn switch_base(
        &self,
        before: &Arc<BaseState>,
        base: BaseState,
        if_unreadable: IfUnreadable,
    ) -> Result<(), UploadError> {
        let _guard = self.volume.rebase_lock.lock().await;
        if !Arc::ptr_eq(&self.volume.base(), before) {
            return Ok(());
        }
        let plan = self.plan_rebase(OldBase::Known(&before.state), &base.state, 0, if_unreadable).await?;
        // A running upload has copied its changes without these pins, so do nothing. It switches bases when it ends.
        if !plan.is_empty() && self.volume.committed.try_lock().is_err() {
            return Ok(());
        }
        let mut view = self.volume.view();
        plan.apply(&mut view, self.volume.session.now_ms())?;
        view.overlay.set_base(base);
        Ok(())
    }

    /// Switches to the `base` that follows a commit, and drops the committed changes. `frozen` has the changes that the
    /// commit was made from, `landed` is its result, and `plan` comes from comparing the shown base with the new one.
    ///
    /// A group is *contested* if another device's version now has its name. If any member of such a group stays
    /// staged, all members do. Otherwise the group is retained in memory if it is an open database.
    pub(super) fn settle(
        &self,
        frozen: FrozenChanges,
        mut landed: CommitOutcome,
        mut plan: RebasePlan,
        base: BaseState,
    ) -> io::Result<()> {
        let mut view = self.volume.view();
        if let Some(staging) = &view.overlay.staging {
            plan.follow_moves(staging);
            for folder_move in staging.moves_since(frozen.position) {
                landed.follow(folder_move);
            }
        }

        let mut contested = std::mem::take(&mut landed.yielded);
        let stays_staged = |view: &View, group: &FileGroup| {
            let members = group.members_in(view.overlay.changes());
            members.iter().any(|(key, change)| landed.held.contains(*key) || change.outlasts(&frozen))
        };
        contested.extend(plan.pins.keys().chain(&plan.uncertain).cloned());
        // `changed` are the contested groups that stay staged, and `open` are those that are retained.
        let (changed, mut open): (BTreeSet<_>, _) = contested.into_iter().partition(|group| stays_staged(&view, group));
        open.retain(|group| view.is_open_group(group));
        plan.uncertain.retain(|group| changed.contains(group));
        let open_pins = BTreeMap::from_iter(open.iter().filter_map(|group| plan.pins.remove_entry(group)));
        plan.pins.retain(|group, _| changed.contains(group));
        let position = plan.position;
        plan.apply(&mut view, self.volume.session.now_ms())?;

        let staged_members = |groups: &BTreeSet<FileGroup>| {
            let members = groups.iter().flat_map(|group| group.members_in(view.overlay.changes()));
            Vec::from_iter(members.map(|(key, _)| key.clone()))
        };
        landed.held.extend(staged_members(&changed));
        landed.retained.extend(staged_members(&open));
        view.settle(frozen, &landed, base);
        // Pins are only retained for groups without staged changes, so this must follow `settle`.
        RebasePlan { pins: open_pins, position, ..RebasePlan::default() }.apply(&mut view, self.volume.session.now_ms())
    }
}
