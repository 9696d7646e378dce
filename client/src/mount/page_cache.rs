//! Removes the bytes of a refused write from the kernel's page cache.
//!
//! The kernel copies a write into its cache before it sends the request, and newer kernels keep those pages after an
//! error. So they are invalidated before the program gets the error.
//!
//! The invalidation locks each page, and the kernel may hold one until the request is answered: a last page that the
//! write fills only in part and that was not cached, or a mapped page under writeback. The request does not tell
//! whether it does. So the invalidation runs on a thread of its own, and the answer goes out once that has finished or
//! is blocked. Pages are invalidated in order, and a partly filled page that stays locked is not readable.

use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use fuser::{INodeNo, Notifier};

use super::error::own_thread;

/// Interval between two checks of the invalidating thread. It is short, because a process that is killed while that
/// thread is blocked cannot exit until its connection is aborted, as by `umount -f`.
const POLL: Duration = Duration::from_micros(100);

/// The thread counts as blocked after so many checks in a row. Other holders of a page's lock release it sooner.
const BLOCKED_CHECKS: u32 = 3;

/// Longest delay of the answer, in case the thread's state cannot be read.
const DEADLINE: Duration = Duration::from_secs(2);

/// The kernel's page cache of one mount.
#[derive(Clone, Default)]
pub(super) struct PageCache(Arc<OnceLock<Notifier>>);

impl PageCache {
    /// Must be called before the first request is served.
    pub(super) fn connect(&self, notifier: Notifier) {
        let _ = self.0.set(notifier);
    }

    /// Invalidates the pages of a write, and then calls `refuse` to answer its request.
    pub(super) async fn discard(&self, ino: INodeNo, range: Range<u64>, refuse: impl FnOnce() + Send + 'static) {
        let Some(notifier) = self.0.get().cloned() else { return refuse() };
        let discard = move || {
            if let Err(error) = invalidate(notifier, ino, range) {
                tracing::warn!(%error, "the kernel may still show the bytes of a refused write");
            }
            refuse();
        };
        // Without a thread, the dropped reply answers with `EIO`.
        let _ = own_thread(discard).await;
    }
}

/// Returns when the range is invalidated, or when the invalidation waits for a locked page.
fn invalidate(notifier: Notifier, ino: INodeNo, range: Range<u64>) -> io::Result<()> {
    let (send_task, task) = mpsc::sync_channel(1);
    let (send_result, result) = mpsc::sync_channel(1);
    thread::Builder::new().name("invalidate".into()).spawn(move || {
        let _ = send_task.send(fs::read_link("/proc/thread-self"));
        let len = range.end - range.start;
        let _ = send_result.send(notifier.inval_inode(ino, range.start.cast_signed(), len.cast_signed()));
    })?;
    let task = task.recv().map_err(io::Error::other)??;
    let stat = Path::new("/proc").join(task).join("stat");
    let began = Instant::now();
    let mut blocked_checks = 0;
    while blocked_checks < BLOCKED_CHECKS {
        match result.recv_timeout(POLL) {
            Err(RecvTimeoutError::Timeout) if began.elapsed() < DEADLINE => {}
            ended => return ended.map_err(io::Error::other)?,
        }
        let is_blocked = fs::read_to_string(&stat).is_ok_and(|stat| is_uninterruptible(&stat));
        blocked_checks = if is_blocked { blocked_checks + 1 } else { 0 };
    }
    Ok(())
}

/// Whether a thread's `stat` file shows the state `D`. The state follows the name, which is in parentheses.
fn is_uninterruptible(stat: &str) -> bool {
    stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('D'))
}
