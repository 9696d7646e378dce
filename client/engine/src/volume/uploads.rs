//! Decides when to upload, and keeps the staging in step with each commit.
//!
//! The order is: freeze, upload and sync, record the versions, commit, show the new state, write a checkpoint.
//! After a failure or a crash at any point, the changes are still staged, and the next attempt knows its own work.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::commit::{Commit, UploadError};
use super::line::may_be_absence;
use super::rebase::{IfUnreadable, OldBase, RebasePlan};
use super::staging::{Change, Frozen, Scope, Staging, Waiting};
use super::{Event, Volume, VolumeError, off_thread};
use crate::human;
use crate::session::{Progress, Session, SessionError, State};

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

/// The exit code of the errors that absent nodes cause.
const AWAY: u8 = 5;

/// How long a failed upload waits to hear whether the nodes refuse this device.
const ASKING: Duration = Duration::from_secs(1);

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
    /// What the last upload has left out, if it has stored the rest.
    pub(super) held: Option<Held>,
    /// The journal's position up to which an upload has done all that it can.
    covered: Option<u64>,
    /// The last upload has found no room for its data.
    pub(super) lacks_room: bool,
}

/// Changes that a commit has left out. They make no upload due before their time.
pub(super) struct Held {
    keys: BTreeSet<Bytes>,
    bytes: u64,
    retry: Instant,
}

/// The changes that a commit has left out, and why the first of them.
type Left = (BTreeSet<Bytes>, Option<UploadError>);

impl Uploads {
    /// Bytes that the running upload has read.
    pub(super) fn read(&self) -> Option<u64> {
        self.running.upgrade().map(|progress| progress.bytes_read.load(Ordering::Relaxed))
    }

    /// About how many of those have left this machine. On a slow link, reading is minutes ahead.
    fn sent(&self, session: &Session) -> Option<u64> {
        let progress = self.running.upgrade()?;
        let scheme = session.scheme();
        let due = progress.bytes_stored.load(Ordering::Relaxed) as f64 * scheme.n() as f64 / scheme.k() as f64;
        // Nodes confirm in large steps. The traffic is finer, but forgets closed connections.
        let sent = session
            .connection()
            .traffic()
            .saturating_sub(self.traffic)
            .max(progress.bytes_sent.load(Ordering::Relaxed));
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
        let uploading = sent.is_some();
        let uploaded = sent.unwrap_or(0).min(staged.bytes);
        Waiting { uploading, uploaded, why: uploads.failure.clone().map(|(why, _)| why), ..staged }
    }

    /// Why the volume has no cluster, if it has none.
    #[must_use]
    pub fn offline(&self) -> Option<String> {
        self.session.cluster().members().cut_off().map(|why| why.to_string())
    }

    /// To a device that they refuse, the nodes look absent. This gives the refusal in the place of such an error.
    pub(super) fn cause(&self, error: SessionError) -> SessionError {
        let refusal = self.session.cluster().members().cut_off().filter(|why| why.revoked && error.exit_code() == AWAY);
        refusal.map_or(error, Into::into)
    }

    /// Makes all changes so far durable on the local disk.
    pub async fn sync(&self) -> io::Result<()> {
        let Some(job) = self.view().staging.as_ref().map(Staging::sync) else { return Ok(()) };
        off_thread(job).await
    }

    /// Makes all changes so far durable, and lets the next commit publish this file even if it is still open.
    pub async fn fsync(&self, ino: u64) -> Result<(), VolumeError> {
        let finished = self.view().finish(ino);
        finished.map_err(|error| self.disk_failed(&error))?;
        self.sync().await.map_err(|error| self.disk_failed(&error))?;
        if !self.settings.sync_cluster {
            return Ok(());
        }
        if self.line.is_given_up() && self.position().is_some() {
            return Err(self.fail("the cluster is away, so the changes are only on this computer's disk"));
        }
        loop {
            match self.flush().await {
                Err(_) if self.has_stored(ino) => return Ok(()),
                Err(UploadError::Session(why)) if may_be_absence(&why) && self.awaits_cluster().await => {}
                flushed => return flushed.map_err(|error| self.fail(error)),
            }
        }
    }

    /// Whether an upload that has left some changes out has stored those of a file, or all within a folder.
    fn has_stored(&self, ino: u64) -> bool {
        let Some(key) = self.view().key(ino) else { return false };
        let is_within =
            |held: &Bytes| *held == key || ((key.is_empty() || key.ends_with(b"/")) && held.starts_with(&key));
        self.uploads
            .lock()
            .held
            .as_ref()
            .is_some_and(|held| !held.keys.range(key.clone()..).next().is_some_and(is_within))
    }

    /// Makes one attempt to commit all changes so far. After an error, or if it is dropped, they stay staged. If the
    /// error is about one file or about room, the changes that it does not concern are committed.
    pub async fn flush(&self) -> Result<(), UploadError> {
        self.flush_as(Scope::All).await
    }

    pub async fn flush_as(&self, scope: Scope) -> Result<(), UploadError> {
        let Some(wanted) = self.position() else { return Ok(()) };
        let mut committed = self.committed.lock().await;
        let Some(position) = self.position().filter(|_| *committed < wanted) else { return Ok(()) };
        let progress = Arc::new(Progress::default());
        self.uploads.lock().traffic = self.session.connection().traffic();
        self.uploads.lock().running = Arc::downgrade(&progress);
        let (keys, why) = match self.upload_in_order(scope, &progress).await {
            Ok(left) => left,
            // Only removals can make room.
            Err(why) if why.is_for_room() => match self.upload(Scope::NoData, Staging::freeze, &progress).await {
                Ok((keys, _)) if keys.is_empty() => (keys, None),
                again => (again.unwrap_or_default().0, Some(why)),
            },
            Err(UploadError::Session(why)) => {
                if why.exit_code() == AWAY && self.session.cluster().members().cut_off().is_none() {
                    let _ = tokio::time::timeout(ASKING, self.session.cluster().connect()).await;
                }
                (BTreeSet::new(), Some(self.cause(why).into()))
            }
            Err(why) => (BTreeSet::new(), Some(why)),
        };
        self.note_end(position, keys, why.as_ref());
        why.map_or(Ok(()), Err).map(|()| *committed = position)
    }

    fn note_end(&self, position: u64, keys: BTreeSet<Bytes>, why: Option<&UploadError>) {
        let bytes = {
            let view = self.view();
            keys.iter().filter_map(|key| view.changes().get(key)).map(Change::bytes).sum()
        };
        let mut uploads = self.uploads.lock();
        let before = uploads.failure.take();
        let now = Instant::now();
        let since = before.as_ref().map_or(now, |(_, since)| *since);
        match (why.map(ToString::to_string), before) {
            (Some(why), before) => {
                // A held file fails with each upload of the others.
                if keys.is_empty() || before.is_none_or(|(told, _)| told != why) {
                    self.tell(Event::UploadFailed(why.clone()));
                }
                uploads.failure = Some((why, since));
            }
            (None, Some(_)) => self.tell(Event::Uploaded),
            (None, None) => {}
        }
        let retry = now + (now - since).clamp(QUIET, RETRY_LIMIT);
        uploads.covered = (why.is_none() || !keys.is_empty()).then_some(position);
        uploads.held = (!keys.is_empty()).then_some(Held { keys, bytes, retry });
        uploads.lacks_room = why.is_some_and(UploadError::is_for_room);
    }

    /// The journal's position, if any change waits.
    fn position(&self) -> Option<u64> {
        self.view().staging.as_ref().filter(|staging| !staging.changes().is_empty()).map(Staging::position)
    }

    /// The same, unless only held changes and unfinished files wait, and nothing has happened to them.
    pub(super) fn news(&self) -> Option<u64> {
        let covered = self.uploads.lock().covered;
        self.position().filter(|position| Some(*position) != covered)
    }

    fn has_plenty(&self) -> bool {
        let held = self.uploads.lock().held.as_ref().map_or(0, |held| held.bytes);
        self.view().staging.as_ref().is_some_and(|staging| staging.bytes() >= held + PLENTY)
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
            while self.flush().await.is_err() && self.uploads.lock().held.is_none() {
                self.tidy().await;
                tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
                pause = RETRY_LIMIT.min(pause * 2);
            }
            pause = QUIET;
        }
    }

    pub(super) async fn until_due(&self) {
        let mut seen = None;
        let mut first = Instant::now();
        let mut last = Instant::now();
        self.finish_overdue();
        while !self.has_plenty() {
            let is_pressed = tokio::time::timeout(TICK, self.pressed.notified()).await.is_ok();
            self.finish_overdue();
            let position = self.news();
            let now = Instant::now();
            if self.uploads.lock().held.as_ref().is_some_and(|held| now >= held.retry) {
                return;
            }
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
        let turn = self.recording.clone().lock_owned().await;
        let view = self.view.clone();
        off_thread(move || {
            let _turn = turn;
            let Some(job) = view.lock().staging.as_mut().map(Staging::checkpoint) else { return Ok(()) };
            let freed = job()?;
            let _closed_without_the_lock = view.lock().staging.as_mut().map(|staging| staging.release(freed));
            Ok(())
        })
        .await
    }

    /// A small save that came before a large copy gets a commit of its own. One that came after it cannot: each commit
    /// shows one moment, and the save may depend on the copy, as a branch of git does on its pack.
    async fn upload_in_order(&self, scope: Scope, progress: &Progress) -> Result<Left, UploadError> {
        if self.view().staging.as_ref().is_some_and(|staging| staging.has_small_save_before(PLENTY)) {
            self.upload(scope, Staging::freeze_small_save, progress).await?;
        }
        self.upload(scope, Staging::freeze, progress).await
    }

    /// Freezes the changes for a commit onto `base`, with the pins that their file groups need there.
    async fn freeze_for(
        &self,
        base: &State,
        freeze: fn(&mut Staging, u64) -> Frozen,
    ) -> Result<Option<Frozen>, UploadError> {
        let _turn = self.rebasing.lock().await;
        let plan = self.plan_rebase(OldBase::Known(&self.base().state), base, 0, IfUnreadable::Fail).await?;
        let mut view = self.view();
        plan.apply(&mut view, self.session.now_ms())?;
        let Some(staging) = &mut view.staging else { return Ok(None) };
        let mut frozen = freeze(staging, self.session.now_ms());
        let first_missing = staging.first_move_missing_in(base);
        frozen.moves.retain(|step| step.position >= first_missing);
        Ok(Some(frozen))
    }

    fn upload<'a>(
        &'a self,
        scope: Scope,
        freeze: fn(&mut Staging, u64) -> Frozen,
        progress: &'a Progress,
    ) -> BoxFuture<'a, Result<Left, UploadError>> {
        Box::pin(async move {
            let is_retry = self.uploads.lock().failure.is_some();
            if is_retry {
                self.session.cluster().try_refresh().await;
            }
            let mut writer = self.session.writer().await?;
            let Some(frozen) = self.freeze_for(writer.base(), freeze).await? else { return Ok(Left::default()) };
            if let Some(staging) = &self.view().staging
                && !frozen.moves.is_empty()
            {
                writer.before_sending(staging.announce_moves(&frozen));
            }
            let is_on_shown_base = writer.base().files_id() == self.base().state.files_id();
            let bytes: u64 = frozen.changes.values().map(Change::bytes).sum();
            if bytes >= INDEXED || is_retry {
                writer.know_chunks(false).await?;
            }
            // The vault must never be ahead of the journal: after a power cut, older changes would undo the commit.
            let search = self.view().upload_search.clone();
            let commit = Commit::prepare((&self.session, &search), &mut writer, (&frozen, scope), progress);
            let (commit, synced) = tokio::join!(commit, self.sync());
            synced?;
            let mut commit = commit?;

            let turn = self.recording.clone().lock_owned().await;
            let news = std::mem::take(&mut commit.news);
            let announce = self.view().staging.as_mut().map(|staging| staging.announce(&frozen, news));
            off_thread(move || announce.map_or(Ok(()), |job| job()).map(|()| drop(turn))).await?;
            let own_files = writer.files_id().await?;
            let committed = writer.commit().await?;
            commit.conflicts.drain(..).chain(committed.conflicts).for_each(|both| self.tell_conflict(both));
            for (key, bytes) in commit.zeroed.drain(..) {
                self.tell(Event::Zeroed(human::name(&key), bytes));
            }

            let space = *self.space.lock();
            let space = space.after(&self.session, committed.bytes_stored).await;
            let base = self.base_after(&self.base()).await?;
            let why = commit.why.take();
            // Waiting for an unfinished file is no failure.
            let mut held = std::mem::take(&mut commit.stuck);
            if !held.is_empty() {
                held.extend(commit.held.iter().cloned());
            }
            let landed = commit.landed(&self.session, &frozen, &base).await?;
            let turn = self.rebasing.lock().await;
            let plan = if is_on_shown_base && base.state.files_id() == own_files {
                RebasePlan::default()
            } else {
                let shown = self.base();
                let since = if landed.held.is_empty() { frozen.position } else { 0 };
                self.plan_rebase(OldBase::Known(&shown.state), &base.state, since, IfUnreadable::Fail).await?
            };
            self.session.offline().keep_own_commit(&base.state);
            self.settle(frozen, landed, plan, base)?;
            drop(turn);
            *self.space.lock() = space;
            // The cluster has the changes, so the upload counts even if the local disk fails now.
            if let Err(error) = self.checkpoint().await {
                self.disk_failed(&error);
            }
            Ok((held, why))
        })
    }
}
