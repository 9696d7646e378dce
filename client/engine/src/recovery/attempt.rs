//! One run of a recovery: it compares, fetches what is missing in waves, and compares again.
//!
//! It never takes a wave's word for what is back.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_proto::sync::Mutex;
use tokio::time::Instant;

use super::Recovery;
use super::comparison::{Comparison, Difference, WAVES};
use super::disks::POLL_INTERVAL;
use super::ledger::Ledger;
use super::leftovers::{DELETED, LeftoverTally, Leftovers};
use super::source::{Backups, PartSource};
use super::tally::{PartResult, Tally, gap_at};
use crate::archive::{Event, FileError, Reporter, Restore, RestoreError, RestoreOptions, Wave};
use crate::human;
use crate::local::choices::Choices;
use crate::local::home::{Home, VaultFolder};
use crate::local::recovery;
use crate::message::Message;
use crate::session::{Session, is_loss};
use crate::vault::entry::Kind;

/// How long one wave waits for absent machines, and one run for an absent disk. The next run tries again.
const WAIT: Duration = Duration::from_secs(30);

/// Absent machines and disks hold the backups up until they were tried on so many days, and no file came.
const PATIENCE_DAYS: usize = 7;
const DAY_MS: u64 = 86_400_000;

/// What keeps files away for now.
#[derive(Default)]
struct Obstacles {
    machines: bool,
    /// A disk is absent, full or read-only.
    disk: Option<FileError>,
}

/// A part of the plan that can be read, and how it differs from the disk.
struct OpenPart<'a> {
    number: usize,
    source: PartSource<'a>,
    difference: Difference,
    /// Has the reasons for which this round's waves have left files out.
    failures: Mutex<Tally>,
}

/// When a part is compared.
#[derive(Clone, Copy, PartialEq)]
enum Occasion {
    Start,
    AfterWave,
    /// The recovery is about to end.
    End,
}

pub(super) struct Attempt<'a> {
    pub(super) recovery: &'a mut Recovery,
    pub(super) session: &'a Session,
    pub(super) home: &'a Home,
    pub(super) vault: &'a VaultFolder,
    pub(super) reporter: &'a dyn Reporter,
    pub(super) ledger: Ledger,
    pub(super) choices: Choices,
}

fn unmounted(folder: &Path) -> FileError {
    FileError::Write(folder.into(), io::Error::other("its disk is not mounted"))
}

/// Creates a part's folder. Returns false if all its files must go aside instead.
fn make_target(source: &PartSource<'_>) -> Result<bool, FileError> {
    let (key, entry) = &source.root;
    if entry.kind != Kind::Dir && source.diverts(key) {
        return Ok(false);
    }
    let folder = &source.target.folder;
    let Err(error) = std::fs::create_dir_all(folder) else { return Ok(true) };
    let is_taken = match error.kind() {
        // A file or a dead link is in the way.
        ErrorKind::AlreadyExists | ErrorKind::NotADirectory => true,
        // Outside the home folder, this is how an absent disk looks.
        ErrorKind::PermissionDenied => folder.starts_with(&source.places.home) && source.places.home.is_dir(),
        _ => false,
    };
    if is_taken && source.aside.is_some() { Ok(false) } else { Err(FileError::Write(folder.clone(), error)) }
}

impl Attempt<'_> {
    pub(super) async fn run(mut self) -> Result<(), FileError> {
        let plan = self.recovery.plan.clone();
        let backups = Backups::list(self.session, &plan).await?;
        let mut parts = Vec::new();
        let mut lacks_backups = false;
        for (number, part) in plan.parts.iter().enumerate() {
            let place = plan.places.of(&part.path);
            match PartSource::open(&plan, number, &backups, self.home).await {
                Ok(Some(source)) => {
                    let failures = Mutex::new(Tally::default());
                    parts.push(OpenPart { number, source, difference: Difference::default(), failures });
                }
                Ok(None) => {
                    let why =
                        if backups.may_lack_some { "its backup cannot be found now" } else { "its backup is gone" };
                    lacks_backups |= self.miss_part(number, &place, &io::Error::other(why)) && backups.may_lack_some;
                }
                Err(why) if is_loss(&why) => lacks_backups |= self.miss_part(number, &place, &why),
                Err(why) => return Err(why.into()),
            }
        }
        let lacks_backups = lacks_backups && !self.session.connection().nodes_away().await.is_empty();
        let mut obstacles = self.outlast_absent_disk(&mut parts, Occasion::Start).await?;
        obstacles.machines |= lacks_backups;
        if self.recovery.ended_ms.is_none() && !self.must_wait(&obstacles) {
            obstacles = self.outlast_absent_disk(&mut parts, Occasion::End).await?;
        }
        // An older file may be all that there is while a newer one is missing.
        let is_whole = self.recovery.progress.parts.values().all(|part| part.tally.left_out == 0);
        if is_whole && self.recovery.progress.has_leftovers {
            Box::pin(self.clear_leftovers(&backups, &parts)).await?;
        }
        self.conclude(obstacles)
    }

    async fn clear_leftovers(&mut self, backups: &Backups<'_>, parts: &[OpenPart<'_>]) -> Result<(), FileError> {
        let session = self.session;
        let plan = &mut self.recovery.plan;
        let sources = &Vec::from_iter(parts.iter().map(|part| &part.source));
        let mut tally = LeftoverTally::default();
        let mut is_judged = true;
        for OpenPart { number, source, .. } in parts {
            let part = &plan.parts[*number];
            for earlier in plan.superseded.iter().filter(|it| it.path == part.path && it.snapshot != part.snapshot) {
                let cleared = async {
                    let found = backups.of(earlier).zip(backups.gaps_since(earlier, part).await?);
                    let Some(((older, _), gaps)) = &found else { return Ok(false) };
                    let Some(coverage) = backups.coverage_of(part) else { return Ok(false) };
                    Leftovers { session, source, sources, older, gaps }.clear(coverage, &mut tally).await.map(|()| true)
                };
                is_judged &= cleared.await.or_else(|why| if is_loss(&why) { Ok(false) } else { Err(why) })?;
            }
        }
        if tally.put_aside > 0 {
            let folder = human::path(&plan.places.aside.join(DELETED));
            let files = human::count(tally.put_aside, "file");
            plan.note(Message::plain(format!("Deleted there since, and now in {folder}: {files}.")));
        }
        if tally.stuck > 0 || !is_judged {
            plan.note(Message::plain("Some files that were deleted or moved there since may still be here."));
        }
        self.recovery.progress.has_leftovers = false;
        Ok(())
    }

    /// Notes why a part cannot be read. Returns whether any of its files is missing.
    fn miss_part(&mut self, number: usize, place: &Path, why: &dyn std::error::Error) -> bool {
        let result = self.recovery.progress.parts.entry(number).or_insert_with(|| {
            let mut unknown = PartResult::default();
            unknown.miss(gap_at(place, 1, 0));
            unknown
        });
        if result.tally.left_out > 0 {
            result.tally.reasons.clear();
            result.tally.explain(place, why);
        }
        result.tally.left_out > 0
    }

    fn must_wait(&self, obstacles: &Obstacles) -> bool {
        let has_patience = self.recovery.ended_ms.is_none() && self.recovery.waited.len() < PATIENCE_DAYS;
        has_patience && (obstacles.machines || obstacles.disk.is_some())
    }

    /// Ends the recovery, unless the obstacles are worth waiting for.
    fn conclude(mut self, obstacles: Obstacles) -> Result<(), FileError> {
        let now_ms = self.session.now_ms();
        let must_wait = self.must_wait(&obstacles);
        if must_wait {
            self.recovery.waited.insert(now_ms / DAY_MS);
        } else {
            self.recovery.waited.clear();
            self.recovery.ended_ms.get_or_insert(now_ms);
            self.recovery.progress.is_handed_over = true;
        }
        self.recovery.progress.waits_only_for_disk = !obstacles.machines;
        self.save(true)?;
        obstacles.disk.filter(|_| must_wait).map_or(Ok(()), Err)
    }

    /// Saves the sum of all parts. Files count as left out only once they `were_tried`.
    fn save(&mut self, were_tried: bool) -> Result<(), FileError> {
        let mut sum = PartResult::default();
        self.recovery.progress.parts.values().for_each(|part| sum.add(part));
        if self.recovery.ended_ms.is_some() {
            self.recovery.gaps = sum.gaps;
        } else if !were_tried {
            sum.tally.left_out = 0;
        }
        self.recovery.tally = sum.tally;
        self.recovery.write(self.vault).map_err(|error| FileError::Write(recovery::recovery_file(&self.vault), error))
    }

    /// Repeats a round for a short while if a disk is absent, as its cable may only have slipped.
    async fn outlast_absent_disk(
        &mut self,
        parts: &mut [OpenPart<'_>],
        occasion: Occasion,
    ) -> Result<Obstacles, FileError> {
        let mut deadline = None;
        loop {
            let bytes = self.recovery.tally.bytes;
            let obstacles = self.round(parts, occasion).await?;
            deadline.take_if(|_| self.recovery.tally.bytes > bytes);
            let lasting = [ErrorKind::StorageFull, ErrorKind::QuotaExceeded, ErrorKind::ReadOnlyFilesystem];
            let may_return =
                matches!(&obstacles.disk, Some(FileError::Write(_, why)) if !lasting.contains(&why.kind()));
            let now = Instant::now();
            if !may_return || !self.must_wait(&obstacles) || now >= *deadline.get_or_insert(now + WAIT) {
                return Ok(obstacles);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Tries each missing file once.
    async fn round(&mut self, parts: &mut [OpenPart<'_>], occasion: Occasion) -> Result<Obstacles, FileError> {
        self.restart_progress();
        for part in parts.iter_mut() {
            part.failures.lock().reasons.clear();
            self.compare(part, occasion).await?;
        }
        let mut obstacles = Obstacles::default();
        for wave in 0..WAVES {
            for part in parts.iter_mut().filter(|part| part.difference.waves.contains(&wave)) {
                let fetched = self.fetch(part, wave).await;
                let occasion = if fetched.is_ok() { Occasion::AfterWave } else { Occasion::Start };
                match fetched {
                    Ok(waits) => obstacles.machines |= waits,
                    // The other parts may lie on other disks.
                    Err(error @ FileError::Write(..)) => {
                        part.failures.lock().explain(&part.source.target.folder, &error);
                        obstacles.disk = Some(error);
                    }
                    Err(error) => return Err(error),
                }
                let missing = part.difference.result.tally.left_out;
                self.compare(part, occasion).await?;
                if part.difference.result.tally.left_out < missing {
                    self.recovery.waited.clear();
                }
            }
        }
        for OpenPart { difference, .. } in parts {
            obstacles.disk = difference.needed_disk.as_deref().map(unmounted).or(obstacles.disk);
            obstacles.machines |= difference.is_incomplete && !self.session.connection().nodes_away().await.is_empty();
        }
        Ok(obstacles)
    }

    async fn compare(&mut self, part: &mut OpenPart<'_>, occasion: Occasion) -> Result<(), FileError> {
        let progress = &mut self.recovery.progress;
        let comparison = Comparison {
            source: &part.source,
            ledger: &mut self.ledger,
            choices: &self.choices,
            reporter: self.reporter,
            trusts_times: progress.read_parts.contains(&part.number),
            looks_again: occasion == Occasion::End && !progress.is_handed_over,
            follows_wave: occasion == Occasion::AfterWave,
            needs_syncs: occasion != Occasion::AfterWave || !part.failures.lock().reasons.is_empty(),
            unsynced: Vec::new(),
            repository: None,
            is_handed_over: progress.is_handed_over,
        };
        part.difference = Difference::default();
        part.difference = comparison.run(progress.disks.absent().into_iter().map(PathBuf::from).collect()).await?;
        let mut result = part.difference.result.clone();
        match &part.difference.needed_disk {
            Some(folder) => result.tally.explain(folder, &unmounted(folder)),
            None if part.difference.is_incomplete => {}
            None => _ = progress.read_parts.insert(part.number),
        }
        if result.tally.left_out > 0 {
            result.tally.add_reasons(&part.failures.lock().reasons);
        }
        progress.parts.insert(part.number, result);
        self.save(false)
    }

    fn restart_progress(&self) {
        self.reporter.report(Event::PassStarted);
        self.reporter.report(Event::Advanced(self.recovery.tally.bytes));
    }

    /// Restores one wave of a part. Returns whether some files wait for absent machines.
    async fn fetch(&self, part: &OpenPart<'_>, wave: u8) -> Result<bool, FileError> {
        let OpenPart { source, difference, failures, .. } = part;
        let reporter = &|event: Event<'_>| {
            match &event {
                Event::PassStarted => return self.restart_progress(),
                Event::LeftOut { path, reason, .. } => failures.lock().explain(&Path::new("/").join(path), reason),
                Event::Renamed { key, path, .. } => source.note_renamed(key, path),
                _ => {}
            }
            self.reporter.report(event);
        };
        let restore = Box::pin(async {
            let options = RestoreOptions { preserve_all: true, keep: true, wait: WAIT, ..RestoreOptions::default() };
            let restore = Restore { session: self.session, reader: &source.reader, home: self.home, options, reporter };
            let wave = Wave {
                root: &source.root,
                target: make_target(source)?.then(|| source.target.for_wave()),
                aside: source.aside.as_ref().map(|aside| aside.for_wave()),
                is_due: &|key| difference.is_due(key, wave),
                diverts: &|key| source.diverts(key),
                outdated: &source.outdated,
            };
            match restore.wave(wave).await {
                // A single file that fails must not hold the others up.
                Err(RestoreError { key: Some(key), source: why, .. }) => {
                    failures.lock().explain(&source.target.of(&key), &why);
                    Ok(matches!(why, FileError::Session(_)) && !self.session.connection().nodes_away().await.is_empty())
                }
                Err(error) => Err(error.source),
                Ok(outcome) => {
                    if outcome.lacks_places {
                        let why = io::Error::other("a file cannot be put aside, as others have its place here too");
                        failures.lock().explain(&source.places.aside, &why);
                    }
                    Ok(outcome.waits)
                }
            }
        });
        tokio::select! {
            biased;
            folder = self.recovery.progress.disks.next_to_leave(&difference.unmounted) => Err(unmounted(folder)),
            waits = restore => waits,
        }
    }
}
