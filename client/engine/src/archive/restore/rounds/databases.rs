//! Restores a SQLite database and its journals as one file group.
//!
//! A newer journal beside the restored file would undo the restore, and the snapshot's journal would ruin a newer file
//! that was kept. So all members are fetched before any local one is replaced. The database file is then the first to
//! go and the last to come: after a crash it may be absent, but it is never beside the journal of another moment.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::Rounds;
use crate::archive::databases;
use crate::archive::error::{FileError, at};
use crate::archive::restore::files::Prepared;
use crate::archive::restore::queue::Job;
use crate::archive::syncer::Syncer;
use crate::archive::temporary::TempFile;
use crate::file_group::{COMPANION_SUFFIXES, FileGroup, JOURNAL_SUFFIXES};
use crate::os::NameBytes;
use crate::vault::entry::{Entry, Kind};

/// A database file, or one of the files beside it.
pub(super) struct Member {
    pub(super) key: Bytes,
    place: PathBuf,
    /// `None` if the snapshot lacks it.
    pub(super) entry: Option<Entry>,
}

impl Member {
    fn job(&self) -> Option<Job> {
        Some(Job { key: self.key.clone(), entry: self.entry.clone()?, place: self.place.clone() })
    }
}

/// How the local members differ from the snapshot's, apart from reader traces.
#[derive(Default)]
struct Comparison<'m> {
    /// The local members, with the database first.
    present: Vec<(&'m Member, Metadata)>,
    /// The places of those that the snapshot lacks, or has with other contents.
    differing: Vec<&'m Path>,
    is_any_missing: bool,
}

impl Rounds<'_> {
    /// The files that go with a database. Empty unless the entry may be one, and the snapshot or the target has some.
    pub(super) async fn companions(&self, job: &Job) -> Result<Vec<Member>, FileError> {
        let mut companions = Vec::new();
        if job.entry.kind != Kind::File || !databases::may_be_one(job.entry.size) {
            return Ok(companions);
        }
        for suffix in COMPANION_SUFFIXES {
            let key = databases::key_of(&job.key, suffix);
            let entry = self.reader.get(&key).await?.filter(|entry| entry.kind == Kind::File);
            companions.push(Member { key, place: databases::path_of(&job.place, suffix), entry });
        }
        let is_local = |suffix: &&str| local_file(&databases::path_of(&job.place, suffix)).is_some();
        if companions.iter().all(|member| member.entry.is_none()) && !JOURNAL_SUFFIXES.iter().any(is_local) {
            companions.clear();
        }
        Ok(companions)
    }

    /// Refuses to change a journal of a local database that is not being restored with it.
    pub(super) async fn check_lone_journal(&self, job: &Job) -> Result<(), FileError> {
        let place = job.place.as_os_str().as_bytes();
        let database = COMPANION_SUFFIXES.iter().find_map(|suffix| place.strip_suffix(suffix.as_bytes()));
        if !self.is_recovery
            && database.is_some_and(|database| databases::has_header(Path::new(&OsStr::from_bytes(database))))
            && !self.files.is_there(&job.entry, &job.place).await?
        {
            let what = "belongs to a database, which is only restored together with its journals: name the database, \
                        or restore to another place";
            return Err(FileError::InTheWay(job.place.clone(), what));
        }
        Ok(())
    }

    /// Creates an entry, with its journals if it is a database. No other file may be on its way to these places.
    pub(super) async fn make_with_companions(&mut self, job: &Job) -> Result<Prepared, FileError> {
        let mut members = self.companions(job).await?;
        if members.is_empty() {
            return self.files.make(job).await;
        }
        members.insert(0, Member { key: job.key.clone(), place: job.place.clone(), entry: Some(job.entry.clone()) });
        let group = FileGroup::Database(job.key.clone());
        let comparison = self.compare_database(&group, &members).await?;
        if comparison.differing.is_empty() {
            return self.complete_database(&group, &members, comparison.is_any_missing).await;
        }
        if !comparison.differing.iter().all(|place| self.files.replacing().allows(place)) {
            for entry in members.iter().filter_map(|member| member.entry.as_ref()) {
                self.files.count_kept(entry);
            }
            return Ok(Prepared::Kept);
        }
        self.replace_database(&members, &comparison).await?;
        Ok(Prepared::Done)
    }

    async fn compare_database<'m>(
        &self,
        group: &FileGroup,
        members: &'m [Member],
    ) -> Result<Comparison<'m>, FileError> {
        let mut comparison = Comparison::default();
        for member in members {
            let is_significant = |size: u64| !group.is_reader_trace(&member.key, size);
            let incoming = member.entry.as_ref().filter(|entry| is_significant(entry.size));
            let there = fs::symlink_metadata(&member.place).ok();
            if there.as_ref().is_some_and(|there| !there.is_file() && !there.is_symlink()) {
                if member.entry.is_none() {
                    continue;
                }
                let what = "is not a file and was not replaced: move it away, or restore to another place";
                return Err(FileError::InTheWay(member.place.clone(), what));
            }
            let Some(there) = there.filter(|there| is_significant(there.len())) else {
                comparison.is_any_missing |= incoming.is_some();
                continue;
            };
            let is_same = match incoming {
                Some(entry) => self.files.is_as_it_was(entry, &member.place).await?,
                None => false,
            };
            if !is_same {
                comparison.differing.push(&member.place);
            }
            comparison.present.push((member, there));
        }
        // A reader's empty journal is no change, but it is not the journal that the snapshot has either.
        let lacks_contents = |member: &&Member| {
            member.entry.as_ref().is_some_and(|entry| !group.is_reader_trace(&member.key, entry.size))
                && local_file(&member.place).is_some_and(|there| there.len() == 0)
        };
        if comparison.is_any_missing {
            comparison
                .differing
                .extend(members[1..].iter().filter(lacks_contents).map(|member| member.place.as_path()));
        }
        Ok(comparison)
    }

    /// Adds what is missing to local members that are all the snapshot's, as after an interrupted restore.
    async fn complete_database(
        &mut self,
        group: &FileGroup,
        members: &[Member],
        is_any_missing: bool,
    ) -> Result<Prepared, FileError> {
        for job in members.iter().filter_map(Member::job) {
            let is_trace = group.is_reader_trace(&job.key, job.entry.size);
            let is_present = job.place.symlink_metadata().is_ok();
            if is_trace && (is_present || !is_any_missing) {
                self.files.count_same(&job.entry);
            } else if is_present {
                self.files.accept(&job).await?;
            } else if self.files.make(&job).await? == Prepared::Kept {
                return Ok(Prepared::Kept);
            }
        }
        self.files.collect(true).await?.pop().map_or(Ok(Prepared::Done), |(_, other)| other)
    }

    async fn replace_database(&mut self, members: &[Member], comparison: &Comparison<'_>) -> Result<(), FileError> {
        for (member, there) in &comparison.present {
            if !self.files.examine(&member.key, &member.place, there).await {
                break;
            }
        }
        let database = &members[0];
        let jobs = Vec::from_iter(members.iter().rev().filter_map(Member::job));
        let mut names = Vec::new();
        if !self.options.dry_run {
            let mut syncer = Syncer::default();
            for job in &jobs {
                let TempFile { file, name } = self.files.fetch(job, None).await?;
                syncer.add(file).map_err(at(&job.place))?;
                names.push(name);
            }
            syncer.sync().map_err(at(&database.place))?;
        }
        // Nothing below waits, so an interrupt cannot stop it halfway.
        let moved_to = self.remove_database(members)?;
        self.files.replaces(&database.place, moved_to.as_deref());
        for (job, name) in jobs.iter().zip(names) {
            name.rename(&job.place).map_err(at(&job.place))?;
        }
        if !self.options.dry_run {
            Syncer::default().sync_way_to(&database.place).map_err(at(&database.place))?;
        }
        for job in jobs {
            self.files.count_created(job);
        }
        Ok(())
    }

    /// Moves all local members aside, or deletes them if nothing is lost by that. Returns the database's new path.
    fn remove_database(&self, members: &[Member]) -> Result<Option<PathBuf>, FileError> {
        let database = &members[0];
        let group = FileGroup::Database(database.key.clone());
        let is_significant = |member: &&Member| {
            local_file(&member.place).is_some_and(|there| !group.is_reader_trace(&member.key, there.len()))
        };
        let significant = members.iter().filter(is_significant).map(|member| member.place.as_path());
        if let Some(displacer) = self.files.replacing().displacer_for(significant) {
            return displacer.move_aside(&database.place, &COMPANION_SUFFIXES).map(Some).map_err(at(&database.place));
        }
        if !self.options.dry_run {
            for member in members.iter().filter(|member| local_file(&member.place).is_some()) {
                fs::remove_file(&member.place).map_err(at(&member.place))?;
            }
        }
        Ok(None)
    }
}

fn local_file(place: &Path) -> Option<Metadata> {
    fs::symlink_metadata(place).ok().filter(|there| !there.is_dir())
}
