//! Decides whether a write fits into the vault and the staging, and slows writers to the pace of the upload.

use std::time::Duration;

use tokio::time::Instant;

use super::staging::Staging;
use super::{Volume, VolumeError};
use crate::session::{Quota, Session, room_on_nodes};

/// Interval between two questions about the room.
const ASKED_AGAIN: Duration = Duration::from_secs(30);

/// Interval at which a waiting write looks for room.
const PAUSE: Duration = Duration::from_millis(5);

/// Longest wait of a write that fits but is ahead of the upload.
const PACED: Duration = Duration::from_secs(60);

/// Uploads may fail for this long before a write into a full staging does.
const GRACE: Duration = Duration::from_secs(10);

/// Padding and encryption add at most one part in so many to staged bytes.
const OVERHEAD: u64 = 8;

/// Bytes of the quota that a staged entry is expected to take, with the spine's parity.
const ENTRY_COST: u64 = 512;

/// A file is emptied only if its size, or this many bytes, can be written again.
const SAVED: u64 = 4 << 20;

/// So many bytes are staged on the first estimate of the room. More wait for the nodes' answer, for at most so long.
const ON_ESTIMATE: (u64, Duration) = (4 << 20, Duration::from_secs(5));

/// The room for files, without parity.
#[derive(Debug, Clone, Copy)]
pub(super) struct Space {
    /// The quota in all, and what is left of it.
    quota: Option<(u64, u64)>,
    /// What the nodes' disks still take.
    on_nodes: u64,
    /// The part of that which would lack some parity. It is taken, but not shown as room.
    thin: u64,
    /// When that was estimated from the members' records, which lag. `None` once the nodes were asked.
    estimated: Option<Instant>,
}

impl Space {
    /// The first estimate. It asks only about the quota, because a mount waits for it.
    pub(super) async fn first(session: &Session) -> Self {
        let on_nodes = session.capacity().room_for_puts(None);
        let space = Self {
            quota: None,
            on_nodes,
            thin: on_nodes.saturating_sub(session.capacity().room_by_records()),
            estimated: None,
        };
        Self { estimated: Some(Instant::now()), ..space.after(session, 0).await }
    }

    /// The space after an upload of so many bytes of shards.
    pub(super) async fn after(self, session: &Session, stored: u64) -> Self {
        let scheme = session.scheme();
        let taken = stored / scheme.n() as u64 * scheme.k() as u64;
        let quota = match session.capacity().quota().await {
            Some(quota) => Some((Quota { used: 0, ..quota }.room(scheme), quota.room(scheme))),
            // No node tells how much is used.
            None => self
                .quota
                .filter(|_| session.capacity().has_quota())
                .map(|(all, left)| (all, left.saturating_sub(taken))),
        };
        Self { quota, on_nodes: self.on_nodes.saturating_sub(taken), ..self }
    }

    fn is_bound_by_quota(self) -> bool {
        self.quota.is_some_and(|(_, left)| left <= self.on_nodes)
    }

    /// Whether so many staged bytes should wait for a better figure.
    fn is_too_rough_for(self, staged: u64) -> bool {
        staged > ON_ESTIMATE.0 && self.estimated.is_some_and(|at| at.elapsed() < ON_ESTIMATE.1)
    }

    fn room(self) -> u64 {
        self.quota.map_or(self.on_nodes, |(_, left)| left.min(self.on_nodes))
    }

    /// The room that is left once the staged changes are stored. It errs low, so that they can be.
    fn free(self, staging: Option<&Staging>) -> u64 {
        let cost = |staging: &Staging| padded(staging.bytes()) + staging.changes().len() as u64 * ENTRY_COST;
        self.room().saturating_sub(staging.map_or(0, cost))
    }
}

fn padded(bytes: u64) -> u64 {
    bytes + bytes / OVERHEAD
}

#[derive(PartialEq, Eq)]
enum Fit {
    Now,
    /// It fits, but the writer is ahead of the upload.
    Ahead,
    Full,
    /// The quota or the nodes have no room.
    Refused,
}

impl Volume {
    pub(super) async fn watch_space(&self) {
        loop {
            self.ask_space().await;
            tokio::time::sleep(ASKED_AGAIN).await;
            // A mount lives for weeks, while members and quotas change.
            self.session.cluster().try_refresh().await;
            self.look_at_line().await;
        }
    }

    async fn ask_space(&self) {
        if self.session.cluster().members().cut_off().is_some() {
            self.space.lock().estimated = None;
            return;
        }
        // During an upload, the same bytes would count as stored and as staged.
        let _idle = self.committed.lock().await;
        // The members' records are too coarse to show that a large disk is full.
        let known = *self.space.lock();
        let (nodes, space) = tokio::join!(self.session.cluster().reports().status(), known.after(&self.session, 0));
        let on_nodes = self.session.capacity().room_for_puts(Some(&nodes));
        let thin = on_nodes.saturating_sub(room_on_nodes(&nodes, self.session.scheme()));
        *self.space.lock() = Space { on_nodes, thin, estimated: None, ..space };
    }

    /// What `df` tells: bytes in all, free bytes, and entries.
    pub fn totals(&self) -> (u64, u64, u64) {
        let space = *self.space.lock();
        self.totals_of(Space { on_nodes: space.on_nodes.saturating_sub(space.thin), ..space })
    }

    /// The bytes that writes may still take.
    fn free(&self) -> u64 {
        let space = *self.space.lock();
        self.totals_of(space).1
    }

    fn totals_of(&self, space: Space) -> (u64, u64, u64) {
        let lacks_room = self.uploads.lock().lacks_room;
        let view = self.view();
        let state = &view.base.state;
        let total = space.quota.map_or(state.bytes.saturating_add(space.on_nodes), |(all, _)| all);
        (total, if lacks_room { 0 } else { space.free(view.staging.as_ref()) }, state.files)
    }

    fn fit(&self, len: u64) -> Result<Fit, VolumeError> {
        let usage = self.view().staging.as_ref().ok_or(VolumeError::ReadOnly)?.usage();
        let (used, most) = usage.map_err(|error| self.disk_failed(&error))?;
        if padded(len) >= self.free() {
            return Ok(Fit::Refused);
        }
        if used + len <= most && self.space.lock().is_too_rough_for(used + len) {
            return Ok(Fit::Ahead);
        }
        self.growing.notify_one();
        if used + len <= most / 2 {
            return Ok(Fit::Now);
        }
        // The first half is uploaded while the second fills at the same pace. So no write waits for a whole upload.
        self.pressed.notify_waiters();
        let uploads = self.uploads.lock();
        Ok(match uploads.read() {
            _ if used + len > most => Fit::Full,
            Some(read) if read > 0 && used + len > most / 2 + read => Fit::Ahead,
            _ => Fit::Now,
        })
    }

    /// Whether [`Volume::make_room`] would succeed at once.
    pub fn has_room(&self, len: u64) -> bool {
        !self.is_crowded() && self.fit(len) == Ok(Fit::Now)
    }

    /// Waits until so many bytes can be staged. Gives `ENOSPC` if no upload can help. Each step of an upload has
    /// its own deadline.
    pub async fn make_room(&self, len: u64) -> Result<(), VolumeError> {
        self.make_memory().await;
        let began = Instant::now();
        let why = loop {
            // Read before the fit, so that an upload which ends in between is not missed.
            let is_stuck = self.is_stuck();
            match self.fit(len)? {
                Fit::Now => return Ok(()),
                Fit::Ahead if began.elapsed() >= PACED => return Ok(()),
                Fit::Refused => {
                    let is_quota = self.space.lock().is_bound_by_quota();
                    let cause = if is_quota { "the vault's quota is used up" } else { "the machines' disks are full" };
                    self.fail(Box::pin(self.explain_shortage(cause)).await);
                    return Err(VolumeError::NoSpace);
                }
                Fit::Full if is_stuck && self.has_garbage() => {
                    self.checkpoint().await.map_err(|error| self.disk_failed(&error))?;
                }
                Fit::Full if is_stuck && self.view().changes().is_empty() => {
                    break "the disk of the staging, in the vault's folder, is full: writing needs 42 MB free there";
                }
                Fit::Full if is_stuck => {
                    break "the staging or this machine's disk is full: 'potluck mount --status' tells what waits";
                }
                Fit::Ahead | Fit::Full => tokio::time::sleep(PAUSE).await,
            }
        };
        self.fail(why);
        Err(VolumeError::NoSpace)
    }

    /// Waits for room before a program empties a file to save it anew. On a disk, the old content makes room for the
    /// new. Here it does not, and a save that fails would leave an empty file.
    pub async fn make_room_to_save(&self, ino: u64) -> Result<(), VolumeError> {
        match self.with(|view| view.stat(ino)).await?.size {
            0 => Ok(()),
            size => self.make_room(size.min(SAVED)).await,
        }
    }

    /// Waits while an upload is about to free the memory of many changes. Changes without data go on in a full staging.
    pub async fn make_memory(&self) {
        while self.is_crowded() && !self.is_stuck() {
            self.pressed.notify_waiters();
            tokio::time::sleep(PAUSE).await;
        }
    }

    fn is_crowded(&self) -> bool {
        self.view().staging.as_ref().is_some_and(Staging::is_crowded)
    }

    /// Whether no upload is about to make room.
    fn is_stuck(&self) -> bool {
        let is_empty = self.news().is_none();
        let uploads = self.uploads.lock();
        let failure = uploads.failure.as_ref().filter(|_| uploads.held.is_none());
        let fails = failure.is_some_and(|(_, since)| since.elapsed() >= GRACE) && !self.line.is_awaited();
        uploads.read().map_or(fails || is_empty, |read| fails && read == 0)
    }
}
