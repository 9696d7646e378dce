//! Says what kind of disk is mounted at a path, and whether it answers.
//!
//! It goes by Linux's mount table. On other systems each disk counts as a local one.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, mpsc};
use std::time::{Duration, Instant};

use potluck_proto::sync::Mutex;

use crate::os::mount_table::{self, Mount};

/// How long a share may take to answer. A NAS needs half of this to wake its disks.
const DEADLINE: Duration = Duration::from_secs(60);

/// An answer holds for so long, as a list may name thousands of files on one share.
const FRESH: Duration = Duration::from_secs(10);

const NETWORK: [&str; 6] = ["nfs", "nfs4", "cifs", "smb3", "9p", "ceph"];

/// How FUSE programs name themselves, as a mount's subtype or its source.
const CLOUDS: [&str; 9] =
    ["rclone", "onedriver", "pCloud.fs", "google-drive-ocamlfuse", "s3fs", "gcsfuse", "gvfsd-fuse", "kbfs", "seadrive"];

/// eCryptfs is not among these. It carries whole homes and a NAS's shares, which are what a member wants to keep.
const DECRYPTING: [&str; 5] = ["gocryptfs", "encfs", "cryfs", "securefs", "fuse-nio-adapter"];

/// What stands behind a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskKind {
    /// A device of this computer.
    Local,
    /// Another machine or a program serves it, and may stop answering.
    Served,
    /// Reading a file downloads it.
    Cloud,
    /// The open view of an encrypted folder.
    Decrypted,
}

impl DiskKind {
    fn of(mount: &Mount) -> Self {
        let file_system = mount.file_system.as_str();
        let program = file_system.strip_prefix("fuse.").or((file_system == "fuse").then_some(&mount.source));
        match program {
            Some(program) if CLOUDS.contains(&program) => Self::Cloud,
            Some(program) if DECRYPTING.contains(&program) => Self::Decrypted,
            Some(_) => Self::Served,
            None if NETWORK.contains(&file_system) => Self::Served,
            None => Self::Local,
        }
    }

    /// Whether a new set-up enters it only if the member names it.
    pub(crate) fn needs_choosing(self) -> bool {
        matches!(self, Self::Cloud | Self::Decrypted)
    }
}

#[derive(Debug, Clone, Copy)]
enum Answer {
    Given(Instant),
    /// The mount is not asked again until it has answered: each question would cost the deadline, and a thread.
    Overdue,
}

/// By mount point.
static ANSWERS: LazyLock<Mutex<BTreeMap<PathBuf, Answer>>> = LazyLock::new(Mutex::default);

/// Whether the disk of a path does not answer, so that touching the path would hang.
#[must_use]
pub fn is_on_hung_disk(path: &Path) -> bool {
    std::path::absolute(path).is_ok_and(|path| MountedDisks::now().check_answers(&path).is_err())
}

/// The mounts at one moment, apart from those of vaults.
#[derive(Debug, Default)]
pub(crate) struct MountedDisks {
    kinds: BTreeMap<PathBuf, DiskKind>,
}

impl MountedDisks {
    pub(crate) fn now() -> Self {
        let mounts = mount_table::all().into_iter().filter(|mount| !mount.is_vault);
        // The last mount at a path hides the earlier ones.
        Self { kinds: mounts.map(|mount| (mount.path.clone(), DiskKind::of(&mount))).collect() }
    }

    /// The kind of what is mounted at this very path.
    pub(crate) fn kind_at(&self, path: &Path) -> Option<DiskKind> {
        self.kinds.get(path).copied()
    }

    /// The kind of the disk that an absolute path lies on.
    pub(crate) fn kind_around(&self, path: &Path) -> Option<DiskKind> {
        self.mount_of(path).map(|(_, kind)| *kind)
    }

    fn mount_of(&self, path: &Path) -> Option<(&PathBuf, &DiskKind)> {
        path.ancestors().find_map(|above| self.kinds.get_key_value(above))
    }

    /// Where the disk of an absolute path is mounted, unless the `other` path lies on it too.
    pub(crate) fn separate_mount(&self, path: &Path, other: &Path) -> Option<PathBuf> {
        self.mount_of(path).map(|(point, _)| point.clone()).filter(|point| !other.starts_with(point))
    }

    /// The mounts that need choosing.
    pub(crate) fn to_choose(&self) -> impl Iterator<Item = &Path> {
        self.kinds.iter().filter(|(_, kind)| kind.needs_choosing()).map(|(path, _)| path.as_path())
    }

    /// Fails with [`io::ErrorKind::TimedOut`] if the disk of an absolute path hangs. An error is an answer too.
    pub(crate) fn check_answers(&self, path: &Path) -> io::Result<()> {
        self.ask(path, DEADLINE, mount_table::ask_server)
    }

    fn ask(&self, path: &Path, deadline: Duration, question: fn(&Path)) -> io::Result<()> {
        let nearest = self.mount_of(path);
        let Some((point, DiskKind::Served | DiskKind::Cloud | DiskKind::Decrypted)) = nearest else { return Ok(()) };
        let mut answers = ANSWERS.lock();
        answers.retain(|_, answer| !matches!(answer, Answer::Given(at) if at.elapsed() >= FRESH));
        if !answers.contains_key(point) {
            drop(answers);
            let (sender, has_answered) = mpsc::channel();
            let asked = point.clone();
            std::thread::Builder::new().spawn(move || {
                question(&asked);
                ANSWERS.lock().insert(asked, Answer::Given(Instant::now()));
                sender.send(())
            })?;
            if has_answered.recv_timeout(deadline).is_ok() {
                return Ok(());
            }
            answers = ANSWERS.lock();
        }
        match answers.entry(point.clone()).or_insert(Answer::Overdue) {
            Answer::Given(_) => Ok(()),
            Answer::Overdue => Err(io::Error::new(io::ErrorKind::TimedOut, "its disk or server does not answer")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_known_by_its_type_or_its_program() {
        for (about, kind) in [
            ("fuseblk /dev/sdb1", DiskKind::Local),
            ("ecryptfs /volume1/@photo@", DiskKind::Local),
            ("cifs //nas/photo", DiskKind::Served),
            ("fuse.sshfs rclone", DiskKind::Served),
            ("fuse.rclone drive:", DiskKind::Cloud),
            ("fuse pCloud.fs", DiskKind::Cloud),
            ("fuse.gocryptfs /srv/.safe", DiskKind::Decrypted),
        ] {
            let mount = mount_table::parse(format!("2 1 0:5 / /mnt rw - {about} rw").as_bytes()).unwrap();
            assert_eq!(DiskKind::of(&mount), kind, "{about}");
        }
    }

    #[test]
    fn a_hung_share_is_waited_for_once_and_a_local_disk_never() {
        let kinds = [("/", DiskKind::Local), ("/hung", DiskKind::Served), ("/sound", DiskKind::Served)];
        let disks = MountedDisks { kinds: kinds.map(|(path, kind)| (path.into(), kind)).into() };
        let hangs = |_: &Path| loop {
            std::thread::park();
        };
        assert!(disks.ask(Path::new("/srv"), Duration::ZERO, hangs).is_ok());
        assert!(disks.ask(Path::new("/hung/a"), Duration::ZERO, hangs).is_err());
        assert!(disks.ask(Path::new("/hung"), DEADLINE, |_| ()).is_err());
        assert!(disks.ask(Path::new("/sound"), DEADLINE, |_| ()).is_ok());
    }
}
