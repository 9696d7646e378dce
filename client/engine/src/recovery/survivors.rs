//! What a plan does about the disks that may have survived their computer.

use std::io;

use super::absent_disks::AbsentFolder;
use super::computers::LostComputer;
use super::places::below;
use super::plan::Plan;
use crate::disks::MountedDisks;
use crate::human;
use crate::local::disks;
use crate::local::home::VaultFolder;
use crate::message::Message;
use crate::os::names;

impl Plan {
    /// The folders about which the member should be asked.
    #[must_use]
    pub fn absent_folders(&self) -> Vec<AbsentFolder> {
        self.absent.clone()
    }

    /// Says whether a folder's disk has survived. If nobody knows, it is both fetched and waited for.
    pub fn decide(&mut self, folder: &AbsentFolder, has_survived: Option<bool>) {
        let name = human::path(&folder.place);
        // Files in a bare mount point would hide that the disk is absent.
        let is_bare = MountedDisks::now().separate_mount(&folder.place, &self.places.home).is_none();
        if has_survived.is_none() && folder.is_external() && is_bare {
            self.places.put_aside(&folder.path);
        }
        match has_survived {
            Some(true) => {
                self.parts.retain(|part| below(&part.path, &folder.path).is_none());
                self.total = self.total.saturating_sub(folder.bytes);
                self.survivors.push(folder.path.clone());
                self.note(Message::plain(format!(
                    "{name} is not fetched. It stays in your backups: plug its disk in."
                )));
            }
            None if !self.places.is_doubted && self.places.of(&folder.path) != folder.place => {
                self.note(Message::plain(format!(
                    "The disk of {name} stays in your backups too. Plug it in, or untick it on your page if it is lost."
                )))
            }
            _ => {
                self.absent.retain(|other| other.path != folder.path);
                let note = format!("If the disk of {name} has survived and gets another path, tick it on your page.");
                if has_survived.is_none() {
                    self.note(Message::plain(note));
                }
            }
        }
    }

    /// Whether a path of a snapshot lies on a disk that has survived.
    #[must_use]
    pub fn spares(&self, path: &[u8]) -> bool {
        self.survivors.iter().any(|folder| below(path, folder).is_some())
    }

    #[must_use]
    pub fn spares_any(&self) -> bool {
        !self.survivors.is_empty()
    }

    /// Leaves out what an `earlier` plan has left on its disks, even if those are plugged in by now.
    pub(super) fn spare_as(&mut self, earlier: &Self) {
        self.parts.retain(|part| !earlier.spares(&part.path));
        self.survivors.clone_from(&earlier.survivors);
    }

    /// Lets this computer know the disks that it waits for, and those of the `lost` computer's copies.
    pub fn hand_disks_to(&self, vault: &VaultFolder, lost: &LostComputer) -> io::Result<()> {
        let recorded = lost.setup.iter().filter(|_| !self.places.is_doubted).flat_map(|(setup, _)| &setup.disks);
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
