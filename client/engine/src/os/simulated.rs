//! Test support: runs a task on a simulated computer, so that a seed alone decides what it stores.
//!
//! A session's `Environment` replaces the network, the clock and randomness. This module replaces the other inputs that
//! reach a vault: the host's name, its disks, the file metadata that no program can set, and threads. Most functions
//! return `None` outside a simulation, and the caller then asks the real system.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::Volume;

thread_local! {
    /// The name of the disk at each mount point. All computers of a simulation share them, as they share the folders.
    static MOUNTS: RefCell<BTreeMap<PathBuf, String>> = RefCell::default();
}

tokio::task_local! {
    static HOST: String;
}

/// Runs `work` on a simulated computer called `host`. Tasks that it spawns do not inherit that.
pub async fn on<T>(host: String, work: impl Future<Output = T>) -> T {
    HOST.scope(host, work).await
}

/// Returns the name of the simulated computer that this task runs on.
pub(crate) fn host() -> Option<String> {
    HOST.try_with(Clone::clone).ok()
}

/// Whether this task runs in a simulation.
pub(crate) fn is_on() -> bool {
    HOST.try_with(|_| ()).is_ok()
}

/// Makes a folder the mount point of this disk, or with `None` a plain folder again.
pub fn mount(folder: &Path, disk: Option<&str>) {
    MOUNTS.with_borrow_mut(|mounts| match disk {
        Some(name) => mounts.insert(folder.into(), name.into()),
        None => mounts.remove(folder),
    });
}

/// Returns the simulated disks. Each is identified by its `source`.
pub(crate) fn volumes() -> Option<Vec<Volume>> {
    let volume = |(path, name): (&PathBuf, &String)| Volume {
        path: path.clone(),
        source: format!("/dev/simulated/{name}"),
        ..Volume::default()
    };
    is_on().then(|| MOUNTS.with_borrow(|mounts| mounts.iter().map(volume).collect()))
}

pub(crate) fn is_mount_point(folder: &Path) -> Option<bool> {
    is_on().then(|| MOUNTS.with_borrow(|mounts| mounts.contains_key(folder)))
}

/// Whether every write at this path updates the file's change time. That holds on a mounted disk, but not on the
/// simulated computer's own file system, which behaves like Windows.
pub(crate) fn has_reliable_ctime(place: &Path) -> Option<bool> {
    is_on().then(|| MOUNTS.with_borrow(|mounts| mounts.keys().any(|point| place.starts_with(point))))
}

/// Runs blocking work. A simulation has only one thread, so there it runs inline.
pub(crate) fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    if is_on() { work() } else { tokio::task::block_in_place(work) }
}

/// Returns a random factor for a pause. A simulation always gets the smallest.
pub(crate) fn jitter(range: std::ops::Range<f64>) -> f64 {
    if is_on() { range.start } else { rand::random_range(range) }
}
