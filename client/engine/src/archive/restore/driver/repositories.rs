//! Restores a Git repository as a whole, so that two states of it are never mixed.
//!
//! Its *members* are the files in its `.git` folder. A *reader trace* is a member that Git writes even when the
//! repository does not change, such as a lock. All members but those and Git's index are *significant*. If all
//! significant local members match the snapshot, the missing ones are restored like any other files. Otherwise the
//! snapshot's repository is *staged* under a temporary name, and replaces the local one once it is complete.
//!
//! The replaced repository is deleted only if the vault has all of its files. Otherwise it is *displaced*, that is,
//! moved into a dated folder. A *key* is a path as the snapshot's tree stores it, and a *named* key is one that the
//! user asked for.

use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;

use super::{JobLength, RestoreDriver, Wanted};
use crate::archive::error::{FileError, write_error};
use crate::archive::local_repository::LocalRepository;
use crate::archive::report::Event;
use crate::archive::restore::queue::RestoreItem;
use crate::archive::restore::replacing::ReplacePolicy;
use crate::archive::restore::{Restore, RestoreOptions, RestoreStats};
use crate::archive::syncer::Syncer;
use crate::archive::temporary::{self, TempFolder};
use crate::file_group::{FileGroup, REPOSITORY_HEAD, is_repository_name};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Content, Entry, EntryKind};

/// The repository that the scan is currently in.
pub(super) struct CurrentRepository {
    group: FileGroup,
    /// Whether the repository's folder itself is selected, and not only something in it.
    is_wholly_selected: bool,
    /// What to do with it. This is decided at the first selected member.
    plan: Option<RepositoryRestorePlan>,
    local: LocalRepository,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RepositoryRestorePlan {
    /// There is no local repository.
    Create,
    /// All significant local members match the snapshot, so only the missing ones are added.
    AddMissing,
    /// The local repository differs, and existing files are to be kept.
    Keep,
    /// It differs, and is replaced as a whole after the other files.
    Replace,
    /// It differs, and only a part is selected. Restoring that part would mix two states.
    Refuse,
}

/// Who restores an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryHandling {
    /// The plan for its repository covers it, so the caller skips it.
    Handled,
    /// The caller restores it like any other entry.
    RestoreNormally,
}

impl RestoreDriver<'_> {
    /// Applies the plan for a local repository to an entry of the snapshot, if the entry belongs to one. `wanted` says
    /// whether the entry is selected, is merely a folder above selected ones, or neither.
    pub(super) async fn handle_repository_entry(
        &mut self,
        key: &Bytes,
        entry: &Entry,
        wanted: Wanted,
    ) -> Result<EntryHandling, FileError> {
        // The recovery of a lost computer decides about each repository before it restores anything.
        if self.is_recovery {
            return Ok(EntryHandling::RestoreNormally);
        }
        let Some(plan) = self.enter_and_plan_repository(key, entry, wanted).await? else {
            return Ok(EntryHandling::RestoreNormally);
        };
        let Some(repository) = &self.repository else { return Ok(EntryHandling::RestoreNormally) };
        // An old lock file would block Git, so a reader trace is added to a local repository only if the user named it.
        let is_unwanted_trace = repository.group.is_reader_trace(key, entry.size) && !self.named.contains(key);
        let is_added_to_local = plan == RepositoryRestorePlan::AddMissing && !is_unwanted_trace;
        if plan == RepositoryRestorePlan::Create || is_added_to_local {
            return Ok(EntryHandling::RestoreNormally);
        }

        // Nothing is written for this entry now. It is counted according to the plan, or is refused if it would mix
        // two states. Only selected files count, except in a replacement, which includes the unselected ones too.
        let is_counted =
            entry.kind != EntryKind::Dir && (wanted != Wanted::No || plan == RepositoryRestorePlan::Replace);
        if !is_counted {
            return Ok(EntryHandling::Handled);
        }
        match plan {
            RepositoryRestorePlan::Replace if self.options.dry_run => {
                self.file_restorer.stats.files += 1;
                self.file_restorer.stats.bytes += entry.size;
            }
            // The entry is counted when it is written.
            RepositoryRestorePlan::Create | RepositoryRestorePlan::Replace => {}
            // Only a reader trace gets here with this plan.
            RepositoryRestorePlan::AddMissing => self.file_restorer.count_already_in_place(entry),
            RepositoryRestorePlan::Keep => self.file_restorer.count_kept(entry),
            RepositoryRestorePlan::Refuse => {
                let needs_no_write = self.is_member_in_place(key, entry).await? || is_unwanted_trace;
                if !needs_no_write {
                    let problem = "the Git repository here differs from the stored one, and is only replaced as a \
whole: name its whole folder, or restore to another place";
                    return Err(FileError::Unsupported(problem.into()));
                }
                self.file_restorer.count_already_in_place(entry);
            }
        }
        Ok(EntryHandling::Handled)
    }

    /// Returns whether the current local repository has this member with the stored contents.
    async fn is_member_in_place(&self, key: &Bytes, entry: &Entry) -> Result<bool, FileError> {
        let Some(repository) = &self.repository else { return Ok(false) };
        let Some(local_path) = repository.local.paths.get(key) else { return Ok(false) };
        self.file_restorer.matches_entry(entry, local_path).await
    }

    /// Returns whether the comparison of its repository has already found this entry on the disk.
    pub(super) fn was_found_in_repository(&self, RestoreItem { key, entry, .. }: &RestoreItem) -> bool {
        let Some(CurrentRepository { group, plan: Some(RepositoryRestorePlan::AddMissing), local, .. }) =
            &self.repository
        else {
            return false;
        };
        local.paths.contains_key(key) && group.is_significant(key, entry.size)
    }

    /// Returns the outermost repository that contains a key.
    ///
    /// A folder `NAME.git` counts as a bare repository only if the snapshot has a `HEAD` in it. Otherwise it is an
    /// ordinary folder, and replacing it as a whole would remove the local files that the snapshot lacks. Such folders
    /// are remembered in `ordinary_folders`, to save the look-up for later keys.
    async fn repository_around(&mut self, key: &Bytes) -> Option<FileGroup> {
        self.ordinary_folders.retain(|folder| key.starts_with(folder));
        for group in FileGroup::repositories_around(key) {
            let is_current_repository = || self.repository.as_ref().is_some_and(|last| last.group == group);
            if !group.is_bare() || is_current_repository() {
                return Some(group);
            }
            if self.ordinary_folders.contains(group.root()) {
                continue;
            }
            let head = [group.root(), REPOSITORY_HEAD.as_bytes()].concat();
            // If that part of the tree cannot be read, it may be a repository.
            let surely_lacks_head = matches!(Box::pin(self.reader.get(&head)).await, Ok(None));
            if !surely_lacks_head {
                return Some(group);
            }
            self.ordinary_folders.push(group.root().clone());
        }
        None
    }

    /// Sets `self.repository` to the repository that contains a key, and returns its plan. The plan is made at the
    /// first selected member. It is `None` before that member, and outside a repository.
    async fn enter_and_plan_repository(
        &mut self,
        key: &Bytes,
        entry: &Entry,
        wanted: Wanted,
    ) -> Result<Option<RepositoryRestorePlan>, FileError> {
        let Some(group) = self.repository_around(key).await else {
            self.repository = None;
            return Ok(None);
        };
        let root = group.root().clone();
        let mut repository = self.take_or_enter_repository(group, key, entry, wanted);
        let mut planning_result = Ok(());
        if repository.plan.is_none() && wanted != Wanted::No {
            let root_entry = if *key == root { entry.clone() } else { Entry::dir() };
            planning_result = Box::pin(self.make_plan(&mut repository, root_entry)).await;
        }
        // Put the repository back even after an error, because only its first key shows whether all of it is selected.
        let plan = repository.plan;
        self.repository = Some(repository);
        planning_result?;
        Ok(plan)
    }

    /// Takes the current repository out of the driver if it is this `group`. Otherwise the scan has just entered the
    /// group with `key` and `entry`, and this returns a new record without a plan.
    fn take_or_enter_repository(
        &mut self,
        group: FileGroup,
        key: &Bytes,
        entry: &Entry,
        wanted: Wanted,
    ) -> CurrentRepository {
        if let Some(current) = self.repository.take()
            && current.group == group
        {
            return current;
        }
        let is_wholly_selected = wanted == Wanted::Yes && self.selects_whole_repository(group.root(), key, entry);
        CurrentRepository { group, is_wholly_selected, plan: None, local: LocalRepository::default() }
    }

    /// Returns whether the selection covers the whole repository at `root`, given the first `key` and `entry` that the
    /// scan has found in it.
    fn selects_whole_repository(&self, root: &Bytes, key: &Bytes, entry: &Entry) -> bool {
        if key == root {
            // A backup of something inside a repository has this folder only as an ancestor, and lacks the rest of it.
            !Attributes::of(entry).is_ok_and(|attributes| attributes.is_ancestor_only)
        } else {
            // The scan has not passed the folder's own entry, so the named keys decide.
            self.named.iter().any(|named| root.starts_with(named))
        }
    }

    /// Compares the local repository with the snapshot's, and sets `repository.plan`. `entry` is that of its top
    /// folder.
    async fn make_plan(&mut self, repository: &mut CurrentRepository, entry: Entry) -> Result<(), FileError> {
        let key = repository.group.root().clone();
        // If only something inside the repository is restored, its folder lies above the restore's target.
        let local_path = match self.target.folder_above_target(&key) {
            Some(local_path) => local_path,
            None => self.prepare_local_path(&key).await?,
        };
        // If it is restored under a name that is not a repository's, it is an ordinary folder.
        if local_path.file_name().is_some_and(|name| is_repository_name(name.as_encoded_bytes())) {
            repository.local = LocalRepository::list(&repository.group, &local_path);
        }
        let local = &repository.local;
        let plan = if local.paths.is_empty() && !local.is_incomplete {
            RepositoryRestorePlan::Create
        } else if self.snapshot_matches_local(&repository.group, local).await? {
            RepositoryRestorePlan::AddMissing
        } else if self.options.keep {
            RepositoryRestorePlan::Keep
        } else if repository.is_wholly_selected {
            self.deferred.repositories.push(RestoreItem { key, entry, local_path });
            RepositoryRestorePlan::Replace
        } else {
            RepositoryRestorePlan::Refuse
        };
        repository.plan = Some(plan);
        Ok(())
    }

    /// Returns whether the snapshot has each significant local member with the same contents.
    async fn snapshot_matches_local(&self, group: &FileGroup, local: &LocalRepository) -> Result<bool, FileError> {
        for (key, local_path) in local.significant(group) {
            tokio::task::consume_budget().await;
            let is_same = match self.reader.get(key).await {
                Ok(Some(entry)) if matches!(entry.kind, EntryKind::File | EntryKind::Symlink) => {
                    self.file_restorer.matches_entry(&entry, local_path).await
                }
                Ok(_) => Ok(false),
                Err(error) => Err(error.into()),
            };
            match is_same {
                Ok(true) => {}
                Err(error) if error.is_fatal() => return Err(error),
                Ok(false) | Err(_) => return Ok(false),
            }
        }
        Ok(!local.is_incomplete)
    }

    /// Replaces a local repository with the snapshot's. On failure, the local one is unchanged.
    pub(super) async fn replace_repository(&mut self, item: &RestoreItem) -> Result<(), FileError> {
        let RestoreItem { key, local_path, .. } = item;
        self.target.check_ancestors(local_path)?;
        let group = FileGroup::Repository(key.clone());
        let local = LocalRepository::list(&group, local_path);
        // If the vault lacks one local member, the whole repository is moved aside, so the rest need no check.
        for (key, member) in &local.paths {
            let Ok(existing) = fs::symlink_metadata(member) else { continue };
            let may_overwrite = self.file_restorer.allow_overwrite_if_stored(key, member, &existing).await;
            if !may_overwrite {
                break;
            }
        }
        if self.options.dry_run {
            return self.report_and_displace_repository(&group, local_path).map(drop);
        }

        // A restore that was killed may have left a whole repository.
        if let Some(parent) = local_path.parent() {
            temporary::remove_stale(parent);
        }
        let staged = TempFolder::beside(local_path, "new");
        // Unless the user has allowed overwriting, the old repository takes space until the new one is complete. An
        // error about a full disk should mention that.
        self.file_restorer.is_keeping_replaced_files |=
            matches!(self.file_restorer.replace_policy(), ReplacePolicy::Safely { .. });
        let stats = self.stage_repository(item, &local, &staged.path).await?;

        // There is no await point below, so cancelling the restore cannot stop the swap halfway.
        // The old repository is either moved aside, or renamed to a temporary folder that is deleted on drop.
        let discarded = TempFolder::beside(local_path, "old");
        let was_displaced = self.report_and_displace_repository(&group, local_path)?;
        if !was_displaced && local_path.symlink_metadata().is_ok() {
            fs::rename(local_path, &discarded.path).map_err(write_error(local_path))?;
        }
        fs::rename(&staged.path, local_path).map_err(write_error(local_path))?;
        Syncer::default().sync_with_ancestors(local_path).map_err(write_error(local_path))?;

        self.file_restorer.stats.files += stats.files + stats.already_in_place;
        self.file_restorer.stats.bytes += stats.bytes;
        self.file_restorer.stats.lacking_xattrs += stats.lacking_xattrs;
        self.file_restorer.stats.metadata_errors.merge(stats.metadata_errors);
        Ok(())
    }

    /// Reports a repository as replaced, and moves it aside if the vault lacks any of it. Returns whether it was moved.
    fn report_and_displace_repository(&mut self, group: &FileGroup, local_path: &Path) -> Result<bool, FileError> {
        // Git may have written to it since it was examined.
        let local = LocalRepository::list(group, local_path);
        let displacer = match self.file_restorer.replace_policy() {
            // A folder that cannot be listed may hold files that the vault lacks.
            ReplacePolicy::Safely { displacer, .. } if local.is_incomplete => Some(displacer),
            policy => policy.displacer_for(local.paths.values().map(PathBuf::as_path)),
        };
        let companion_suffixes = &[]; // Only a database has companions that move with it.
        let moved_to = match displacer {
            Some(displacer) => {
                Some(displacer.move_aside(local_path, companion_suffixes).map_err(write_error(local_path))?)
            }
            None => None,
        };
        self.file_restorer.count_replaced(local_path, moved_to.as_deref());
        Ok(moved_to.is_some())
    }

    /// Restores the whole repository into the folder `staged`, ignoring any patterns. This runs as a nested restore.
    async fn stage_repository(
        &mut self,
        RestoreItem { key, entry, local_path }: &RestoreItem,
        local: &LocalRepository,
        staged: &Path,
    ) -> Result<RestoreStats, FileError> {
        let outer_reporter = self.reporter;
        let reporter = &|event: Event<'_>| {
            if !matches!(event, Event::PassStarted | Event::Replaced { .. }) {
                outer_reporter.report(event);
            }
        };
        let mut options = RestoreOptions { overwrite: true, ..self.options };
        // Do not wait for offline nodes a second time.
        if self.file_restorer.stats.needing_offline_nodes > 0 || self.deferred.waiting_count() > 0 {
            options.wait = std::time::Duration::ZERO;
        }
        let restore = Restore { session: self.session, reader: self.reader, home: self.home, options, reporter };
        let mut nested_driver =
            RestoreDriver::new(restore, key.clone(), staged, JobLength::Short, &self.displaced_guard.displacer);
        // The outer restore reports the dated folder.
        nested_driver.displaced_guard.must_report = false;
        nested_driver.replaced_repository = Some(local);
        let whole = [(key.clone(), entry.clone())];
        let stats = nested_driver.restore_all(&whole, &|_, _| Wanted::Yes).await.map_err(|error| error.source)?;
        if stats.left_out > 0 {
            self.file_restorer.stats.left_out += stats.left_out;
            self.file_restorer.stats.needing_offline_nodes += stats.needing_offline_nodes;
            let problem = "stays as it is, because the stored repository cannot be restored completely. To get the \
                           rest of that, restore to another place";
            return Err(FileError::InTheWay(local_path.clone(), problem));
        }
        Ok(stats)
    }

    /// While a repository is staged, copies the local version of a member there if it has the right size. The restore
    /// then compares that copy, and downloads only what differs.
    pub(super) fn prefill_from_local(&self, RestoreItem { key, entry, local_path }: &RestoreItem) {
        let Some(source) = self.replaced_repository.and_then(|local| local.paths.get(key)) else { return };
        if entry.kind != EntryKind::File || matches!(entry.content, Content::Inline(_)) {
            return;
        }
        if let Some(mut source) = temporary::open_for_reuse(source)
            && source.metadata().is_ok_and(|metadata| metadata.len() == entry.size)
            && let Ok(mut copy) = potluck_sys::os::private_file().write(true).create_new(true).open(local_path)
        {
            // An incomplete copy differs from the entry, and is replaced.
            let _ = crate::os::simulated::block_in_place(|| io::copy(&mut source, &mut copy));
        }
    }
}
