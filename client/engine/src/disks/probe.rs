//! Asks a disk that may never answer. No system call on a dead share can be cancelled, so a thread is left behind.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use potluck_proto::sync::Mutex;

use crate::os::mount_table::ask_server;

/// How long a share may take to answer. A NAS needs half of this to wake its disks.
const DEADLINE: Duration = Duration::from_secs(60);

/// An answer holds for so long, as a list may name thousands of files on one share.
const FRESH: Duration = Duration::from_secs(10);

static OVERDUE: LazyLock<Mutex<BTreeMap<PathBuf, JoinHandle<()>>>> = LazyLock::new(Mutex::default);
static ANSWERED: LazyLock<Mutex<BTreeMap<PathBuf, Instant>>> = LazyLock::new(Mutex::default);

/// Runs a question about a path. `None` if it takes too long, and at once while an earlier one about that path hangs.
pub fn ask_within<T: Send + 'static>(
    path: &Path,
    deadline: Duration,
    question: impl FnOnce(&Path) -> T + Send + 'static,
) -> Option<T> {
    OVERDUE.lock().retain(|_, thread| !thread.is_finished());
    if OVERDUE.lock().contains_key(path) {
        return None;
    }
    let (sender, receiver) = mpsc::channel();
    let asked = path.to_owned();
    let thread = std::thread::Builder::new().spawn(move || drop(sender.send(question(&asked)))).ok()?;
    receiver.recv_timeout(deadline).inspect_err(|_| drop(OVERDUE.lock().insert(path.into(), thread))).ok()
}

/// Whether the server of a mount answers, if only with an error.
pub(super) fn answers(point: &Path) -> bool {
    ANSWERED.lock().retain(|_, at| at.elapsed() < FRESH);
    let is_fresh = ANSWERED.lock().contains_key(point);
    if is_fresh {
        return true;
    }
    let has_answered = ask_within(point, DEADLINE, ask_server).is_some();
    ANSWERED.lock().extend(has_answered.then(|| (point.into(), Instant::now())));
    has_answered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hung_path_is_waited_for_once() {
        let (_keeps_it_waiting, never) = mpsc::channel::<()>();
        assert_eq!(ask_within(Path::new("/hung"), Duration::ZERO, move |_| never.recv()), None);
        assert_eq!(ask_within(Path::new("/hung"), DEADLINE, |_| 1), None);
        assert_eq!(ask_within(Path::new("/sound"), DEADLINE, |_| 1), Some(1));
    }
}
