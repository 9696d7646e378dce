//! One run of a lost computer's recovery: compares the backup with the disk, downloads what is missing, and compares
//! again.
//!
//! A plan consists of *parts*, each one backed-up path from one snapshot. Files are downloaded in four *waves*, the
//! small and recent ones first. A *round* runs all waves of all parts once. Only a comparison decides what counts as
//! restored, never the result of a wave. A file whose path is occupied is *put aside*: restored into a separate folder.
//!
//! A recovery is *pending* until it *ends*. Meanwhile no backup runs, as it would record the missing files as deleted.
//! After the end, runs continue, to fetch the files that are still missing.
//!
//! [`RecoveryAttempt::run`] makes one round, and a second one if the recovery is about to end.
//!
//! If the old computer still works, it may make a later backup. The recovery then switches to a new plan, and the parts
//! of the earlier plan are *superseded*. Files that only those parts have are *leftovers*.

use std::io;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_proto::sync::Mutex;
use potluck_proto::time_units::DAY_MS;
use tokio::time::Instant;

use super::Recovery;
use super::comparison::{ComparisonPhase, PartComparison, PartDifference, WAVE_COUNT};
use super::disks::POLL_INTERVAL;
use super::ledger::RecoveryLedger;
use super::leftovers::{DELETED_FOLDER, LeftoverCleaner, LeftoverTally};
use super::plan::{PlanPart, RecoveryPlan};
use super::source::{AvailableBackups, Destination, OpenSnapshot, PartSource};
use super::tally::{PartResult, RecoveryTally, missing_files_gap};
use crate::archive::{Event, FileError, RecoveryWave, Reporter, Restore, RestoreError, RestoreOptions};
use crate::human;
use crate::local::choices::UserChoices;
use crate::local::home::{Home, VaultFolder};
use crate::local::recovery;
use crate::message::Message;
use crate::session::{Session, SessionError, is_loss};
use crate::vault::entry::EntryKind;

/// How long one wave waits for offline nodes, and one run for an absent disk. The next run tries again.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// After this many days without progress, the recovery ends although nodes or a disk are still missing.
const MAX_WAITING_DAYS: usize = 7;

/// The temporary reasons why files are missing.
#[derive(Default)]
struct Obstacles {
    /// Needed nodes are offline.
    nodes_offline: bool,
    /// A disk is absent, full or read-only.
    disk: Option<FileError>,
}

/// A part of the plan that can be read, and how it differs from the disk.
struct OpenPart<'a> {
    /// Its index in the plan.
    index: usize,
    source: PartSource<'a>,
    difference: PartDifference,
    /// The reasons for which this round's waves have left files out. Only the tally's `reasons` are used.
    failures: Mutex<RecoveryTally>,
}

/// The parts of a plan whose snapshots can be read.
struct ReadableParts<'a> {
    parts: Vec<OpenPart<'a>>,
    /// Another part has missing files, and its snapshot may only be on offline nodes.
    lacks_needed_backup: bool,
}

/// Whether a run is still at work when it saves its totals.
#[derive(Clone, Copy, PartialEq)]
enum RunState {
    Running,
    Finished,
}

/// The result of a wave that has run to its end.
#[derive(Clone, Copy)]
struct WaveOutcome {
    /// Some files could not be restored, because nodes are offline.
    needs_offline_nodes: bool,
}

/// The context of one run.
pub(super) struct RecoveryAttempt<'a> {
    pub(super) recovery: &'a mut Recovery,
    pub(super) session: &'a Session,
    pub(super) home: &'a Home,
    pub(super) vault: &'a VaultFolder,
    pub(super) reporter: &'a dyn Reporter,
    /// The record of the files that earlier comparisons have found.
    pub(super) ledger: RecoveryLedger,
    pub(super) choices: UserChoices,
}

fn unmounted_error(folder: &Path) -> FileError {
    FileError::Write(folder.into(), io::Error::other("its disk is not mounted"))
}

/// Creates a part's target folder, and returns the target. Returns `None` if all of its files must be put aside
/// instead.
fn create_target<'s>(source: &'s PartSource<'_>) -> Result<Option<&'s Destination>, FileError> {
    let (key, entry) = &source.root;
    if entry.kind != EntryKind::Dir && source.is_always_put_aside(key) {
        return Ok(None);
    }
    let folder = &source.target.folder;
    let Err(error) = std::fs::create_dir_all(folder) else { return Ok(Some(&source.target)) };
    let is_occupied = match error.kind() {
        // A file or a dead link is in the way.
        ErrorKind::AlreadyExists | ErrorKind::NotADirectory => true,
        // Inside the home folder, an existing folder that may not be written is in the way. Outside it, this error
        // usually means that a disk is not mounted.
        ErrorKind::PermissionDenied => folder.starts_with(&source.locations.home) && source.locations.home.is_dir(),
        _ => false,
    };
    if is_occupied && source.aside.is_some() { Ok(None) } else { Err(FileError::Write(folder.clone(), error)) }
}

/// What the removal of one part's leftovers needs.
struct PartCleanup<'a> {
    session: &'a Session,
    backups: &'a AvailableBackups<'a>,
    part: &'a PlanPart,
    source: &'a PartSource<'a>,
    /// The sources of all parts of the plan.
    sources: &'a [&'a PartSource<'a>],
}

impl PartCleanup<'_> {
    /// Removes the files that only the `superseded` part has. Returns false if the two backups cannot be compared
    /// safely.
    async fn remove_leftovers_of(
        &self,
        superseded: &PlanPart,
        tally: &mut LeftoverTally,
    ) -> Result<bool, SessionError> {
        let Self { session, backups, part, source, sources } = *self;
        let Some(gaps) = backups.gaps_if_comparable(superseded, part).await? else { return Ok(false) };
        let Some(OpenSnapshot { reader: older, .. }) = backups.open(superseded) else { return Ok(false) };
        // This says which paths the newer backup has looked at. Only their absence means a deletion.
        let Some(coverage) = backups.coverage_of(part) else { return Ok(false) };
        LeftoverCleaner { session, newer_part: source, all_parts: sources, older: &older, gaps: &gaps }
            .remove_leftovers(coverage, tally)
            .await?;
        Ok(true)
    }
}

impl RecoveryAttempt<'_> {
    /// Restores what it can, and saves the result in the recovery.
    pub(super) async fn run(mut self) -> Result<(), FileError> {
        let plan = self.recovery.plan.clone();
        let backups = AvailableBackups::list(self.session, &plan).await?;
        let ReadableParts { mut parts, lacks_needed_backup } = self.open_parts(&plan, &backups).await?;
        // A backup that cannot be found is worth waiting for only while some node is offline.
        let waits_for_backup = lacks_needed_backup && self.has_offline_nodes().await;

        let mut obstacles = self.round_with_disk_retry(&mut parts, ComparisonPhase::BeforeWave).await?;
        obstacles.nodes_offline |= waits_for_backup;
        let is_about_to_end = self.recovery.ended_ms.is_none() && !self.must_wait(&obstacles);
        if is_about_to_end {
            // Before the first end, this round also checks the files that the ledger lists as restored, so that the
            // first backup does not lack any that have vanished since.
            //
            // `waits_for_backup` is not added again: it is false, or the recovery has waited `MAX_WAITING_DAYS`.
            obstacles = self.round_with_disk_retry(&mut parts, ComparisonPhase::BeforeEnd).await?;
        }

        // Keep the leftovers while any file is missing, because one of them may be its only version.
        let is_all_restored = self.recovery.progress.parts.values().all(|part| part.tally.left_out == 0);
        if is_all_restored && self.recovery.progress.has_leftovers {
            Box::pin(self.clear_leftovers(&backups, &parts)).await?;
        }
        self.conclude(obstacles)
    }

    /// Opens each part of the plan, and records why the others cannot be read.
    async fn open_parts<'p>(
        &mut self,
        plan: &'p RecoveryPlan,
        backups: &AvailableBackups<'_>,
    ) -> Result<ReadableParts<'p>, FileError> {
        let mut parts = Vec::new();
        let mut lacks_needed_backup = false;
        for (index, part) in plan.parts.iter().enumerate() {
            let local_path = plan.locations.local_path(&part.path);
            match PartSource::open(plan, index, backups, self.home).await {
                Ok(Some(source)) => {
                    let failures = Mutex::new(RecoveryTally::default());
                    parts.push(OpenPart { index, source, difference: PartDifference::default(), failures });
                }
                // The snapshot is not in the list, which may itself be incomplete while nodes are offline.
                Ok(None) => {
                    let cause =
                        if backups.may_be_incomplete { "its backup cannot be found now" } else { "its backup is gone" };
                    let has_missing_files = self.record_unreadable_part(index, &local_path, &io::Error::other(cause));
                    lacks_needed_backup |= has_missing_files && backups.may_be_incomplete;
                }
                // The cluster cannot provide the snapshot's data.
                Err(cause) if is_loss(&cause) => {
                    let has_missing_files = self.record_unreadable_part(index, &local_path, &cause);
                    lacks_needed_backup |= has_missing_files;
                }
                Err(cause) => return Err(cause.into()),
            }
        }
        Ok(ReadableParts { parts, lacks_needed_backup })
    }

    async fn has_offline_nodes(&self) -> bool {
        !self.session.connection().unreachable_nodes().await.is_empty()
    }

    /// Removes the files that an earlier plan has restored, and that the old computer has since deleted or moved.
    async fn clear_leftovers(
        &mut self,
        backups: &AvailableBackups<'_>,
        parts: &[OpenPart<'_>],
    ) -> Result<(), FileError> {
        let session = self.session;
        let plan = &mut self.recovery.plan;
        let sources = &Vec::from_iter(parts.iter().map(|part| &part.source));
        let mut tally = LeftoverTally::default();
        let mut were_all_compared = true;
        for OpenPart { index, source, .. } in parts {
            let part = &plan.parts[*index];
            for earlier in &plan.superseded {
                let is_older_backup_of_part = earlier.path == part.path && earlier.snapshot != part.snapshot;
                if !is_older_backup_of_part {
                    continue;
                }
                let cleanup = PartCleanup { session, backups, source, sources, part };
                match cleanup.remove_leftovers_of(earlier, &mut tally).await {
                    Ok(was_compared) => were_all_compared &= was_compared,
                    Err(cause) if is_loss(&cause) => were_all_compared = false,
                    Err(cause) => return Err(cause.into()),
                }
            }
        }

        if tally.put_aside > 0 {
            let folder = human::path(&plan.locations.aside_folder.join(DELETED_FOLDER));
            let files = human::count(tally.put_aside, "file");
            plan.add_note(Message::plain(format!("Deleted there since, and now in {folder}: {files}.")));
        }
        if tally.not_removed > 0 || !were_all_compared {
            plan.add_note(Message::plain("Some files that were deleted or moved there since may still be here."));
        }
        self.recovery.progress.has_leftovers = false;
        Ok(())
    }

    /// Records why a part cannot be read. Returns whether any of its files is missing.
    fn record_unreadable_part(&mut self, index: usize, local_path: &Path, cause: &dyn std::error::Error) -> bool {
        let result = self.recovery.progress.parts.entry(index).or_insert_with(|| {
            // The part was never compared, so its files are unknown. Count it as one missing file of 0 bytes.
            let mut result = PartResult::default();
            result.add_missing(missing_files_gap(local_path, 1, 0));
            result
        });
        if result.tally.left_out > 0 {
            result.tally.reasons.clear();
            result.tally.record_failure(local_path, cause);
        }
        result.tally.left_out > 0
    }

    /// Returns whether the recovery should stay pending because of these obstacles.
    fn must_wait(&self, obstacles: &Obstacles) -> bool {
        let may_wait = self.recovery.ended_ms.is_none() && self.recovery.days_without_progress.len() < MAX_WAITING_DAYS;
        may_wait && (obstacles.nodes_offline || obstacles.disk.is_some())
    }

    /// Ends the recovery, unless the obstacles are worth waiting for.
    fn conclude(mut self, obstacles: Obstacles) -> Result<(), FileError> {
        let now_ms = self.session.now_ms();
        let must_wait = self.must_wait(&obstacles);
        if must_wait {
            self.recovery.days_without_progress.insert(now_ms / DAY_MS);
        } else {
            self.recovery.days_without_progress.clear();
            self.recovery.ended_ms.get_or_insert(now_ms);
            self.recovery.progress.has_ended_once = true;
        }
        self.recovery.progress.waits_only_for_disk = !obstacles.nodes_offline;
        self.save(RunState::Finished)?;
        match obstacles.disk {
            Some(error) if must_wait => Err(error),
            _ => Ok(()),
        }
    }

    /// Saves the totals of all parts. While a pending recovery is running, missing files are not yet shown as failures.
    fn save(&mut self, run_state: RunState) -> Result<(), FileError> {
        let mut totals = PartResult::default();
        for part in self.recovery.progress.parts.values() {
            totals.add(part);
        }
        if self.recovery.ended_ms.is_some() {
            self.recovery.gaps = totals.gaps;
        } else if run_state == RunState::Running {
            totals.tally.left_out = 0;
        }
        self.recovery.tally = totals.tally;
        self.recovery.write(self.vault).map_err(|error| FileError::Write(recovery::recovery_file(self.vault), error))
    }

    /// Runs a round, and repeats it for a short while if a disk is absent, because its cable may only have slipped.
    async fn round_with_disk_retry(
        &mut self,
        parts: &mut [OpenPart<'_>],
        phase: ComparisonPhase,
    ) -> Result<Obstacles, FileError> {
        let mut deadline = None;
        loop {
            let restored_bytes_before = self.recovery.tally.bytes;
            let obstacles = self.round(parts, phase).await?;
            // Any progress restarts the timeout.
            if self.recovery.tally.bytes > restored_bytes_before {
                deadline = None;
            }
            let permanent_errors = [ErrorKind::StorageFull, ErrorKind::QuotaExceeded, ErrorKind::ReadOnlyFilesystem];
            let disk_may_return = match &obstacles.disk {
                Some(FileError::Write(_, cause)) => !permanent_errors.contains(&cause.kind()),
                _ => false,
            };
            if !disk_may_return || !self.must_wait(&obstacles) {
                return Ok(obstacles);
            }
            let now = Instant::now();
            if now >= *deadline.get_or_insert(now + WAIT_TIMEOUT) {
                return Ok(obstacles);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Compares all parts, and tries to download each missing file once.
    async fn round(&mut self, parts: &mut [OpenPart<'_>], phase: ComparisonPhase) -> Result<Obstacles, FileError> {
        self.restart_progress();
        for part in parts.iter_mut() {
            part.failures.lock().reasons.clear();
            self.compare(part, phase).await?;
        }

        let mut obstacles = Obstacles::default();
        for wave in 0..WAVE_COUNT {
            for part in parts.iter_mut().filter(|part| part.difference.waves.contains(&wave)) {
                let fetched = self.restore_wave_until_unmount(part, wave).await;
                let phase = if fetched.is_ok() { ComparisonPhase::AfterWave } else { ComparisonPhase::BeforeWave };
                match fetched {
                    Ok(outcome) => obstacles.nodes_offline |= outcome.needs_offline_nodes,
                    // The other parts may lie on other disks.
                    Err(error @ FileError::Write(..)) => {
                        part.failures.lock().record_failure(&part.source.target.folder, &error);
                        obstacles.disk = Some(error);
                    }
                    Err(error) => return Err(error),
                }
                // Compare again, to find out what the wave has restored.
                let missing_before = part.difference.result.tally.left_out;
                self.compare(part, phase).await?;
                if part.difference.result.tally.left_out < missing_before {
                    self.recovery.days_without_progress.clear();
                }
            }
        }

        // A part's last comparison says whether it needs an absent disk, or a part of the backup could not be read.
        for OpenPart { difference, .. } in parts {
            obstacles.disk = difference.needed_disk.as_deref().map(unmounted_error).or(obstacles.disk);
            obstacles.nodes_offline |= difference.is_incomplete && self.has_offline_nodes().await;
        }
        Ok(obstacles)
    }

    /// Compares one part with the disk, and saves the result.
    async fn compare(&mut self, part: &mut OpenPart<'_>, phase: ComparisonPhase) -> Result<(), FileError> {
        let progress = &mut self.recovery.progress;
        let comparison = PartComparison {
            source: &part.source,
            ledger: &mut self.ledger,
            choices: &self.choices,
            reporter: self.reporter,
            trusts_times: progress.fully_compared_parts.contains(&part.index),
            phase,
            has_wave_failed_files: !part.failures.lock().reasons.is_empty(),
            unsynced: Vec::new(),
            repository: None,
            has_ended_once: progress.has_ended_once,
        };
        // Free the last result first, as it can be large.
        part.difference = PartDifference::default();
        let unmounted_folders = progress.disks.absent().into_iter().map(PathBuf::from).collect();
        part.difference = comparison.run(unmounted_folders).await?;

        let mut result = part.difference.result.clone();
        if let Some(folder) = &part.difference.needed_disk {
            result.tally.record_failure(folder, &unmounted_error(folder));
        } else if !part.difference.is_incomplete {
            progress.fully_compared_parts.insert(part.index);
        }
        if result.tally.left_out > 0 {
            result.tally.add_reasons(&part.failures.lock().reasons);
        }
        progress.parts.insert(part.index, result);
        self.save(RunState::Running)
    }

    /// Resets the progress display to the bytes that are known to be restored.
    fn restart_progress(&self) {
        self.reporter.report(Event::PassStarted);
        self.reporter.report(Event::Advanced(self.recovery.tally.bytes));
    }

    /// Restores one wave of a part. It stops as soon as a disk is unmounted, so that no files are written into its
    /// empty mount point.
    async fn restore_wave_until_unmount(&self, part: &OpenPart<'_>, wave: u8) -> Result<WaveOutcome, FileError> {
        let restore = Box::pin(self.restore_wave(part, wave));
        tokio::select! {
            biased;
            folder = self.recovery.progress.disks.wait_for_unmount(&part.difference.unmounted) => {
                Err(unmounted_error(folder))
            }
            outcome = restore => outcome,
        }
    }

    /// Downloads the files of one wave, and records the reasons for any failures in the part.
    async fn restore_wave(&self, part: &OpenPart<'_>, wave: u8) -> Result<WaveOutcome, FileError> {
        let OpenPart { source, difference, failures, .. } = part;
        let reporter = &|event: Event<'_>| {
            match &event {
                Event::PassStarted => return self.restart_progress(),
                Event::LeftOut { path, reason, .. } => {
                    failures.lock().record_failure(&Path::new("/").join(path), reason)
                }
                Event::Renamed { key, path, .. } => source.record_renamed(key, path),
                _ => {}
            }
            self.reporter.report(event);
        };
        // `keep` leaves existing local files as they are.
        let options =
            RestoreOptions { preserve_all: true, keep: true, wait: WAIT_TIMEOUT, ..RestoreOptions::default() };
        let restore = Restore { session: self.session, reader: &source.reader, home: self.home, options, reporter };
        let wave = RecoveryWave {
            root: &source.root,
            target: create_target(source)?.map(Destination::for_wave),
            aside: source.aside.as_ref().map(Destination::for_wave),
            includes: &|key| difference.is_due(key, wave),
            is_always_put_aside: &|key| source.is_always_put_aside(key),
            replaceable: &source.replaceable_files,
        };
        match restore.restore_wave(wave).await {
            // The failure of a single file must not block the others.
            Err(RestoreError { key: Some(key), source: cause, .. }) => {
                failures.lock().record_failure(&source.target.local_path(&key), &cause);
                let needs_offline_nodes = matches!(cause, FileError::Session(_)) && self.has_offline_nodes().await;
                Ok(WaveOutcome { needs_offline_nodes })
            }
            Err(error) => Err(error.source),
            Ok(outcome) => {
                if outcome.lacks_free_paths {
                    let cause = io::Error::other("a file cannot be put aside, as others have its place here too");
                    failures.lock().record_failure(&source.locations.aside_folder, &cause);
                }
                Ok(WaveOutcome { needs_offline_nodes: outcome.needs_offline_nodes })
            }
        }
    }
}
