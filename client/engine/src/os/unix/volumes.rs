//! Lists Linux's mounted file systems, and identifies each one and the drives under it.
//!
//! Backups use this to notice that a disk is absent or has been swapped.

use std::path::Path;

use crate::os::{Volume, mount_table};

/// These file systems derive their `f_fsid` from their UUID. Most others use the device number, which can change.
const WITH_STABLE_FSID: [&str; 5] = ["ext2", "ext3", "ext4", "btrfs", "zfs"];

/// The maximum number of layers between a file system and its drives, such as LVM on LUKS on RAID.
const MAX_LAYERS: usize = 8;

/// Returns the mounted file systems, the oldest first. Mounts of vaults are left out.
pub(crate) fn all() -> Vec<Volume> {
    mount_table::read(parse)
}

/// Parses a line of the mount table, such as `36 25 8:17 / /media/usb rw shared:1 - ext4 /dev/sdb1 rw`.
fn parse(line: &[u8]) -> Option<Volume> {
    let path = mount_table::parse(line).filter(|mount| !mount.is_vault)?.path;
    let line = String::from_utf8_lossy(line);
    let [_, _, _, subfolder, .., file_system, source, _] = Vec::from_iter(line.split(' '))[..] else { return None };
    Some(Volume {
        // Desktops mount plugged-in disks there.
        is_removable: path.starts_with("/media") || path.starts_with("/run/media"),
        path,
        file_system: file_system.into(),
        source: source.into(),
        subfolder: subfolder.trim_end_matches('/').into(),
    })
}

/// Returns an id of a local file system that is the same at every mount point, and on every Linux computer.
pub(crate) fn identity(volume: &Volume) -> Option<String> {
    if WITH_STABLE_FSID.contains(&volume.file_system.as_str()) {
        return Some(format!("{:x}", rustix::fs::statvfs(&volume.path).ok()?.f_fsid));
    }
    // Otherwise the id is the UUID: the name of the link in `/dev/disk/by-uuid` that points to the device.
    let source = Path::new(&volume.source);
    if !source.starts_with("/dev") {
        return None;
    }
    let device = source.canonicalize().ok()?;
    let mut links = Path::new("/dev/disk/by-uuid").read_dir().ok()?.flatten();
    links.find(|link| link.path().canonicalize().is_ok_and(|target| target == device))?.file_name().into_string().ok()
}

/// Returns the names of the drives that a volume is on. A ZFS pool counts as one drive, and so does a network share.
pub(crate) fn drives(volume: &Volume) -> Vec<String> {
    let source = Path::new(&volume.source);
    if volume.file_system == "zfs" {
        return volume.source.split('/').take(1).map(String::from).collect();
    }
    if !source.starts_with("/dev") {
        let is_network_share = volume.source.contains([':', '/']);
        return if is_network_share { vec![volume.source.clone()] } else { Vec::new() };
    }
    let device = source.canonicalize().unwrap_or(source.into());
    drives_below(&Path::new("/sys/class/block").join(device.file_name().unwrap_or_default()), MAX_LAYERS)
}

/// Follows a device's folder in sysfs down to the physical drives.
fn drives_below(device: &Path, layers_left: usize) -> Vec<String> {
    let mut device = device.canonicalize().unwrap_or(device.into());
    if device.join("partition").exists() {
        device.pop();
    }
    // `slaves` lists the devices that this one is built on. A physical drive has none.
    let below = device.join("slaves").read_dir().into_iter().flatten().flatten().filter(|_| layers_left > 0);
    let drives = Vec::from_iter(below.flat_map(|lower| drives_below(&lower.path(), layers_left - 1)));
    if drives.is_empty() { vec![device.file_name().unwrap_or_default().to_string_lossy().into()] } else { drives }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_encrypted_partition_lies_on_its_drive() {
        let folder = tempfile::tempdir().unwrap();
        let at = |path| folder.path().join(path);
        for path in ["sda/sda1/partition", "sda/sda2/partition", "dm-0/slaves", "sdb"] {
            std::fs::create_dir_all(at(path)).unwrap();
        }
        std::os::unix::fs::symlink("../../sda/sda2", at("dm-0/slaves/sda2")).unwrap();
        assert_eq!(
            ["dm-0", "sda/sda1", "sdb"].map(|it| drives_below(&at(it), MAX_LAYERS)),
            [["sda"], ["sda"], ["sdb"]]
        );
    }
}
