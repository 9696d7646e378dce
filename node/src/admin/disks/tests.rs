//! Adds disks to a data folder. `/dev/shm` stands in for a second disk.

#![cfg(target_os = "linux")]

use tempfile::TempDir;

use super::*;
use crate::store::segments::disk::{Disk, FolderDisk};

/// A data folder, and a folder on another file system.
struct TwoDisks {
    data: TempDir,
    second: TempDir,
}

impl TwoDisks {
    fn new() -> Self {
        let disks =
            Self { data: tempfile::tempdir_in("/var/tmp").unwrap(), second: tempfile::tempdir_in("/dev/shm").unwrap() };
        assert!(!os::is_same_disk(disks.data.path(), disks.second.path()));
        disks
    }

    fn store(&self) -> PathBuf {
        self.data.path().join(STORE_FOLDER)
    }

    /// Opens the store's disk and writes a segment, as a node does at each start.
    fn run_node(&self, segment: u8) -> FolderDisk {
        let disk = FolderDisk::open(&self.store()).unwrap();
        disk.create(&format!("{segment}.segment"), 4096).unwrap();
        disk
    }

    /// Adds the disk of `folder`, and returns its data directory.
    fn add(&self, folder: &Path, move_shards: bool) -> PathBuf {
        let options = AddOptions { move_shards, dry_run: false };
        add_disks(self.data.path(), &[folder.into()], options).unwrap().pop().unwrap()
    }

    fn writable(&self) -> Vec<PathBuf> {
        data_dirs::writable(&self.store()).unwrap()
    }
}

#[test]
fn the_first_disk_stays_in_use_beside_a_second() {
    let disks = TwoDisks::new();
    let first_total = disks.run_node(1).space().unwrap().total;
    let dir = disks.add(disks.second.path(), false);
    assert_eq!(disks.writable(), [dir.clone(), disks.store()]);
    let disk = disks.run_node(2);
    assert_eq!(disk.space().unwrap().total, first_total + os::disk_space(&dir).unwrap().total);
    assert_eq!(disk.list().unwrap(), ["1.segment", "2.segment"]);

    // Another folder on the first disk takes the place of the store's own.
    let dir_on_first = disks.add(disks.data.path(), false);
    assert_eq!(disks.writable(), [dir, dir_on_first]);
}

#[test]
fn a_disk_that_was_avoided_from_the_start_stays_unused() {
    let disks = TwoDisks::new();
    let dir = disks.add(disks.second.path(), false);
    disks.run_node(1);
    disks.add(disks.second.path(), false);
    assert_eq!(disks.writable(), [dir]);
}

#[test]
fn a_list_of_disks_that_an_earlier_release_wrote_keeps_its_meaning() {
    let disks = TwoDisks::new();
    disks.run_node(1);
    let dir = data_dirs::prepare(disks.second.path(), &[]).unwrap().unwrap();
    data_dirs::add(&disks.store(), &dir).unwrap();
    disks.add(disks.second.path(), false);
    assert_eq!(disks.writable(), [dir]);
}

#[test]
fn a_disk_that_was_moved_from_stays_unused() {
    let disks = TwoDisks::new();
    disks.run_node(1);
    let dir = disks.add(disks.second.path(), false);
    data_dirs::begin_draining(&[disks.store()], std::slice::from_ref(&dir)).unwrap();
    assert_eq!(disks.writable(), std::slice::from_ref(&dir));
    std::fs::remove_file(disks.store().join("1.segment")).unwrap();
    assert!(disks.run_node(2).segments_to_move().unwrap().is_empty());
    assert!(!data_dirs::is_draining(&disks.store()));
    disks.add(disks.second.path(), false);
    assert_eq!(disks.writable(), [dir]);
}
