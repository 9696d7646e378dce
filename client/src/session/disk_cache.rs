//! Keeps chunks and objects that were read on the local disk, encrypted, for this session and for others.
//!
//! The cache never fails a read: an absent, damaged or unreadable page is a miss. A read never waits for a write, and
//! races a slow disk against the cluster.

mod files;

use std::io;
use std::ops::Range;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::transport::Executor;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use self::files::{Files, Wait};
use crate::vault::pages::Pages;
use crate::vault::seal::PLAIN_LIMIT;

/// The range that stands for a whole plaintext.
pub(super) const WHOLE: Range<usize> = 0..PLAIN_LIMIT;

/// Most bytes that wait to be written. Further plaintexts are not cached.
const QUEUE_BYTES: u32 = 48 << 20;

/// A waiting plaintext counts this many bytes more than its length.
const QUEUE_COST: u32 = 256;

/// Most threads that wait for reads. A disk that hangs must leave the runtime some.
const READERS: usize = 2;

/// How long the disk may take before the cluster is asked too.
const HEAD_START: Duration = Duration::from_millis(250);

/// How long the disk may still take after the cluster has failed.
const LAST_RESORT: Duration = Duration::from_secs(10);

/// How long a closing session waits for the queue.
const SETTLE: Duration = Duration::from_secs(2);

/// How often an idle cache looks whether other programs need its space.
const FIT_INTERVAL: Duration = Duration::from_secs(10);

type Queued = (Pages, Bytes, OwnedSemaphorePermit);

pub(super) struct DiskCache {
    files: Arc<Files>,
    readers: Executor,
    /// A read has used up its head start, and no read has ended since.
    stuck: Arc<AtomicBool>,
    queue: mpsc::Sender<Queued>,
    room: Arc<Semaphore>,
}

impl DiskCache {
    /// Opens or makes a cache of at most `bytes` in `folder`.
    pub(super) fn open(folder: &Path, bytes: u64) -> io::Result<Self> {
        let (files, (queue, queued)) = (Arc::new(Files::open(folder, bytes)?), mpsc::channel());
        let written = files.clone();
        std::thread::Builder::new().name("cache".into()).spawn(move || write(&written, &queued))?;
        let room = Arc::new(Semaphore::new(QUEUE_BYTES as usize));
        Ok(Self { files, readers: Executor::threads(READERS), stuck: Arc::default(), queue, room })
    }

    /// Queues a verified plaintext, unless the disk is too far behind.
    pub(super) fn keep(&self, pages: Pages, plain: &Bytes) {
        if let Ok(share) = self.room.clone().try_acquire_many_owned(plain.len() as u32 + QUEUE_COST) {
            // The writer lives as long as the queue.
            let _ = self.queue.send((pages, plain.clone(), share));
        }
    }

    /// Waits briefly until the queue is written.
    pub(super) async fn settle(&self) {
        let _ = timeout(SETTLE, self.room.acquire_many(QUEUE_BYTES)).await;
    }

    /// Whether the plaintext is probably here. Its first page is the first to be overwritten.
    pub(super) async fn has(&self, pages: Pages) -> bool {
        let found = self.read_or(pages, 0..1, async { Ok::<_, ()>(Bytes::new()) }).await;
        found.is_ok_and(|bytes| !bytes.is_empty())
    }

    /// Reads a range of a plaintext, clipped to its end, or gives the result of `fetch`. The first poll suffices if the
    /// kernel has the pages in memory.
    pub(super) async fn read_or<E>(
        &self,
        pages: Pages,
        range: Range<usize>,
        fetch: impl Future<Output = Result<Bytes, E>>,
    ) -> Result<Bytes, E> {
        match read(&self.files, &pages, &range, Wait::No) {
            Ok(Some(bytes)) => Ok(bytes),
            Ok(None) => fetch.await,
            Err(_) => {
                let (files, stuck) = (self.files.clone(), self.stuck.clone());
                let reading = self.readers.run(move || {
                    let found = read(&files, &pages, &range, Wait::Yes);
                    stuck.store(false, Ordering::Relaxed);
                    found
                });
                Box::pin(race(&self.stuck, async { reading.await.ok()?.ok()? }, fetch)).await
            }
        }
    }
}

/// Gives the first bytes that arrive. The disk has a head start unless it is stuck.
async fn race<E>(
    stuck: &AtomicBool,
    disk: impl Future<Output = Option<Bytes>>,
    fetch: impl Future<Output = Result<Bytes, E>>,
) -> Result<Bytes, E> {
    let (mut disk, mut fetch) = (pin!(disk), pin!(fetch));
    if !stuck.load(Ordering::Relaxed) {
        match timeout(HEAD_START, &mut disk).await {
            Ok(Some(bytes)) => return Ok(bytes),
            Ok(None) => return fetch.await,
            Err(_) => stuck.store(true, Ordering::Relaxed),
        }
    }
    tokio::select! {
        biased;
        found = &mut disk => match found {
            Some(bytes) => Ok(bytes),
            None => fetch.await,
        },
        fetched = &mut fetch => match fetched {
            Ok(bytes) => Ok(bytes),
            Err(error) => timeout(LAST_RESORT, disk).await.ok().flatten().ok_or(error),
        },
    }
}

fn read(files: &Files, pages: &Pages, range: &Range<usize>, wait: Wait) -> io::Result<Option<Bytes>> {
    let found = files.find(pages.label, wait)?.filter(|(_, len)| *len <= PLAIN_LIMIT);
    let Some((offset, len)) = found else { return Ok(None) };
    let range = range.start..range.end.min(len);
    let span = Pages::span(len, &range);
    let mut sealed = vec![0; span.len()];
    files.read(&mut sealed, offset.saturating_add(span.start as u64), wait)?;
    Ok(pages.open(len, &range, &sealed))
}

/// Writes the queue until the cache is dropped.
fn write(files: &Files, queue: &mpsc::Receiver<Queued>) {
    let (mut buffer, mut failing) = (Vec::new(), false);
    loop {
        let done = match queue.recv_timeout(FIT_INTERVAL) {
            Ok((pages, plain, _share)) => match pages.seal(&plain, &mut buffer) {
                Some(sealed) => files.add(pages.label, plain.len() as u32, sealed),
                None => Err(io::Error::other("the cipher failed")),
            },
            Err(RecvTimeoutError::Timeout) => files.fit().map(drop),
            Err(RecvTimeoutError::Disconnected) => return,
        };
        if !failing && let Err(error) = &done {
            tracing::warn!(%error, "the cache on disk cannot be written");
        }
        failing = done.is_err();
    }
}

#[cfg(test)]
mod tests;
