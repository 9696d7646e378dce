//! Lets a task run on a simulated machine, so that a seed alone decides what it stores.
//!
//! An [`Environment`](crate::session::Environment) replaces the network, the clock and randomness. This replaces the
//! rest that reaches a vault: the host's name, its disks, the metadata of local files that no program can set, and
//! threads. The program itself never runs on a simulated machine.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::Volume;

thread_local! {
    /// The name of the disk at each mount point. Like the folders, all machines of a simulation share them.
    static MOUNTS: RefCell<BTreeMap<PathBuf, String>> = RefCell::default();
}

tokio::task_local! {
    static HOST: String;
}

/// Runs `work` on a machine called `host`. Tasks that it spawns do not inherit that.
pub async fn on<T>(host: String, work: impl Future<Output = T>) -> T {
    HOST.scope(host, work).await
}

/// The name of the simulated machine that this task runs on.
pub fn host() -> Option<String> {
    HOST.try_with(Clone::clone).ok()
}

pub(crate) fn is_on() -> bool {
    HOST.try_with(|_| ()).is_ok()
}

/// Lets a folder count as the mount point of this disk, or with `None` as a plain folder again.
pub fn mount(folder: &Path, disk: Option<&str>) {
    MOUNTS.with_borrow_mut(|mounts| match disk {
        Some(name) => mounts.insert(folder.into(), name.into()),
        None => mounts.remove(folder),
    });
}

/// The simulated machine's disks. Each is known by its source.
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

/// On a mounted disk, each write leaves a trace. The machine's own file system gives no such evidence, as on Windows.
pub(crate) fn traces_writes(place: &Path) -> Option<bool> {
    is_on().then(|| MOUNTS.with_borrow(|mounts| mounts.keys().any(|point| place.starts_with(point))))
}

/// Runs work that blocks its thread. A simulation has only one.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    if is_on() { work() } else { tokio::task::block_in_place(work) }
}

/// A random factor for a pause. A simulation takes the smallest.
pub(crate) fn jitter(range: std::ops::Range<f64>) -> f64 {
    if is_on() { range.start } else { rand::random_range(range) }
}
