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
use super::source::PartSource;
use crate::archive::databases;
use crate::file_group::{JOURNAL_SUFFIXES, REPOSITORY};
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
        let inode = |key: &Bytes| lstat(&source.target.of(key)).ok().map(|it| (it.dev(), it.ino()));
        let mut folders = Vec::new();
        let mut differences = self.older.differences(&source.reader);
        while let Some(difference) = differences.next().await? {
            let (key, Some(old), None) = (difference.key, difference.left, difference.right) else { continue };
            // A disk that ignores case has one file under both names.
            let is_respelled = || spellings.get(&folded(&key)).is_some_and(|new| inode(new) == inode(&key));
            if !self.is_ours(&key) || is_respelled() || !self.was_deleted(&key).await? {
                continue;
            }
            if old.kind == Kind::Dir {
                folders.push(source.target.of(&key));
            } else if !self.is_needed_by_others(&key).await? {
                self.take_away(&key, &old, arrivals.get(&self.session.content_id(&old)), tally).await?;
            }
        }
        // A folder that still has a file stays.
        folders.iter().rev().for_each(|folder| _ = fs::remove_dir(folder));
        Ok(())
    }

    /// Whether this part has a plain place for the key.
    fn is_ours(&self, key: &Bytes) -> bool {
        let PartSource { root: (root, _), target, .. } = self.source;
        let name = key.strip_suffix(b"/").unwrap_or(key);
        root.ends_with(b"/")
            && key.starts_with(root)
            && path::file(name).is_ok_and(|plain| plain == name)
            && !self.source.skips(key)
            && !self.source.diverts(key)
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

    /// A database and its logs go together, and a repository that both computers have changed stays whole.
    async fn is_needed_by_others(&self, key: &Bytes) -> Result<bool, SessionError> {
        let PartSource { target, aside, .. } = self.source;
        for ending in JOURNAL_SUFFIXES {
            if key.strip_suffix(ending.as_bytes()).is_some_and(|database| target.of(database).is_file()) {
                return Ok(true);
            }
            let log = databases::key_of(key, ending);
            if let Some(local) = LocalFile::at(&target.of(&log)) {
                let Some(stored) = self.older.get(&log).await? else { return Ok(true) };
                if !local.is_untouched(self.older, &stored).await? {
                    return Ok(true);
                }
            }
        }
        let has_conflicts = |folder: &Path| folder.ends_with(REPOSITORY) && folder.exists();
        Ok(aside.as_ref().is_some_and(|aside| aside.of(key).ancestors().any(has_conflicts)))
    }

    async fn take_away(
        &self,
        key: &Bytes,
        old: &Entry,
        moved_to: Option<&Bytes>,
        tally: &mut LeftoverTally,
    ) -> Result<(), SessionError> {
        let target = &self.source.target;
        let place = target.of(key);
        let Some(local) = LocalFile::at(&place) else { return Ok(()) };
        let new_place = moved_to.map(|key| target.of(key));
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
