//! Restores a Git repository as one file group.
//!
//! If every significant local member is the snapshot's, the others are restored like any other files. Otherwise the
//! snapshot's repository is restored under a temporary name, and takes the local one's place only once it is complete.

use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;

use super::{Rounds, Wanted};
use crate::archive::error::{FileError, at};
use crate::archive::local_repository::LocalRepository;
use crate::archive::report::Event;
use crate::archive::restore::queue::Job;
use crate::archive::restore::replacing::Replacing;
use crate::archive::restore::{Restore, RestoreOptions, RestoreStats};
use crate::archive::syncer::Syncer;
use crate::archive::temporary::{self, TempFolder};
use crate::file_group::{FileGroup, REPOSITORY_HEAD, is_repository_name};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Content, Entry, Kind};

/// The repository that the last key was in.
pub(super) struct Repository {
    group: FileGroup,
    /// Whether the repository's folder itself is selected, and not only something in it.
    is_selected: bool,
    /// It is made at the first selected member.
    plan: Option<Plan>,
    local: LocalRepository,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Plan {
    /// There is no local repository.
    Create,
    /// All significant local members are the snapshot's.
    Complete,
    /// The local repository differs, and existing files are to be kept.
    Keep,
    /// It differs, and is replaced as a whole after the other files.
    Replace,
    /// It differs, and only a part is selected. Restoring that part would mix two moments.
    Refuse,
}

impl Rounds<'_> {
    /// Deals with an entry if the local repository that it belongs to calls for that. Returns whether it has.
    pub(super) async fn take_in_repository(
        &mut self,
        key: &Bytes,
        entry: &Entry,
        wanted: Wanted,
    ) -> Result<bool, FileError> {
        // A recovery chooses what to do with each group before it restores anything.
        if self.is_recovery {
            return Ok(false);
        }
        let Some(plan) = self.plan_for(key, entry, wanted).await? else { return Ok(false) };
        let Some(Repository { group, local, .. }) = &self.repository else { return Ok(false) };
        // An old lock file would stop Git, so a trace is added to a local repository only if it is named.
        let skips_trace = group.is_reader_trace(key, entry.size) && !self.named.contains(key);
        match plan {
            Plan::Create => return Ok(false),
            Plan::Complete if !skips_trace => return Ok(false),
            _ if entry.kind == Kind::Dir => {}
            Plan::Replace if self.options.dry_run => {
                self.files.stats.files += 1;
                self.files.stats.bytes += entry.size;
            }
            Plan::Replace => {}
            _ if wanted == Wanted::No => {}
            Plan::Complete => self.files.count_same(entry),
            Plan::Keep => self.files.count_kept(entry),
            Plan::Refuse => match local.places.get(key) {
                Some(place) if self.files.is_as_it_was(entry, place).await? => self.files.count_same(entry),
                _ if skips_trace => self.files.count_same(entry),
                _ => {
                    let why = "the Git repository here differs from the stored one, and is only replaced as a whole: \
                               name its whole folder, or restore to another place";
                    return Err(FileError::Unsupported(why.into()));
                }
            },
        }
        Ok(true)
    }

    /// Whether the comparison of its repository has found this entry in its place.
    pub(super) fn is_verified(&self, Job { key, entry, .. }: &Job) -> bool {
        let Some(Repository { group, plan: Some(Plan::Complete), local, .. }) = &self.repository else { return false };
        local.places.contains_key(key) && group.is_significant(key, entry.size)
    }

    /// The outermost repository that a key is in. Replacing an ordinary `NAME.git` folder as a whole would remove the
    /// files that the snapshot lacks, so such a folder counts only if the snapshot has a `HEAD` in it.
    async fn repository_around(&mut self, key: &Bytes) -> Option<FileGroup> {
        self.ordinary_folders.retain(|folder| key.starts_with(folder));
        for group in FileGroup::repositories_around(key) {
            if !group.is_bare() || self.repository.as_ref().is_some_and(|last| last.group == group) {
                return Some(group);
            }
            if self.ordinary_folders.contains(group.root()) {
                continue;
            }
            let head = [group.root(), REPOSITORY_HEAD.as_bytes()].concat();
            // If that part of the tree cannot be read, it may be a repository.
            if !matches!(Box::pin(self.reader.get(&head)).await, Ok(None)) {
                return Some(group);
            }
            self.ordinary_folders.push(group.root().clone());
        }
        None
    }

    /// Returns `None` outside a repository, and before the first selected member of one.
    async fn plan_for(&mut self, key: &Bytes, entry: &Entry, wanted: Wanted) -> Result<Option<Plan>, FileError> {
        let Some(group) = self.repository_around(key).await else {
            self.repository = None;
            return Ok(None);
        };
        let root = group.root().clone();
        let mut repository = self.repository.take().filter(|last| last.group == group).unwrap_or_else(|| {
            let is_selected = if *key == root {
                // A backup of something inside a repository has the folder, but not the rest of it.
                !Attributes::of(entry).is_ok_and(|had| had.above)
            } else {
                // The folder has no entry of its own.
                self.named.iter().any(|named| root.starts_with(named))
            };
            let is_selected = is_selected && wanted == Wanted::Yes;
            Repository { group, is_selected, plan: None, local: LocalRepository::default() }
        });
        let mut planned = Ok(());
        if repository.plan.is_none() && wanted != Wanted::No {
            let root_entry = if *key == root { entry.clone() } else { Entry::dir() };
            planned = Box::pin(self.make_plan(&mut repository, root_entry)).await;
        }
        let plan = self.repository.insert(repository).plan;
        planned.map(|()| plan)
    }

    async fn make_plan(&mut self, repository: &mut Repository, entry: Entry) -> Result<(), FileError> {
        let key = repository.group.root().clone();
        let place = match self.places.above_target(&key) {
            Some(place) => place,
            None => self.place_of(&key).await?,
        };
        // Under another name it is a plain folder.
        if place.file_name().is_some_and(|name| is_repository_name(name.as_encoded_bytes())) {
            repository.local = LocalRepository::list(&repository.group, &place);
        }
        let local = &repository.local;
        let plan = if local.places.is_empty() && !local.is_incomplete {
            Plan::Create
        } else if self.has_all_of(&repository.group, local).await? {
            Plan::Complete
        } else if self.options.keep {
            Plan::Keep
        } else if repository.is_selected {
            self.deferred.repositories.push(Job { key, entry, place });
            Plan::Replace
        } else {
            Plan::Refuse
        };
        repository.plan = Some(plan);
        Ok(())
    }

    /// Whether the snapshot has each significant local member with the same contents.
    async fn has_all_of(&self, group: &FileGroup, local: &LocalRepository) -> Result<bool, FileError> {
        for (key, place) in local.significant(group) {
            tokio::task::consume_budget().await;
            let is_same = match self.reader.get(key).await {
                Ok(Some(entry)) if matches!(entry.kind, Kind::File | Kind::Symlink) => {
                    self.files.is_as_it_was(&entry, place).await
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

    /// Replaces a local repository by the snapshot's, or leaves it as it is.
    pub(super) async fn replace_repository(&mut self, job: &Job) -> Result<(), FileError> {
        let Job { key, place, .. } = job;
        self.places.check(place)?;
        let group = FileGroup::Repository(key.clone());
        let local = LocalRepository::list(&group, place);
        for (key, member) in &local.places {
            let Ok(there) = fs::symlink_metadata(member) else { continue };
            if !self.files.examine(key, member, &there).await {
                break;
            }
        }
        if self.options.dry_run {
            return self.displace_repository(&group, place).map(drop);
        }
        // A restore that was killed may have left a whole repository.
        if let Some(parent) = place.parent() {
            temporary::clear(parent);
        }
        let staged = TempFolder::beside(place, "new");
        self.files.is_keeping_both |= matches!(self.files.replacing(), Replacing::Safely { .. });
        let stats = self.stage_repository(job, &local, &staged.path).await?;
        // Nothing below waits, so an interrupt cannot stop it halfway.
        let discarded = TempFolder::beside(place, "old");
        if !self.displace_repository(&group, place)? && place.symlink_metadata().is_ok() {
            fs::rename(place, &discarded.path).map_err(at(place))?;
        }
        fs::rename(&staged.path, place).map_err(at(place))?;
        Syncer::default().sync_way_to(place).map_err(at(place))?;
        self.files.stats.files += stats.files + stats.same;
        self.files.stats.bytes += stats.bytes;
        self.files.stats.incomplete += stats.incomplete;
        for (kind, errors) in stats.metadata_errors.0 {
            self.files.stats.metadata_errors.0.entry(kind).or_insert(errors);
        }
        Ok(())
    }

    /// Reports a repository as replaced, and moves it aside if that would lose anything. Returns whether it has moved.
    fn displace_repository(&mut self, group: &FileGroup, place: &Path) -> Result<bool, FileError> {
        // Git may have written to it since it was examined.
        let local = LocalRepository::list(group, place);
        let displacer = match self.files.replacing() {
            Replacing::Safely { displacer, .. } if local.is_incomplete => Some(displacer),
            replacing => replacing.displacer_for(local.places.values().map(PathBuf::as_path)),
        };
        let moved_to = displacer.map(|displacer| displacer.move_aside(place, &[])).transpose().map_err(at(place))?;
        self.files.replaces(place, moved_to.as_deref());
        Ok(moved_to.is_some())
    }

    /// Restores the whole repository as `staged`, whatever the patterns exclude.
    async fn stage_repository(
        &mut self,
        Job { key, entry, place }: &Job,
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
        // The absent nodes have had their time.
        if self.files.stats.waiting > 0 || self.deferred.all_waiting() > 0 {
            options.wait = std::time::Duration::ZERO;
        }
        let restore = Restore { session: self.session, reader: self.reader, home: self.home, options, reporter };
        let mut rounds = Rounds::new(restore, key.clone(), staged, false, &self.notice.displacer);
        rounds.notice.is_due = false;
        rounds.seeds = Some(local);
        let whole = [(key.clone(), entry.clone())];
        let stats = rounds.all(&whole, &|_, _| Wanted::Yes).await.map_err(|error| error.source)?;
        if stats.left_out > 0 {
            self.files.stats.left_out += stats.left_out;
            self.files.stats.waiting += stats.waiting;
            let what = "stays as it is, because the stored repository cannot be restored completely. To get the rest \
                        of that, restore to another place";
            return Err(FileError::InTheWay(place.clone(), what));
        }
        Ok(stats)
    }

    /// While a repository is staged, copies the local one's member to the job's place if it may be the same file. The
    /// restore then compares it, and fetches only what differs.
    pub(super) fn seed(&self, Job { key, entry, place }: &Job) {
        let Some(source) = self.seeds.and_then(|local| local.places.get(key)) else { return };
        if entry.kind != Kind::File || matches!(entry.content, Content::Inline(_)) {
            return;
        }
        if let Some(mut source) = temporary::older(source)
            && source.metadata().is_ok_and(|it| it.len() == entry.size)
            && let Ok(mut copy) = potluck_sys::os::private_file().write(true).create_new(true).open(place)
        {
            // An incomplete copy differs from the entry, and is replaced.
            let _ = crate::os::simulated::block_in_place(|| io::copy(&mut source, &mut copy));
        }
    }
}
