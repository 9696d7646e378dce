//! The copies that this computer looks after, and when the agent updates them. Layout: FORMAT.md, "Copy".

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use potluck_sys::durable;
use serde::{Deserialize, Serialize};

use super::disks;
use super::home::VaultFolder;
use super::state_file::StateFile;
use crate::disks::{DiskKind, MountedDisks};

/// Most other disks that are remembered for one path.
const DISKS: usize = 16;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// How one copy stands. Times are milliseconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeptCopy {
    /// When its last complete update began.
    pub updated_ms: Option<u64>,
    /// When it was chosen, or when the last update that did not complete has ended.
    pub tried_ms: u64,
    /// Why that has failed.
    pub failure: Option<String>,
    /// When damaged files were last found in it.
    pub damaged_ms: Option<u64>,
    /// The blocks that its last state lacks, because nobody had them any more.
    pub lost: u64,
    /// The id of the disk that was at its path last. The fields above are about that disk.
    pub disk: Option<u64>,
    /// The disks that take turns with it.
    pub other_disks: Vec<KeptCopy>,
    /// Where its disk was mounted, if that is known to be another disk than the computer's own.
    mount_point: Option<PathBuf>,
}

impl KeptCopy {
    /// From this age on, its disk should be plugged in.
    pub const OLD_MS: u64 = 30 * DAY_MS;

    /// Whether it should be updated once its disk is there. Other devices write too, so a day is reason enough.
    #[must_use]
    pub fn is_due(&self, backup_ms: Option<u64>, now_ms: u64) -> bool {
        let is_outdated =
            |ms: u64| now_ms.abs_diff(ms) >= DAY_MS || backup_ms.is_some_and(|it| ms < it && it <= now_ms);
        let has_rested = self.failure.is_none() || now_ms.abs_diff(self.tried_ms) >= HOUR_MS;
        has_rested && self.updated_ms.is_none_or(is_outdated)
    }

    /// Lets the fields be about this disk.
    fn turn_to(&mut self, disk: u64, now_ms: u64) {
        if self.disk.is_some_and(|last| last != disk) {
            let mut others = std::mem::take(&mut self.other_disks);
            let known = others.extract_if(.., |other| other.disk == Some(disk)).next();
            others.insert(0, std::mem::replace(self, known.unwrap_or(Self { tried_ms: now_ms, ..Self::default() })));
            others.truncate(DISKS);
            self.other_disks = others;
        }
        self.disk = Some(disk);
    }

    /// Whether some disk is mounted where its own was.
    #[must_use]
    pub fn has_disk_in_place(&self) -> bool {
        self.mount_point
            .as_ref()
            .is_some_and(|point| MountedDisks::now().kind_at(point).is_some_and(DiskKind::is_device))
    }

    /// Whether it is time to plug its disk in.
    #[must_use]
    pub fn is_old(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.updated_ms.unwrap_or(self.tried_ms)) >= Self::OLD_MS
    }
}

/// A vault's copies, by their absolute paths. Its nightly device shares them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Copies {
    /// Each copy.
    pub all: BTreeMap<PathBuf, KeptCopy>,
}

impl StateFile for Copies {
    const NAME: &str = "copies.json";
    const IS_DECISION: bool = true;
}

impl Copies {
    /// Those of a vault. A damaged file holds none, and the status says so.
    #[must_use]
    pub fn of(vault: &VaultFolder) -> Self {
        vault.read_state().unwrap_or_default()
    }

    fn change<T>(vault: &VaultFolder, change: impl FnOnce(&mut BTreeMap<PathBuf, KeptCopy>) -> T) -> io::Result<T> {
        durable::make_folder(vault.of_computer())?;
        vault.change_state(|copies: &mut Self| change(&mut copies.all))
    }

    /// Looks after one more.
    pub fn choose(vault: &VaultFolder, path: &Path, now_ms: u64) -> io::Result<()> {
        Self::change(vault, |all| {
            _ = all.entry(path.into()).or_insert(KeptCopy { tried_ms: now_ms, ..KeptCopy::default() })
        })
    }

    /// Looks after a copy of this computer's predecessor, which was last updated at that time.
    pub fn inherit(vault: &VaultFolder, path: &Path, updated_ms: Option<u64>, now_ms: u64) -> io::Result<()> {
        // A disk that is in use here already may be mounted below another user's name.
        let is_alike = |own: &PathBuf| own.iter().rev().take(2).eq(path.iter().rev().take(2));
        Self::change(vault, |all| {
            if !all.keys().any(|own| own == path || (is_alike(own) && own.exists() && !path.exists())) {
                all.insert(path.into(), KeptCopy { updated_ms, tried_ms: now_ms, ..KeptCopy::default() });
            }
        })
    }

    /// Leaves one alone from now on. Returns whether it was chosen.
    pub fn forget(vault: &VaultFolder, path: &Path) -> io::Result<bool> {
        Self::change(vault, |all| all.remove(path).is_some())
    }

    /// Notes which disk is at a copy's path now.
    pub fn note_disk(vault: &VaultFolder, path: &Path, disk: u64, now_ms: u64) -> io::Result<()> {
        let own = potluck_sys::os::canonical(vault.of_computer())?;
        let mounted = MountedDisks::now();
        disks::change_known_disks(vault, |known| known.note(path, &own, true, &mounted))?;
        Self::change(vault, |all| {
            let Some(kept) = all.get_mut(path) else { return };
            kept.turn_to(disk, now_ms);
            kept.mount_point = mounted.separate_mount(path, &own);
        })
    }

    /// Gives each copy whose disk is mounted elsewhere its new path.
    pub fn follow_disks(vault: &VaultFolder) -> io::Result<()> {
        for old in Self::of(vault).all.keys() {
            let moved = disks::known_disks(vault).moved(old, false, &MountedDisks::now());
            let Some(new) = moved.filter(|new| !Self::of(vault).all.contains_key(new)) else { continue };
            disks::note_moved_folder(vault, old, &new)?;
            Self::change(vault, |all| all.remove(old).map(|kept| all.insert(new, kept)))?;
        }
        Ok(())
    }

    /// Notes that a copy has no complete state any more.
    pub(crate) fn note_incomplete(vault: &VaultFolder, path: &Path) -> io::Result<()> {
        Self::change(vault, |all| all.get_mut(path).into_iter().for_each(|kept| kept.updated_ms = None))
    }

    /// Notes that an update has found damage.
    pub fn note_damage(vault: &VaultFolder, path: &Path, now_ms: u64) -> io::Result<()> {
        Self::change(vault, |all| all.get_mut(path).into_iter().for_each(|kept| kept.damaged_ms = Some(now_ms)))
    }

    /// Notes when an update began and how many blocks were lost, or why it has failed and when.
    pub fn note(vault: &VaultFolder, path: &Path, ended: Result<(u64, u64), (String, u64)>) -> io::Result<()> {
        Self::change(vault, |all| match (all.get_mut(path), ended) {
            (Some(kept), Ok((begun_ms, lost))) => {
                (kept.updated_ms, kept.lost, kept.failure) = (Some(begun_ms), lost, None)
            }
            (Some(kept), Err((why, now_ms))) => (kept.tried_ms, kept.failure) = (now_ms, Some(why)),
            (None, _) => {}
        })
    }
}
