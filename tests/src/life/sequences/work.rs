//! The user's daily work in a sequence: programs that run on a disk and in the mounts, offline periods, undeletes, and
//! restores over existing files. Each step records its intended effect in the ledger that `invariants` checks.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use rand::RngExt;
use rand::seq::IteratorRandom;

use super::contents::{FileChange, FileSet, group_root, groups, is_trace, is_within, read_folder};
use super::invariants::{ObservedMerge, STICK};
use super::mounts::{self, Connectivity, VaultFiles};
use super::programs::{Program, WORK, project_of};
use super::{MACHINES, SequenceLife};
use crate::life::desk::{set_date, write_dated};
use crate::life::members::path_string;
use crate::life::processes::{SimInstallation, objects};
use crate::vaults::noise;

/// The backed-up folder that holds a computer's own work folder.
const LOCAL_PARENT: &str = "Papers";

/// A mount deduplicates only uploads of 1 MiB or more. Most of a film is padding, which costs little to transfer.
const FILM_SIZE: usize = 1 << 20;
const FILM_NOISE: usize = 20_000;

/// The minimum number of rewritten files that counts as a mass rewrite. Git's objects are not counted.
const MASS_REWRITE_FILES: usize = 10;

/// The time in which one computer has no network. Its mount keeps its changes in the staging.
pub(super) struct OfflinePeriod {
    device: SimInstallation,
    /// The live files at the start of the period.
    pub(super) base: VaultFiles,
    /// What its mount shows now.
    pub(super) view: VaultFiles,
}

/// What a thief or ransomware does to all live files.
#[derive(Debug, Clone, Copy)]
pub(super) enum Attack {
    Remove,
    Scramble,
}

/// A version of a file in one snapshot.
struct FoundFile {
    snapshot: String,
    path: PathBuf,
    /// Its modification time.
    seconds: u64,
}

impl SequenceLife {
    pub(super) fn is_offline(&self) -> bool {
        self.offline.as_ref().is_some_and(|period| period.device.host == self.here.host())
    }

    pub(super) fn online_device(&self) -> SimInstallation {
        if self.is_offline() { self.other.device().clone() } else { self.here.device().clone() }
    }

    /// Runs programs on a mount's `view`, records what they write and delete in the ledger, and returns their changes.
    fn plan(&mut self, view: &mut VaultFiles, programs: &[Program]) -> anyhow::Result<Vec<FileChange>> {
        let mut planned = Vec::new();
        for program in programs {
            let changes = program.run(&view.readable, &mut self.rng)?;
            // The member leaves a folder alone while it has lost files.
            let is_damaged = |folder| view.lost.iter().any(|lost| is_within(lost, folder));
            if changes.iter().all(|change| !is_damaged(project_of(change.path()).unwrap_or(change.path()))) {
                self.note_changes(&mut view.readable, &changes);
                planned.extend(changes);
            }
        }
        Ok(planned)
    }

    fn note_changes(&mut self, view: &mut FileSet, changes: &[FileChange]) {
        for change in changes {
            if let Some(bytes) = change.apply(view) {
                self.ledger.note_deleted(bytes);
            }
        }
        self.ledger.note_groups(view);
        let is_written = |bytes: &Bytes| {
            changes.iter().any(|change| matches!(change, FileChange::Write { bytes: written, .. } if written == bytes))
        };
        let mut written = view.clone();
        written.retain(|_, bytes| is_written(bytes));
        self.ledger.note_stored(&written);
    }

    async fn upload(&mut self, device: &SimInstallation, changes: &[FileChange]) -> anyhow::Result<()> {
        mounts::mount(&self.desk, device, Connectivity::Online, changes).await?;
        self.ledger.live.get_or_insert_default();
        self.audit().await
    }

    /// Runs programs in the mount of a computer that is online.
    async fn run_online(&mut self, device: &SimInstallation, programs: &[Program]) -> anyhow::Result<()> {
        let changes = self.plan(&mut self.live_files(), programs)?;
        self.upload(device, &changes).await
    }

    /// The first use of a mount fills the work folder, and stores a film.
    async fn ensure_live_files(&mut self) -> anyhow::Result<()> {
        if self.ledger.live.is_none() {
            let device = self.online_device();
            self.run_online(&device, &Program::FIRST).await?;
            let film = self.record_film()?;
            self.upload(&device, &[film]).await?;
        }
        Ok(())
    }

    pub(super) async fn work_in_mount(&mut self) -> anyhow::Result<()> {
        self.ensure_live_files().await?;
        let programs = Program::draw(&mut self.rng);
        let device = self.here.device().clone();
        let Some(mut period) = self.offline.take_if(|period| period.device.host == device.host) else {
            return self.run_online(&device, &programs).await;
        };
        let changes = self.plan(&mut period.view, &programs)?;
        self.offline = Some(period);
        mounts::mount(&self.desk, &device, Connectivity::Offline, &changes).await?;
        Ok(())
    }

    /// Disconnects the current computer, which keeps working in its mount. Usually the other computer works too.
    pub(super) async fn go_offline(&mut self) -> anyhow::Result<()> {
        self.reconnect().await?;
        self.ensure_live_files().await?;
        let device = self.here.device().clone();
        mounts::mount(&self.desk, &device, Connectivity::Online, &[]).await?;
        let nodes = Vec::from_iter((0..MACHINES).map(|machine| self.desk.cluster.ip(machine)));
        self.desk.cluster.network.partition(&[device.ip], &nodes);
        self.offline = Some(OfflinePeriod { device, base: self.live_files(), view: self.live_files() });
        self.work_in_mount().await?;
        if self.rng.random_ratio(2, 3) {
            let programs = Program::draw(&mut self.rng);
            self.run_online(&self.online_device(), &programs).await?;
        }
        Ok(())
    }

    /// Ends the offline period, if there is one. At times the other computer uploads at the same moment.
    pub(super) async fn reconnect(&mut self) -> anyhow::Result<()> {
        let online = self.online_device();
        let Some(period) = self.offline.take() else { return Ok(()) };
        self.desk.cluster.network.heal();
        let programs = if self.rng.random_ratio(1, 3) { Program::draw(&mut self.rng) } else { Vec::new() };
        let mut theirs = self.live_files();
        let changes = self.plan(&mut theirs, &programs)?;
        let mut uploads = vec![mounts::mount(&self.desk, &period.device, Connectivity::Online, &[])];
        if !changes.is_empty() {
            uploads.push(mounts::mount(&self.desk, &online, Connectivity::Online, &changes));
        }
        let reported = futures_util::future::try_join_all(uploads).await?.concat();
        self.audit().await?;
        let sides = [&period.view.readable, &theirs.readable];
        self.check_merge(&ObservedMerge { base: &period.base.readable, sides, reported: &reported });
        Ok(())
    }

    /// Runs programs in the work folder on the computer's own disk.
    pub(super) fn work_on_disk(&mut self) -> anyhow::Result<()> {
        let parent = self.home().join(LOCAL_PARENT);
        let mut files = read_folder(&parent)?;
        files.retain(|path, _| is_within(path, WORK));
        let programs = if files.is_empty() { Program::FIRST.into() } else { Program::draw(&mut self.rng) };
        for program in programs {
            for change in program.run(&files, &mut self.rng)? {
                tracing::info!(host = self.here.host(), "on the disk: {change}");
                change.apply(&mut files);
                match change {
                    FileChange::Write { path, bytes } => {
                        write_dated(&parent.join(path), &bytes, self.new_version().number)?;
                    }
                    FileChange::Remove { path } => fs::remove_file(parent.join(path))?,
                    FileChange::Rename { from, to } => fs::rename(parent.join(from), parent.join(to))?,
                }
            }
            self.ledger.note_groups(&files);
        }
        self.accept_local_changes()
    }

    pub(super) fn has_work_on_disk(&self) -> bool {
        self.home().join(LOCAL_PARENT).join(WORK).exists()
    }

    /// Returns a time, in milliseconds rounded to a second, that is clearly separated from earlier and later commits.
    pub(super) async fn mark_time(&self) -> u64 {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let time_ms = self.now_ms() / 1000 * 1000;
        tokio::time::sleep(Duration::from_secs(2)).await;
        time_ms
    }

    /// The member deletes a folder by mistake, works on, and then undoes the deletion.
    pub(super) async fn delete_and_undelete(&mut self) -> anyhow::Result<()> {
        self.ensure_live_files().await?;
        let mut deleted = self.live_files().readable;
        let since_ms = self.mark_time().await;
        let programs = [vec![Program::DeleteFolder], Program::draw(&mut self.rng)];
        for programs in programs {
            self.run_online(&self.online_device(), &programs).await?;
        }
        // A name that was reused keeps its new file, and single files are not restored into an existing group.
        let live = self.live_files().readable;
        let existing = groups(&live);
        deleted.retain(|path, _| !live.contains_key(path));
        deleted.retain(|path, _| group_root(path).is_none_or(|root| !existing.contains_key(root)));
        // A file that has only moved may stay where it is.
        deleted.retain(|_, bytes| live.values().all(|other| other != bytes));
        self.undelete(since_ms, deleted).await
    }

    /// Changes live files and reverts them. A mass rewrite is reverted by default, a smaller change only with
    /// `--revert`.
    pub(super) async fn change_and_revert(&mut self) -> anyhow::Result<()> {
        self.ensure_live_files().await?;
        let before = self.live_files();
        let since_ms = self.mark_time().await;
        let mut is_mass_rewrite = false;
        if before.lost.is_empty() && self.rng.random() {
            self.attack_live_files(Attack::Scramble).await?;
            let counted =
                before.readable.iter().filter(|(path, bytes)| !is_trace(path, bytes) && !path.contains("/objects/"));
            is_mass_rewrite = counted.count() >= MASS_REWRITE_FILES;
        } else {
            let programs = Program::draw(&mut self.rng);
            self.run_online(&self.online_device(), &programs).await?;
        }
        let flags: &[&str] = if is_mass_rewrite { &[] } else { &["--revert"] };
        self.run_undelete(since_ms, flags, before.readable).await
    }

    pub(super) async fn attack_live_files(&mut self, attack: Attack) -> anyhow::Result<()> {
        let mut view = self.live_files().readable;
        if view.is_empty() {
            return Ok(());
        }
        let mut changes = Vec::new();
        for path in view.keys().cloned() {
            changes.push(match attack {
                Attack::Remove => FileChange::Remove { path },
                Attack::Scramble => FileChange::write(path, noise(self.rng.random(), 512)),
            });
        }
        self.note_changes(&mut view, &changes);
        self.upload(&self.online_device(), &changes).await
    }

    fn film_on_stick(&self) -> PathBuf {
        self.desk.top.join(STICK).join("film.mp4")
    }

    /// Puts a new film on the stick. Returns the change that copies it into a mount.
    fn record_film(&mut self) -> anyhow::Result<FileChange> {
        let number = self.new_version().number;
        let mut bytes = noise(number, FILM_NOISE);
        bytes.resize(FILM_SIZE, 1);
        write_dated(&self.film_on_stick(), &bytes, number)?;
        self.accept_local_changes()?;
        let change = FileChange::write("Films/film.mp4", bytes);
        self.note_changes(&mut self.live_files().readable, std::slice::from_ref(&change));
        Ok(change)
    }

    /// Moves the stick's film into the vault, which has stored the same contents before, and then records another film.
    pub(super) async fn move_film_in(&mut self) -> anyhow::Result<()> {
        self.ensure_live_files().await?;
        let device = self.online_device();
        let source = self.film_on_stick();
        let path = if self.rng.random() { "Films/film.mp4" } else { "Films/again.mp4" };
        let changes = [FileChange::write(path, fs::read(&source)?)];
        self.note_changes(&mut self.live_files().readable, &changes);
        if self.rng.random_ratio(1, 4) {
            self.desk.run(&["put", &path_string(&source), path]).await?;
        } else {
            mounts::mount(&self.desk, &device, Connectivity::Online, &changes).await?;
        }
        fs::remove_file(source)?;
        self.audit().await?;
        let film = self.record_film()?;
        self.upload(&device, &[film]).await
    }

    /// Overwrites the computer's own files with `restore`, `dump` or `get`, usually after edits that are in no backup.
    pub(super) async fn restore_in_place(&mut self) -> anyhow::Result<()> {
        if self.rng.random_ratio(2, 3) {
            self.edit()?;
            self.work_on_disk()?;
        }
        let command = self.rng.random_range(0..4);
        if command == 0 && self.live_files().readable.keys().any(|path| is_within(path, WORK)) {
            let target = self.home().join(LOCAL_PARENT).join(WORK);
            self.run_if_whole(&["get", "--recursive", WORK, &path_string(&target)]).await?;
            return Ok(());
        }
        let Some(FoundFile { snapshot: id, path: file, seconds }) = self.any_stored_file().await? else {
            return Ok(());
        };
        if command == 1 {
            fs::create_dir_all(file.parent().context("no folder")?)?;
            if self.run_if_whole(&["dump", &id, &path_string(&file), "--target", &path_string(&file)]).await?.code == 0
            {
                // A dumped file gets the real time, which would differ from run to run.
                set_date(&file, seconds)?;
            }
        } else {
            let home = self.home();
            let folders = file.ancestors().skip(1).take_while(|folder| *folder != home);
            let folder = path_string(folders.choose(&mut self.rng).context("no folder")?);
            self.run_if_whole(&["restore", "--wait", "0s", "--target", "/", &id, &folder]).await?;
        }
        Ok(())
    }

    /// Picks a stored file that is in no group, usually from one of this computer's snapshots.
    async fn any_stored_file(&mut self) -> anyhow::Result<Option<FoundFile>> {
        let host = if self.rng.random_ratio(3, 4) { self.here.host() } else { self.other.host() }.to_owned();
        let pattern = if self.has_work_on_disk() && self.rng.random_ratio(2, 3) { "note-*" } else { "file-*" };
        let mut stored = Vec::new();
        for found in objects(&self.desk.try_run(&["find", pattern, "--host", &host]).await?) {
            let path = Path::new("/").join(found["path"].as_str().context("no path")?);
            let is_on_own_disk = [LOCAL_PARENT, "Photos"].iter().any(|it| path.starts_with(self.home().join(it)));
            if is_on_own_disk && found["forgotten"] != true {
                let ids = found["snapshots"].as_array().into_iter().flatten().filter_map(|id| id.as_str());
                let seconds = found["mtime_ns"].as_u64().context("no time")? / 1_000_000_000;
                stored.extend(ids.map(|id| FoundFile { snapshot: id.into(), path: path.clone(), seconds }));
            }
        }
        Ok(stored.into_iter().choose(&mut self.rng))
    }
}
