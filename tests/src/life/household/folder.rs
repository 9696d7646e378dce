//! The user's files in the household simulation. `UserFiles` makes daily edits and mishaps on the real file system, and
//! keeps a model of which version each path should have.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;

use super::databases::Database;
use super::{QUOTA_FILE_BYTES, background};
use crate::life::desk::{set_date, write_dated};
use crate::life::members::path_string;
use crate::vaults::noise;

/// The pause between two writes of a running program.
const WRITE_INTERVAL: Duration = Duration::from_millis(150);

/// A condition that causes a gap in backups. Each lasts for some days.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum GapCause {
    /// A subfolder of the home folder is a symbolic link to a disk that is not backed up.
    Link,
    /// An external disk that is backed up is unplugged.
    AbsentDisk,
    /// One file is larger than the whole quota.
    Download,
    /// A film arrives each day, and the oldest is deleted, until the quota is used up.
    Films,
    /// A program rewrites a large file all the time.
    RestlessFile,
    /// A database server runs in the home folder.
    Server,
    /// A photo is silently corrupted: its bytes change, but its size and time do not.
    Rot,
}

/// One version of a file. Its bytes are derived from `number` and `size`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Version {
    /// A unique number, which is also the modification time in seconds.
    pub(super) number: u64,
    pub(super) size: u64,
    pub(super) day: u32,
}

impl Version {
    pub(super) fn bytes(self) -> Vec<u8> {
        noise(self.number, self.size as usize).to_vec()
    }
}

/// What a backup that begins now should hold.
pub(super) struct Expected {
    pub(super) files: BTreeMap<PathBuf, Version>,
    /// Each database with its newest committed row.
    pub(super) databases: Vec<(PathBuf, i64)>,
}

impl Expected {
    /// Returns whether `version` is at none of the expected paths. A file that has only moved is still present.
    pub(super) fn lacks(&self, version: &Version) -> bool {
        self.files.values().all(|other| other.number != version.number)
    }
}

pub(super) struct UserFiles {
    top: PathBuf,
    rng: StdRng,
    day: u32,
    versions: u64,
    /// The current version of each file, by the path that the member uses.
    files: BTreeMap<PathBuf, Version>,
    databases: Rc<[Database; 2]>,
    keeps_music: bool,
    excludes_photos: bool,
    /// The active troubles, each with its first and last day.
    pub(super) troubles: BTreeMap<GapCause, (u32, u32)>,
}

impl UserFiles {
    pub(super) fn fill(top: &Path, seed: u64) -> anyhow::Result<Self> {
        fs::create_dir_all(top.join("home/Mail"))?;
        let databases = Rc::new(Database::both(&top.join("home/Mail"))?);
        let rng = StdRng::seed_from_u64(seed);
        let (files, troubles) = Default::default();
        let mut folder = Self {
            top: top.into(),
            rng,
            day: 0,
            versions: 1_000_000_000,
            files,
            databases,
            keeps_music: false,
            excludes_photos: false,
            troubles,
        };
        for (place, count) in [("home/Letters", 25), ("home/Photos", 25), ("disk/Archive", 5), ("music", 3)] {
            (0..count).try_for_each(|_| folder.add(place, 600))?;
        }
        folder.write(folder.place_of(GapCause::Rot), 3000)?;
        Ok(folder)
    }

    pub(super) fn add(&mut self, place: &str, size: u64) -> std::io::Result<()> {
        self.write(self.top.join(place).join(format!("file-{}", self.versions)), size)
    }

    fn write(&mut self, path: PathBuf, size: u64) -> std::io::Result<()> {
        self.versions += 1;
        let version = Version { number: self.versions, size, day: self.day };
        write_dated(&path, &version.bytes(), version.number)?;
        self.files.insert(path, version);
        Ok(())
    }

    fn remove(&mut self, path: &Path) -> std::io::Result<()> {
        self.files.remove(path);
        fs::remove_file(path)
    }

    fn below(&self, place: &str) -> Vec<PathBuf> {
        self.files.keys().filter(|path| path.starts_with(self.top.join(place))).cloned().collect()
    }

    /// Returns the path that a trouble affects.
    pub(super) fn place_of(&self, trouble: GapCause) -> PathBuf {
        self.top.join(match trouble {
            GapCause::Link => "home/Pictures",
            GapCause::AbsentDisk => "disk/Archive",
            GapCause::Download => "home/Downloads",
            GapCause::Films => "home/Films",
            GapCause::RestlessFile => "home/Machines",
            GapCause::Server => "home/Immich",
            GapCause::Rot => "home/Scans/file-0.jpg",
        })
    }

    /// Ends the troubles that have expired, and makes an ordinary day's edits.
    pub(super) fn begin_day(&mut self, day: u32, seed: u64) -> anyhow::Result<()> {
        self.rng = StdRng::seed_from_u64(seed);
        self.day = day;
        for (trouble, _) in Vec::from_iter(self.troubles.extract_if(.., |_, (_, last)| *last < day)) {
            self.end(trouble)?;
        }
        let place = ["home/Letters", "home/Photos"][self.rng.random_range(0..2)];
        let some = self.below(place).into_iter().sample(&mut self.rng, 30);
        match (self.rng.random_range(0..4), some.iter().choose(&mut self.rng)) {
            (0, Some(path)) => self.write(path.clone(), 700)?,
            (1 | 2, Some(path)) if some.len() == 30 => self.remove(path)?,
            _ => self.add(place, 900)?,
        }
        if self.troubles.contains_key(&GapCause::Films) {
            self.add("home/Films", QUOTA_FILE_BYTES / 16)?;
            self.below("home/Films").iter().rev().skip(2).try_for_each(|path| self.remove(path))?;
        }
        background::leave_traces(&self.top, day)?;
        self.databases.iter().try_for_each(Database::write)
    }

    pub(super) fn begin(&mut self, trouble: GapCause, now_ms: u64) -> std::io::Result<()> {
        if self.troubles.contains_key(&trouble) {
            return Ok(());
        }
        let place = self.place_of(trouble);
        let days = self.rng.random_range(1..25);
        self.troubles.insert(trouble, (self.day, self.day + days));
        match trouble {
            GapCause::Link => {
                fs::create_dir_all(self.top.join("second"))?;
                std::os::unix::fs::symlink(self.top.join("second"), &place)?;
                set_date(&place, self.versions)?;
                (0..4).try_for_each(|_| self.add("home/Pictures", 500))
            }
            GapCause::AbsentDisk => fs::rename(self.top.join("disk"), self.top.join("drawer")),
            GapCause::Download => self.add("home/Downloads", QUOTA_FILE_BYTES + (1 << 20)),
            GapCause::Films => Ok(()),
            GapCause::RestlessFile => self.write(place.join("image"), 40_000),
            GapCause::Server => {
                fs::create_dir_all(place.join("pg_twophase"))?;
                // With an old date, the folder would count as a copy that no server uses.
                write_dated(&place.join("postmaster.pid"), b"1", now_ms / 1000)
            }
            GapCause::Rot => background::flip_a_bit(&place),
        }
    }

    /// Ends the selected troubles early.
    pub(super) fn end_troubles(&mut self, ends: impl Fn(GapCause) -> bool) -> std::io::Result<()> {
        let ended = Vec::from_iter(self.troubles.extract_if(.., |trouble, _| ends(*trouble)));
        ended.into_iter().try_for_each(|(trouble, _)| self.end(trouble))
    }

    fn end(&mut self, trouble: GapCause) -> std::io::Result<()> {
        let place = self.place_of(trouble);
        match trouble {
            GapCause::AbsentDisk => return fs::rename(self.top.join("drawer"), self.top.join("disk")),
            GapCause::Server => return fs::remove_dir_all(place),
            GapCause::Rot => return background::flip_a_bit(&place),
            _ => {}
        }
        self.below(&path_string(&place)).iter().try_for_each(|path| self.remove(path))?;
        if trouble == GapCause::Link { fs::remove_file(place) } else { Ok(()) }
    }

    pub(super) fn delete_many(&mut self) -> std::io::Result<()> {
        let count = self.rng.random_range(3..30);
        let trash = self.top.join("home/.local/share/Trash/files");
        fs::create_dir_all(&trash)?;
        for path in self.below("home/Photos").iter().take(count) {
            self.files.remove(path);
            fs::rename(path, trash.join(path.file_name().unwrap_or_default()))?;
        }
        Ok(())
    }

    /// Malware overwrites all letters, and may rename them.
    pub(super) fn scramble(&mut self) -> std::io::Result<()> {
        let renames = self.rng.random();
        for path in self.below("home/Letters") {
            self.remove(&path)?;
            self.write(if renames { path.with_extension(format!("{}", self.day)) } else { path }, 650)?;
        }
        Ok(())
    }

    /// Moves all photos into a new folder.
    pub(super) fn rename(&mut self) -> std::io::Result<()> {
        let album = self.top.join(format!("home/Photos/{}", self.day));
        fs::create_dir_all(&album)?;
        for path in self.below("home/Photos") {
            let new = album.join(path.file_name().unwrap_or_default());
            let version = self.files.remove(&path);
            fs::rename(&path, &new)?;
            self.files.extend(version.map(|version| (new, Version { day: self.day, ..version })));
        }
        Ok(())
    }

    pub(super) fn change_the_list(&mut self) {
        self.keeps_music = !self.keeps_music;
    }

    pub(super) fn change_the_exclusion(&mut self) {
        self.excludes_photos = !self.excludes_photos;
    }

    pub(super) fn excluded(&self) -> Option<PathBuf> {
        self.excludes_photos.then(|| self.top.join("home/Photos"))
    }

    /// Returns whether a file exists, whether or not it is selected for backup.
    pub(super) fn has(&self, path: &Path) -> bool {
        self.files.contains_key(path)
    }

    /// Returns whether a version is gone from all disks, including folders that are not selected for backup.
    pub(super) fn has_lost(&self, version: &Version) -> bool {
        self.files.values().all(|other| other.number != version.number)
    }

    pub(super) fn profile(&self) -> String {
        let places = ["home", "disk/Archive", "music"].map(|place| path_string(&self.top.join(place)));
        format!(
            "[backup]\nexclude-kind = ['trash', 'caches']\npaths = {:?}\nexclude-path = {:?}\n",
            &places[..2 + usize::from(self.keeps_music)],
            self.excluded().as_slice(),
        )
    }

    pub(super) fn expected(&self) -> Expected {
        let mut files = self.files.clone();
        files.retain(|path, _| self.keeps_music || !path.starts_with(self.top.join("music")));
        files.retain(|path, _| self.excluded().is_none_or(|excluded| !path.starts_with(excluded)));
        let databases = self.databases.iter().map(|it| (it.path.clone(), it.committed.get()));
        Expected { files, databases: databases.collect() }
    }

    /// Starts the programs that write while a backup runs.
    pub(super) fn start_writers(&self) -> JoinHandle<anyhow::Result<()>> {
        let databases = self.databases.clone();
        let image = self.place_of(GapCause::RestlessFile).join("image");
        tokio::task::spawn_local(async move {
            for round in 1..=40 {
                tokio::time::sleep(WRITE_INTERVAL).await;
                databases.iter().try_for_each(Database::write)?;
                if image.exists() {
                    write_dated(&image, &[round; 40_000], databases[0].committed.get().cast_unsigned())?;
                }
            }
            Ok(())
        })
    }
}
