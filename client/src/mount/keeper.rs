//! Holds a staging folder with its volume, and answers other processes at the folder's socket.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use potluck_engine::session::{Session, State};
use potluck_engine::volume::settings::Settings;
use potluck_engine::volume::staging::{Scope, Staging};
use potluck_engine::volume::{Event, Volume};
use tokio::net::UnixListener;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::control::{Line, PACE, Reply, Report, Request};
use super::erase_protocol;
use super::error::MountError;
use super::kernel::Attachment;
use super::news::{News, amount};
use super::place::Place;

/// Most callers that are served at once. Others wait in the kernel's queue.
const CALLERS_LIMIT: usize = 64;

/// How long callers may take to hear of the end.
const FAREWELL: Duration = Duration::from_secs(1);

/// How long a mount may take to notice that it was unmounted.
const NOTICE: Duration = Duration::from_secs(3);

/// What a caller is told. With `None` the line is closed, and the caller turns to the folder's next holder.
type Answer = Option<Result<(), (String, u8)>>;

#[derive(Clone)]
enum Phase {
    Starting,
    Mounted(Attachment),
    /// Only the upload is left.
    Unmounted,
    Over(Answer),
}

/// Dropping it lets go of the folder.
pub(super) struct Keeper {
    shared: Arc<Shared>,
    server: JoinSet<()>,
}

struct Shared {
    place: Place,
    volume: Arc<Volume>,
    phase: watch::Sender<Phase>,
    /// A new mount wants the folder.
    wanted: Notify,
}

impl Keeper {
    pub(super) async fn start(
        (session, state): (&Session, &State),
        settings: Settings,
        place: &Place,
        staging: Staging,
        events: mpsc::Sender<Event>,
        tell: &mut impl FnMut(News),
    ) -> Result<Self, MountError> {
        if !place.is_for(session.vault_id()) {
            return Err(MountError::Foreign(place.folder().into()));
        }
        tell(News::Torn(place.clone(), staging.torn()));
        let waiting = staging.waiting();
        if waiting.changes > 0 {
            tell(News::Resumed(place.mountpoint().into(), waiting));
        }
        let volume = Volume::open(session, state, settings, Some(staging), events).await;
        let phase = watch::Sender::new(Phase::Starting);
        let wanted = Notify::new();
        let shared = Arc::new(Shared { place: place.clone(), volume, phase, wanted });
        let mut server = JoinSet::new();
        server.spawn(shared.clone().serve(place.listen()?));
        Ok(Self { shared, server })
    }

    pub(super) fn volume(&self) -> Arc<Volume> {
        self.shared.volume.clone()
    }

    pub(super) fn attached(&self, attachment: Attachment) {
        self.shared.phase.send_replace(Phase::Mounted(attachment));
    }

    /// Returns when a caller has unmounted the folder.
    pub(super) async fn unmounted(&self) {
        self.shared.unmounted().await;
    }

    /// Uploads until nothing is staged, an attempt fails, or a new mount wants the folder.
    pub(super) async fn drain(
        &self,
        scope: Scope,
        events: &mut mpsc::Receiver<Event>,
        tell: &mut impl FnMut(News),
    ) -> Result<(), MountError> {
        let Shared { volume, phase, wanted, .. } = &*self.shared;
        phase.send_replace(Phase::Unmounted);
        let mut upload = pin!(async {
            // The machine may be shutting down. `finish` syncs again and reports a failure.
            let _ = volume.sync().await;
            // Programs can still write to the open files of a detached mount.
            volume.await_closes().await;
            while volume.waiting().changes > 0 {
                volume.end_unfinished().await.map_err(|error| MountError::System(io::Error::other(error)))?;
                volume.flush_as(scope).await?;
            }
            Ok(())
        });
        // The result tells how the upload went.
        let news = |event| matches!(event, Event::Conflict(_) | Event::Zeroed(..)).then_some(News::Event(event));
        let done = loop {
            tokio::select! {
                done = &mut upload => break done,
                () = wanted.notified() => break Err(MountError::Yielded),
                () = sleep(PACE) => tell(News::Progress(volume.waiting())),
                Some(event) = events.recv() => news(event).into_iter().for_each(&mut *tell),
            }
        };
        std::iter::from_fn(|| events.try_recv().ok()).filter_map(news).for_each(tell);
        done
    }

    /// Syncs what is left and tells the callers. Succeeds if nothing is left, however the upload has ended.
    pub(super) async fn finish(mut self, uploaded: Result<(), MountError>) -> Result<(), MountError> {
        let synced = self.shared.volume.sync().await;
        self.shared.volume.unpin_bases();
        let done = match (uploaded, synced) {
            _ if self.shared.volume.waiting().changes == 0 => Ok(()),
            (_, Err(error)) => Err(MountError::Io(self.shared.place.folder().into(), error)),
            (Err(MountError::Yielded), _) => Err(MountError::Yielded),
            (uploaded, _) => Err(self.shared.left(uploaded.err().unwrap_or(MountError::Terminated))),
        };
        self.shared.phase.send_replace(Phase::Over(answer(&done)));
        let _ = timeout(FAREWELL, self.server.join_next()).await;
        done
    }
}

fn answer(done: &Result<(), MountError>) -> Answer {
    match done {
        Ok(()) => Some(Ok(())),
        Err(MountError::Yielded) => None,
        Err(error) => Some(Err((error.to_string(), error.exit_code()))),
    }
}

impl Shared {
    fn left(&self, why: MountError) -> MountError {
        let path = self.place.mountpoint().into();
        let what = amount(&self.volume.waiting());
        MountError::Left { path, what, why: Box::new(why) }
    }

    async fn reaches(&self, wanted: impl FnMut(&Phase) -> bool) -> Phase {
        self.phase.subscribe().wait_for(wanted).await.map_or(Phase::Over(None), |phase| phase.clone())
    }

    async fn unmounted(&self) {
        self.reaches(|phase| matches!(phase, Phase::Unmounted | Phase::Over(_))).await;
    }

    async fn over(&self) -> Answer {
        let Phase::Over(answer) = self.reaches(|phase| matches!(phase, Phase::Over(_))).await else { return None };
        answer
    }

    async fn serve(self: Arc<Self>, listener: UnixListener) {
        self.reaches(|phase| !matches!(phase, Phase::Starting)).await;
        let mut callers = JoinSet::new();
        loop {
            tokio::select! {
                _ = self.over() => break,
                Some(_) = callers.join_next() => {}
                accepted = listener.accept(), if callers.len() < CALLERS_LIMIT => match accepted {
                    Ok((stream, _)) => _ = callers.spawn(self.clone().serve_caller(Line::new(stream))),
                    // The process has too many open files.
                    Err(_) => sleep(PACE).await,
                },
            }
        }
        drop(listener);
        while callers.join_next().await.is_some() {}
    }

    async fn serve_caller(self: Arc<Self>, mut line: Line) -> Option<()> {
        let request = line.receive().await.ok()?;
        if request == Request::Erase {
            return erase_protocol::serve(line, &self.volume).await.ok();
        }
        let finished = Notify::new();
        let work = async {
            let answer = self.carry_out(request).await;
            finished.notify_one();
            answer
        };
        let reports = async {
            while timeout(PACE, finished.notified()).await.is_err() {
                line.send(&self.report()).await?;
            }
            line.send(&self.report()).await
        };
        // A caller that leaves or stops reading does not hold up the upload.
        let (answer, reported) = tokio::join!(work, reports);
        reported.ok()?;
        line.send(&Reply::Done(answer?)).await.ok()
    }

    fn attachment(&self) -> Option<Attachment> {
        let Phase::Mounted(attachment) = self.phase.borrow().clone() else { return None };
        Some(attachment)
    }

    fn report(&self) -> Reply {
        let mounted = self.attachment().and_then(|attachment| attachment.path()).map(Into::into);
        let waiting = self.volume.waiting();
        let offline = self.volume.offline();
        Reply::Report(Report { pid: Some(std::process::id()), mounted, waiting, torn: 0, offline })
    }

    async fn flush(&self, scope: Scope) -> Answer {
        self.volume.await_closes().await;
        tokio::select! {
            done = self.volume.flush_as(scope) => answer(&done.map_err(|why| self.left(why.into()))),
            answer = self.over() => answer,
        }
    }

    async fn carry_out(&self, request: Request) -> Answer {
        match (request, self.attachment()) {
            (Request::Status | Request::Erase, _) => Some(Ok(())),
            (Request::Flush, Some(_)) => self.flush(Scope::All).await,
            (Request::AcceptLoss, _) => self.flush(Scope::AcceptLoss).await,
            (Request::Unmount, Some(attachment)) => {
                if let failed @ Err(_) = attachment.unmount(false).await {
                    return answer(&failed);
                }
                // The kernel says nothing while a container still has a copy of the mount.
                self.phase.send_modify(|phase| {
                    if matches!(phase, Phase::Mounted(_)) {
                        *phase = Phase::Unmounted;
                    }
                });
                self.over().await
            }
            (Request::Flush | Request::Unmount, None) => self.over().await,
            (Request::Yield, attachment) => {
                let is_mounted = attachment.and_then(|attachment| attachment.path()).is_some();
                if is_mounted || timeout(NOTICE, self.unmounted()).await.is_err() {
                    // An answer says that this process stays.
                    return Some(Ok(()));
                }
                self.wanted.notify_one();
                self.over().await;
                None
            }
        }
    }
}
