//! The in-memory disk injects the faults that it promises.

use super::*;
use crate::store::segments::format::BLOCK;

const BLOCKS: u64 = 4 * BLOCK as u64;

/// Writes a block of ones over zeros, crashes, and returns the surviving bytes.
fn after_a_crash(seed: u64, sync: bool, sync_folder: bool) -> Option<Vec<u8>> {
    let disk = FaultyDisk::new(seed, 1 << 20, Faults::default());
    let file = disk.create("a", BLOCKS).unwrap();
    file.write_at(0, &[&[1; BLOCK]]).unwrap();
    if sync {
        file.sync_data().unwrap();
    }
    if sync_folder {
        disk.sync_folder().unwrap();
    }
    disk.power_cycle();
    assert!(file.read_at(0..1).is_err(), "a file opened before the crash");
    disk.open("a").ok().map(|file| file.read_at(0..BLOCK as u64).unwrap().to_vec())
}

#[test]
fn a_crash_keeps_what_was_synced_and_any_part_of_the_rest() {
    let mut torn = 0;
    let mut gone = 0;
    for seed in 0..200 {
        assert_eq!(after_a_crash(seed, true, true).unwrap(), [1; BLOCK]);
        gone += u32::from(after_a_crash(seed, true, false).is_none());
        let Some(left) = after_a_crash(seed, false, true) else { panic!("a synced name") };
        assert!(left.chunks(SECTOR).all(|sector| sector.iter().all(|byte| *byte == sector[0])), "sectors are whole");
        let ones = left.iter().filter(|byte| **byte == 1).count();
        torn += u32::from(ones > 0 && ones < BLOCK);
    }
    assert!(torn > 50 && gone > 50, "{torn} torn, {gone} gone");
}

#[test]
fn a_failed_sync_loses_bytes_although_the_next_one_succeeds() {
    let mut lost = 0;
    for seed in 0..50 {
        let disk = FaultyDisk::new(seed, 1 << 20, Faults::default());
        let file = disk.create("a", BLOCKS).unwrap();
        file.sync_data().unwrap();
        disk.sync_folder().unwrap();
        file.write_at(0, &[&[1; BLOCK]]).unwrap();
        disk.set_faults(Faults { sync: 1.0, ..Faults::default() });
        assert!(file.sync_data().is_err());
        disk.set_faults(Faults::default());
        file.sync_data().unwrap();
        assert_eq!(file.read_at(0..1).unwrap()[0], 1);
        disk.power_cycle();
        lost += u32::from(disk.open("a").unwrap().read_at(0..1).unwrap()[0] == 0);
    }
    assert!(lost > 10, "{lost}");
}

#[test]
fn the_power_fails_at_the_sync_that_was_named_and_space_ends() {
    let disk = FaultyDisk::new(1, 2 * BLOCKS, Faults::default());
    let file = disk.create("a", BLOCKS).unwrap();
    assert_eq!(disk.create("b", 2 * BLOCKS).err().unwrap().kind(), io::ErrorKind::StorageFull);
    disk.cut_power_at_sync(2);
    file.sync_data().unwrap();
    assert!(disk.sync_folder().is_err() && disk.is_powered_off() && file.read_at(0..1).is_err());
    disk.power_cycle();
    assert!(!disk.is_powered_off() && disk.list().is_ok());
}

#[test]
fn bits_flip_and_writes_go_astray() {
    let disk = FaultyDisk::new(1, 1 << 20, Faults { flip: 1.0, ..Faults::default() });
    let file = disk.create("a", BLOCKS).unwrap();
    file.write_at(0, &[&[0; BLOCK]]).unwrap();
    let ones: u32 = file.read_at(0..BLOCKS).unwrap().iter().map(|byte| byte.count_ones()).sum();
    assert_eq!(ones, 1);
    disk.flip_a_bit();
    disk.set_faults(Faults { misdirect: 1.0, ..Faults::default() });
    let astray = (0..20).filter(|_| {
        file.write_at(0, &[&[7; BLOCK]]).unwrap();
        let astray = file.read_at(0..1).unwrap()[0] != 7;
        file.set_len(0).unwrap();
        file.set_len(BLOCKS).unwrap();
        astray
    });
    assert!(astray.count() > 5);
    assert!(disk.is_corrupted());
}
