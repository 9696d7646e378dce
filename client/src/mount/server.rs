//! The `StagingServer` owns a locked *staging folder*, in which a mount keeps its uncommitted (*staged*) changes, and
//! the *volume*, the file system that shows and uploads them. It serves the folder's Unix socket (see `control`),
//! through which *callers*, commands such as `potluck umount`, send requests.
//!
//! A writable mount has one for its whole life. So does a command that uploads the changes which a mount has left.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use potluck_engine::session::{Session, State};
use potluck_engine::volume::settings::VolumeSettings;
use potluck_engine::volume::staging::{Staging, UploadScope};
use potluck_engine::volume::{Volume, VolumeEvent};
use tokio::net::UnixListener;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::control::{ControlConnection, ControlReply, ControlRequest, REPORT_INTERVAL, StagingReport};
use super::erase_protocol;
use super::error::MountError;
use super::events::{MountEvent, describe_amount};
use super::kernel::KernelMount;
use super::staging_folder::StagingFolder;

/// The maximum number of callers that are served concurrently. Others wait in the listen backlog.
const MAX_CALLERS: usize = 64;

/// How long callers are given to receive the final result.
const FINAL_REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a mount may take to notice that it has been unmounted.
const UNMOUNT_DETECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The result for a caller; a failure has a message and an exit code. With `None` the connection is closed, and the
/// caller retries with the folder's next holder.
type CallResult = Option<Result<(), (String, u8)>>;

#[derive(Clone)]
enum ServerPhase {
    Starting,
    Mounted(KernelMount),
    /// The folder is unmounted, and the final upload is running.
    Unmounted,
    Finished(CallResult),
}

/// Holds a staging folder and serves its socket. Dropping it releases the folder.
pub(super) struct StagingServer {
    shared: Arc<ServerState>,
    server: JoinSet<()>,
}

struct ServerState {
    place: StagingFolder,
    volume: Arc<Volume>,
    phase: watch::Sender<ServerPhase>,
    /// Signals that a new mount wants the folder.
    wanted: Notify,
}

impl StagingServer {
    /// Opens a volume that shows `state` with the changes in `staging`, and starts listening on the socket of the
    /// folder `place`.
    pub(super) async fn start(
        (session, state): (&Session, &State),
        settings: VolumeSettings,
        place: &StagingFolder,
        staging: Staging,
        events: mpsc::Sender<VolumeEvent>,
        notify: &mut impl FnMut(MountEvent),
    ) -> Result<Self, MountError> {
        if !place.is_for(session.vault_id()) {
            return Err(MountError::Foreign(place.folder().into()));
        }
        notify(MountEvent::Torn(place.clone(), staging.torn_bytes()));
        let waiting = staging.pending_changes();
        if waiting.changes > 0 {
            notify(MountEvent::Resumed(place.mountpoint().into(), waiting));
        }
        let volume = Volume::open(session, state, settings, Some(staging), events).await;
        let phase = watch::Sender::new(ServerPhase::Starting);
        let wanted = Notify::new();
        let shared = Arc::new(ServerState { place: place.clone(), volume, phase, wanted });
        let mut server = JoinSet::new();
        server.spawn(shared.clone().serve(place.listen()?));
        Ok(Self { shared, server })
    }

    pub(super) fn volume(&self) -> Arc<Volume> {
        self.shared.volume.clone()
    }

    /// Records that the volume is now mounted, and starts to accept callers.
    pub(super) fn attached(&self, attachment: KernelMount) {
        self.shared.phase.send_replace(ServerPhase::Mounted(attachment));
    }

    /// Returns when a caller has unmounted the folder.
    pub(super) async fn unmounted(&self) {
        self.shared.unmounted().await;
    }

    /// Uploads until nothing is staged, an attempt fails, or a new mount wants the folder.
    pub(super) async fn drain(
        &self,
        scope: UploadScope,
        events: &mut mpsc::Receiver<VolumeEvent>,
        notify: &mut impl FnMut(MountEvent),
    ) -> Result<(), MountError> {
        let ServerState { volume, phase, wanted, .. } = &*self.shared;
        phase.send_replace(ServerPhase::Unmounted);
        let mut upload = pin!(async {
            // The computer may be shutting down, so sync first. `finish` syncs again and reports a failure.
            let _ = volume.sync().await;
            // Programs can still write to the open files of a detached mount.
            volume.await_closes().await;
            while volume.pending_changes().changes > 0 {
                volume.resolve_unfinished().await.map_err(|error| MountError::System(io::Error::other(error)))?;
                volume.flush_scope(scope).await?;
            }
            Ok(())
        });
        // Events about the upload's failure or recovery are dropped, because the result reports that.
        let news = |event| {
            matches!(event, VolumeEvent::Conflict(_) | VolumeEvent::Zeroed(..)).then_some(MountEvent::Event(event))
        };
        let done = loop {
            tokio::select! {
                            done = &mut upload => break done,
                            () = wanted.notified() => break Err(MountError::Yielded),
                            () = sleep(REPORT_INTERVAL) => notify(MountEvent::Progress(volume.pending_changes())),
            Some(event) = events.recv() => {
            if let Some(news) = news(event) {
            notify(news);
            }
            }
                        }
        };
        while let Ok(event) = events.try_recv() {
            if let Some(news) = news(event) {
                notify(news);
            }
        }
        done
    }

    /// Syncs the remaining changes and sends callers the result. `uploaded` is the result of `drain`. Succeeds if no
    /// changes remain, however the upload ended.
    pub(super) async fn finish(mut self, uploaded: Result<(), MountError>) -> Result<(), MountError> {
        let synced = self.shared.volume.sync().await;
        self.shared.volume.unpin_bases();
        let done = match (uploaded, synced) {
            _ if self.shared.volume.pending_changes().changes == 0 => Ok(()),
            (_, Err(error)) => Err(MountError::Io(self.shared.place.folder().into(), error)),
            (Err(MountError::Yielded), _) => Err(MountError::Yielded),
            (uploaded, _) => Err(self.shared.left(uploaded.err().unwrap_or(MountError::Terminated))),
        };
        self.shared.phase.send_replace(ServerPhase::Finished(answer(&done)));
        let _ = timeout(FINAL_REPLY_TIMEOUT, self.server.join_next()).await;
        done
    }
}

fn answer(done: &Result<(), MountError>) -> CallResult {
    match done {
        Ok(()) => Some(Ok(())),
        Err(MountError::Yielded) => None,
        Err(error) => Some(Err((error.to_string(), error.exit_code()))),
    }
}

impl ServerState {
    /// Wraps an error with a description of the changes that remain staged.
    fn left(&self, why: MountError) -> MountError {
        let path = self.place.mountpoint().into();
        let what = describe_amount(&self.volume.pending_changes());
        MountError::NotUploaded { path, what, why: Box::new(why) }
    }

    async fn wait_for_phase(&self, wanted: impl FnMut(&ServerPhase) -> bool) -> ServerPhase {
        self.phase.subscribe().wait_for(wanted).await.map_or(ServerPhase::Finished(None), |phase| phase.clone())
    }

    async fn unmounted(&self) {
        self.wait_for_phase(|phase| matches!(phase, ServerPhase::Unmounted | ServerPhase::Finished(_))).await;
    }

    async fn finished_result(&self) -> CallResult {
        let ServerPhase::Finished(answer) =
            self.wait_for_phase(|phase| matches!(phase, ServerPhase::Finished(_))).await
        else {
            return None;
        };
        answer
    }

    async fn serve(self: Arc<Self>, listener: UnixListener) {
        self.wait_for_phase(|phase| !matches!(phase, ServerPhase::Starting)).await;
        let mut callers = JoinSet::new();
        loop {
            tokio::select! {
                _ = self.finished_result() => break,
                Some(_) = callers.join_next() => {}
                accepted = listener.accept(), if callers.len() < MAX_CALLERS => match accepted {
                    Ok((stream, _)) => _ = callers.spawn(self.clone().serve_caller(ControlConnection::new(stream))),
                    // The process has too many open files.
                    Err(_) => sleep(REPORT_INTERVAL).await,
                },
            }
        }
        drop(listener);
        while callers.join_next().await.is_some() {}
    }

    /// Executes one caller's request, and sends it progress reports until the result.
    async fn serve_caller(self: Arc<Self>, mut connection: ControlConnection) -> Option<()> {
        let request = connection.receive().await.ok()?;
        if request == ControlRequest::Erase {
            return erase_protocol::serve(connection, &self.volume).await.ok();
        }
        let finished = Notify::new();
        let work = async {
            let answer = self.execute(request).await;
            finished.notify_one();
            answer
        };
        let reports = async {
            while timeout(REPORT_INTERVAL, finished.notified()).await.is_err() {
                connection.send(&self.report()).await?;
            }
            connection.send(&self.report()).await
        };
        // A caller that disconnects or stops reading does not block the upload.
        let (answer, reported) = tokio::join!(work, reports);
        reported.ok()?;
        connection.send(&ControlReply::Done(answer?)).await.ok()
    }

    fn attachment(&self) -> Option<KernelMount> {
        let ServerPhase::Mounted(attachment) = self.phase.borrow().clone() else { return None };
        Some(attachment)
    }

    fn report(&self) -> ControlReply {
        let mounted = self.attachment().and_then(|attachment| attachment.path()).map(Into::into);
        let waiting = self.volume.pending_changes();
        let offline = self.volume.offline_reason();
        ControlReply::Report(StagingReport { pid: Some(std::process::id()), mounted, waiting, torn: 0, offline })
    }

    async fn flush(&self, scope: UploadScope) -> CallResult {
        self.volume.await_closes().await;
        tokio::select! {
            done = self.volume.flush_scope(scope) => answer(&done.map_err(|why| self.left(why.into()))),
            answer = self.finished_result() => answer,
        }
    }

    async fn execute(&self, request: ControlRequest) -> CallResult {
        match (request, self.attachment()) {
            (ControlRequest::Status | ControlRequest::Erase, _) => Some(Ok(())),
            (ControlRequest::Flush, Some(_)) => self.flush(UploadScope::All).await,
            (ControlRequest::AcceptLoss, _) => self.flush(UploadScope::AcceptLoss).await,
            (ControlRequest::Unmount, Some(attachment)) => {
                if let failed @ Err(_) = attachment.unmount(false).await {
                    return answer(&failed);
                }
                // The kernel does not end the FUSE session while a container still has a copy of the mount.
                self.phase.send_modify(|phase| {
                    if matches!(phase, ServerPhase::Mounted(_)) {
                        *phase = ServerPhase::Unmounted;
                    }
                });
                self.finished_result().await
            }
            // Without a mount, the final upload is running already.
            (ControlRequest::Flush | ControlRequest::Unmount, None) => self.finished_result().await,
            (ControlRequest::Yield, attachment) => {
                let is_mounted = attachment.and_then(|attachment| attachment.path()).is_some();
                if is_mounted || timeout(UNMOUNT_DETECTION_TIMEOUT, self.unmounted()).await.is_err() {
                    // Any reply tells the caller that this process keeps the folder.
                    return Some(Ok(()));
                }
                self.wanted.notify_one();
                self.finished_result().await;
                None
            }
        }
    }
}
