//! A volume is a mount without the kernel. It runs the view's operations, fetches what they lack, uploads what they
//! stage, and follows other devices' commits. It prints nothing.
//!
//! The `view` lays the changes over the vault's tree, and the `staging` keeps them until the cluster has them.

mod closing;
mod commit;
pub mod conflicts;
mod erasing;
mod error;
mod line;
mod offline;
mod paths;
mod reading;
mod rebase;
mod redirects;
mod room;
mod search;
pub mod settings;
mod shortage;
pub mod staging;
pub mod takeover;
mod uploads;
pub mod view;

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use potluck_proto::sync::Mutex;
use tokio::sync::{Notify, mpsc, watch};

pub use self::commit::UploadError;
use self::conflicts::{new_conflicts, note_conflicts};
pub use self::erasing::UploadPause;
pub use self::error::VolumeError;
use self::line::may_be_absence;
use self::offline::PinnedBases;
use self::reading::Reading;
use self::rebase::IfUnreadable;
use self::room::Space;
pub use self::settings::{Settings, Shows};
pub use self::staging::{Staging, StagingError, Waiting, WaitingPath};
use self::uploads::Uploads;
use self::view::{Base, Line, Listing, Nodes, Stop, Versions, View, nanoseconds};
use crate::cluster::Stale;
use crate::local::home::is_full;
use crate::lru::Lru;
use crate::os::simulated;
use crate::session::{Session, SessionError, State, is_loss};
use crate::vault::merge::Conflict;

/// Most conflict copies that are remembered, so that each is told once.
const TOLD: usize = 10_000;

/// Timeout of a fetch, sized for the slowest link. A fetch fails much sooner if no node answers.
const DEADLINE: Duration = Duration::from_secs(5 * 60);

/// What the user should hear. Events are dropped while their channel is full.
#[derive(Debug)]
pub enum Event {
    /// A program got an error, for this reason.
    Failed(String),
    /// An upload failed for this reason, and will be tried again.
    UploadFailed(String),
    /// An upload has succeeded after a failure.
    Uploaded,
    /// Another device changed the same file, and both versions stay.
    Conflict(Conflict),
    /// This file was uploaded with zeros in the place of so many lost bytes, as the user has asked.
    Zeroed(String, u64),
    /// No node answers, or none admits this device, for this reason.
    Offline(String),
    /// The cluster is back.
    Online,
}

/// One vault as a folder.
pub struct Volume {
    session: Session,
    pub settings: Settings,
    view: Arc<Mutex<View>>,
    /// By file handle.
    readings: Mutex<HashMap<u64, Reading>>,
    /// The names of the conflict copies that the user has heard of.
    told: Mutex<Lru<Bytes, ()>>,
    /// The conflicts that are not saved for `status` yet.
    unsaved: Mutex<Vec<Conflict>>,
    line: line::Line,
    /// The newest state that was read.
    newest: watch::Sender<State>,
    pinned: Mutex<PinnedBases>,
    space: Mutex<Space>,
    reclaimable: tokio::sync::Mutex<Option<shortage::Estimate>>,
    uploads: Mutex<Uploads>,
    /// One upload runs at a time. The value is the journal's position up to which all is committed.
    committed: tokio::sync::Mutex<u64>,
    /// One job at a time compares the base with a newer one, and replaces it.
    rebasing: tokio::sync::Mutex<()>,
    /// One job at a time replaces the staging's small files.
    recording: Arc<tokio::sync::Mutex<()>>,
    /// An upload should begin now: writers are short of room, or have staged plenty.
    pressed: Notify,
    /// A write is about to be staged.
    growing: Notify,
    events: mpsc::Sender<Event>,
}

async fn off_thread<T: Send + 'static>(job: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    if simulated::is_on() {
        return job();
    }
    tokio::task::spawn_blocking(job).await.map_err(io::Error::other)?
}

impl Volume {
    /// Opens a state with a staging's changes on top. Without a staging, the volume is read-only.
    pub async fn open(
        session: &Session,
        state: &State,
        settings: Settings,
        mut staging: Option<Staging>,
        events: mpsc::Sender<Event>,
    ) -> Arc<Self> {
        if let Some(staging) = &mut staging {
            staging.limit_to(settings.staging_limit);
        }
        session.cluster().spare_absent_nodes(state.is_recalled());
        let (base, space) = tokio::join!(Base::of(session, state.clone(), None), Space::first(session));
        let volume = Arc::new(Self {
            session: session.clone(),
            view: Arc::new(Mutex::new(View::new(base, staging, settings.clone(), session.host().into()))),
            settings,
            readings: Mutex::default(),
            told: Mutex::new(Lru::new(TOLD)),
            unsaved: Mutex::default(),
            line: line::Line::new(!state.is_recalled()),
            newest: watch::Sender::new(state.clone()),
            pinned: Mutex::default(),
            space: Mutex::new(space),
            reclaimable: tokio::sync::Mutex::default(),
            uploads: Mutex::default(),
            committed: tokio::sync::Mutex::default(),
            rebasing: tokio::sync::Mutex::default(),
            recording: Arc::default(),
            pressed: Notify::new(),
            growing: Notify::new(),
            events,
        });
        volume.pin_base(state);
        Box::pin(volume.resume_staging()).await;
        // If that fails, the files stay staged and unpublished, and the end of this mount tries again.
        let _ = Box::pin(volume.end_unfinished()).await;
        volume
    }

    /// Uploads changes and follows other devices, until it is dropped.
    pub async fn run(&self) {
        tokio::join!(self.keep_uploading(), self.write_behind(), self.watch_space(), self.follow(), self.keep_names());
    }

    async fn follow(&self) {
        let cut_off = || self.session.cluster().members().cut_off();
        let mut was = cut_off().map(|why| why.revoked);
        loop {
            tokio::time::sleep(self.settings.poll()).await;
            let refreshed = self.refresh().await;
            if let Err(error) = &refreshed {
                tracing::debug!(%error, "the mount keeps the state that it has");
            }
            if refreshed.is_err() || cut_off().is_some() {
                self.session.cluster().try_refresh().await;
            }
            let now = cut_off();
            if std::mem::replace(&mut was, now.as_ref().map(|why| why.revoked)) != was {
                self.tell(now.map_or(Event::Online, |why| Event::Offline(why.to_string())));
            }
        }
    }

    pub fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock()
    }

    fn base(&self) -> Arc<Base> {
        self.view().base.clone()
    }

    /// Shows the vault's newest state.
    async fn refresh(&self) -> Result<(), UploadError> {
        let before = self.base();
        let base = self.base_after(&before).await?;
        // An upload that has ended meanwhile knows better. After any other change, the next look comes soon enough.
        Box::pin(self.switch_base(&before, base, IfUnreadable::Fail)).await
    }

    async fn base_after(&self, before: &Base) -> Result<Base, SessionError> {
        let state = self.session.history().state_onwards().await;
        self.note_contact(!matches!(state, Err(SessionError::NoQuorum(Stale::TooFew { .. }))));
        let state = state?;
        self.newest.send_replace(state.clone());
        self.pin_base(&state);
        let mut base = Base::of(&self.session, state, Some(before)).await;
        if self.settings.shows != Shows::Files {
            base.keep_files_of(before);
            return Ok(base);
        }
        // A blank state lacks even the oldest copies.
        if before.state.heads > 0 {
            let mut new = new_conflicts(&before.reader, &base.reader).await;
            // A person may have renamed or copied one in this mount.
            new.retain(|conflict| !self.view().changes().contains_key(&conflict.copy));
            new.into_iter().for_each(|conflict| self.tell_conflict(conflict));
        }
        for conflict in base.state.conflicts.iter().filter(|conflict| !before.state.conflicts.contains(conflict)) {
            self.tell_conflict(conflict.clone());
        }
        self.save_conflicts().await;
        Ok(base)
    }

    /// Keeps the conflicts that were told for `status`.
    async fn save_conflicts(&self) {
        let unsaved = std::mem::take(&mut *self.unsaved.lock());
        if !unsaved.is_empty() {
            let session = self.session.clone();
            let now_ms = self.session.now_ms();
            let note = move || {
                note_conflicts(session.folder(), &unsaved, now_ms);
                Ok(())
            };
            let _ = off_thread(note).await;
        }
    }

    /// Runs an operation once, with the tree nodes at hand.
    pub fn attempt<T>(
        &self,
        nodes: &mut Nodes,
        operation: impl FnOnce(&mut View) -> Result<T, Stop>,
    ) -> Result<T, (Stop, Arc<Base>)> {
        let mut view = self.view();
        let simulated = simulated::is_on().then(|| self.session.now_ms() as i64 * 1_000_000);
        (view.nodes, view.now_ns) =
            (std::mem::take(nodes), simulated.unwrap_or_else(|| nanoseconds(SystemTime::now())));
        let done = operation(&mut view);
        *nodes = std::mem::take(&mut view.nodes);
        view.conflicts.drain(..).for_each(|conflict| self.tell_conflict(conflict));
        done.map_err(|stop| (stop, view.base.clone()))
    }

    /// Runs an operation, and again after each tree node that it lacks.
    pub async fn with<T>(&self, mut operation: impl FnMut(&mut View) -> Result<T, Stop>) -> Result<T, VolumeError> {
        let mut nodes = Nodes::default();
        loop {
            match self.attempt(&mut nodes, &mut operation) {
                Ok(done) => return Ok(done),
                Err((Stop::Refused(refusal), _)) => return Err(refusal),
                Err((stop, base)) => Box::pin(self.in_time(self.clear(stop, &base, &mut nodes))).await?,
            }
        }
    }

    /// Fills one reply with names, however many tree nodes that takes.
    pub async fn list(&self, mut listing: Listing, mut add: impl FnMut(Line<'_>) -> bool) -> Result<(), VolumeError> {
        let ended = self.with(|view| view.list(&mut listing, &mut add)).await;
        // Names that were given must reach the kernel. The next request meets the obstacle again.
        if listing.has_names() { Ok(()) } else { ended }
    }

    /// Removes the cause of a stop, or turns it into an error.
    async fn clear(&self, stop: Stop, base: &Base, nodes: &mut Nodes) -> Result<(), VolumeError> {
        let loaded = match stop {
            Stop::Refused(refusal) => return Err(refusal),
            Stop::Disk(error) => return Err(self.disk_failed(&error)),
            Stop::Lost(_) => return Err(VolumeError::Failed),
            Stop::Needs(node) => base.load(nodes, *node).await,
            Stop::NeedsVersions => return Box::pin(self.load_versions(base, nodes)).await,
        };
        let Err(error) = loaded else { return Ok(()) };
        if may_be_absence(&error) && (self.awaits_cluster().await || self.fall_back().await) {
            *nodes = Nodes::default();
            return Ok(());
        }
        // The operation may do without a lost node.
        let is_lost = is_loss(&error);
        let refusal = self.fail(self.cause(error));
        if is_lost { Ok(()) } else { Err(refusal) }
    }

    /// Without the cluster, the versions that were loaded earlier must do.
    async fn load_versions(&self, base: &Base, nodes: &mut Nodes) -> Result<(), VolumeError> {
        let loaded = match self.line.is_given_up() {
            true => Err(SessionError::NoHistory(None)),
            false => Versions::load(&self.session, &base.state).await,
        };
        match loaded {
            Ok(versions) => {
                let mut view = self.view();
                view.base = Arc::new(view.base.with_versions(versions));
            }
            Err(_) if base.knows_versions() => {}
            Err(error) if may_be_absence(&error) && self.awaits_cluster().await => return Ok(()),
            Err(_) if self.line.is_given_up() => {
                return Err(self.fail("the history cannot be listed without the cluster"));
            }
            Err(error) => return Err(self.fail(self.cause(error))),
        }
        nodes.has_versions = true;
        Ok(())
    }

    async fn in_time<T>(&self, fetch: impl Future<Output = Result<T, VolumeError>>) -> Result<T, VolumeError> {
        let late = |_| Err(self.fail(format!("a read took longer than {} minutes", DEADLINE.as_secs() / 60)));
        tokio::time::timeout(DEADLINE, fetch).await.unwrap_or_else(late)
    }

    fn tell(&self, event: Event) {
        let _ = self.events.try_send(event);
    }

    fn tell_conflict(&self, conflict: Conflict) {
        let mut told = self.told.lock();
        if told.get(&conflict.copy).is_none() {
            told.insert(conflict.copy.clone(), (), 1);
            self.unsaved.lock().push(conflict.clone());
            self.tell(Event::Conflict(conflict));
        }
    }

    /// Tells the user why a program gets an error.
    pub fn fail(&self, why: impl ToString) -> VolumeError {
        let why = why.to_string();
        tracing::warn!(why, "a request of the mount failed");
        self.tell(Event::Failed(why));
        VolumeError::Failed
    }

    fn disk_failed(&self, error: &io::Error) -> VolumeError {
        let refusal = self.fail(format!("the staging on this machine's disk: {error}"));
        if is_full(error) { VolumeError::NoSpace } else { refusal }
    }
}

#[cfg(test)]
mod tests;
