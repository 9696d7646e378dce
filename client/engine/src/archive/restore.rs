//! Restores files from a vault to the local file system. This file has the public types; `rounds` drives the work.
//!
//! A file is written under a temporary name, and renamed once it is complete and synced. Only then is it counted or
//! recorded. Nothing is written through a link below the target: links are created last, and parent folders are
//! checked.
//!
//! A local file is overwritten only if the vault has its contents (`versions`). Otherwise it is *displaced*, that is,
//! moved into a dated folder (`displaced`). A *file group*, such as a SQLite database with its journals or a Git
//! repository, is kept, moved and restored as a whole (`rounds/databases`, `rounds/repositories`).
//!
//! A *key* is a path as a snapshot's tree stores it: without the leading slash, and with a trailing one for a folder.

mod displaced;
mod files;
mod journal;
mod metadata;
mod outdated;
mod queue;
mod renamer;
mod replacing;
mod rounds;
mod sparse;
mod target_tree;
mod versions;
mod wave;

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;

pub use self::displaced::{DisplacedFiles, DisplacedFolder, Displacer};
pub use self::metadata::MetadataErrors;
pub(crate) use self::outdated::ReplaceableFiles;
use self::rounds::{RestoreDriver, Wanted};
pub(crate) use self::wave::RecoveryWave;
use super::error::RestoreError;
use super::patterns::Patterns;
use super::report::Reporter;
use super::unlisted::UnreadableParts;
use crate::local::home::Home;
use crate::os::names;
use crate::session::gifts::ReceivedGift;
use crate::session::{Reader, Session, SessionError, is_loss};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::snapshot::Snapshot;

/// A job that restores files from a snapshot or from the live files. For a whole snapshot with default settings, the
/// function `restore` is simpler.
///
/// Dropping the job's future keeps the finished files and removes the temporary one. A large temporary file whose
/// progress was saved is kept, and the next restore to the same target resumes it.
///
/// Temporary names contain the process id, so one process must not restore to the same target twice at once.
pub struct Restore<'a> {
    /// The open vault.
    pub session: &'a Session,
    /// Reads the snapshot or state that has the files.
    pub reader: &'a Reader,
    /// The folder of this computer's vaults. The secret keys in it are not overwritten.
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

    /// Restores the selected files below `target`, with their paths relative to the key `above`. That folder must be or
    /// contain everything that is selected.
    pub async fn below(self, above: Bytes, selection: &Selection, target: &Path) -> Result<RestoreStats, RestoreError> {
        self.session.connection().retry_total_outages_for(self.options.wait);
        let reader = &self.reader.clone().with_catalog();
        // The target keeps its owner and its mode.
        let wanted = |key: &[u8], entry: &Entry| match selection.wants(key, entry) {
            Wanted::Yes if *key == above => Wanted::Ancestor,
            wanted => wanted,
        };
        let displacer = Displacer::new(self.session, self.home, &selection.restored_paths(&above, target));
        let rounds = RestoreDriver::new(Restore { reader, ..self }, above.clone(), target, true, &displacer);
        rounds.restore_all(&selection.roots, &wanted).await
    }

    /// Restores one file, or one folder with its contents, to exactly the path `target`.
    pub async fn get(self, key: Bytes, entry: Entry, target: &Path) -> Result<RestoreStats, RestoreError> {
        let displacer = Displacer::new(self.session, self.home, &[target.into()]);
        self.get_with(key, entry, target, &displacer).await
    }

    /// Like `get`, for one of several jobs that move displaced files into the same dated folder.
    pub(crate) async fn get_with(
        self,
        key: Bytes,
        entry: Entry,
        target: &Path,
        displacer: &Displacer,
    ) -> Result<RestoreStats, RestoreError> {
        if entry.kind != EntryKind::Dir {
            let is_long = entry.size > files::SMALL_FILE_LIMIT;
            return RestoreDriver::new(self, key.clone(), target, is_long, displacer)
                .restore_one(key, entry, target)
                .await;
        }
        let reader = &self.reader.clone().with_catalog();
        RestoreDriver::new(Restore { reader, ..self }, key.clone(), target, true, displacer)
            .restore_all(&[(key, entry)], &|_, _| Wanted::Yes)
            .await
    }
}

/// How long the download of a gift (a file or folder that another member has shared) waits for offline nodes.
const GIFT_TIMEOUT: Duration = Duration::from_secs(120);

impl ReceivedGift {
    /// Restores the gift's file or folder into the folder `target`. Existing files are never replaced.
    pub async fn receive(
        &self,
        session: &Session,
        home: &Home,
        target: &Path,
        reporter: &dyn Reporter,
    ) -> Result<RestoreStats, RestoreError> {
        session.connection().retry_total_outages_for(GIFT_TIMEOUT);
        let options = RestoreOptions { keep: true, wait: GIFT_TIMEOUT, ..RestoreOptions::default() };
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
    /// How long to wait for offline nodes, counted from the last file that could be read.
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
    pub displaced: DisplacedFiles,
    /// Existing files that differed and were kept.
    pub kept: u64,
    /// Files that were not restored.
    pub left_out: u64,
    /// The part of `left_out` that offline nodes may have.
    pub waiting: u64,
    /// Files that got another name, because the target does not allow theirs or cannot distinguish it from another.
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
    /// Whether the patterns select files (true) or exclude them (false).
    includes: bool,
    /// The paths that were backed up.
    paths: Vec<Bytes>,
}

impl Selection {
    /// Selects these files and folders, as [`Reader::lookup`] returns them.
    pub fn new(snapshot: &Snapshot, mut roots: Vec<(Bytes, Entry)>) -> Self {
        roots.sort_by(|left, right| left.0.cmp(&right.0));
        roots.dedup_by(|(key, _), (other, entry)| {
            key == other || (entry.kind == EntryKind::Dir && key.starts_with(other))
        });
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
                while let Some((key, _)) = UnreadableParts::default().next_entry(&mut scan).await? {
                    patterns.matches(&key);
                }
            }
        }
        patterns.resolve();
        Ok(Self { patterns, includes, ..self })
    }

    /// Returns the key of the folder that directly contains all selected paths, if there is one.
    #[must_use]
    pub fn folder(&self) -> Option<Bytes> {
        let mut parents = self.roots.iter().map(|(key, _)| crate::vault::path::parent(key));
        parents.next().filter(|first| parents.all(|other| other == *first)).map(Bytes::copy_from_slice)
    }

    /// Returns the patterns, which have recorded what they matched.
    pub fn patterns(&self) -> &Patterns {
        &self.patterns
    }

    /// Returns the total size in bytes, ignoring the patterns.
    pub async fn size(&self, reader: &Reader) -> Result<u64, SessionError> {
        let mut total = 0;
        for (key, entry) in &self.roots {
            total += size_of(reader, key, entry).await?;
        }
        Ok(total)
    }

    /// Returns the local paths of the selected files and folders, if the key `above` maps to `target`. For a selected
    /// folder that is only an ancestor of backed-up paths, it returns those backed-up paths.
    fn restored_paths(&self, above: &[u8], target: &Path) -> Vec<PathBuf> {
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
        keys.iter().map(|key| target.join(names::to_safe_name(key.strip_prefix(above).unwrap_or_default()))).collect()
    }

    fn wants(&self, key: &[u8], entry: &Entry) -> Wanted {
        if self.patterns.matches_with_parents(key) != self.includes {
            Wanted::No
        } else if is_above(key, entry, &self.paths) {
            Wanted::Ancestor
        } else {
            Wanted::Yes
        }
    }
}

/// Returns whether this folder is only an ancestor of the backed-up paths. Older snapshots lack the flag for that.
fn is_above(key: &[u8], entry: &Entry, paths: &[Bytes]) -> bool {
    let leads_to = |path: &Bytes| path.strip_prefix(b"/").is_some_and(|path| path.starts_with(key));
    let holds = |path: &Bytes| crate::vault::path::dir(path).is_ok_and(|folder| key.starts_with(&folder));
    entry.kind == EntryKind::Dir
        && (Attributes::of(entry).is_ok_and(|attributes| attributes.is_ancestor_only)
            || (paths.iter().any(leads_to) && !paths.iter().any(holds)))
}

/// Returns the size in bytes of a file, or of everything in a folder. It is 0 if the needed tree nodes are unreadable.
pub async fn size_of(reader: &Reader, key: &Bytes, entry: &Entry) -> Result<u64, SessionError> {
    if entry.kind != EntryKind::Dir {
        return Ok(entry.size);
    }
    match reader.size_below(key).await {
        // The restore itself reports unreadable parts.
        Err(error) if is_loss(&error) => Ok(0),
        size => size,
    }
}
