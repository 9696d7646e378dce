//! The steps that `backup` and `put` share: periodic checkpoints, the quota warning, and the report of a stalled
//! upload.

use std::io::{self, Read};

use super::report::{Event, Reporter};
use crate::session::{CHECKPOINT_INTERVAL, Progress, Session, SessionError, Writer};

/// Opens a stream to be stored as a file. A job calls it only when it is ready to read.
pub type OpenStream<'a> = &'a (dyn Fn() -> io::Result<Box<dyn Read + Send>> + Sync);

/// Commits a long job's work so far, if a checkpoint is due. A temporary failure is reported, and the job continues.
pub(super) async fn checkpoint(
    writer: &mut Writer,
    progress: &Progress,
    reporter: &dyn Reporter,
) -> Result<(), SessionError> {
    match writer.checkpoint_if_due(CHECKPOINT_INTERVAL, progress).await {
        Err(error) if error.may_commit_later() => {
            reporter.report(Event::CheckpointFailed(error));
            Ok(())
        }
        other => other.map(drop),
    }
}

/// Reports [`Event::QuotaShort`] if `new` bytes of files may not fit into the vault's quota.
pub async fn check_quota(session: &Session, new: u64, reporter: &dyn Reporter) {
    let room = session.capacity().quota().await.map(|quota| quota.free_bytes(session.scheme()));
    if let Some(room) = room.filter(|room| new > *room) {
        reporter.report(Event::QuotaShort { new, room });
    }
}

/// Runs an upload, and reports the first time that it waits for nodes.
pub async fn report_stall<T>(session: &Session, reporter: &dyn Reporter, upload: impl Future<Output = T>) -> T {
    let mut upload = Box::pin(upload);
    tokio::select! {
        biased;
        away = session.cluster().wait_for_stall() => reporter.report(Event::Stalled { away: &away }),
        done = &mut upload => return done,
    }
    upload.await
}
