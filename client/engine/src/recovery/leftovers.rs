//! Takes away the files that an earlier backup has brought, and that the old computer has since deleted or moved.
//!
//! Only a file that is untouched here goes. It is put aside, unless the same bytes are at its new place. What the newer
//! backup lacks for a gap or an exclusion was not deleted, and stays.
//!
//! A repository is never put aside in part. If it still exists, its obsolete members are deleted, just as its changed
//! ones were replaced.

use std::collections::HashMap;
use std::path::Path;
use std::{fs, io};

use bytes::Bytes;
use potluck_proto::id::Digest;
use potluck_proto::text::composed;

use super::likeness::LocalFile;
use super::repositories::MatchBy;
use super::source::{Destination, PartSource};
use crate::archive::LocalRepository;
use crate::computers::coverage::Coverage;
use crate::file_group::FileGroup;
use crate::os::metadata::lstat;
use crate::os::{FileIdentity, names};
use crate::session::{Reader, Session, SessionError};
use crate::vault::entry::{Entry, Kind};
use crate::vault::gaps::{Gaps, is_within};
use crate::vault::path;

/// Most new files that are remembered as the possible places of moved ones. Beyond that, all files stay.
const ARRIVALS: usize = 500_000;

/// Their folder among the files that are put aside.
pub(super) const DELETED: &str = "Deleted there";

/// What has become of the leftovers that have no new place.
#[derive(Debug, Default)]
pub(super) struct LeftoverTally {
    pub(super) put_aside: u64,
    pub(super) stuck: u64,
}

impl LeftoverTally {
    /// Counts an attempt to clear a `place`, which puts this number of files aside if it succeeds.
    fn count(&mut self, place: &Path, put_aside: u64, result: io::Result<()>) {
        match result {
            Ok(()) => self.put_aside += put_aside,
            Err(error) => {
                tracing::warn!(%error, ?place, "a file that the old computer has deleted stays");
                self.stuck += 1;
            }
        }
    }
}

/// The keys of the files that only the newer backup has, by their contents.
type Arrivals = HashMap<Digest, Bytes>;

/// What is done with the members of a repository that the newer backup lacks.
#[derive(Clone, Copy, PartialEq)]
enum ObsoleteMembers {
    Keep,
    Delete,
}

pub(super) struct Leftovers<'a> {
    pub(super) session: &'a Session,
    pub(super) source: &'a PartSource<'a>,
    /// Those of all parts of the plan.
    pub(super) sources: &'a [&'a PartSource<'a>],
    /// The backup that came first, and the gaps of the one that has followed.
    pub(super) older: &'a Reader,
    pub(super) gaps: &'a Gaps,
}

fn folded(key: &[u8]) -> String {
    composed(&String::from_utf8_lossy(key)).to_lowercase()
}

impl Leftovers<'_> {
    /// The `coverage` is that of the newer backup.
    pub(super) async fn clear(&self, mut coverage: Coverage, tally: &mut LeftoverTally) -> Result<(), SessionError> {
        let source = self.source;
        let mut arrivals = HashMap::new();
        let mut spellings = HashMap::new();
        let mut differences = self.older.differences(&source.reader);
        while let Some(difference) = differences.next().await? {
            let Some(new) = difference.right.filter(|_| self.is_ours(&difference.key)) else { continue };
            if spellings.len() >= ARRIVALS {
                tally.stuck += 1;
                return Ok(());
            }
            spellings.insert(folded(&difference.key), difference.key.clone());
            arrivals.extend(
                (new.kind == Kind::File).then(|| (self.session.snapshot_list().content_id(&new), difference.key)),
            );
        }
        let inode = |key: &Bytes| lstat(&self.destination(key).of(key)).ok().map(|it| (it.dev(), it.ino()));
        let mut folders = Vec::new();
        let mut repositories = HashMap::new();
        let mut differences = self.older.differences(&source.reader);
        while let Some(difference) = differences.next().await? {
            let (key, Some(old), None) = (difference.key, difference.left, difference.right) else { continue };
            // A disk that ignores case has one file under both names.
            let is_respelled = || spellings.get(&folded(&key)).is_some_and(|new| inode(new) == inode(&key));
            if !self.is_ours(&key) || is_respelled() || !coverage.covers(&key).await? || !self.was_deleted(&key).await?
            {
                continue;
            }
            let repository = FileGroup::of(&key).filter(|group| matches!(group, FileGroup::Repository(_)));
            if let Some(group) = &repository {
                if !repositories.contains_key(group) {
                    repositories.insert(group.clone(), self.clear_repository(group, &arrivals, tally).await?);
                }
                if repositories[group] == ObsoleteMembers::Keep {
                    continue;
                }
            }
            let place = self.destination(&key).of(&key);
            if old.kind == Kind::Dir {
                folders.push(place);
                continue;
            }
            let Some(local) = LocalFile::at(&place) else { continue };
            if self.is_needed_by_database(&key).await? || !local.is_untouched(self.older, &old).await? {
                continue;
            }
            let may_delete = repository.is_some() || self.has_twin(&old, &arrivals).await?;
            if !local.is_unchanged() {
                continue;
            }
            if may_delete {
                tally.count(&place, 0, fs::remove_file(&place));
            } else {
                tally.count(&place, 1, self.put_aside(&key, &place));
            }
        }
        // A folder that still has a file stays.
        folders.iter().rev().for_each(|folder| _ = fs::remove_dir(folder));
        Ok(())
    }

    /// Where this part brings a key.
    fn destination(&self, key: &[u8]) -> &Destination {
        match &self.source.aside {
            Some(aside) if self.source.diverts(key) => aside,
            _ => &self.source.target,
        }
    }

    /// Whether this part has a plain place for the key. Of what is put aside, only repositories are kept up to date.
    fn is_ours(&self, key: &Bytes) -> bool {
        let (root, _) = &self.source.root;
        let target = self.destination(key);
        let name = key.strip_suffix(b"/").unwrap_or(key);
        root.ends_with(b"/")
            && key.starts_with(root)
            && path::file(name).is_ok_and(|plain| plain == name)
            && !self.source.skips(key)
            && (!self.source.diverts(key) || self.source.repository_of(key).is_some())
            && target.leads_straight_to(&target.of(key))
    }

    async fn was_deleted(&self, key: &Bytes) -> Result<bool, SessionError> {
        // Only the parts that bring this path count. Another part's backup may be older, and still have the file.
        for source in self.sources.iter().filter(|it| key.starts_with(&it.root.0) && !it.skips(key)) {
            if source.reader.get(key).await?.is_some() {
                return Ok(false);
            }
        }
        let name = format!("/{}", String::from_utf8_lossy(key));
        Ok(!self.gaps.all().iter().any(|gap| is_within(&name, &gap.path)))
    }

    /// Takes a repository away as a whole if the old computer has deleted or moved it, and it is unchanged here.
    async fn clear_repository(
        &self,
        group: &FileGroup,
        arrivals: &Arrivals,
        tally: &mut LeftoverTally,
    ) -> Result<ObsoleteMembers, SessionError> {
        let root = group.root();
        let destination = self.destination(root);
        if !self.is_ours(root) || self.source.is_repository_changed(group, destination, MatchBy::SizeAndTime).await? {
            return Ok(ObsoleteMembers::Keep);
        }
        if !self.was_deleted(root).await? {
            return Ok(ObsoleteMembers::Delete);
        }
        let place = destination.of(root);
        if !place.symlink_metadata().is_ok_and(|it| it.is_dir()) {
            return Ok(ObsoleteMembers::Keep);
        }
        let local = LocalRepository::list(group, &place);
        if self.was_moved(group, &local, arrivals).await? {
            tally.count(&place, 0, fs::remove_dir_all(&place));
        } else {
            tally.count(&place, local.places.len() as u64, self.put_aside(root, &place));
        }
        Ok(ObsoleteMembers::Keep)
    }

    /// Whether each significant member of a local repository is untouched, and has arrived at a new place too.
    async fn was_moved(
        &self,
        group: &FileGroup,
        repository: &LocalRepository,
        arrivals: &Arrivals,
    ) -> Result<bool, SessionError> {
        for (key, place) in repository.significant(group) {
            let Some((old, local)) = self.older.get(key).await?.zip(LocalFile::at(place)) else { return Ok(false) };
            if !local.is_untouched(self.older, &old).await? || !self.has_twin(&old, arrivals).await? {
                return Ok(false);
            }
        }
        Ok(!repository.is_incomplete)
    }

    /// Whether a key is a journal of a database that stays, or a database with a journal that was written here.
    async fn is_needed_by_database(&self, key: &Bytes) -> Result<bool, SessionError> {
        let Some(group @ FileGroup::Database(_)) = FileGroup::of(key) else { return Ok(false) };
        let destination = self.destination(key);
        if key != group.root() {
            let database = destination.of(group.root()).metadata();
            return Ok(database.is_ok_and(|it| it.is_file() && group.allows_root_size(it.len())));
        }
        for journal in Vec::from_iter(group.companions()) {
            if let Some(local) = LocalFile::at(&destination.of(&journal))
                && group.is_significant(&journal, local.metadata.len())
            {
                let Some(stored) = self.older.get(&journal).await? else { return Ok(true) };
                if !local.is_untouched(self.older, &stored).await? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Whether the same bytes are on this computer under a name that the newer backup has added.
    async fn has_twin(&self, old: &Entry, arrivals: &Arrivals) -> Result<bool, SessionError> {
        let new_place =
            arrivals.get(&self.session.snapshot_list().content_id(old)).map(|key| self.destination(key).of(key));
        match new_place.as_deref().and_then(LocalFile::at) {
            Some(twin) => twin.equals(self.older, old).await,
            None => Ok(false),
        }
    }

    fn put_aside(&self, key: &Bytes, place: &Path) -> io::Result<()> {
        let name = key.strip_suffix(b"/").unwrap_or(key);
        let aside = self.source.places.aside.join(DELETED).join(names::holdable(name));
        if aside.symlink_metadata().is_ok() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        fs::create_dir_all(aside.with_file_name(""))?;
        fs::rename(place, aside)
    }
}
