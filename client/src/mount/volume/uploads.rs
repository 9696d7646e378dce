//! Decides when to upload, and keeps the staging in step with each commit.
//!
//! The order is: freeze, upload and sync, record the versions, commit, show the new state, write a checkpoint.
//! After a failure or a crash at any point, the changes are still staged, and the next attempt knows its own work.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fuser::Errno;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::commit::{Commit, UploadError};
use super::room::Space;
use super::{Event, Volume, off_thread};
use crate::mount::staging::{Staging, Waiting};
use crate::session::{Progress, Session};

/// Interval between two looks at the staging.
const TICK: Duration = Duration::from_millis(500);

/// An upload begins this long after the last change.
const QUIET: Duration = Duration::from_secs(2);

/// An upload begins at most this long after the first change, because logs and databases never rest.
const OLDEST: Duration = Duration::from_secs(30);

/// An upload begins at once when this many bytes wait, so that it runs beside a large copy and not after it.
pub(super) const PLENTY: u64 = 32 << 20;

/// Longest pause after a failed upload. The first is [`QUIET`], and each is about twice the last.
const RETRY_LIMIT: Duration = Duration::from_secs(60);

/// From this many staged bytes on, an upload uses the chunk index, so that a retry does not send them again.
const INDEXED: u64 = 1 << 20;

/// The journal is synced unasked once it has grown by this many bytes. It is looked at this long after a write.
const BEHIND: u64 = 32 << 20;
const BEHIND_PAUSE: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Uploads {
    /// Lives as long as the running upload.
    running: Weak<Progress>,
    /// The session's traffic in bytes when it began.
    traffic: u64,
    /// Why the last upload failed, and since when uploads have been failing.
    pub(super) failure: Option<(String, Instant)>,
}

impl Uploads {
    /// Bytes that the running upload has read.
    pub(super) fn read(&self) -> Option<u64> {
        self.running.upgrade().map(|progress| progress.bytes_read.load(Ordering::Relaxed))
    }

    /// About how many of those have left this machine. On a slow link, reading is minutes ahead.
    fn sent(&self, session: &Session) -> Option<u64> {
        let (progress, scheme) = (self.running.upgrade()?, session.scheme());
        let due = progress.bytes_stored.load(Ordering::Relaxed) as f64 * scheme.n() as f64 / scheme.k() as f64;
        // Nodes confirm in large steps. The traffic is finer, but forgets closed connections.
        let sent = session.traffic().saturating_sub(self.traffic).max(progress.bytes_sent.load(Ordering::Relaxed));
        let share = sent as f64 / due.max(1.0);
        Some((self.read()? as f64 * share.min(1.0)) as u64)
    }
}

impl Volume {
    /// What the cluster does not have yet.
    #[must_use]
    pub fn waiting(&self) -> Waiting {
        let staged = self.view().staging.as_ref().map(Staging::waiting).unwrap_or_default();
        let uploads = self.uploads.lock();
        let sent = uploads.sent(&self.session);
        let (uploading, uploaded) = (sent.is_some(), sent.unwrap_or(0).min(staged.bytes));
        Waiting { uploading, uploaded, why: uploads.failure.clone().map(|(why, _)| why), ..staged }
    }

    /// Makes all changes so far durable on the local disk.
    pub async fn sync(&self) -> io::Result<()> {
        let Some(job) = self.view().staging.as_ref().map(Staging::sync) else { return Ok(()) };
        off_thread(job).await
    }

    pub(in crate::mount) async fn fsync(&self) -> Result<(), Errno> {
        self.sync().await.map_err(|error| self.disk_failed(&error))?;
        if self.settings.sync_cluster { self.flush().await.map_err(|error| self.fail(error)) } else { Ok(()) }
    }

    /// Makes one attempt to commit all changes so far. After an error, or if it is dropped, they stay staged.
    pub async fn flush(&self) -> Result<(), UploadError> {
        let Some(wanted) = self.position() else { return Ok(()) };
        let mut committed = self.committed.lock().await;
        let Some(position) = self.position().filter(|_| *committed < wanted) else { return Ok(()) };
        let progress = Arc::new(Progress::default());
        self.uploads.lock().traffic = self.session.traffic();
        self.uploads.lock().running = Arc::downgrade(&progress);
        let done = self.upload(&progress).await;
        let mut uploads = self.uploads.lock();
        match (&done, uploads.failure.take()) {
            (Err(error), before) => {
                uploads.failure = Some((error.to_string(), before.map_or_else(Instant::now, |(_, since)| since)));
                self.tell(Event::UploadFailed(error.to_string()));
            }
            (Ok(()), Some(_)) => self.tell(Event::Uploaded),
            (Ok(()), None) => {}
        }
        done.map(|()| *committed = position)
    }

    /// The journal's position, if any change waits.
    fn position(&self) -> Option<u64> {
        self.view().staging.as_ref().filter(|staging| !staging.changes().is_empty()).map(Staging::position)
    }

    fn has_plenty(&self) -> bool {
        self.view().staging.as_ref().is_some_and(|staging| staging.bytes() >= PLENTY)
    }

    pub(super) fn has_garbage(&self) -> bool {
        self.view().staging.as_ref().is_some_and(Staging::has_garbage)
    }

    /// Lets the disk work during a large copy. A commit needs the journal synced, and would wait for all of it.
    pub(super) async fn write_behind(&self) {
        let mut synced = self.view().staging.as_ref().map_or(0, Staging::position);
        loop {
            self.growing.notified().await;
            tokio::time::sleep(BEHIND_PAUSE).await;
            let Some(position) = self.position().filter(|position| *position >= synced + BEHIND) else { continue };
            synced = position;
            if self.has_plenty() {
                self.pressed.notify_waiters();
            }
            if let Err(error) = self.sync().await {
                self.disk_failed(&error);
            }
        }
    }

    pub(super) async fn keep_uploading(&self) {
        let mut pause = QUIET;
        loop {
            self.until_due().await;
            while self.flush().await.is_err() {
                self.tidy().await;
                tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
                pause = RETRY_LIMIT.min(pause * 2);
            }
            pause = QUIET;
        }
    }

    pub(super) async fn until_due(&self) {
        let (mut seen, mut first, mut last) = (None, Instant::now(), Instant::now());
        while !self.has_plenty() {
            let is_pressed = tokio::time::timeout(TICK, self.pressed.notified()).await.is_ok();
            let (position, now) = (self.position(), Instant::now());
            if std::mem::replace(&mut seen, position) != position {
                last = now;
            }
            if position.is_none() {
                first = now;
                self.tidy().await;
            } else if is_pressed || now >= (last + QUIET).min(first + OLDEST) {
                return;
            }
        }
    }

    /// Frees what can be freed of the staging. A failure only delays that.
    async fn tidy(&self) {
        if self.has_garbage()
            && let Err(error) = self.checkpoint().await
        {
            self.disk_failed(&error);
        }
    }

    pub(super) async fn checkpoint(&self) -> io::Result<()> {
        // The job keeps the turn, because it runs on if this future is dropped.
        let (turn, view) = (self.recording.clone().lock_owned().await, self.view.clone());
        off_thread(move || {
            let _turn = turn;
            let Some(job) = view.lock().staging.as_mut().map(Staging::checkpoint) else { return Ok(()) };
            let freed = job()?;
            let _closed_without_the_lock = view.lock().staging.as_mut().map(|staging| staging.release(freed));
            Ok(())
        })
        .await
    }

    fn upload<'a>(&'a self, progress: &'a Progress) -> BoxFuture<'a, Result<(), UploadError>> {
        Box::pin(async move {
            let is_retry = self.uploads.lock().failure.is_some();
            if is_retry {
                self.session.cluster().try_refresh().await;
            }
            let mut writer = self.session.writer().await?;
            let freeze = |staging: &mut Staging| (staging.freeze(self.session.now_ms()), staging.bytes());
            let Some((frozen, bytes)) = self.view().staging.as_mut().map(freeze) else { return Ok(()) };
            if bytes >= INDEXED || is_retry {
                writer.know_chunks(false).await?;
            }
            // The vault must never be ahead of the journal: after a power cut, older changes would undo the commit.
            let (commit, synced) =
                tokio::join!(Commit::prepare(&self.session, &mut writer, &frozen, progress), self.sync());
            synced?;
            let mut commit = commit?;

            let (turn, news) = (self.recording.clone().lock_owned().await, std::mem::take(&mut commit.news));
            let announce = self.view().staging.as_mut().map(|staging| staging.announce(&frozen, news));
            off_thread(move || announce.map_or(Ok(()), |job| job()).map(|()| drop(turn))).await?;
            let committed = writer.commit().await?;
            commit.conflicts.drain(..).chain(committed.conflicts).for_each(|both| self.tell(Event::Conflict(both)));

            let space = Space::of(&self.session).await;
            let base = self.base_after(&self.base()).await?;
            let landed = commit.landed(&frozen, &base).await?;
            self.view().settle(frozen, &landed, base);
            match (space, &mut *self.space.lock()) {
                (Some(space), known) => *known = space,
                (None, known) => known.room = known.room.saturating_sub(bytes),
            }
            // The cluster has the changes, so the upload counts even if the local disk fails now.
            if let Err(error) = self.checkpoint().await {
                self.disk_failed(&error);
            }
            Ok(())
        })
    }
}
