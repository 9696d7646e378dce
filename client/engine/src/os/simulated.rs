//! Lets a task run on a simulated machine, so that a seed alone decides what it stores.
//!
//! An [`Environment`](crate::session::Environment) replaces the network, the clock and randomness. This replaces the
//! rest that reaches a vault: the host's name, the metadata of local files that no program can set, and threads. The
//! program itself never runs on a simulated machine.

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

/// Runs work that blocks its thread. A simulation has only one.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    if is_on() { work() } else { tokio::task::block_in_place(work) }
}

/// A random factor for a pause. A simulation takes the smallest.
pub(crate) fn jitter(range: std::ops::Range<f64>) -> f64 {
    if is_on() { range.start } else { rand::random_range(range) }
}
