//! Decides whether a write fits into the quota and the staging, and slows writers to the pace of the upload.

use std::time::Duration;

use fuser::Errno;
use tokio::time::Instant;

use super::Volume;
use crate::mount::staging::Staging;
use crate::session::{Quota, Session};

/// Interval between two questions about the quota.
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

/// The room for files, without parity.
#[derive(Debug, Clone, Copy)]
pub(super) struct Space {
    quota: Option<u64>,
    pub(super) room: u64,
}

impl Space {
    /// `None` if the vault has a quota and no node tells how much of it is used.
    pub(super) async fn of(session: &Session) -> Option<Self> {
        if !session.has_quota() {
            return Some(Self::without_quota(session));
        }
        let (quota, scheme) = (session.quota().await?, session.scheme());
        Some(Self { quota: Some(Quota { used: 0, ..quota }.room(scheme)), room: quota.room(scheme) })
    }

    pub(super) fn without_quota(session: &Session) -> Self {
        Self { quota: None, room: session.room_by_records() }
    }

    /// The room that is left once the staged changes are stored. It errs low, so that they can be.
    fn free(self, staging: Option<&Staging>) -> u64 {
        let cost = |staging: &Staging| padded(staging.bytes()) + staging.changes().len() as u64 * ENTRY_COST;
        self.room.saturating_sub(staging.map_or(0, cost))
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
    OverQuota,
}

impl Volume {
    pub(super) async fn watch_space(&self) {
        loop {
            tokio::time::sleep(ASKED_AGAIN).await;
            // A mount lives for weeks, while members and quotas change.
            self.session.cluster().try_refresh().await;
            // During an upload, the same bytes would count as stored and as staged.
            let _idle = self.committed.lock().await;
            if let Some(space) = Space::of(&self.session).await {
                *self.space.lock() = space;
            }
        }
    }

    /// What `df` tells: bytes in all, free bytes, and entries.
    pub(in crate::mount) fn totals(&self) -> (u64, u64, u64) {
        let space = *self.space.lock();
        let view = self.view();
        let state = &view.base.state;
        let total = space.quota.unwrap_or(state.bytes.saturating_add(space.room));
        (total, space.free(view.staging.as_ref()), state.files)
    }

    fn exceeds_quota(&self, len: u64) -> bool {
        let has_quota = self.space.lock().quota.is_some();
        has_quota && padded(len) >= self.totals().1
    }

    fn fit(&self, len: u64) -> Result<Fit, Errno> {
        let usage = self.view().staging.as_ref().ok_or(Errno::EROFS)?.usage();
        let (used, most) = usage.map_err(|error| self.disk_failed(&error))?;
        if self.exceeds_quota(len) {
            return Ok(Fit::OverQuota);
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
    pub(in crate::mount) fn has_room(&self, len: u64) -> bool {
        self.fit(len) == Ok(Fit::Now)
    }

    /// Waits until so many bytes can be staged. Gives `ENOSPC` if no upload can help. Each step of an upload has
    /// its own deadline.
    pub(in crate::mount) async fn make_room(&self, len: u64) -> Result<(), Errno> {
        let began = Instant::now();
        let why = loop {
            // Read before the fit, so that an upload which ends in between is not missed.
            let is_stuck = self.is_stuck();
            match self.fit(len)? {
                Fit::Now => return Ok(()),
                Fit::Ahead if began.elapsed() >= PACED => return Ok(()),
                Fit::OverQuota => {
                    break "the vault's quota is used up: remove files and run 'potluck prune', or ask for more";
                }
                Fit::Full if is_stuck && self.has_garbage() => {
                    self.checkpoint().await.map_err(|error| self.disk_failed(&error))?;
                }
                Fit::Full if is_stuck && self.view().changes().is_empty() => {
                    break "the disk of the staging, in the vault's folder, is full: writing needs 40 MiB free there";
                }
                Fit::Full if is_stuck => {
                    break "the staging or this machine's disk is full: 'potluck mount --status' tells what waits";
                }
                Fit::Ahead | Fit::Full => tokio::time::sleep(PAUSE).await,
            }
        };
        self.fail(why);
        Err(Errno::ENOSPC)
    }

    /// Waits for room before a program empties a file to save it anew. On a disk, the old content makes room for the
    /// new. Here it does not, and a save that fails would leave an empty file.
    pub(in crate::mount) async fn make_room_to_save(&self, ino: u64) -> Result<(), Errno> {
        match self.with(|view| view.stat(ino)).await?.size {
            0 => Ok(()),
            size => self.make_room(size.min(SAVED)).await,
        }
    }

    /// Waits until there is memory for another change. Changes without data go on in a full staging.
    pub(in crate::mount) async fn make_memory(&self) -> Result<(), Errno> {
        let is_crowded = self.view().staging.as_ref().is_some_and(Staging::is_crowded);
        if is_crowded { self.make_room(0).await } else { Ok(()) }
    }

    /// Whether no upload is about to make room.
    fn is_stuck(&self) -> bool {
        let is_empty = self.view().changes().is_empty();
        let uploads = self.uploads.lock();
        let fails = uploads.failure.as_ref().is_some_and(|(_, since)| since.elapsed() >= GRACE);
        uploads.read().map_or(fails || is_empty, |read| fails && read == 0)
    }
}
