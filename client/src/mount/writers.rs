//! Detects the close by a file's last writer, in the order in which the kernel issued the requests. From that point on,
//! the mount's commits may include a new or truncated file, so that other devices see it.
//!
//! The kernel sends a close in the background, and two threads serve requests. So if a program closes a file and opens
//! it again, the open may be served first, and the file would never seem to be without a writer. Request IDs give the
//! true order.

use std::collections::HashMap;

use fuser::{FileHandle, RequestId};
use potluck_proto::sync::Mutex;

/// The files that are open for writing, by inode.
#[derive(Default)]
pub(super) struct OpenWriters(Mutex<HashMap<u64, Writers>>);

#[derive(Default)]
struct Writers {
    /// The request that has opened each handle.
    opened: HashMap<FileHandle, RequestId>,
    last_truncation: Option<RequestId>,
}

impl OpenWriters {
    pub(super) fn opened(&self, ino: u64, handle: FileHandle, request: RequestId) {
        self.0.lock().entry(ino).or_default().opened.insert(handle, request);
    }

    /// Records a request that changes the file's size. Call it before the truncation is applied.
    pub(super) fn truncating(&self, ino: u64, request: RequestId) {
        self.0.lock().entry(ino).and_modify(|writers| writers.last_truncation = Some(request));
    }

    /// Calls `finish` if this was the last writer at the time of `request`, and no later request has truncated the
    /// file.
    pub(super) fn closed(&self, ino: u64, handle: FileHandle, request: RequestId, finish: impl FnOnce()) {
        let mut files = self.0.lock();
        let Some(writers) = files.get_mut(&ino) else { return };
        let was_writer = writers.opened.remove(&handle).is_some();
        let others_opened_later = writers.opened.values().all(|opened| *opened > request);
        let is_truncated_later = writers.last_truncation.is_some_and(|truncation| truncation >= request);
        if was_writer && others_opened_later && !is_truncated_later {
            finish();
        }
        if writers.opened.is_empty() {
            files.remove(&ino);
        }
    }
}
