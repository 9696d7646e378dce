//! Runs CPU-heavy and disk work: on a bounded number of threads, or inline in a simulation.
//!
//! It never runs async code.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;

/// Work on at most this many bytes is quicker than the handover to another thread.
const IN_PLACE: usize = 64 << 10;

/// Runs blocking work outside the async threads.
#[derive(Clone, Debug)]
pub struct Executor(Way);

#[derive(Clone, Debug)]
enum Way {
    /// On other threads, with one of so many permits each.
    Threads(Arc<Semaphore>, u16),
    /// In the calling task.
    Here,
    /// In the calling task, after this many milliseconds.
    Later(Arc<AtomicU64>),
    /// In the calling task. The result comes as many milliseconds later as the work has left here.
    Timed(Arc<AtomicU64>),
}

/// Why work gave no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExecutorError {
    /// The work panicked, with this message.
    #[error("the work panicked: {0}")]
    Panicked(String),
    /// The runtime or the executor is being shut down: the work was not begun.
    #[error("the runtime is being shut down")]
    ShuttingDown,
}

impl Executor {
    /// Work runs on tokio's blocking threads, at most `limit` (at least one) at a time; more waits.
    #[must_use]
    pub fn threads(limit: usize) -> Self {
        let limit = u16::try_from(limit.max(1)).unwrap_or(u16::MAX);
        Self(Way::Threads(Arc::new(Semaphore::new(limit.into())), limit))
    }

    /// Work runs at once in the calling task. Without threads a simulation is deterministic.
    #[must_use]
    pub fn inline() -> Self {
        Self(Way::Here)
    }

    /// Like [`Executor::inline`], but first waits `by_ms` milliseconds, to simulate a slow disk.
    #[must_use]
    pub fn slow(by_ms: Arc<AtomicU64>) -> Self {
        Self(Way::Later(by_ms))
    }

    /// Like [`Executor::inline`], for a simulated disk that writes to `owed_ms` how long the work would have taken.
    #[doc(hidden)]
    #[must_use]
    pub fn timed(owed_ms: Arc<AtomicU64>) -> Self {
        Self(Way::Timed(owed_ms))
    }

    /// One of the same kind with so many threads of its own, for work that may hang.
    #[doc(hidden)]
    #[must_use]
    pub fn apart(&self, limit: usize) -> Self {
        if matches!(self.0, Way::Threads(..)) { Self::threads(limit) } else { self.clone() }
    }

    /// Runs `work` and gives its result. Work that has begun runs to its end even if this future is dropped.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, ExecutorError> {
        let Way::Threads(slots, _) = &self.0 else {
            if let Way::Later(by_ms) = &self.0 {
                pause(by_ms.load(Ordering::Relaxed)).await;
            }
            let result = here(work);
            if let Way::Timed(owed_ms) = &self.0 {
                pause(owed_ms.swap(0, Ordering::Relaxed)).await;
            }
            return result;
        };
        let (give, given) = oneshot::channel();
        // The caller may be gone by then.
        let mut turn = on_thread(slots.clone(), Box::new(move || drop(give.send(work()))));
        (&mut turn.0).await.map_err(|_| ExecutorError::ShuttingDown)??;
        given.await.map_err(|_| ExecutorError::ShuttingDown)
    }

    /// Like [`Executor::run`], for work that costs as much as hashing `bytes` bytes. Small jobs run inline.
    pub async fn run_on<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ExecutorError> {
        if bytes <= IN_PLACE { Self::inline().run(work).await } else { self.run(work).await }
    }

    /// Waits for the work on other threads, and tells whether it ended in time. Afterwards no clone begins any there.
    pub async fn close(&self, deadline: Duration) -> bool {
        let Way::Threads(slots, limit) = &self.0 else { return true };
        let all = tokio::time::timeout(deadline, slots.acquire_many((*limit).into())).await;
        slots.close();
        all.is_ok()
    }
}

/// Runs `work` on another thread once a slot is free. Unlike [`Executor::run`] it is not generic, so it compiles once.
///
/// A separate task waits for the slot, because the caller's future may go unpolled. A slot granted to that future would
/// sit idle, and would deadlock a caller that is waiting for a second slot.
fn on_thread(slots: Arc<Semaphore>, work: Box<dyn FnOnce() + Send>) -> Turn {
    Turn(tokio::spawn(async move {
        let slot = slots.acquire_owned().await.map_err(|_| ExecutorError::ShuttingDown)?;
        let done = tokio::task::spawn_blocking(move || {
            // Held by the work, not by the waiter: work whose waiter has gone still counts.
            let _slot = slot;
            work();
        });
        done.await.map_err(|error| match error.try_into_panic() {
            Ok(panic) => ExecutorError::Panicked(message(&*panic)),
            Err(_) => ExecutorError::ShuttingDown,
        })
    }))
}

/// Cancels work that is still waiting for a slot when it is dropped.
struct Turn(JoinHandle<Result<(), ExecutorError>>);

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn pause(ms: u64) {
    if ms > 0 {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}

fn here<T>(work: impl FnOnce() -> T) -> Result<T, ExecutorError> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| ExecutorError::Panicked(message(&*panic)))
}

/// The text of a panic.
pub(super) fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("without a message").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;
    use std::sync::mpsc;

    #[tokio::test]
    async fn a_panic_is_an_error_and_the_executor_goes_on() {
        for executor in [Executor::inline(), Executor::threads(1)] {
            let panicked = executor.run(|| if true { panic!("no {}", 7) } else { 1 }).await;
            assert_eq!(panicked, Err(ExecutorError::Panicked("no 7".into())));
            assert_eq!(executor.run(|| 2).await, Ok(2));
        }
    }

    #[tokio::test]
    async fn an_unpolled_caller_keeps_no_slot() {
        let executor = Executor::threads(1);
        let (end, ended) = mpsc::channel();
        let first = tokio::spawn({
            let executor = executor.clone();
            async move { executor.run(move || ended.recv()).await }
        });
        tokio::task::yield_now().await;
        // This future queues for the slot and then goes unpolled.
        let mut idle = std::pin::pin!(executor.run(|| ()));
        assert!(futures_util::poll!(&mut idle).is_pending());
        tokio::task::yield_now().await;
        end.send(()).unwrap();
        assert_eq!(first.await.unwrap(), Ok(Ok(())));
        let next = tokio::time::timeout(Duration::from_secs(30), executor.run(|| 1)).await;
        assert_eq!(next.expect("the slot is free"), Ok(1));
        assert_eq!(idle.await, Ok(()));
    }

    #[tokio::test]
    async fn closing_waits_for_work_whose_caller_is_gone() {
        let (executor, (begin, begun), (end, ended)) = (Executor::threads(2), oneshot::channel(), mpsc::channel());
        tokio::select! {
            _ = executor.run(move || begin.send(()).map(|()| ended.recv())) => panic!("the work has ended"),
            _ = begun => {}
        }
        let mut closing = std::pin::pin!(executor.close(Duration::from_secs(30)));
        assert!(futures_util::poll!(&mut closing).is_pending());
        end.send(()).unwrap();
        assert!(closing.await);
        assert_eq!(executor.run(|| ()).await, Err(ExecutorError::ShuttingDown));
    }

    #[tokio::test]
    async fn no_more_than_the_limit_runs_at_once() {
        let executor = Executor::threads(2);
        let (running, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let work = (0..16).map(|_| {
            let (executor, running, most) = (executor.clone(), running.clone(), most.clone());
            async move {
                let work = move || {
                    most.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                    std::thread::yield_now();
                    running.fetch_sub(1, Ordering::SeqCst);
                };
                executor.run(work).await
            }
        });
        assert!(futures_util::future::join_all(work).await.into_iter().all(|result| result.is_ok()));
        assert!(most.load(Ordering::SeqCst) <= 2);
    }
}
