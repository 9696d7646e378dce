//! The FUSE front end of `potluck mount`, on Linux. The command line in `cli/mount` calls it, and does all printing.
//!
//! This file has the life cycle of one mount, from checking the mountpoint to the final upload. The engine's [`Volume`]
//! implements the file operations. It *stages* changes: it keeps them in a local [`Staging`] folder until they are
//! committed. Meanwhile a `StagingServer` answers other processes, such as `potluck umount`. However a mount ends, no
//! change is dropped.

mod anchor;
mod cancellation;
mod control;
mod erase_protocol;
pub(crate) mod erasing;
mod error;
mod events;
mod filesystem;
mod kernel;
mod leftovers;
mod logind;
mod page_cache;
mod server;
mod staging_folder;
mod suspend;
mod translate;
mod writers;

use std::path::Path;
use std::time::{Duration, Instant};

use potluck_engine::session::{Session, State};
pub(crate) use potluck_engine::volume::conflicts::{new_conflicts, save_conflicts};
pub use potluck_engine::volume::settings::{VolumeContent, VolumeSettings};
use potluck_engine::volume::staging::UploadScope;
pub use potluck_engine::volume::staging::{PendingChanges, PendingPath, Staging, StagingError};
pub use potluck_engine::volume::{UploadError, Volume, VolumeEvent};
use potluck_process::signals::{StopSignal, StopSignals};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

pub(crate) use self::control::{ControlRequest, StagingReport};
pub use self::error::MountError;
use self::events::EVENTS_LIMIT;
pub use self::events::MountEvent;
pub(crate) use self::events::describe_amount;
use self::filesystem::FuseFilesystem;
use self::kernel::KernelMount;
pub use self::kernel::MountFlags;
pub(crate) use self::kernel::{ExistingMount, Mountpoint};
pub(crate) use self::leftovers::{upload, upload_to_successor};
use self::server::StagingServer;
pub(crate) use self::staging_folder::Claim;
pub use self::staging_folder::StagingFolder;

/// The interval between attempts to unmount a busy mount.
const UNMOUNT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum interval between two reports of failed reads and writes.
const FAILURE_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// How long the final upload may take after a signal other than Ctrl-C. Container runtimes kill after ten seconds.
const TERMINATION_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// How long an ending mount continues to cache the vault's tree for offline use.
const FINAL_CACHING_TIMEOUT: Duration = Duration::from_secs(1);

/// Mounts `state`, the vault as of one commit, on an empty folder. Returns once it is unmounted, and succeeds only if
/// every change is committed.
///
/// Ctrl-C unmounts as soon as the mount is idle, and a second Ctrl-C stops immediately. Other signals unmount
/// immediately, and give the final upload a few seconds.
pub async fn run(
    session: &Session,
    state: &State,
    mountpoint: &Path,
    (settings, flags): (VolumeSettings, MountFlags),
    mut notify: impl FnMut(MountEvent),
) -> Result<(), MountError> {
    let mountpoint = Mountpoint::named(mountpoint)?;
    let settings = VolumeSettings { owner: mountpoint.prepare(session.folder(), &mut notify).await?, ..settings };

    // No upload is possible if the vault has ended, this device may not change it, or the cluster is unreachable. Then
    // even a read-only mount shows the staged changes, so that they can be copied out.
    let is_stranded = session.ended().is_some() || session.may_change().is_err() || state.is_cached();
    let shows_stranded_changes = is_stranded && settings.content == VolumeContent::Files;
    let place = StagingFolder::of(session.folder(), mountpoint.path());
    let uses_staging = !flags.read_only || (shows_stranded_changes && place.folder().exists());
    let place = uses_staging.then_some(place);
    if let Err(error) = session.offline().cache_on_disk(settings.staging_limit) {
        notify(MountEvent::Uncached(error.to_string()));
    }

    let (sender, events) = mpsc::channel(EVENTS_LIMIT);
    let (volume, keeper) = match &place {
        Some(place) => {
            let staging = place.take_over(session.vault_id()).await?;
            let keeper = StagingServer::start((session, state), settings, place, staging, sender, &mut notify).await?;
            (keeper.volume(), Some(keeper))
        }
        None => (Volume::open(session, state, settings, None, sender).await, None),
    };
    let signals = StopSignals::catch().map_err(MountError::System)?;
    let (ended, end) = oneshot::channel();
    let attachment =
        KernelMount::new(FuseFilesystem::new(volume.clone(), Handle::current(), ended), &mountpoint, flags).await?;
    if let Some(keeper) = &keeper {
        keeper.attached(attachment.clone());
    }
    notify(MountEvent::Mounted);

    let (sender, leftover_events) = mpsc::channel(EVENTS_LIMIT);
    let mut tasks = JoinSet::new();
    let running = volume.clone();
    tasks.spawn(async move { running.run().await });
    tasks.spawn(leftovers::upload_all(session.clone(), sender));
    let mut event_loop = MountLoop { notify, signals, events, leftover_events, shutdown: Shutdown::None };
    let served = event_loop.serve(&attachment, end, keeper.as_ref()).await;

    if !attachment.may_have_open_files() {
        volume.close_all();
    }
    let uploaded = match &keeper {
        Some(keeper) => event_loop.final_upload(keeper).await,
        None => Ok(()),
    };
    // Cache the newest tree for offline use. If that takes too long, the next mount does it, and offline use sees the
    // previous state until then.
    if event_loop.shutdown != Shutdown::Immediate {
        let _ = tokio::time::timeout(FINAL_CACHING_TIMEOUT, volume.cache_tree()).await;
    }
    tasks.shutdown().await;
    match keeper {
        Some(keeper) => keeper.finish(uploaded).await.and(served),
        None => served,
    }
}

/// How urgently signals have asked the mount to end.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    None,
    /// There was one Ctrl-C: unmount when idle, and finish the upload.
    WhenIdle,
    /// There was another signal: unmount now, and upload until this deadline.
    Until(tokio::time::Instant),
    /// There was a second Ctrl-C: stop now.
    Immediate,
}

impl Shutdown {
    fn after(self, signal: StopSignal) -> Self {
        match self {
            Self::None if signal.is_interrupt() => Self::WhenIdle,
            _ if signal.is_interrupt() => Self::Immediate,
            Self::None | Self::WhenIdle => Self::Until(tokio::time::Instant::now() + TERMINATION_GRACE_PERIOD),
            Self::Until(_) | Self::Immediate => self,
        }
    }
}

/// The event loop of a running mount.
struct MountLoop<T> {
    notify: T,
    signals: StopSignals,
    events: mpsc::Receiver<VolumeEvent>,
    /// Events from the upload of changes that other mounts have left behind.
    leftover_events: mpsc::Receiver<MountEvent>,
    shutdown: Shutdown,
}

impl<T: FnMut(MountEvent)> MountLoop<T> {
    /// Forwards events and handles signals until the folder is unmounted. `end` resolves when the FUSE session ends.
    /// `keeper` is `None` for a mount without a staging folder.
    async fn serve(
        &mut self,
        attachment: &KernelMount,
        mut end: oneshot::Receiver<()>,
        keeper: Option<&StagingServer>,
    ) -> Result<(), MountError> {
        let mut last_report: Option<Instant> = None;
        let mut retry = tokio::time::interval(UNMOUNT_RETRY_INTERVAL);
        retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // Nothing is ever sent: the file system drops the sender when the mount ends.
                _ = &mut end => return attachment.after_end().await,
                Some(()) = async { keeper?.unmounted().await; Some(()) } => return Ok(()),
                Some(leftover_event) = self.leftover_events.recv() => (self.notify)(leftover_event),
                Some(event) = self.events.recv() => {
                    if matches!(event, VolumeEvent::Failed(_)) {
                        if last_report.is_some_and(|last_report| last_report.elapsed() < FAILURE_REPORT_INTERVAL) {
                            continue;
                        }
                        last_report = Some(Instant::now());
                    }
                    (self.notify)(MountEvent::Event(event));
                }
                signal = self.signals.next() => {
                    self.shutdown = self.shutdown.after(signal);
                    if self.shutdown != Shutdown::WhenIdle {
                        return attachment.unmount(true).await;
                    }
                    if attachment.unmount(false).await.is_ok() {
                        return Ok(());
                    }
                    (self.notify)(MountEvent::Busy);
                }
                _ = retry.tick(), if self.shutdown == Shutdown::WhenIdle => {
                    if attachment.unmount(false).await.is_ok() {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Uploads the staged changes, for as long as the signals allow.
    async fn final_upload(&mut self, keeper: &StagingServer) -> Result<(), MountError> {
        let waiting = keeper.volume().pending_changes();
        if waiting.changes > 0 && self.shutdown != Shutdown::Immediate {
            (self.notify)(MountEvent::Ending(waiting));
            // The folder is unmounted, so the next Ctrl-C should stop the upload.
            if self.shutdown == Shutdown::None {
                self.shutdown = Shutdown::WhenIdle;
            }
        }
        let Self { notify, signals, events, shutdown, .. } = self;
        let stopped = async {
            loop {
                let signal = match *shutdown {
                    Shutdown::Immediate => return MountError::Interrupted,
                    Shutdown::Until(end) => tokio::time::timeout_at(end, signals.next()).await.ok(),
                    Shutdown::None | Shutdown::WhenIdle => Some(signals.next().await),
                };
                let Some(signal) = signal else { return MountError::Terminated };
                *shutdown = shutdown.after(signal);
            }
        };
        tokio::select! {
            biased;
            why = stopped => Err(why),
            done = keeper.drain(UploadScope::All, events, notify) => done,
        }
    }
}
