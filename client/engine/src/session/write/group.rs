//! Group commit: concurrent small puts share stripes and one commit.
//!
//! Puts that arrive during a commit join the next one, and a lone put starts at once. If fewer puts are waiting than
//! the last commit had, its callers get a moment to submit their next put.

use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use super::sealers::Preparer;
use super::writer::{Preparing, Writer};
use crate::session::{Committed, Meta, Progress, Session, SessionError, Stored};

/// Most puts per commit, and most queued for the next.
const TOGETHER: usize = 1024;

/// Longest wait for a batch to reach the size of the last one.
const MOMENT: Duration = Duration::from_millis(1);

/// Most bytes queued or in progress; further puts wait. A larger file waits for all the others.
const WAITING: usize = 32 << 20;

/// Why a put of a group failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum GroupError {
    /// This put failed, or its whole batch did.
    #[error(transparent)]
    Put(Arc<SessionError>),
    /// An earlier error ended the group, and this file was not committed. Start a new group.
    #[error("the group of puts has ended and this file was not stored: start a new group")]
    Ended,
}

struct Request {
    key: Bytes,
    meta: Meta,
    source: Preparing<Cursor<Bytes>>,
    told: oneshot::Sender<Result<Stored, GroupError>>,
    room: OwnedSemaphorePermit,
}

/// A writer that many callers share to put small files.
pub struct Group {
    requests: mpsc::Sender<Request>,
    room: Arc<Semaphore>,
    preparer: Preparer,
    task: JoinHandle<Result<Option<Committed>, GroupError>>,
}

pub(in crate::session) async fn group(session: &Session) -> Result<Group, SessionError> {
    let writer = session.writer().await?;
    let preparer = writer.preparer();
    let (requests, waiting) = mpsc::channel(TOGETHER);
    Ok(Group {
        requests,
        room: Arc::new(Semaphore::new(WAITING)),
        preparer,
        task: tokio::spawn(serve(writer, waiting)),
    })
}

impl Group {
    /// Puts a file at `key` ([`crate::vault::path::file`]) and returns once it is committed. Among concurrent puts to
    /// one key, any may win.
    pub async fn put(&self, key: Bytes, meta: Meta, bytes: Bytes) -> Result<Stored, GroupError> {
        let units = bytes.len().clamp(1, WAITING) as u32;
        let room = self.room.clone().acquire_many_owned(units).await.map_err(|_| GroupError::Ended)?;
        let source = self.preparer.begin(Cursor::new(bytes));
        let (told, outcome) = oneshot::channel();
        let request = Request { key, meta, source, told, room };
        self.requests.send(request).await.map_err(|_| GroupError::Ended)?;
        outcome.await.map_err(|_| GroupError::Ended)?
    }

    /// Waits for all puts. Returns the totals of the commits; `None` if there were none.
    pub async fn close(self) -> Result<Option<Committed>, GroupError> {
        drop(self.requests);
        match self.task.await {
            Ok(ended) => ended,
            Err(error) => Err(GroupError::Put(Arc::new(SessionError::Internal(error.to_string())))),
        }
    }
}

/// Commits batch after batch until the channel closes or an error ends the group.
async fn serve(mut writer: Writer, mut requests: mpsc::Receiver<Request>) -> Result<Option<Committed>, GroupError> {
    let progress = Progress::default();
    let mut batch = Vec::with_capacity(TOGETHER);
    let mut sum = None;
    let mut last = 0;
    while requests.recv_many(&mut batch, TOGETHER).await > 0 {
        let over = Instant::now() + MOMENT;
        while batch.len() < last {
            let room = TOGETHER - batch.len();
            match timeout_at(over, requests.recv_many(&mut batch, room)).await {
                Ok(more) if more > 0 => {}
                _ => break,
            }
        }
        last = batch.len();
        let mut put = Vec::with_capacity(batch.len());
        let mut failed = None;
        for Request { key, meta, source, told, room } in batch.drain(..) {
            if failed.is_some() {
                // Dropping the sender tells the caller that the group has ended.
                continue;
            }
            match writer.put_prepared(key, meta, source, &progress).await {
                Ok(stored) => put.push((told, stored, room)),
                // A bad name fails only its own put.
                Err(error @ (SessionError::WrongKind { .. } | SessionError::Path(_))) => {
                    let _ = told.send(Err(GroupError::Put(Arc::new(error))));
                }
                Err(error) => failed = Some(error),
            }
        }
        let committed = match failed {
            None => writer.checkpoint(&progress).await,
            Some(error) => Err(error),
        };
        match committed {
            Ok(committed) => {
                sum = Some(committed.after(sum.take()));
                put.into_iter().for_each(|(told, stored, _)| _ = told.send(Ok(stored)));
            }
            Err(error) => {
                let error = GroupError::Put(Arc::new(error));
                put.into_iter().for_each(|(told, ..)| _ = told.send(Err(error.clone())));
                return Err(error);
            }
        }
    }
    Ok(sum)
}
