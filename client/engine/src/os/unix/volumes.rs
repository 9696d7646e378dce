//! Linux's mounted file systems, and what tells each from all others.

use std::path::Path;

use crate::os::{Volume, mount_table};

/// These derive their `f_fsid` from their UUID. Most others take the number of the device, which changes.
const WITH_LASTING_FSID: [&str; 5] = ["ext2", "ext3", "ext4", "btrfs", "zfs"];

/// The oldest mount comes first. Those of vaults are left out.
pub(crate) fn all() -> Vec<Volume> {
    mount_table::read(parse)
}

fn parse(line: &[u8]) -> Option<Volume> {
    let path = mount_table::parse(line).filter(|mount| !mount.is_vault)?.path;
    let line = String::from_utf8_lossy(line);
    let [_, _, _, subfolder, .., file_system, source, _] = Vec::from_iter(line.split(' '))[..] else { return None };
    Some(Volume {
        // A desktop mounts there what is plugged in.
        is_removable: path.starts_with("/media") || path.starts_with("/run/media"),
        path,
        file_system: file_system.into(),
        source: source.into(),
        subfolder: subfolder.trim_end_matches('/').into(),
    })
}

/// A name of a local file system that is the same at each mount point, and on each computer with this system.
pub(crate) fn identity(volume: &Volume) -> Option<String> {
    if WITH_LASTING_FSID.contains(&volume.file_system.as_str()) {
        return Some(format!("{:x}", rustix::fs::statvfs(&volume.path).ok()?.f_fsid));
    }
    let device = Some(Path::new(&volume.source)).filter(|source| source.starts_with("/dev"))?.canonicalize().ok()?;
    let mut links = Path::new("/dev/disk/by-uuid").read_dir().ok()?.flatten();
    links.find(|link| link.path().canonicalize().is_ok_and(|target| target == device))?.file_name().into_string().ok()
}
