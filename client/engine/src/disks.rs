//! Says which disk a path lies on, what kind of disk that is, and whether it answers.
//!
//! `probe` asks a disk that may hang. `known` remembers the disks of a computer's folders, and finds them again.

mod known;
mod probe;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

pub(crate) use self::known::KnownDisks;
pub use self::probe::ask_within;
use crate::os::{Volume, simulated, volumes};
pub(crate) use crate::vault::setup::FolderOnDisk;

const NETWORK: [&str; 9] = ["nfs", "nfs4", "cifs", "smb3", "9p", "ceph", "smbfs", "afpfs", "webdav"];

/// How FUSE programs name themselves, as a mount's subtype or its source.
const CLOUDS: [&str; 9] =
    ["rclone", "onedriver", "pCloud.fs", "google-drive-ocamlfuse", "s3fs", "gcsfuse", "gvfsd-fuse", "kbfs", "seadrive"];

/// eCryptfs is not among these. It carries whole homes and a NAS's shares, which are what a member wants to keep.
const DECRYPTING: [&str; 5] = ["gocryptfs", "encfs", "cryfs", "securefs", "fuse-nio-adapter"];

const OF_SYSTEM: [&str; 9] = ["/boot", "/efi", "/etc", "/nix", "/usr", "/var/lib", "/var/log", "/var/snap", "/System"];

/// Most links that are followed in one path.
const LINKS: usize = 40;

/// What stands behind a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskKind {
    /// A device that stays with this computer.
    Fixed,
    /// A device that is plugged in.
    Removable,
    /// Another machine or a program serves it, and may stop answering.
    Served,
    /// Reading a file downloads it.
    Cloud,
    /// The open view of an encrypted folder.
    Decrypted,
}

impl DiskKind {
    fn of(volume: &Volume) -> Self {
        let file_system = volume.file_system.as_str();
        let by_source = volume.source.split('@').next().filter(|_| ["fuse", "macfuse"].contains(&file_system));
        match file_system.strip_prefix("fuse.").or(by_source) {
            Some(program) if CLOUDS.contains(&program) => Self::Cloud,
            Some(program) if DECRYPTING.contains(&program) => Self::Decrypted,
            Some(_) => Self::Served,
            None if NETWORK.contains(&file_system) => Self::Served,
            None if volume.is_removable => Self::Removable,
            None => Self::Fixed,
        }
    }

    pub(crate) fn is_device(self) -> bool {
        matches!(self, Self::Fixed | Self::Removable)
    }

    /// Whether a new set-up enters it only if the member names it.
    pub(crate) fn needs_choosing(self) -> bool {
        matches!(self, Self::Cloud | Self::Decrypted)
    }
}

fn is_on_drive(Volume { source, file_system, .. }: &Volume) -> bool {
    source.is_empty() || source.starts_with("/dev/") || file_system == "zfs"
}

/// The mounts at one moment, apart from those of vaults.
#[derive(Debug, Default)]
pub struct MountedDisks {
    volumes: BTreeMap<PathBuf, (DiskKind, Volume)>,
}

impl MountedDisks {
    #[must_use]
    pub fn now() -> Self {
        let all = simulated::volumes().unwrap_or_else(volumes::all);
        // The last mount at a path hides the earlier ones.
        Self { volumes: all.into_iter().map(|it| (it.path.clone(), (DiskKind::of(&it), it))).collect() }
    }

    pub(crate) fn mount_points(&self) -> impl Iterator<Item = &PathBuf> + Clone {
        self.volumes.keys()
    }

    /// The kind of what is mounted at this very path.
    pub(crate) fn kind_at(&self, path: &Path) -> Option<DiskKind> {
        self.volumes.get(path).map(|(kind, _)| *kind)
    }

    /// Whether a disk or a share is mounted at this very path, and not a file system in memory or of the kernel.
    pub(crate) fn is_lasting_at(&self, path: &Path) -> bool {
        self.volumes.get(path).is_some_and(|(kind, volume)| !kind.is_device() || is_on_drive(volume))
    }

    /// The kind of the disk that an absolute path lies on.
    pub(crate) fn kind_around(&self, path: &Path) -> Option<DiskKind> {
        path.ancestors().find_map(|above| self.kind_at(above))
    }

    /// What the disk at this mount point is known by, wherever it is mounted.
    pub(crate) fn identity_at(&self, point: &Path) -> Option<String> {
        let (kind, volume) = self.volumes.get(point)?;
        let whole = match kind.is_device() && !simulated::is_on() {
            true => volumes::identity(volume),
            // A share's source names its server.
            false => Some(volume.source.clone()).filter(|source| source.contains([':', '/'])),
        };
        Some(whole? + &volume.subfolder)
    }

    /// Where the disk of an absolute path is mounted, unless the `other` path lies on it too.
    pub(crate) fn separate_mount(&self, path: &Path, other: &Path) -> Option<PathBuf> {
        let point = path.ancestors().find(|above| self.volumes.contains_key(*above))?;
        (!other.starts_with(point)).then(|| point.into())
    }

    /// Whether a `place` would be lost with one of these folders, or with a disk that is mounted in one. The partitions
    /// and subvolumes of one drive are lost together. It follows no link, and so touches no disk.
    #[must_use]
    pub fn shares_drive(&self, place: &Path, folders: &[PathBuf]) -> bool {
        let around = |path: &Path| path.ancestors().find_map(|above| self.volumes.get(above)).map(|(_, volume)| volume);
        let Some(own) = around(place) else { return false };
        let drives = volumes::drives(own);
        let inside = self.mount_points().filter(|point| folders.iter().any(|folder| point.starts_with(folder)));
        let mut others = folders.iter().chain(inside).filter_map(|path| around(path));
        others.any(|other| other.path == own.path || volumes::drives(other).iter().any(|it| drives.contains(it)))
    }

    /// Where the disks are mounted on which a person could keep something, apart from the system's own.
    #[must_use]
    pub fn for_storage(&self) -> Vec<PathBuf> {
        let is_storage = |(kind, volume @ Volume { path, file_system, .. }): &&(DiskKind, Volume)| {
            kind.is_device()
                && is_on_drive(volume)
                && !["squashfs", "iso9660"].contains(&file_system.as_str())
                && !OF_SYSTEM.iter().any(|folder| path.starts_with(folder))
                && path != Path::new("/")
                && path.is_dir()
        };
        self.volumes.values().filter(is_storage).map(|(_, volume)| volume.path.clone()).collect()
    }

    /// The mounts that need choosing.
    pub(crate) fn to_choose(&self) -> impl Iterator<Item = &Path> {
        self.volumes.iter().filter(|(_, (kind, _))| kind.needs_choosing()).map(|(path, _)| path.as_path())
    }

    fn served(&self) -> impl Iterator<Item = &Path> {
        self.volumes.iter().filter(|(_, (kind, _))| !kind.is_device()).map(|(path, _)| path.as_path())
    }

    /// The mounts in or around these folders that do not answer. It blocks for a minute for each new one.
    #[must_use]
    pub fn hung(&self, folders: &[PathBuf]) -> Vec<PathBuf> {
        let is_used = |point: &&Path| folders.iter().any(|it| it.starts_with(point) || point.starts_with(it));
        self.served().filter(is_used).filter(|point| !probe::answers(point)).map(PathBuf::from).collect()
    }

    /// If touching a path would hang, this returns where it leads.
    #[must_use]
    pub fn hung_target(&self, path: &Path) -> Option<PathBuf> {
        self.served().next()?;
        let mut path = std::path::absolute(path).ok()?;
        for _ in 0..LINKS {
            let mut names = path.components();
            let mut reached = PathBuf::new();
            path = loop {
                match names.next()? {
                    std::path::Component::ParentDir => _ = reached.pop(),
                    name => reached.push(name),
                }
                if self.check_answers(&reached).is_err() {
                    return Some(reached.components().chain(names).collect());
                }
                if let Ok(target) = reached.read_link() {
                    break reached.with_file_name("").join(target).join(names);
                }
            };
        }
        None
    }

    /// Fails if a disk is mounted at this very path, and hangs.
    pub(crate) fn check_answers(&self, point: &Path) -> io::Result<()> {
        if self.kind_at(point).is_none_or(DiskKind::is_device) || probe::answers(point) {
            Ok(())
        } else {
            Err(silence())
        }
    }
}

/// The error for a disk that hangs.
pub(crate) fn silence() -> io::Error {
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
            ("cifs", "//nas/photo", DiskKind::Served),
            ("fuse.sshfs", "rclone", DiskKind::Served),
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
