//! `potluck mount`: a state of a vault as a read-only folder.
//!
//! The mount shows the state at the time of mounting and ignores later commits. It prints nothing and never changes the
//! vault.

mod filesystem;
mod settings;
mod staging;
mod view;
mod volume;

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use fuser::{Config, MountOption};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio::time::MissedTickBehavior;

use self::filesystem::Mounted;
pub use self::settings::{Settings, Shows};
pub use self::staging::{Staging, StagingError, Waiting, WaitingPath};
pub use self::volume::{Event, UploadError, Volume};
use crate::session::{Session, State};

const DEVICE: &str = "/dev/fuse";

/// The program that mounts and unmounts for users other than root.
const HELPER: &str = "fusermount3";

/// Interval between attempts to unmount a busy mount.
const RETRY: Duration = Duration::from_secs(1);

/// Shortest interval between reports of read errors.
const SAID_AGAIN: Duration = Duration::from_secs(60);

/// Why mounting failed or the mount ended.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The mountpoint is unusable.
    #[error("{}: {why}. Nothing was mounted: name an empty folder", path.display())]
    Mountpoint {
        /// The folder that was named.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// This machine has no FUSE.
    #[error("{0} is missing, and mounting needs it. Nothing was mounted: install the package fuse3")]
    NoFuse(&'static str),
    /// The system refused the mount.
    #[error("{} cannot be mounted: {error}. Nothing was mounted", path.display())]
    Refused {
        /// The folder that was named.
        path: PathBuf,
        /// The system's error.
        error: io::Error,
    },
    /// A signal handler or thread could not be set up, or the mount ended abnormally.
    #[error("the mount ended with an error: {0}")]
    System(io::Error),
}

/// Events to report to the user.
#[derive(Debug)]
pub enum News {
    /// The mount is ready.
    Mounted,
    /// A read failed for this reason.
    Failed(String),
    /// Unmounting must wait, because programs still use the mount.
    Busy,
}

/// Mounts a state on an empty folder and returns once it is unmounted. Ctrl-C unmounts as soon as the mount is idle. A
/// second Ctrl-C, SIGTERM or SIGHUP unmounts at once.
pub async fn run(
    session: &Session,
    state: &State,
    mountpoint: &Path,
    mut tell: impl FnMut(News),
) -> Result<(), MountError> {
    let owner = check(mountpoint)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(MountError::System)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(MountError::System)?;
    let outlives_terminal = ignores_hang_up();
    let mut hang_up = signal(SignalKind::hangup()).map_err(MountError::System)?;

    let (failures, mut failed) = mpsc::channel(1);
    let volume =
        Volume::open(session, state, Settings { owner, shows: Shows::Snapshot, ..Settings::default() }, None, failures)
            .await;
    let (ended, mut end) = oneshot::channel();
    let mounted = Mounted::new(volume, Handle::current(), ended);
    let (path, settings) = (mountpoint.to_path_buf(), settings());
    let background = off_thread(move || fuser::spawn_mount(mounted, path, &settings)).await;
    let background = background.map_err(|error| MountError::Refused { path: mountpoint.to_path_buf(), error })?;
    tell(News::Mounted);

    let mut said: Option<Instant> = None;
    let mut retry = tokio::time::interval(RETRY);
    retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut ending = false;
    loop {
        tokio::select! {
            // Nothing is ever sent: the other end is dropped.
            _ = &mut end => break,
            Some(Event::Failed(why)) = failed.recv() => {
                if said.is_none_or(|said| said.elapsed() >= SAID_AGAIN) {
                    said = Some(Instant::now());
                    tell(News::Failed(why));
                }
            }
            _ = interrupt.recv() => {
                if ending {
                    return detach(mountpoint).await;
                }
                ending = true;
                if unmount(mountpoint, false).await? {
                    break;
                }
                tell(News::Busy);
            }
            _ = retry.tick(), if ending => {
                if unmount(mountpoint, false).await? {
                    break;
                }
            }
            _ = terminate.recv() => return detach(mountpoint).await,
            _ = hang_up.recv(), if !outlives_terminal => return detach(mountpoint).await,
        }
    }
    off_thread(move || match background.umount_and_join() {
        // It is unmounted already, which fuser does not notice.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        done => done,
    })
    .await
    .map_err(MountError::System)
}

/// Whether the process was started with SIGHUP ignored, as by `nohup`.
fn ignores_hang_up() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // The lowest bit is signal 1.
    ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}

fn settings() -> Config {
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::RO,
        MountOption::NoSuid,
        MountOption::NoDev,
        MountOption::NoAtime,
        MountOption::FSName("potluck".into()),
        MountOption::Subtype("potluck".into()),
    ];
    config
}

/// Checks the prerequisites and returns the mountpoint's owner.
fn check(mountpoint: &Path) -> Result<(u32, u32), MountError> {
    let wrong = |why: String| MountError::Mountpoint { path: mountpoint.to_path_buf(), why };
    let unreadable = |error: io::Error| match error.kind() {
        io::ErrorKind::NotConnected => wrong(format!("an earlier mount has died there: run {HELPER} -u on it")),
        _ => wrong(error.to_string()),
    };
    let found = fs::metadata(mountpoint).map_err(unreadable)?;
    if !found.is_dir() {
        return Err(wrong("it is not a folder".into()));
    }
    if fs::read_dir(mountpoint).map_err(unreadable)?.next().is_some() {
        return Err(wrong("the folder is not empty".into()));
    }
    if !Path::new(DEVICE).exists() {
        return Err(MountError::NoFuse(DEVICE));
    }
    let folders = std::env::var_os("PATH").unwrap_or_default();
    if !std::env::split_paths(&folders).any(|folder| folder.join(HELPER).is_file()) {
        return Err(MountError::NoFuse(HELPER));
    }
    Ok((found.uid(), found.gid()))
}

async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

/// Returns whether the unmount succeeded. A busy mount stays, unless `at_once` detaches it.
async fn unmount(mountpoint: &Path, at_once: bool) -> Result<bool, MountError> {
    let path = mountpoint.to_path_buf();
    let done = off_thread(move || {
        let mut helper = Command::new(HELPER);
        helper.args(["-u", "-q"]).args(at_once.then_some("-z")).arg("--").arg(&path);
        Ok(helper.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status()?.success())
    });
    done.await.map_err(MountError::System)
}

/// Detaches the mount without waiting. Programs that use it lose access when this process exits.
async fn detach(mountpoint: &Path) -> Result<(), MountError> {
    if unmount(mountpoint, true).await? {
        Ok(())
    } else {
        Err(MountError::System(io::Error::other(format!("{HELPER} -u -z failed"))))
    }
}
