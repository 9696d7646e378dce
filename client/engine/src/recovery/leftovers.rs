//! Takes away the files that an earlier backup has brought, and that the old computer has since deleted or moved.
//!
//! Only a file that is untouched here goes. It is put aside, unless the same bytes are at its new place. What the newer
//! backup lacks for a gap or an exclusion was not deleted, and stays.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::Path;

use bytes::Bytes;
use potluck_proto::text::composed;

use super::likeness::LocalFile;
use super::repositories::MatchBy;
use super::source::{Destination, PartSource};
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
    pub(super) async fn clear(&self, tally: &mut LeftoverTally) -> Result<(), SessionError> {
        let source = self.source;
        let mut changed_repositories = HashMap::new();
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
            arrivals.extend((new.kind == Kind::File).then(|| (self.session.content_id(&new), difference.key)));
        }
        let inode = |key: &Bytes| lstat(&self.destination(key).of(key)).ok().map(|it| (it.dev(), it.ino()));
        let mut folders = Vec::new();
        let mut differences = self.older.differences(&source.reader);
        while let Some(difference) = differences.next().await? {
            let (key, Some(old), None) = (difference.key, difference.left, difference.right) else { continue };
            // A disk that ignores case has one file under both names.
            let is_respelled = || spellings.get(&folded(&key)).is_some_and(|new| inode(new) == inode(&key));
            if !self.is_ours(&key) || is_respelled() || !self.was_deleted(&key).await? {
                continue;
            }
            if self.is_needed_by_group(&key, &mut changed_repositories).await? {
                continue;
            }
            if old.kind == Kind::Dir {
                folders.push(self.destination(&key).of(&key));
            } else {
                self.take_away(&key, &old, arrivals.get(&self.session.content_id(&old)), tally).await?;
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

    /// Whether a key belongs to a file group that stays, and so must stay whole. `changed_repositories` remembers which
    /// repositories were changed on this computer.
    async fn is_needed_by_group(
        &self,
        key: &Bytes,
        changed_repositories: &mut HashMap<FileGroup, bool>,
    ) -> Result<bool, SessionError> {
        let Some(group) = FileGroup::of(key) else { return Ok(false) };
        let destination = self.destination(key);
        if matches!(group, FileGroup::Repository(_)) {
            if !changed_repositories.contains_key(&group) {
                let is_changed = self.source.is_repository_changed(&group, destination, MatchBy::SizeAndTime).await?;
                changed_repositories.insert(group.clone(), is_changed);
            }
            return Ok(changed_repositories[&group]);
        }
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

    async fn take_away(
        &self,
        key: &Bytes,
        old: &Entry,
        moved_to: Option<&Bytes>,
        tally: &mut LeftoverTally,
    ) -> Result<(), SessionError> {
        let place = self.destination(key).of(key);
        let Some(local) = LocalFile::at(&place) else { return Ok(()) };
        let new_place = moved_to.map(|key| self.destination(key).of(key));
        if !local.is_untouched(self.older, old).await? {
            return Ok(());
        }
        let has_twin = match new_place.as_deref().and_then(LocalFile::at) {
            Some(twin) => twin.equals(self.older, old).await?,
            None => false,
        };
        if !local.is_unchanged() {
            return Ok(());
        }
        match if has_twin { fs::remove_file(&place) } else { self.put_aside(key, &place) } {
            Ok(()) => tally.put_aside += u64::from(!has_twin),
            Err(error) => {
                tracing::warn!(%error, ?place, "a file that the old computer has deleted stays");
                tally.stuck += 1;
            }
        }
        Ok(())
    }

    fn put_aside(&self, key: &Bytes, place: &Path) -> io::Result<()> {
        let aside = self.source.places.aside.join(DELETED).join(names::holdable(key));
        if aside.symlink_metadata().is_ok() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        fs::create_dir_all(aside.with_file_name(""))?;
        fs::rename(place, aside)
    }
}
