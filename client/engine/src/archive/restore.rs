//! Brings files from a vault onto this machine.
//!
//! A file is written under a temporary name, and renamed once it is complete and on the disk. Nothing is counted or
//! noted before that. Nothing is written through a link below the target: links are created last, and the folders on
//! the way are checked.
//!
//! A local file is overwritten only if the vault has its contents (`versions`). Otherwise it is moved into a dated
//! folder (`displaced`). A file group is kept, moved and restored as a whole (`rounds/databases`,
//! `rounds/repositories`).

mod displaced;
mod files;
mod finished;
mod metadata;
mod outdated;
mod places;
mod queue;
mod renamer;
mod replacing;
mod rounds;
mod sparse;
mod versions;
mod wave;

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;

pub use self::displaced::{Displaced, DisplacedFolder, Displacer};
pub use self::metadata::MetadataErrors;
pub(crate) use self::outdated::OutdatedFiles;
use self::rounds::{Rounds, Wanted};
pub(crate) use self::wave::Wave;
use super::error::RestoreError;
use super::patterns::Patterns;
use super::report::Reporter;
use super::unlisted::Unlisted;
use crate::local::home::Home;
use crate::os::names;
use crate::session::gifts::Gift;
use crate::session::{Reader, Session, SessionError, is_loss};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};
use crate::vault::snapshot::Snapshot;

/// One restore or get. Dropping its future keeps the finished files. It removes the temporary one, unless that is large
/// and its place was saved: the next restore to the same target goes on there.
///
/// Temporary names contain the process id, so one process must not restore to the same target twice at once.
pub struct Restore<'a> {
    /// The open vault.
    pub session: &'a Session,
    /// Reads the snapshot or state that has the files.
    pub reader: &'a Reader,
    /// The folder of this machine's vaults. The keys in it are not overwritten.
    pub home: &'a Home,
    /// Settings.
    pub options: RestoreOptions,
    /// Receives progress and warnings.
    pub reporter: &'a dyn Reporter,
}

impl Restore<'_> {
    /// Restores the selected files under their full paths below `target`.
    pub async fn snapshot(self, selection: &Selection, target: &Path) -> Result<RestoreStats, RestoreError> {
        self.below(Bytes::new(), selection, target).await
    }

    /// The same with their paths below the folder `above`, which must be or hold all that is selected.
    pub async fn below(self, above: Bytes, selection: &Selection, target: &Path) -> Result<RestoreStats, RestoreError> {
        self.session.connection().outlast_silence(self.options.wait);
        let reader = &self.reader.clone().with_catalog();
        // The target keeps its owner and its mode.
        let wanted = |key: &[u8], entry: &Entry| match selection.wants(key, entry) {
            Wanted::Yes if *key == above => Wanted::OnTheWay,
            wanted => wanted,
        };
        let displacer = Displacer::new(self.session, self.home, &selection.restored_places(&above, target));
        let rounds = Rounds::new(Restore { reader, ..self }, above.clone(), target, true, &displacer);
        rounds.all(&selection.roots, &wanted).await
    }

    /// Fetches one file, or one folder with its contents, as `target`.
    pub async fn get(self, key: Bytes, entry: Entry, target: &Path) -> Result<RestoreStats, RestoreError> {
        let displacer = Displacer::new(self.session, self.home, &[target.into()]);
        self.get_with(key, entry, target, &displacer).await
    }

    /// The same for one of several jobs that share a dated folder.
    pub(crate) async fn get_with(
        self,
        key: Bytes,
        entry: Entry,
        target: &Path,
        displacer: &Displacer,
    ) -> Result<RestoreStats, RestoreError> {
        if entry.kind != Kind::Dir {
            let is_long = entry.size > files::SMALL;
            return Rounds::new(self, key.clone(), target, is_long, displacer).one(key, entry, target).await;
        }
        let reader = &self.reader.clone().with_catalog();
        Rounds::new(Restore { reader, ..self }, key.clone(), target, true, displacer)
            .all(&[(key, entry)], &|_, _| Wanted::Yes)
            .await
    }
}

/// How long a gift waits for absent nodes.
const GIFT_WAIT: Duration = Duration::from_secs(120);

impl Gift {
    /// Restores its file or folder into the folder `target`, and keeps all that is there.
    pub async fn receive(
        &self,
        session: &Session,
        home: &Home,
        target: &Path,
        reporter: &dyn Reporter,
    ) -> Result<RestoreStats, RestoreError> {
        session.connection().outlast_silence(GIFT_WAIT);
        let options = RestoreOptions { keep: true, wait: GIFT_WAIT, ..RestoreOptions::default() };
        Restore { session, reader: &self.reader, home, options, reporter }.get(Bytes::new(), Entry::dir(), target).await
    }
}

/// Settings of a restore.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoreOptions {
    /// Also restore owners, extended attributes, hard links and special files.
    pub preserve_all: bool,
    /// Read each written file back and compare it.
    pub verify: bool,
    /// Keep existing files even if they differ.
    pub keep: bool,
    /// Overwrite existing files even if the vault lacks their contents, and move nothing aside. `keep` takes priority.
    pub overwrite: bool,
    /// Only count and report; write nothing.
    pub dry_run: bool,
    /// How long to wait for absent nodes after the last file that could be read.
    pub wait: Duration,
}

/// What a restore did.
#[derive(Debug, Default)]
pub struct RestoreStats {
    /// Files created.
    pub files: u64,
    /// Bytes written.
    pub bytes: u64,
    /// Files that were already in place.
    pub same: u64,
    /// Existing files that differed and were replaced. A file group counts as one.
    pub replaced: u64,
    /// The replaced files that were moved aside.
    pub displaced: Displaced,
    /// Existing files that differed and were kept.
    pub kept: u64,
    /// Files that were not restored.
    pub left_out: u64,
    /// The part of `left_out` that absent nodes may have.
    pub waiting: u64,
    /// Files that got another name, because the target cannot tell theirs from another file's.
    pub renamed: u64,
    /// Files that had extended attributes which the snapshot lacks.
    pub incomplete: u64,
    /// Whether the selection matched anything.
    pub any_wanted: bool,
    /// Metadata that the target refused.
    pub metadata_errors: MetadataErrors,
}

/// The part of a snapshot to restore.
#[derive(Debug)]
pub struct Selection {
    /// Sorted, and none is inside another.
    roots: Vec<(Bytes, Entry)>,
    patterns: Patterns,
    includes: bool,
    /// The paths that were backed up.
    paths: Vec<Bytes>,
}

impl Selection {
    /// Selects these files and folders, as [`Reader::lookup`] returns them.
    pub fn new(snapshot: &Snapshot, mut roots: Vec<(Bytes, Entry)>) -> Self {
        roots.sort_by(|left, right| left.0.cmp(&right.0));
        roots.dedup_by(|(key, _), (other, entry)| key == other || (entry.kind == Kind::Dir && key.starts_with(other)));
        Self { roots, patterns: Patterns::default(), includes: false, paths: snapshot.paths.clone() }
    }

    /// Keeps only the matches of `patterns` if `includes` is set, and drops them otherwise. If a pattern is ambiguous,
    /// this scans the tree to resolve it.
    pub async fn filter(self, reader: &Reader, mut patterns: Patterns, includes: bool) -> Result<Self, SessionError> {
        if patterns.are_ambiguous() {
            let reader = reader.clone().with_catalog();
            for (key, _) in &self.roots {
                patterns.matches_with_parents(key);
                let mut scan = reader.scan(key.clone());
                while let Some((key, _)) = Unlisted::default().entry(&mut scan).await? {
                    patterns.matches(&key);
                }
            }
        }
        patterns.resolve();
        Ok(Self { patterns, includes, ..self })
    }

    /// The key of the folder that directly holds all that was selected, if one does.
    #[must_use]
    pub fn folder(&self) -> Option<Bytes> {
        let mut parents = self.roots.iter().map(|(key, _)| crate::vault::path::parent(key));
        parents.next().filter(|first| parents.all(|other| other == *first)).map(Bytes::copy_from_slice)
    }

    /// The patterns, which remember what they have matched.
    pub fn patterns(&self) -> &Patterns {
        &self.patterns
    }

    /// The total size in bytes, ignoring the patterns.
    pub async fn size(&self, reader: &Reader) -> Result<u64, SessionError> {
        let mut total = 0;
        for (key, entry) in &self.roots {
            total += size_of(reader, key, entry).await?;
        }
        Ok(total)
    }

    /// Where the selected files and folders go. A folder above the backed-up paths stands for those paths.
    fn restored_places(&self, above: &[u8], target: &Path) -> Vec<PathBuf> {
        let mut keys = Vec::new();
        for (root, entry) in &self.roots {
            let backed_up = self.paths.iter().filter_map(|path| path.strip_prefix(b"/"));
            let inside = Vec::from_iter(backed_up.filter(|path| path.starts_with(root)));
            if is_above(root, entry, &self.paths) && !inside.is_empty() {
                keys.extend(inside);
            } else {
                keys.push(&root[..]);
            }
        }
        keys.iter().map(|key| target.join(names::holdable(key.strip_prefix(above).unwrap_or_default()))).collect()
    }

    fn wants(&self, key: &[u8], entry: &Entry) -> Wanted {
        match self.patterns.matches_with_parents(key) == self.includes {
            false => Wanted::No,
            true if is_above(key, entry, &self.paths) => Wanted::OnTheWay,
            true => Wanted::Yes,
        }
    }
}

/// Whether this folder is only an ancestor of the backed-up paths. Older snapshots lack the flag for that.
fn is_above(key: &[u8], entry: &Entry, paths: &[Bytes]) -> bool {
    let leads_to = |path: &Bytes| path.strip_prefix(b"/").is_some_and(|path| path.starts_with(key));
    let holds = |path: &Bytes| crate::vault::path::dir(path).is_ok_and(|folder| key.starts_with(&folder));
    entry.kind == Kind::Dir
        && (Attributes::of(entry).is_ok_and(|had| had.above)
            || (paths.iter().any(leads_to) && !paths.iter().any(holds)))
}

/// The size in bytes of a file, or of everything in a folder. It is 0 if the folder's first or last part is unreadable.
pub async fn size_of(reader: &Reader, key: &Bytes, entry: &Entry) -> Result<u64, SessionError> {
    if entry.kind != Kind::Dir {
        return Ok(entry.size);
    }
    match reader.size_below(key).await {
        // The restore itself reports unreadable parts.
        Err(error) if is_loss(&error) => Ok(0),
        size => size,
    }
}
