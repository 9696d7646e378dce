//! Backs up folders, or restores a snapshot, in one call.
//!
//! [`back_up`] and [`restore`] run a [`Backup`] or a [`Restore`] with the defaults of the command line, and collect its
//! events into a report. Use those two types directly for exclusions, progress, cancellation or partial restores.

use std::collections::HashSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_proto::sync::Mutex;

use super::backup::{Backup, BackupOptions, BackupResult, Source, readable_snapshots};
use super::error::{FileError, RestoreError, StoreError};
use super::report::{Event, Reporter};
use super::restore::{Restore, RestoreOptions, RestoreStats, Selection};
use super::secrets::SecretKind;
use super::snapshot_id::{SnapshotIdError, find_by_id};
use crate::human;
use crate::local::home::Home;
use crate::session::{Freshness, ListedSnapshot, Session, SessionError, latest};
use crate::vault::gaps::{Gap, GapKind, Gaps};

/// How long a restore waits for offline nodes. This is the default of `potluck restore --wait`.
const OFFLINE_NODE_TIMEOUT: Duration = Duration::from_secs(120);

/// The maximum number of failed paths that a report names. Further ones are only counted.
const MAX_NAMED_PATHS: usize = 10_000;

/// The snapshot name that selects the newest snapshot.
const LATEST: &str = "latest";

/// Backs up files and folders as a new snapshot, like `potluck backup PATH...`.
///
/// Only files that have changed since this device's last backup of the same paths are read. Nothing is excluded, except
/// files that contain this vault's secrets and the shard stores of nodes. If the same backup is already running, the
/// call waits up to ten minutes for it. It needs Tokio's multi-threaded runtime.
///
/// A path that cannot be read does not fail the backup: the snapshot keeps its previous version, if there is one. So
/// **check [`BackupReport::left_out`]** before you rely on the snapshot.
///
/// ```no_run
/// # async fn example(session: potluck_engine::Session) -> Result<(), Box<dyn std::error::Error>> {
/// let report = potluck_engine::archive::back_up(&session, &["photos"]).await?;
/// println!("snapshot {} has {} bytes", report.backup.id, report.backup.bytes);
/// eprint!("{}", report.left_out);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// Fails if `paths` is empty, if none of them can be read, or if the cluster cannot store or commit the snapshot. The
/// next backup of the same paths reuses the data that was uploaded.
pub async fn back_up(session: &Session, paths: &[impl AsRef<Path>]) -> Result<BackupReport, StoreError> {
    if paths.is_empty() {
        return Err(StoreError::NoPaths);
    }
    let paths: Vec<PathBuf> = paths.iter().map(|path| path.as_ref().into()).collect();
    let source = Source::files(&paths)?;

    let collector = EventCollector::default();
    let job = Backup::new(session, &source, BackupOptions::default());
    let started = job.start(&collector).await?;
    let backup = job.run(&started, session.writer().await?, &collector).await?;
    session.maintenance().report_backup().await;

    let mut left_out = std::mem::take(&mut collector.0.lock().left_out);
    left_out.add_gaps(&backup.stats.gaps);
    Ok(BackupReport { backup, left_out })
}

/// Restores a whole snapshot below `target`, like `potluck restore SNAPSHOT --target TARGET`.
///
/// `snapshot` is `"latest"`, or at least four leading digits of an id. Files keep their full paths, so
/// `/data/user/photos` is restored as `TARGET/data/user/photos`. Owners, permissions and extended attributes are
/// restored where possible.
///
/// No local data is lost. An existing file is overwritten only if the vault has its contents, and is otherwise moved
/// into a dated folder (see [`RestoreStats::displaced`]). The keys of this computer's vaults are never overwritten. The
/// call waits up to two minutes for offline nodes, and needs Tokio's multi-threaded runtime.
///
/// A file that cannot be restored does not fail the call, so **check [`RestoreReport::left_out`]** and
/// [`RestoreReport::warnings`].
///
/// ```no_run
/// # async fn example(session: potluck_engine::Session) -> Result<(), Box<dyn std::error::Error>> {
/// let report = potluck_engine::archive::restore(&session, "latest", "restored").await?;
/// println!("restored {} files", report.stats.files);
/// eprint!("{}", report.left_out);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// Fails if there is no such snapshot, if the vault cannot be read, or if the target is full or read-only. Finished
/// files stay, and the same call resumes after them.
pub async fn restore(
    session: &Session,
    snapshot: &str,
    target: impl AsRef<Path>,
) -> Result<RestoreReport, RestoreSnapshotError> {
    let collector = EventCollector::default();
    let state = session.state().await?;
    let snapshots = readable_snapshots(session, &state, &collector).await?;
    let chosen = if snapshot == LATEST {
        latest(&snapshots, |listed| session.snapshot_list().counts_as_own(listed), session.now_ms())
            .ok_or(RestoreSnapshotError::NoSnapshots)?
    } else {
        find_by_id(&snapshots, snapshot)?
    };

    let reader = session.reader(&state.at(&chosen.snapshot));
    let everything = Selection::new(&chosen.snapshot, Vec::from_iter(reader.lookup("/").await?));
    let home = home_of(session);
    let options = RestoreOptions { preserve_all: true, wait: OFFLINE_NODE_TIMEOUT, ..RestoreOptions::default() };
    let job = Restore { session, reader: &reader, home: &home, options, reporter: &collector };
    let stats = job.snapshot(&everything, target.as_ref()).await?;
    let gaps = session.snapshot_list().gaps(&state, &chosen.snapshot).await;

    let CollectedEvents { mut left_out, has_unreadable_snapshots } = std::mem::take(&mut *collector.0.lock());
    // The statistics also count the files that had no event, such as those in an unreadable part of the tree. Subtract
    // the named paths that they count, which leaves the unnamed ones.
    let is_counted = |named: &&LeftOutPath| match &named.reason {
        LeftOutReason::Failed(error) => !matches!(error, FileError::InUse(_)),
        _ => false,
    };
    left_out.unnamed = stats.left_out.saturating_sub(left_out.paths.iter().filter(is_counted).count() as u64);
    left_out.add_gaps(&gaps);

    let mut warnings = Vec::new();
    if state.freshness != Freshness::Current || state.rollback.is_some() {
        warnings.push(RestoreWarning::StaleState);
    }
    if has_unreadable_snapshots {
        warnings.push(RestoreWarning::UnreadableSnapshots);
    }
    if !chosen.snapshot.complete {
        warnings.push(RestoreWarning::IncompleteSnapshot);
    }
    if snapshot == LATEST && !session.snapshot_list().counts_as_own(chosen) {
        warnings.push(RestoreWarning::MadeByGuest);
    }
    if snapshot == LATEST && snapshots.last().is_some_and(|newest| newest.key != chosen.key) {
        warnings.push(RestoreWarning::NewerSnapshotSkipped);
    }
    Ok(RestoreReport { snapshot: chosen.clone(), stats, left_out, warnings })
}

/// Returns the folder of this computer's vaults, in which a restore must not overwrite any keys.
fn home_of(session: &Session) -> Home {
    // A session that reads only a copy of the vault has a temporary folder outside the real home.
    if session.copies().has_only_folders()
        && let Ok(home) = Home::find(None)
    {
        return home;
    }
    let vault_folder = session.folder().shared_dir();
    Home::at(vault_folder.parent().unwrap_or(vault_folder).into())
}

/// The result of [`back_up`].
#[derive(Debug)]
#[must_use = "a backup can succeed and still leave files out: check `left_out`"]
#[non_exhaustive]
pub struct BackupReport {
    /// The new snapshot's id, its size and the statistics of the backup.
    pub backup: BackupResult,
    /// The paths whose current contents the snapshot lacks, wholly or in part.
    pub left_out: LeftOut,
}

/// The result of [`restore`].
#[derive(Debug)]
#[must_use = "a restore can succeed and still leave files out: check `left_out`"]
#[non_exhaustive]
pub struct RestoreReport {
    /// The snapshot that was restored.
    pub snapshot: ListedSnapshot,
    /// The numbers of files that were created, replaced or renamed, and the metadata that the target refused.
    pub stats: RestoreStats,
    /// The paths that were not restored, and those that the snapshot itself lacks. They are given as they were backed
    /// up, without the target.
    pub left_out: LeftOut,
    /// Reasons why this may not be the snapshot that the caller expects.
    pub warnings: Vec<RestoreWarning>,
}

/// The paths that a backup or a restore has left out. It is displayed as one line for each path.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct LeftOut {
    /// The paths, each with its reason. At most 10,000 failures are named.
    pub paths: Vec<LeftOutPath>,
    /// The number of further paths. They exceed that limit, or their names cannot be read.
    pub unnamed: u64,
}

impl LeftOut {
    /// Returns true if nothing was left out.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.paths.is_empty() && self.unnamed == 0
    }

    fn add(&mut self, path: &Path, reason: LeftOutReason) {
        if self.paths.len() < MAX_NAMED_PATHS {
            self.paths.push(LeftOutPath { path: absolute(path), reason });
        } else {
            self.unnamed += 1;
        }
    }

    /// Adds the snapshot's gaps (its record of the files that it lacks) whose paths are not named yet. Some causes,
    /// such as a link that leads out of the backup, have no event.
    fn add_gaps(&mut self, gaps: &Gaps) {
        let named: HashSet<PathBuf> = self.paths.iter().map(|named| named.path.clone()).collect();
        // An altered file is stored completely. Its gap only warns that the change may be damage.
        for gap in gaps.all().iter().filter(|gap| gap.kind != GapKind::Altered) {
            let path = PathBuf::from(&gap.path);
            if !named.contains(&path) {
                self.paths.push(LeftOutPath { path, reason: LeftOutReason::Gap(gap.clone()) });
            }
        }
    }
}

/// Adds the leading slash that a snapshot's key lacks. An absolute local path is returned unchanged.
fn absolute(path: &Path) -> PathBuf {
    Path::new("/").join(path)
}

impl fmt::Display for LeftOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for LeftOutPath { path, reason } in &self.paths {
            writeln!(f, "left out: {}: {reason}", human::path(path))?;
        }
        if self.unnamed > 0 {
            writeln!(f, "left out: {}", human::count(self.unnamed, "further path"))?;
        }
        Ok(())
    }
}

/// A file or folder that was left out, wholly or in part.
#[derive(Debug)]
pub struct LeftOutPath {
    /// The absolute path on the computer that made the backup. For `FileError::InUse`, it is the protected local
    /// folder.
    pub path: PathBuf,
    /// Why it was left out.
    pub reason: LeftOutReason,
}

/// Why a path was left out.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LeftOutReason {
    /// It could not be read, stored or written.
    #[error(transparent)]
    Failed(FileError),
    /// It contains a secret that every device of the vault could then read. A file that is named itself is stored.
    #[error("it contains {0}")]
    Secret(SecretKind),
    /// The folder contains a node's shards or a copy of a vault. Any other files in it were backed up.
    #[error("it contains a node's shards or a copy of a vault")]
    NodeStore,
    /// The snapshot records a gap at or below this path.
    #[error("the snapshot has a gap here, of the kind {:?}", .0.kind)]
    Gap(Gap),
}

/// A reason why a restored snapshot may not be the one that the caller expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreWarning {
    /// The nodes have not confirmed that the list of snapshots is current.
    #[error("the vault may have newer snapshots than the nodes have shown")]
    StaleState,
    /// Some of the vault's snapshots cannot be read.
    #[error("some of the vault's snapshots cannot be read")]
    UnreadableSnapshots,
    /// The snapshot is from a backup that was interrupted.
    #[error("the snapshot is from a backup that did not finish")]
    IncompleteSnapshot,
    /// `"latest"` selected a guest's snapshot, because the vault's owner has none.
    #[error("the snapshot was made by a guest device")]
    MadeByGuest,
    /// `"latest"` skipped a newer snapshot, such as one that is incomplete, is a guest's, or is dated in the future.
    #[error("a newer snapshot was skipped")]
    NewerSnapshotSkipped,
}

/// Why [`restore`] failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreSnapshotError {
    /// `"latest"` was requested, but the vault has no snapshot.
    #[error("the vault has no snapshot yet")]
    NoSnapshots,
    /// The given id does not select exactly one snapshot.
    #[error("{0}")]
    Id(#[from] SnapshotIdError),
    /// The vault cannot be read. Nothing was written.
    #[error("{0}")]
    Session(#[from] SessionError),
    /// The restore has started, but could not finish.
    #[error("{0}")]
    Restore(#[from] RestoreError),
}

/// A reporter that keeps the events from which a report is built.
#[derive(Default)]
struct EventCollector(Mutex<CollectedEvents>);

#[derive(Default)]
struct CollectedEvents {
    left_out: LeftOut,
    has_unreadable_snapshots: bool,
}

impl Reporter for EventCollector {
    fn report(&self, event: Event<'_>) {
        let mut events = self.0.lock();
        match event {
            // A new pass over the files repeats all events that still apply.
            Event::PassStarted | Event::ParentDamaged { .. } => events.left_out = LeftOut::default(),
            Event::LeftOut { path, reason, .. } => events.left_out.add(path, LeftOutReason::Failed(reason)),
            Event::Secret { path, secret, .. } => events.left_out.add(path, LeftOutReason::Secret(secret)),
            Event::NodeStore(path) => events.left_out.add(path, LeftOutReason::NodeStore),
            Event::Protected(FileError::InUse(folder)) => {
                // Each file in the folder has an event of its own.
                let folder = std::path::absolute(&folder).unwrap_or(folder);
                if events.left_out.paths.last().is_none_or(|last| last.path != folder) {
                    events.left_out.add(&folder, LeftOutReason::Failed(FileError::InUse(folder.clone())));
                }
            }
            Event::SnapshotsUnreadable { .. } => events.has_unreadable_snapshots = true,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both calls may be spawned on a runtime. This only has to compile.
    fn _futures_are_send(session: &Session) -> impl Send {
        (back_up(session, &["photos"]), restore(session, "latest", "restored"))
    }

    #[test]
    fn a_report_names_each_path_once_and_counts_those_beyond_its_limit() {
        let collector = EventCollector::default();
        collector.report(Event::NodeStore(Path::new("/first/pass")));
        collector.report(Event::ParentDamaged { files: 1 });
        for _ in 0..MAX_NAMED_PATHS + 2 {
            collector.report(Event::Secret {
                path: Path::new("notes"),
                secret: SecretKind::RecoveryPhrase,
                was_stored: false,
            });
        }
        let mut left_out = std::mem::take(&mut collector.0.lock().left_out);
        let gaps = [(GapKind::Secret, "/notes"), (GapKind::Altered, "/photo"), (GapKind::Link, "/link")];
        left_out.add_gaps(&gaps.into_iter().map(|(kind, path)| Gap::new(kind, path.as_bytes(), 0, false)).collect());

        assert_eq!((left_out.paths.len(), left_out.unnamed), (MAX_NAMED_PATHS + 1, 2));
        assert_eq!(left_out.paths[0].path, Path::new("/notes"));
        assert_eq!(left_out.paths[MAX_NAMED_PATHS].path, Path::new("/link"));
    }
}
