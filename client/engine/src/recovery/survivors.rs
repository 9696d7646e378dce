//! Adjusts the plan of a lost computer's recovery for its separate disks, such as USB disks, which may have survived.
//!
//! The user is asked about each such disk. The files of a surviving disk are not downloaded, and stay in the backups.

use std::io;

use super::absent_disks::AbsentFolder;
use super::computers::LostComputer;
use super::locations::relative_to;
use super::plan::RecoveryPlan;
use crate::disks::MountedDisks;
use crate::human;
use crate::local::disks;
use crate::local::home::VaultFolder;
use crate::message::Message;
use crate::os::names;

impl RecoveryPlan {
    /// Returns the folders about which the user should be asked.
    #[must_use]
    pub fn absent_folders(&self) -> Vec<AbsentFolder> {
        self.absent.clone()
    }

    /// Records whether a folder's disk has survived. With `None` (unknown), its files are downloaded anyway.
    pub fn decide_on_disk(&mut self, folder: &AbsentFolder, has_survived: Option<bool>) {
        let name = human::path(&folder.place);
        // Do not restore into an empty mount point, since files there would hide that the disk is absent. Restore them
        // into a separate folder instead.
        let is_bare = MountedDisks::now().separate_mount(&folder.place, &self.locations.home).is_none();
        if has_survived.is_none() && folder.is_external() && is_bare {
            self.locations.put_aside(&folder.path);
        }
        match has_survived {
            Some(true) => {
                self.parts.retain(|part| relative_to(&part.path, &folder.path).is_none());
                self.total = self.total.saturating_sub(folder.bytes);
                self.survivors.push(folder.path.clone());
                self.add_note(Message::plain(format!(
                    "{name} is not fetched. It stays in your backups: plug its disk in."
                )));
            }
            // The files go to another path, so the disk is still expected at its old one.
            None if !self.locations.is_untrusted && self.locations.local_path(&folder.path) != folder.place => self
                .add_note(Message::plain(format!(
                    "The disk of {name} stays in your backups too. Plug it in, or untick it on your page if it is lost."
                ))),
            // The disk is no longer expected: it is lost, its files go to their old paths, or the backup is not
            // trusted.
            _ => {
                self.absent.retain(|other| other.path != folder.path);
                let note = format!("If the disk of {name} has survived and gets another path, tick it on your page.");
                if has_survived.is_none() {
                    self.add_note(Message::plain(note));
                }
            }
        }
    }

    /// Returns whether a path of a snapshot lies on a disk that has survived.
    #[must_use]
    pub fn is_on_surviving_disk(&self, path: &[u8]) -> bool {
        self.survivors.iter().any(|folder| relative_to(path, folder).is_some())
    }

    /// Returns whether any disk has survived.
    #[must_use]
    pub fn has_surviving_disks(&self) -> bool {
        !self.survivors.is_empty()
    }

    /// Skips the same disks as an `earlier` plan, even if they are attached by now.
    pub(super) fn adopt_surviving_disks(&mut self, earlier: &Self) {
        self.parts.retain(|part| !earlier.is_on_surviving_disk(&part.path));
        self.survivors.clone_from(&earlier.survivors);
    }

    /// Adds the expected disks, and those that the `lost` computer had recorded, to this computer's known disks.
    pub fn save_known_disks(&self, vault: &VaultFolder, lost: &LostComputer) -> io::Result<()> {
        let recorded = lost.setup.iter().filter(|_| !self.locations.is_untrusted).flat_map(|(setup, _)| &setup.disks);
        let recorded =
            recorded.filter_map(|(path, disk)| Some((names::local(path.strip_prefix('/')?.as_bytes())?, disk.clone())));
        let awaited = self.absent.iter().map(|folder| (folder.place.clone(), folder.disk.clone()));
        disks::change_known_disks(vault, |known| {
            for (place, disk) in awaited.chain(recorded) {
                known.0.entry(place).or_insert(disk);
            }
        })
    }
}
