//! Finds out which disk a local path lies on, what kind of disk that is, and whether it responds.
//!
//! Backups, recoveries and the setup use this to notice absent, exchanged and hanging disks. `probe` accesses a disk
//! that may hang. `known` remembers the disks of a computer's folders, and finds them again at other mount points.

mod known;
mod probe;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

pub(crate) use self::known::KnownDisks;
pub use self::probe::access_with_timeout;
use crate::os::{Volume, simulated, volumes};
pub(crate) use crate::vault::setup::FolderOnDisk;

/// The types of network file systems.
const NETWORK_FILE_SYSTEMS: [&str; 9] = ["nfs", "nfs4", "cifs", "smb3", "9p", "ceph", "smbfs", "afpfs", "webdav"];

/// FUSE programs that mount cloud storage, by the name that they give as a mount's subtype or source.
const CLOUD_PROGRAMS: [&str; 9] =
    ["rclone", "onedriver", "pCloud.fs", "google-drive-ocamlfuse", "s3fs", "gcsfuse", "gvfsd-fuse", "kbfs", "seadrive"];

/// FUSE programs that show a decrypted view. eCryptfs is deliberately missing: it holds whole home folders and NAS
/// shares, which users do want to back up.
const DECRYPTING_PROGRAMS: [&str; 5] = ["gocryptfs", "encfs", "cryfs", "securefs", "fuse-nio-adapter"];

/// Disks that are mounted in these folders belong to the operating system.
const SYSTEM_FOLDERS: [&str; 9] =
    ["/boot", "/efi", "/etc", "/nix", "/usr", "/var/lib", "/var/log", "/var/snap", "/System"];

/// The maximum number of links that are followed in one path.
const MAX_LINKS: usize = 40;

/// The kind of storage behind a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskKind {
    /// A built-in device.
    Fixed,
    /// A removable device.
    Removable,
    /// A network share or a FUSE program, which may stop responding.
    Remote,
    /// Cloud storage, where reading a file downloads it.
    Cloud,
    /// The decrypted view of an encrypted folder.
    Decrypted,
}

impl DiskKind {
    fn of(volume: &Volume) -> Self {
        let file_system = volume.file_system.as_str();
        let is_plain_fuse = ["fuse", "macfuse"].contains(&file_system);
        // A FUSE program's name is in the type (`fuse.rclone`), or else at the start of the source (`encfs@macfuse0`).
        let program_in_source = if is_plain_fuse { volume.source.split('@').next() } else { None };
        let fuse_program = file_system.strip_prefix("fuse.").or(program_in_source);
        match fuse_program {
            Some(program) if CLOUD_PROGRAMS.contains(&program) => Self::Cloud,
            Some(program) if DECRYPTING_PROGRAMS.contains(&program) => Self::Decrypted,
            Some(_) => Self::Remote,
            None if NETWORK_FILE_SYSTEMS.contains(&file_system) => Self::Remote,
            None if volume.is_removable => Self::Removable,
            None => Self::Fixed,
        }
    }

    /// Returns whether this is a local device, which is expected never to hang.
    pub(crate) fn is_device(self) -> bool {
        matches!(self, Self::Fixed | Self::Removable)
    }

    /// Returns whether a new setup backs such a mount up only if the user names it explicitly.
    pub(crate) fn is_opt_in(self) -> bool {
        matches!(self, Self::Cloud | Self::Decrypted)
    }
}

/// Returns whether a volume is stored on a drive, rather than being an in-memory or kernel file system.
fn is_on_drive(Volume { source, file_system, .. }: &Volume) -> bool {
    source.is_empty() || source.starts_with("/dev/") || file_system == "zfs"
}

/// The mount table at one moment, without mounted vaults.
#[derive(Debug, Default)]
pub struct MountedDisks {
    volumes: BTreeMap<PathBuf, (DiskKind, Volume)>,
}

impl MountedDisks {
    /// Reads the current mount table.
    #[must_use]
    pub fn now() -> Self {
        let all = simulated::volumes().unwrap_or_else(volumes::all);
        // The last mount at a path hides the earlier ones.
        Self { volumes: all.into_iter().map(|item| (item.path.clone(), (DiskKind::of(&item), item))).collect() }
    }

    pub(crate) fn mount_points(&self) -> impl Iterator<Item = &PathBuf> + Clone {
        self.volumes.keys()
    }

    /// Returns the kind of the disk that is mounted at exactly this path.
    pub(crate) fn kind_at(&self, path: &Path) -> Option<DiskKind> {
        self.volumes.get(path).map(|(kind, _)| *kind)
    }

    /// Returns whether a disk or a network share is mounted at exactly this path. In-memory and kernel file systems do
    /// not count.
    pub(crate) fn is_persistent_at(&self, path: &Path) -> bool {
        self.volumes.get(path).is_some_and(|(kind, volume)| !kind.is_device() || is_on_drive(volume))
    }

    /// Returns the kind of the disk that an absolute path lies on.
    pub(crate) fn kind_containing(&self, path: &Path) -> Option<DiskKind> {
        path.ancestors().find_map(|above| self.kind_at(above))
    }

    /// Returns an identifier for the disk at this mount point, which stays the same wherever the disk is mounted.
    pub(crate) fn identity_at(&self, point: &Path) -> Option<String> {
        let (kind, volume) = self.volumes.get(point)?;
        let disk_id = if kind.is_device() && !simulated::is_on() {
            volumes::identity(volume)
        } else {
            // A share's source names its server.
            Some(volume.source.clone()).filter(|source| source.contains([':', '/']))
        };
        // A mount may show only a subfolder of its file system, as a bind mount does.
        Some(disk_id? + &volume.subfolder)
    }

    /// Returns the mount point of the disk that an absolute path lies on, unless the `other` path is below it too. With
    /// the home folder as `other`, for example, only a path on a separate disk has a result.
    pub(crate) fn mount_point_unless_shared(&self, path: &Path, other: &Path) -> Option<PathBuf> {
        let point = path.ancestors().find(|above| self.volumes.contains_key(*above))?;
        (!other.starts_with(point)).then(|| point.into())
    }

    /// Returns whether one drive failure could destroy both `place` and one of these folders, or a disk mounted in
    /// them. The partitions and subvolumes of a drive fail together. This follows no links, and so accesses no disk.
    #[must_use]
    pub fn shares_drive(&self, place: &Path, folders: &[PathBuf]) -> bool {
        let volume_containing =
            |path: &Path| path.ancestors().find_map(|above| self.volumes.get(above)).map(|(_, volume)| volume);
        let Some(place_volume) = volume_containing(place) else { return false };
        let drives = volumes::drives(place_volume);
        let mounts_in_folders =
            self.mount_points().filter(|point| folders.iter().any(|folder| point.starts_with(folder)));
        let mut others = folders.iter().chain(mounts_in_folders).filter_map(|path| volume_containing(path));
        others.any(|other| {
            other.path == place_volume.path || volumes::drives(other).iter().any(|item| drives.contains(item))
        })
    }

    /// Returns the mount points of the disks on which a user could store data, except the operating system's.
    #[must_use]
    pub fn storage_mounts(&self) -> Vec<PathBuf> {
        let is_storage = |(kind, volume @ Volume { path, file_system, .. }): &&(DiskKind, Volume)| {
            kind.is_device()
                && is_on_drive(volume)
                && !["squashfs", "iso9660"].contains(&file_system.as_str())
                && !SYSTEM_FOLDERS.iter().any(|folder| path.starts_with(folder))
                && path != Path::new("/")
                && path.is_dir()
        };
        self.volumes.values().filter(is_storage).map(|(_, volume)| volume.path.clone()).collect()
    }

    /// Returns the mounts that are backed up only on explicit request.
    pub(crate) fn opt_in_mounts(&self) -> impl Iterator<Item = &Path> {
        self.volumes.iter().filter(|(_, (kind, _))| kind.is_opt_in()).map(|(path, _)| path.as_path())
    }

    fn non_device_mounts(&self) -> impl Iterator<Item = &Path> {
        self.volumes.iter().filter(|(_, (kind, _))| !kind.is_device()).map(|(path, _)| path.as_path())
    }

    /// Returns the unresponsive mounts in or above these folders. It blocks for a minute on each newly hanging one.
    #[must_use]
    pub fn unresponsive_mounts(&self, folders: &[PathBuf]) -> Vec<PathBuf> {
        let is_used = |point: &&Path| folders.iter().any(|item| item.starts_with(point) || point.starts_with(item));
        self.non_device_mounts()
            .filter(is_used)
            .filter(|point| !probe::is_responsive(point))
            .map(PathBuf::from)
            .collect()
    }

    /// Checks whether a path leads, perhaps through links, into an unresponsive mount. If so, returns the path with the
    /// links up to that mount resolved. Otherwise returns `None`.
    #[must_use]
    pub fn hung_target(&self, path: &Path) -> Option<PathBuf> {
        // Only a share or a FUSE program can hang.
        let _any_mount_that_can_hang = self.non_device_mounts().next()?;
        let mut path = std::path::absolute(path).ok()?;
        for _ in 0..MAX_LINKS {
            // Walk the path one name at a time, and check each mount before touching it. If the names run out, nothing
            // hangs. At a link, start again with the link's target followed by the remaining names.
            let mut names = path.components();
            let mut reached = PathBuf::new();
            path = loop {
                match names.next()? {
                    std::path::Component::ParentDir => _ = reached.pop(),
                    name => reached.push(name),
                }
                if self.check_responsive(&reached).is_err() {
                    return Some(reached.components().chain(names).collect());
                }
                if let Ok(target) = reached.read_link() {
                    break reached.with_file_name("").join(target).join(names);
                }
            };
        }
        None
    }

    /// Fails if an unresponsive disk is mounted at exactly this path.
    pub(crate) fn check_responsive(&self, point: &Path) -> io::Result<()> {
        if self.kind_at(point).is_none_or(DiskKind::is_device) || probe::is_responsive(point) {
            Ok(())
        } else {
            Err(unresponsive_error())
        }
    }
}

/// Creates the error for an unresponsive disk.
pub(crate) fn unresponsive_error() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "its disk or server does not answer")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_known_by_its_type_or_its_program() {
        for (file_system, source, kind) in [
            ("fuseblk", "/dev/sdb1", DiskKind::Fixed),
            ("ecryptfs", "/volume1/@photo@", DiskKind::Fixed),
            ("cifs", "//nas/photo", DiskKind::Remote),
            ("fuse.sshfs", "rclone", DiskKind::Remote),
            ("fuse.rclone", "drive:", DiskKind::Cloud),
            ("fuse", "pCloud.fs", DiskKind::Cloud),
            ("fuse.gocryptfs", "/srv/.safe", DiskKind::Decrypted),
            ("macfuse", "encfs@macfuse0", DiskKind::Decrypted),
        ] {
            let volume = Volume { file_system: file_system.into(), source: source.into(), ..Volume::default() };
            assert_eq!(DiskKind::of(&volume), kind, "{volume:?}");
        }
    }
}
