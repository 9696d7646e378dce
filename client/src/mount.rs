//! `potluck mount`: a vault as a folder.
//!
//! This file holds the life of one mount, from its checks to its last upload. A [`Volume`] does the work on files, and
//! keeps changes in a [`Staging`] until the cluster has them. A `keeper` answers other processes meanwhile.
//! Nothing here prints, and no way of ending drops a change.

mod anchor;
mod control;
mod erase_protocol;
pub(crate) mod erasing;
mod error;
mod filesystem;
mod keeper;
mod kernel;
mod leftovers;
mod logind;
mod news;
mod page_cache;
mod place;
mod suspend;
mod translate;
mod waiter;
mod writers;

use std::path::Path;
use std::time::{Duration, Instant};

use potluck_engine::session::{Session, State};
pub(crate) use potluck_engine::volume::conflicts::{new_conflicts, note_conflicts};
pub use potluck_engine::volume::settings::{Settings, Shows};
use potluck_engine::volume::staging::Scope;
pub use potluck_engine::volume::staging::{Staging, StagingError, Waiting, WaitingPath};
pub use potluck_engine::volume::{Event, UploadError, Volume};
use potluck_process::signals::{StopSignal, StopSignals};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

pub use self::control::{Report, Request};
pub use self::error::MountError;
use self::filesystem::Mounted;
use self::keeper::Keeper;
use self::kernel::Attachment;
pub use self::kernel::{Flags, Mountpoint, Occupant};
pub(crate) use self::leftovers::upload_to_successor;
pub use self::leftovers::{upload, upload_accepting_loss};
use self::news::EVENTS_LIMIT;
pub use self::news::News;
pub(crate) use self::news::amount;
pub use self::place::{Claim, Place};

/// Interval between attempts to unmount a busy mount.
const RETRY: Duration = Duration::from_secs(1);

/// Shortest interval between reports of failed reads and writes.
const SAID_AGAIN: Duration = Duration::from_secs(60);

/// How long the last upload may take after a signal other than Ctrl-C. Container runtimes kill after ten seconds.
const GRACE: Duration = Duration::from_secs(5);

/// How long a mount that ends still fetches names.
const LAST_NAMES: Duration = Duration::from_secs(1);

/// Mounts a state on an empty folder. Returns once it is unmounted, and succeeds only if the cluster has every change.
///
/// Ctrl-C unmounts as soon as the mount is idle, and a second one stops at once. Other signals unmount at once and
/// leave the last upload a few seconds.
pub async fn run(
    session: &Session,
    state: &State,
    mountpoint: &Path,
    (settings, flags): (Settings, Flags),
    mut tell: impl FnMut(News),
) -> Result<(), MountError> {
    let mountpoint = Mountpoint::named(mountpoint)?;
    let settings = Settings { owner: mountpoint.prepare(session.folder(), &mut tell).await?, ..settings };
    // If no upload is possible, even a read-only mount shows the staged changes, so that they can be copied out.
    let is_stranded = session.ended().is_some() || session.may_change().is_err() || state.is_recalled();
    let rescues = is_stranded && settings.shows == Shows::Files;
    let place = Some(Place::of(session.folder(), mountpoint.path()));
    let place = place.filter(|place| !flags.read_only || (rescues && place.folder().exists()));
    if let Err(error) = session.offline().cache_on_disk(settings.staging_limit) {
        tell(News::Uncached(error.to_string()));
    }
    let (sender, events) = mpsc::channel(EVENTS_LIMIT);
    let (volume, keeper) = match &place {
        Some(place) => {
            let staging = place.take_over(session.vault_id()).await?;
            let keeper = Keeper::start((session, state), settings, place, staging, sender, &mut tell).await?;
            (keeper.volume(), Some(keeper))
        }
        None => (Volume::open(session, state, settings, None, sender).await, None),
    };
    let signals = StopSignals::catch().map_err(MountError::System)?;
    let (ended, end) = oneshot::channel();
    let attachment =
        Attachment::new(Mounted::new(volume.clone(), Handle::current(), ended), &mountpoint, flags).await?;
    if let Some(keeper) = &keeper {
        keeper.attached(attachment.clone());
    }
    tell(News::Mounted);

    let (sender, others) = mpsc::channel(EVENTS_LIMIT);
    let mut tasks = JoinSet::new();
    let running = volume.clone();
    tasks.spawn(async move { running.run().await });
    tasks.spawn(leftovers::upload_all(session.clone(), sender));
    let mut life = Life { tell, signals, events, others, haste: Haste::None };
    let served = life.serve(&attachment, end, keeper.as_ref()).await;
    if !attachment.may_have_open_files() {
        volume.close_all();
    }
    let uploaded = match &keeper {
        Some(keeper) => life.upload_rest(keeper).await,
        None => Ok(()),
    };
    // The next mount goes on with what is left. Until then, the offline state is the one before.
    if life.haste != Haste::AtOnce {
        let _ = tokio::time::timeout(LAST_NAMES, volume.fetch_names()).await;
    }
    tasks.shutdown().await;
    match keeper {
        Some(keeper) => keeper.finish(uploaded).await.and(served),
        None => served,
    }
}

/// How urgently the mount has been told to end.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Haste {
    None,
    /// There was one Ctrl-C.
    Asked,
    /// There was another signal.
    Until(tokio::time::Instant),
    AtOnce,
}

impl Haste {
    fn after(self, signal: StopSignal) -> Self {
        match self {
            Self::None if signal.is_interrupt() => Self::Asked,
            _ if signal.is_interrupt() => Self::AtOnce,
            Self::None | Self::Asked => Self::Until(tokio::time::Instant::now() + GRACE),
            Self::Until(_) | Self::AtOnce => self,
        }
    }
}

/// What a running mount listens to.
struct Life<T> {
    tell: T,
    signals: StopSignals,
    events: mpsc::Receiver<Event>,
    /// News of what other mounts have left.
    others: mpsc::Receiver<News>,
    haste: Haste,
}

impl<T: FnMut(News)> Life<T> {
    /// Returns once the folder is unmounted.
    async fn serve(
        &mut self,
        attachment: &Attachment,
        mut end: oneshot::Receiver<()>,
        keeper: Option<&Keeper>,
    ) -> Result<(), MountError> {
        let mut said: Option<Instant> = None;
        let mut retry = tokio::time::interval(RETRY);
        retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // Nothing is ever sent: the other end is dropped.
                _ = &mut end => return attachment.after_end().await,
                Some(()) = async { keeper?.unmounted().await; Some(()) } => return Ok(()),
                Some(news) = self.others.recv() => (self.tell)(news),
                Some(event) = self.events.recv() => {
                    if matches!(event, Event::Failed(_)) {
                        if said.is_some_and(|said| said.elapsed() < SAID_AGAIN) {
                            continue;
                        }
                        said = Some(Instant::now());
                    }
                    (self.tell)(News::Event(event));
                }
                signal = self.signals.next() => {
                    self.haste = self.haste.after(signal);
                    if self.haste != Haste::Asked {
                        return attachment.unmount(true).await;
                    }
                    if attachment.unmount(false).await.is_ok() {
                        return Ok(());
                    }
                    (self.tell)(News::Busy);
                }
                _ = retry.tick(), if self.haste == Haste::Asked => {
                    if attachment.unmount(false).await.is_ok() {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Uploads what is staged, for as long as the signals allow.
    async fn upload_rest(&mut self, keeper: &Keeper) -> Result<(), MountError> {
        let waiting = keeper.volume().waiting();
        if waiting.changes > 0 && self.haste != Haste::AtOnce {
            (self.tell)(News::Ending(waiting));
            // The folder is gone, so the next Ctrl-C can only mean the upload.
            self.haste = if self.haste == Haste::None { Haste::Asked } else { self.haste };
        }
        let Self { tell, signals, events, haste, .. } = self;
        let stopped = async {
            loop {
                let signal = match *haste {
                    Haste::AtOnce => return MountError::Interrupted,
                    Haste::Until(end) => tokio::time::timeout_at(end, signals.next()).await.ok(),
                    Haste::None | Haste::Asked => Some(signals.next().await),
                };
                let Some(signal) = signal else { return MountError::Terminated };
                *haste = haste.after(signal);
            }
        };
        tokio::select! {
            biased;
            why = stopped => Err(why),
            done = keeper.drain(Scope::All, events, tell) => done,
        }
    }
}
