//! Accesses a disk that may hang, with a timeout.
//!
//! A system call on a dead network share cannot be cancelled. So the call runs on its own thread, which is abandoned if
//! it takes too long. At most one thread is abandoned for each path.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use potluck_proto::sync::Mutex;

use crate::os::mount_table::wait_for_server;

/// How long a share may take to respond. A NAS needs about half of this to spin up its disks.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a response is cached. A list of paths may name thousands of files on one share.
const CACHE_TIME: Duration = Duration::from_secs(10);

/// The abandoned threads, by the path on which each hangs.
static HUNG_THREADS: LazyLock<Mutex<BTreeMap<PathBuf, JoinHandle<()>>>> = LazyLock::new(Mutex::default);
/// The mounts that have responded recently, and when.
static RECENT_RESPONSES: LazyLock<Mutex<BTreeMap<PathBuf, Instant>>> = LazyLock::new(Mutex::default);

/// Runs a function on a path with a timeout. Returns `None` if it takes too long, and does so immediately while an
/// earlier call for that path still hangs.
pub fn access_with_timeout<T: Send + 'static>(
    path: &Path,
    timeout: Duration,
    access: impl FnOnce(&Path) -> T + Send + 'static,
) -> Option<T> {
    HUNG_THREADS.lock().retain(|_, thread| !thread.is_finished());
    if HUNG_THREADS.lock().contains_key(path) {
        return None;
    }
    let (sender, receiver) = mpsc::channel();
    let asked = path.to_owned();
    let thread = std::thread::Builder::new().spawn(move || drop(sender.send(access(&asked)))).ok()?;
    let result = receiver.recv_timeout(timeout).ok();
    if result.is_none() {
        HUNG_THREADS.lock().insert(path.into(), thread);
    }
    result
}

/// Returns whether the server of a mount responds, even if only with an error.
pub(super) fn is_responsive(mount_point: &Path) -> bool {
    RECENT_RESPONSES.lock().retain(|_, at| at.elapsed() < CACHE_TIME);
    let is_fresh = RECENT_RESPONSES.lock().contains_key(mount_point);
    if is_fresh {
        return true;
    }
    let has_answered = access_with_timeout(mount_point, RESPONSE_TIMEOUT, wait_for_server).is_some();
    if has_answered {
        RECENT_RESPONSES.lock().insert(mount_point.into(), Instant::now());
    }
    has_answered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hung_path_is_waited_for_once() {
        let (_keeps_it_waiting, never) = mpsc::channel::<()>();
        assert_eq!(access_with_timeout(Path::new("/hung"), Duration::ZERO, move |_| never.recv()), None);
        assert_eq!(access_with_timeout(Path::new("/hung"), RESPONSE_TIMEOUT, |_| 1), None);
        assert_eq!(access_with_timeout(Path::new("/sound"), RESPONSE_TIMEOUT, |_| 1), Some(1));
    }
}
