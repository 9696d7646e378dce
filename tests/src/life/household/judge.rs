//! Checks backups and notifications against the user's real files in the household simulation. The rules are:
//!
//! 1. After a backup, each file is restored unchanged, or else the member was notified and `status` is not Yes.
//! 2. A version that vanished less than 90 days ago can be found and restored, unless a notification has said
//!    otherwise.
//! 3. Each notification has a real cause, and a member without troubles gets at most two. There is no alarm without a
//!    real loss: a file that was merely deselected is not lost.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use potluck::cli::Exit;
use potluck_proto::notification::Notification;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use serde_json::Value;

use super::databases::is_sound;
use super::folder::{Expected, GapCause, UserFiles, Version};
use super::{HouseholdReport, QUOTA_FILE_BYTES};
use crate::life::desk::ComputerFixture;
use crate::life::members::path_string;
use crate::life::processes::{field, objects};

const KEPT_DAYS: u32 = 90;

/// The manual's threshold for a large loss is ten files. Two may be a link and a database's log, which are not
/// modelled.
const LARGE_LOSS_FILES: usize = 8;

/// The agent estimates growth from its last week of runs, and the computer may be off for another week.
const GROWTH_DAYS: u32 = 16;

/// The agent sends a weekly reminder while it drops vanished files early.
const REMINDER_DAYS: u32 = 7;

/// The checker's memory of earlier days.
#[derive(Default)]
pub(super) struct BackupChecker {
    pub(super) day: u32,
    pub(super) year: HouseholdReport,
    /// The versions that were restored from the last backup.
    pub(super) stored: BTreeMap<PathBuf, Version>,
    /// Versions that were stored and are gone, each with the day on which a backup first lacked it.
    vanished: Vec<(PathBuf, Version, u32)>,
    /// Versions that were stored, and still existed when they were excluded.
    excluded: Vec<Version>,
    /// The first day of each gap that the last backup has.
    lacking_since: BTreeMap<PathBuf, u32>,
    /// The last day with each trouble, and the last with a wrong clock.
    troubled: BTreeMap<GapCause, u32>,
    wrong_clock_on: Option<u32>,
    /// The last day on which many files of the last backup were gone.
    loss_seen_on: Option<u32>,
    /// The days of the last notification of a gap, and of the last warning that vanished files are dropped early.
    gap_notified_on: Option<u32>,
    warned_on: Option<u32>,
    /// The first day of the current run of backups in which small files did not fit, although no films were being
    /// added.
    crowded_since: Option<u32>,
    /// The day of the laptop's last backup, until it is retired.
    pub(super) laptop_on: Option<u32>,
}

fn restored(target: &Path, path: &Path) -> PathBuf {
    target.join(path.strip_prefix("/").unwrap_or(path))
}

/// Reads a restored file. Returns `None` for a path that leads through a symbolic link to the original.
fn read_restored(target: &Path, path: &Path) -> Option<Vec<u8>> {
    let real = restored(target, path).canonicalize().ok()?;
    real.starts_with(target.canonicalize().ok()?).then(|| fs::read(real).ok())?
}

impl BackupChecker {
    pub(super) fn fault(&mut self, kind: &'static str, example: String) {
        self.year.chronicle.fault(kind, format!("day {}: {example}", self.day));
    }

    fn has_laptop_stopped(&self) -> bool {
        self.laptop_on.is_some_and(|on| self.day >= on + 2)
    }

    /// Returns whether a recovery may mention a large loss. It mentions those of the last 30 days.
    pub(super) fn has_had_loss_lately(&self) -> bool {
        self.loss_seen_on.is_some_and(|on| self.day <= on + 31)
    }

    /// The paths of the vanished files that a backup must still have.
    pub(super) fn surely_kept(&self) -> impl Iterator<Item = &Path> {
        let is_kept = |on: u32| self.warned_on.is_none() && self.day < on + KEPT_DAYS;
        self.vanished.iter().filter(move |(.., on)| is_kept(*on)).map(|(path, ..)| path.as_path())
    }

    /// Checks that each notification has a cause. `room` is the remaining quota according to the nodes' disks.
    pub(super) fn check_notifications(
        &mut self,
        folder: &UserFiles,
        (room, is_clock_wrong): (u64, bool),
        notices: Vec<Notification>,
    ) {
        let day = self.day;
        self.troubled.extend(folder.troubles.keys().map(|trouble| (*trouble, day)));
        self.wrong_clock_on = is_clock_wrong.then_some(day).or(self.wrong_clock_on);
        if self.stored.values().chain(&self.excluded).filter(|version| folder.has_lost(version)).count()
            >= LARGE_LOSS_FILES
        {
            self.loss_seen_on = Some(day);
        }
        let within = |days: u32, on: Option<u32>| on.is_some_and(|on| day <= on + days);
        for Notification { cause, text, .. } in notices {
            let had = |days, trouble| within(days, self.troubled.get(&trouble).copied());
            let has_cause = match &cause[..] {
                "well" => self.year.notifications.iter().any(|(_, cause)| cause != "well"),
                "failed" => had(0, GapCause::AbsentDisk),
                "left-out" => had(0, GapCause::Link) || had(0, GapCause::RestlessFile) || had(0, GapCause::Server),
                "rotten" => had(0, GapCause::Rot),
                "room" => had(0, GapCause::Download) || room < QUOTA_FILE_BYTES / 4,
                "thinning" => had(GROWTH_DAYS, GapCause::Films) || room < QUOTA_FILE_BYTES / 2,
                // One reminder follows.
                "shrunk" => within(8, self.loss_seen_on),
                "recovered" => self.has_had_loss_lately(),
                "overdue" => self.has_laptop_stopped(),
                "upkeep" => within(0, self.wrong_clock_on),
                _ => false,
            };
            if !has_cause {
                self.fault("a notice has no cause", format!("{cause}, with {room} bytes left: {text}"));
            }
            match &cause[..] {
                "failed" | "left-out" | "room" => self.gap_notified_on = Some(day),
                "thinning" => self.warned_on = Some(day),
                _ => {}
            }
            self.year.notifications.push((day, cause));
        }
    }

    /// Restores the newest snapshot, and compares it with the files as they were `before` the backup.
    pub(super) async fn after_backup(
        &mut self,
        desk: &mut ComputerFixture,
        folder: &UserFiles,
        before: Expected,
        status: &Exit,
    ) -> anyhow::Result<()> {
        let target = desk.top.join("restored");
        let answer = field(status, "safety");
        let mut lacking = Vec::new();
        desk.try_run(&[
            "restore",
            "latest",
            "--path",
            &path_string(&desk.top.join("home")),
            "--target",
            &path_string(&target),
        ])
        .await?;
        let mut stored = BTreeMap::new();
        for (path, version) in &before.files {
            let bytes = read_restored(&target, path).unwrap_or_default();
            let is = |version: &Version| bytes.len() as u64 == version.size && bytes == version.bytes();
            if path.starts_with(folder.place_of(GapCause::RestlessFile)) {
                let is_whole = !bytes.is_empty() && (is(version) || bytes.iter().all(|byte| *byte == bytes[0]));
                lacking.extend((!is_whole).then(|| path.clone()));
            } else if is(version) {
                stored.insert(path.clone(), *version);
            } else {
                lacking.push(path.clone());
                match self.stored.get(path) {
                    Some(old) if is(old) => _ = stored.insert(path.clone(), *old),
                    Some(_) => self.fault("a file that exists has dropped out of the backup", path_string(path)),
                    None => {}
                }
            }
        }
        let torn = before.databases.iter().filter(|(path, rows)| !is_sound(&restored(&target, path), *rows));
        lacking.extend(torn.map(|(path, _)| path.clone()));
        self.year.judged.0 += (before.files.len() + before.databases.len()) as u64;
        self.check_gaps(folder, &lacking, &answer, &field(status, "gaps"));
        self.count_crowded_days(folder, &field(status, "gaps"));
        self.excluded.retain(|_| folder.excluded().is_some());
        for (path, version) in std::mem::replace(&mut self.stored, stored) {
            if folder.excluded().is_some_and(|excluded| path.starts_with(excluded)) && !folder.has_lost(&version) {
                self.excluded.push(version);
            }
            if before.lacks(&version) && self.stored.get(&path) != Some(&version) {
                self.vanished.push((path, version, self.day));
            }
        }
        Ok(target.exists().then(|| fs::remove_dir_all(target)).transpose().map(drop)?)
    }

    /// Checks that the files in `lacking`, which were not restored, were reported by a notification and by `status`.
    fn check_gaps(&mut self, folder: &UserFiles, lacking: &[PathBuf], answer: &Value, gaps: &Value) {
        // A link counts as one gap for as long as backups encounter it, whichever files are behind it.
        let link = folder.place_of(GapCause::Link);
        let gap = |path: &PathBuf| if path.starts_with(&link) { link.clone() } else { path.clone() };
        let first_day = |gap: PathBuf| (gap.clone(), self.lacking_since.get(&gap).copied().unwrap_or(self.day));
        self.lacking_since = lacking.iter().map(gap).map(first_day).collect();
        let since = |path: &PathBuf| {
            let trouble = folder.troubles.iter().find(|(trouble, _)| path.starts_with(folder.place_of(**trouble)));
            let first = self.lacking_since[&gap(path)];
            trouble.map_or(
                first,
                |(trouble, (begun, _))| if *trouble == GapCause::Link { first.min(*begun) } else { *begun },
            )
        };
        if let Some(path) = lacking.iter().find(|file| self.gap_notified_on < Some(since(file))) {
            self.fault("a file is lacking, and no notice has come", path_string(path));
        }
        let in_doubt = [GapCause::AbsentDisk, GapCause::RestlessFile, GapCause::Server, GapCause::Rot];
        let named = Vec::from_iter(gaps.as_array().into_iter().flatten().filter_map(|gap| gap["path"].as_str()));
        match lacking.iter().find(|path| !named.iter().any(|gap| path.starts_with(gap))) {
            _ if self.wrong_clock_on == Some(self.day) => {}
            Some(path) if answer["answer"] == "yes" => self.fault("a file is lacking under a Yes", path_string(path)),
            Some(path) => self.fault("a file is lacking, and status does not name it", path_string(path)),
            None if folder.troubles.contains_key(&GapCause::Server) && answer["answer"] == "yes" => {
                self.fault("a running database is stored under a Yes", answer.to_string())
            }
            None if lacking.is_empty() == (answer["answer"] == "yes") => {}
            None if self.has_laptop_stopped() && answer["answer"] == "careful" => {}
            // These troubles justify a warning even if the backup happens to be complete.
            None if in_doubt.iter().any(|it| folder.troubles.contains_key(it)) && answer["answer"] == "careful" => {}
            None => self.fault("the answer does not fit the files", answer.to_string()),
        }
    }

    fn count_crowded_days(&mut self, folder: &UserFiles, gaps: &Value) {
        let without_room = gaps.as_array().into_iter().flatten().filter(|gap| gap["kind"] == "room");
        let mut paths = without_room.filter_map(|gap| gap["path"].as_str()).map(Path::new);
        let is_crowded = !folder.troubles.contains_key(&GapCause::Films)
            && paths.any(|path| !path.starts_with(folder.place_of(GapCause::Download)));
        self.crowded_since = is_crowded.then(|| self.crowded_since.unwrap_or(self.day));
        self.year.crowded_days = self.year.crowded_days.max(self.crowded_since.map_or(0, |first| self.day + 1 - first));
    }

    /// Searches for all recently vanished versions, and restores a random one.
    pub(super) async fn look_for_vanished(
        &mut self,
        desk: &mut ComputerFixture,
        rng: &mut StdRng,
    ) -> anyhow::Result<()> {
        let day = self.day;
        self.vanished.retain(|(.., on)| day < on + KEPT_DAYS);
        if self.vanished.is_empty() {
            return Ok(());
        }
        let found = objects(&desk.try_run(&["find", "file-*"]).await?);
        let by_time = BTreeMap::from_iter(found.iter().filter_map(|it| Some((it["mtime_ns"].as_u64()?, it))));
        let hit = |version: &Version| by_time.get(&(version.number * 1_000_000_000)).copied();
        self.year.judged.1 += self.vanished.len() as u64;
        let missing = Vec::from_iter(self.vanished.extract_if(.., |(_, version, _)| hit(version).is_none()));
        let is_untold = |on: u32| self.warned_on.is_none_or(|warned_on| on > warned_on + REMINDER_DAYS);
        if let Some((path, _, on)) = missing.iter().find(|(.., on)| is_untold(*on)) {
            self.fault("a file that vanished lately cannot be found", format!("{} of day {on}", path_string(path)));
        }
        let Some((version, hit)) = self.vanished.iter().choose(rng).and_then(|it| Some((it.1, hit(&it.1)?))) else {
            return Ok(());
        };
        let target = desk.top.join("found");
        let path = Path::new("/").join(hit["path"].as_str().unwrap_or_default());
        let id = hit["snapshots"].as_array().and_then(|ids| ids.last()?.as_str()).unwrap_or_default();
        let exit = desk.try_run(&["restore", id, &path_string(&path), "--target", &path_string(&target)]).await?;
        if read_restored(&target, &path) != Some(version.bytes()) {
            self.fault("a file that was found cannot be restored", format!("{}: {}", path_string(&path), exit.err));
        }
        Ok(target.exists().then(|| fs::remove_dir_all(target)).transpose().map(drop)?)
    }

    pub(super) fn end(mut self, has_trouble: bool) -> HouseholdReport {
        if !has_trouble && self.year.notifications.len() > 2 {
            self.fault("a member without trouble gets many notices", format!("{:?}", self.year.notifications));
        }
        self.year
    }
}
