//! The gateway's access to the vault's files, and the memory limits for downloads.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, stream};
use potluck_engine::session::objects::ObjectStore;
use potluck_engine::{Entry, EntryKind, Reader};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::body::ByteStream;
use crate::error::GatewayError;

/// A download's *window* is the number of bytes that it fetches ahead of the client. To bound the memory, only a few
/// downloads at once get a large or a medium window. Only a window of two stripes saturates the uplinks of all holders.
const LARGE_WINDOW: usize = 40 << 20;
const MEDIUM_WINDOW: usize = 8 << 20;
const SMALL_WINDOW: usize = 512 << 10;
const MAX_LARGE_WINDOWS: usize = 1;
const MAX_MEDIUM_WINDOWS: usize = 4;

/// The windows of one size, with a permit for each download that may use one.
struct WindowPool {
    window_len: usize,
    permits: Arc<Semaphore>,
}

/// The vault's files and the download windows, shared by all callers.
pub(crate) struct VaultStore {
    pub(crate) objects: ObjectStore,
    /// The pool of the largest windows comes first.
    window_pools: [WindowPool; 2],
}

impl VaultStore {
    pub(crate) fn new(objects: ObjectStore) -> Arc<Self> {
        let pool = |window_len, count| WindowPool { window_len, permits: Arc::new(Semaphore::new(count)) };
        let window_pools = [pool(LARGE_WINDOW, MAX_LARGE_WINDOWS), pool(MEDIUM_WINDOW, MAX_MEDIUM_WINDOWS)];
        Arc::new(Self { objects, window_pools })
    }

    /// Streams a range of a file. `view` reads the committed state of the vault in which `entry` was found.
    pub(crate) fn read(&self, view: &Reader, entry: Entry, range: Range<u64>) -> ByteStream {
        let (window_len, window_permit) = self.reserve_window(range.end - range.start);
        let file = view.open(entry).stream(range).with_window(window_len);
        // The stream holds the window's permit until it is dropped.
        stream::unfold((file, window_permit), |(mut file, window_permit)| async {
            let buffer = file.next().await?.map_err(GatewayError::from);
            Some((buffer, (file, window_permit)))
        })
        .boxed()
    }

    /// Returns the length of the largest free window, and its permit. A short download gets the small window, which
    /// needs no permit.
    fn reserve_window(&self, download_len: u64) -> (usize, Option<OwnedSemaphorePermit>) {
        if download_len > SMALL_WINDOW as u64 {
            for pool in &self.window_pools {
                if let Ok(permit) = pool.permits.clone().try_acquire_owned() {
                    return (pool.window_len, Some(permit));
                }
            }
        }
        (SMALL_WINDOW, None)
    }

    pub(crate) fn now_ns(&self) -> i64 {
        i64::try_from(self.objects.session().now_ms()).unwrap_or(0).saturating_mul(1_000_000)
    }

    /// Gives an entry the current time and the default mode, and clears all its other attributes.
    pub(crate) fn with_fresh_metadata(&self, entry: Entry) -> Entry {
        let mode = if entry.kind == EntryKind::Dir { 0o755 } else { 0o644 };
        Entry { mode, mtime_ns: self.now_ns(), other_attributes: Vec::new(), ..entry }
    }
}

/// Returns an entry's modification time for HTTP, which has whole seconds and no dates before 1970.
pub(crate) fn modified_time(entry: &Entry) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(entry.mtime_ns / 1_000_000_000).unwrap_or(0))
}
