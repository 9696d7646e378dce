//! Moves a mount's *staged* (uncommitted) changes onto a newer *base*, the committed state of the vault that they are
//! laid over. It runs after each poll of the vault, around each upload, and when a mount is resumed.
//!
//! For an ordinary file, the base can simply be replaced, and the commit detects any conflict. The difficulty is a
//! *file group*, whose files (*members*) are only valid together. Suppose that this mount has written `db-wal`, and
//! another device commits a new `db`. On the new base, the mount would show its own `db-wal` beside the other device's
//! `db`, which corrupts the database. So before the switch, the old `db` is *pinned*: staged exactly as the mount has
//! shown it. The group then stays whole, and the commit keeps the other device's version as a conflict copy.
//!
//! The pins of a database that is open but unchanged are only kept in memory, and not committed. An ordinary file is
//! pinned only if the mount's rename of its folder would lose it (see `moves`).
//!
//! The entry points are `switch_base` after a poll, `rebase_after_commit` after an upload, and `resume_staging` when a
//! mount starts. In each case `plan_rebase` finds the pins, and `RebasePlan::apply` carries them out. A *position* is
//! an offset in the journal of staged changes, and serves as a logical clock.

mod comparison;
mod moves;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use self::comparison::{ComparedBase, Comparison};
pub(super) use self::plan::RebasePlan;
use super::staging::{CommitOutcome, FrozenChanges};
use super::view::{BaseState, View};
use super::{UploadError, Volume};
use crate::file_group::FileGroup;
use crate::session::{SessionError, State, is_loss};

/// How many times a comparison is repeated for the files that programs have changed while it ran. Each round is much
/// shorter than the previous one. Any later change is treated as if it had been made on the new base.
const MAX_COMPARISON_ROUNDS: usize = 4;

/// The position to pass for comparing all staged changes.
pub(super) const ALL_CHANGES: u64 = 0;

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

/// Decides which read errors make a comparison fail.
struct ReadErrorPolicy<'a> {
    volume: &'a Volume,
    if_unreadable: IfUnreadable,
    /// A prune has run between the old base and the new one.
    was_pruned: bool,
}

impl ReadErrorPolicy<'_> {
    /// Whether to give up and try again later. That is pointless if the unreadable data will never return.
    fn is_fatal(&self, error: &SessionError) -> bool {
        self.if_unreadable == IfUnreadable::Fail && !self.is_permanent(error)
    }

    fn is_permanent(&self, error: &SessionError) -> bool {
        // Without a prune, a tree that is missing may still be on the nodes that are down.
        is_loss(error) && (self.was_pruned || self.volume.session.cluster().down_or_failed_nodes().is_empty())
    }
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
    /// Compares the `old` and the `new` base, and returns what must be pinned. It covers the groups that are open or
    /// have changed here since position `since_position`, and the folders that the mount has renamed. It also reports
    /// and saves the conflicts that renames have caused.
    ///
    /// The caller must hold `rebase_lock`.
    pub(super) async fn plan_rebase(
        &self,
        old: OldBase<'_>,
        new: &State,
        since_position: u64,
        if_unreadable: IfUnreadable,
    ) -> Result<RebasePlan, SessionError> {
        let old = match old {
            OldBase::Known(old) if old.files_id() == new.files_id() => return Ok(RebasePlan::default()),
            OldBase::Known(old) => Some(ComparedBase::new(self.volume, old)),
            OldBase::Unknown => None,
        };
        // Each prune publishes a new live set.
        let was_pruned = old.as_ref().is_some_and(|old| old.state.live_set != new.live_set);
        let error_policy = ReadErrorPolicy { volume: self.volume, if_unreadable, was_pruned };
        let new = ComparedBase::new(self.volume, new);
        let mut comparison =
            Comparison { volume: self.volume, old, new, plan: RebasePlan::default(), missing_edited_files: Vec::new() };
        self.compare_groups_in_use(&mut comparison, since_position, &error_policy).await?;

        // Pin the files that would be lost because the mount has renamed their folder, or moved it to the desktop's
        // trash.
        let rescue_results = [
            Box::pin(comparison.pin_emptied_folders()).await,
            Box::pin(comparison.pin_edits_in_trashed_folders()).await,
        ];
        if let Some(error) =
            rescue_results.into_iter().filter_map(Result::err).find(|error| error_policy.is_fatal(error))
        {
            return Err(error);
        }

        // Report the files that were edited here and that another device has renamed.
        Box::pin(comparison.report_renames()).await;
        self.volume.notifier.save_conflicts().await;
        Ok(comparison.plan)
    }

    /// Compares the groups that are open or have changed since position `since_position`. Programs keep running
    /// meanwhile, so further rounds compare the groups that they have begun to use.
    async fn compare_groups_in_use(
        &self,
        comparison: &mut Comparison<'_>,
        since_position: u64,
        error_policy: &ReadErrorPolicy<'_>,
    ) -> Result<(), SessionError> {
        let mut compared_groups = BTreeSet::new();
        for _ in 0..MAX_COMPARISON_ROUNDS {
            let mut groups = self.groups_in_use(since_position, &mut comparison.plan);

            apply_moves_to_both_bases(comparison, error_policy).await?;

            groups.retain(|group| !compared_groups.contains(group));
            if groups.is_empty() {
                break;
            }
            compared_groups.extend(groups.iter().cloned());
            compare_groups(comparison, groups, error_policy).await?;
        }
        Ok(())
    }

    /// Returns the groups to compare. Also updates the plan's paths for the folder renames that were staged meanwhile.
    fn groups_in_use(&self, since_position: u64, plan: &mut RebasePlan) -> BTreeSet<FileGroup> {
        let view = self.volume.view();
        let Some(staging) = &view.overlay.staging else { return BTreeSet::new() };
        plan.follow_moves(staging);
        let mut groups = staging.groups_changed_since(since_position);
        groups.extend(view.open_groups());
        groups
    }

    /// Rebases the changes that an earlier mount has left onto the state that this mount has opened. If that fails,
    /// they are shown on their original base, and the next refresh tries again.
    pub(super) async fn resume_staging(&self) {
        let opened_base = self.volume.base();
        let opened_heads = opened_base.state.encoded_heads();
        let recorded_heads = self
            .volume
            .view()
            .overlay
            .staging
            .as_ref()
            .and_then(|staging| staging.base_of_leftover_changes(&self.volume.session));
        let has_no_changes = self.volume.view().overlay.changes().is_empty();
        let is_same_base = recorded_heads.as_ref() == Some(&opened_heads);
        if has_no_changes || is_same_base {
            return self.volume.view().overlay.set_base(BaseState::clone(&opened_base));
        }

        // Load the state that the changes were made on. It is `None` if it was not recorded or cannot be loaded.
        let old = match recorded_heads {
            Some(recorded_heads) => {
                self.volume.session.offline().state_from_encoded_heads(&recorded_heads).await.unwrap_or_default()
            }
            None => None,
        };
        // The opened state comes from the local cache if the mount is offline. The old base may then be unreadable.
        let is_offline = opened_base.state.is_cached();
        let if_unreadable = if is_offline || old.is_none() { IfUnreadable::AssumeConflict } else { IfUnreadable::Fail };
        let resumed = async {
            let old = old.as_ref().map_or(OldBase::Unknown, OldBase::Known);
            let plan = self.plan_rebase(old, &opened_base.state, ALL_CHANGES, if_unreadable).await?;
            let mut view = self.volume.view();
            plan.apply(&mut view, self.volume.session.now_ms())?;
            view.overlay.set_base(BaseState::clone(&opened_base));
            Ok::<_, UploadError>(())
        };
        if let Err(error) = resumed.await {
            tracing::warn!(%error, "the staged changes stay on the state that they were made on");
            if let Some(old) = old {
                let base = BaseState::of(&self.volume.session, old, Some(&opened_base)).await;
                self.volume.view().overlay.set_base(base);
            }
        }
    }

    /// Replaces `old_base` with `new_base`. Does nothing if the mount no longer shows `old_base`.
    pub(super) async fn switch_base(
        &self,
        old_base: &Arc<BaseState>,
        new_base: BaseState,
        if_unreadable: IfUnreadable,
    ) -> Result<(), UploadError> {
        let _guard = self.volume.rebase_lock.lock().await;
        if !Arc::ptr_eq(&self.volume.base(), old_base) {
            return Ok(());
        }
        let plan =
            self.plan_rebase(OldBase::Known(&old_base.state), &new_base.state, ALL_CHANGES, if_unreadable).await?;
        // New pins would be missing from the changes that a running upload is committing. Leave the switch to that
        // upload, which makes its own when it ends.
        let is_uploading = || self.volume.upload_lock.try_lock().is_err();
        if !plan.is_empty() && is_uploading() {
            return Ok(());
        }
        let mut view = self.volume.view();
        plan.apply(&mut view, self.volume.session.now_ms())?;
        view.overlay.set_base(new_base);
        Ok(())
    }

    /// Switches to the `base` that follows a commit, and drops the committed changes from the staging. Where the new
    /// base has another device's version of a group that the mount still uses, the mount keeps its own.
    ///
    /// `frozen` is the copy of the changes that was committed, and `plan` comes from comparing the two bases.
    pub(super) fn rebase_after_commit(
        &self,
        frozen: FrozenChanges,
        mut outcome: CommitOutcome,
        mut plan: RebasePlan,
        base: BaseState,
    ) -> io::Result<()> {
        let mut view = self.volume.view();
        // 1. Update all paths for the folder renames that were staged during the commit.
        if let Some(staging) = &view.overlay.staging {
            plan.follow_moves(staging);
            for folder_move in staging.moves_since(frozen.position) {
                outcome.follow_move(folder_move);
            }
        }
        let contested = ContestedGroups::classify(&view, &frozen, &outcome, &plan);
        let (staging_plan, memory_plan) = contested.split(plan);

        // 2. Pin the contested groups that have further changes. `held_keys` keeps all their members staged, as if the
        //    commit had left them out.
        staging_plan.apply(&mut view, self.volume.session.now_ms())?;
        outcome.held_keys.extend(staged_members(&view, &contested.to_keep_staged));
        // 3. Drop the committed changes. Those of contested databases that are open move to memory instead.
        outcome.open_database_keys.extend(staged_members(&view, &contested.to_keep_in_memory));
        view.apply_commit(frozen, &outcome, base);
        // 4. Pin those databases in memory. This must follow step 3, because `apply` keeps pins in memory only for a
        //    group without staged changes.
        memory_plan.apply(&mut view, self.volume.session.now_ms())
    }
}

/// Applies the staged folder renames to both bases, so that their paths match those of the mount's groups.
async fn apply_moves_to_both_bases(
    comparison: &mut Comparison<'_>,
    error_policy: &ReadErrorPolicy<'_>,
) -> Result<(), SessionError> {
    let volume = comparison.volume;
    let position = comparison.plan.position;
    comparison.new.apply_moves(volume, position).await?;
    if let Some(old) = &mut comparison.old
        && let Err(error) = old.apply_moves(volume, position).await
    {
        if error_policy.is_fatal(&error) {
            return Err(error);
        }
        // Go on as if the old base were unknown, so that the groups are assumed to conflict.
        comparison.old = None;
    }
    Ok(())
}

/// Compares these groups between the two bases, and adds the pins that they need to the plan.
async fn compare_groups(
    comparison: &mut Comparison<'_>,
    mut groups: BTreeSet<FileGroup>,
    error_policy: &ReadErrorPolicy<'_>,
) -> Result<(), SessionError> {
    // Skip the groups that are equal in both bases. A diff of the trees finds those, and is cheaper than looking up
    // each group as long as it has fewer entries than there are groups.
    let max_differences = groups.len();
    if let Some(differing_groups) = comparison.differing_groups(max_differences).await {
        groups.retain(|group| differing_groups.contains(group));
    }
    for group in &groups {
        match comparison.compare(group).await {
            Ok(()) => {}
            // An ordinary file needs no pins, and the commit deals with its lost entry.
            Err(error) if is_loss(&error) && !comparison.may_be_database_or_repository(group) => {}
            Err(error) if error_policy.is_fatal(&error) => return Err(error),
            Err(_) => comparison.assume_conflict(group).await,
        }
    }
    Ok(())
}

/// The groups for which the new base has, or may have, another device's version, while the mount still needs its own.
struct ContestedGroups {
    /// The contested groups with a change that is not committed yet. All their members stay staged.
    to_keep_staged: BTreeSet<FileGroup>,
    /// The contested groups without such a change, but whose database is open.
    to_keep_in_memory: BTreeSet<FileGroup>,
}

impl ContestedGroups {
    /// Classifies the groups that another device has won in the commit, has changed since, or that could not be
    /// compared.
    fn classify(view: &View, frozen: &FrozenChanges, outcome: &CommitOutcome, plan: &RebasePlan) -> Self {
        let mut contested = Self { to_keep_staged: BTreeSet::new(), to_keep_in_memory: BTreeSet::new() };
        for group in outcome.groups_won_by_other_device.iter().chain(plan.pins.keys()).chain(&plan.uncertain_groups) {
            let members = group.members_in(view.overlay.changes());
            let has_uncommitted_change = members
                .iter()
                .any(|(key, change)| outcome.held_keys.contains(*key) || change.stays_staged_after(frozen));
            if has_uncommitted_change {
                contested.to_keep_staged.insert(group.clone());
            } else if view.is_open_group(group) {
                contested.to_keep_in_memory.insert(group.clone());
            }
        }
        contested
    }

    /// Splits a plan into the part for the groups that stay staged, and the part for those that stay in memory.
    fn split(&self, mut plan: RebasePlan) -> (RebasePlan, RebasePlan) {
        let memory_pins =
            BTreeMap::from_iter(self.to_keep_in_memory.iter().filter_map(|group| plan.pins.remove_entry(group)));
        let memory_plan = RebasePlan { pins: memory_pins, position: plan.position, ..RebasePlan::default() };
        plan.pins.retain(|group, _| self.to_keep_staged.contains(group));
        // The uncertain groups are those that could not be compared.
        plan.uncertain_groups.retain(|group| self.to_keep_staged.contains(group));
        (plan, memory_plan)
    }
}

/// Returns the paths of the staged members of these groups.
fn staged_members(view: &View, groups: &BTreeSet<FileGroup>) -> Vec<Bytes> {
    let members = groups.iter().flat_map(|group| group.members_in(view.overlay.changes()));
    members.map(|(key, _)| key.clone()).collect()
}
