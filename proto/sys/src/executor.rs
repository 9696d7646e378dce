//! Runs blocking work, such as hashing and disk I/O, off the async threads. In production it uses a bounded number of
//! threads. In a simulation it runs the work inline, which is deterministic, and can add a simulated disk latency.

mod threads;

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::oneshot;

use self::threads::{Threads, Ticket};

/// Work on at most this many bytes takes less time than handing it to another thread.
const MAX_INLINE_BYTES: usize = 64 << 10;

/// Runs blocking work outside the async threads.
#[derive(Clone, Debug)]
pub struct Executor(ExecutorMode);

#[derive(Clone, Debug)]
enum ExecutorMode {
    /// On other threads.
    Threads(Arc<Threads>),
    /// In the calling task.
    Inline,
    /// In the calling task, after this many milliseconds.
    DelayedBefore(Arc<AtomicU64>),
    /// In the calling task. The work stores its simulated duration here, in milliseconds, and the result is delayed by
    /// that.
    DelayedAfter(Arc<AtomicU64>),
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
    /// Creates an executor that runs work on tokio's blocking threads, at most `limit` (at least one) at a time.
    /// Further work is queued.
    #[must_use]
    pub fn threads(limit: usize) -> Self {
        Self(ExecutorMode::Threads(Threads::new(limit)))
    }

    /// Creates an executor that runs work at once in the calling task, for deterministic simulations.
    #[must_use]
    pub fn inline() -> Self {
        Self(ExecutorMode::Inline)
    }

    /// Like [`Executor::inline`], but first waits `delay_ms` milliseconds, to simulate a slow disk.
    #[must_use]
    pub fn slow(delay_ms: Arc<AtomicU64>) -> Self {
        Self(ExecutorMode::DelayedBefore(delay_ms))
    }

    /// Like [`Executor::inline`], for a simulated disk that writes to `duration_ms` how long the work would have taken.
    #[must_use]
    pub fn timed(duration_ms: Arc<AtomicU64>) -> Self {
        Self(ExecutorMode::DelayedAfter(duration_ms))
    }

    /// Creates a separate executor with `limit` threads of its own, for work that may hang. An inline executor is only
    /// cloned.
    #[must_use]
    pub fn with_own_threads(&self, limit: usize) -> Self {
        if matches!(self.0, ExecutorMode::Threads(..)) { Self::threads(limit) } else { self.clone() }
    }

    /// Runs `work` and returns its result. Work that has begun runs to its end even if this future is dropped.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, ExecutorError> {
        if matches!(self.0, ExecutorMode::Threads(_)) {
            self.start(work).result().await
        } else {
            self.run_inline(work).await
        }
    }

    /// Like [`Executor::run`], but the work is queued at once, before anybody waits for it.
    pub fn start<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> StartedWork<T> {
        let (sender, receiver) = oneshot::channel();
        // Sending fails if the caller has been dropped meanwhile, which is fine.
        let ticket = if let ExecutorMode::Threads(threads) = &self.0 {
            threads.push(Box::new(move || drop(sender.send(catch_panic(work)))))
        } else {
            let executor = self.clone();
            tokio::spawn(async move { drop(sender.send(executor.run_inline(work).await)) });
            None
        };
        StartedWork { receiver: AssertUnwindSafe(receiver), _ticket: ticket }
    }

    async fn run_inline<T>(&self, work: impl FnOnce() -> T) -> Result<T, ExecutorError> {
        if let ExecutorMode::DelayedBefore(delay_ms) = &self.0 {
            pause(delay_ms.load(Ordering::Relaxed)).await;
        }
        let result = catch_panic(work);
        if let ExecutorMode::DelayedAfter(duration_ms) = &self.0 {
            pause(duration_ms.swap(0, Ordering::Relaxed)).await;
        }
        result
    }

    /// Like [`Executor::run`], for work that costs as much as hashing `bytes` bytes. Small jobs run inline.
    pub async fn run_sized<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ExecutorError> {
        if bytes <= MAX_INLINE_BYTES { Self::inline().run(work).await } else { self.run(work).await }
    }

    /// Stops accepting work, also through clones, and waits for the queued and running work. Returns whether it
    /// finished within `deadline`.
    pub async fn close(&self, deadline: Duration) -> bool {
        let ExecutorMode::Threads(threads) = &self.0 else { return true };
        threads.close(deadline).await
    }
}

/// Work that [`Executor::start`] has queued. Dropping it cancels the work, unless that has begun.
#[derive(Debug)]
#[must_use]
pub struct StartedWork<T> {
    /// The wrapper only makes this type unwind-safe, which a channel by itself is not.
    receiver: AssertUnwindSafe<oneshot::Receiver<Result<T, ExecutorError>>>,
    /// Dropping this takes the work out of the queue. It is `None` for inline work, or if the executor is closed.
    _ticket: Option<Ticket>,
}

impl<T> StartedWork<T> {
    /// Waits for the work.
    pub async fn result(mut self) -> Result<T, ExecutorError> {
        (&mut self.receiver.0).await.map_err(|_| ExecutorError::ShuttingDown)?
    }
}

async fn pause(ms: u64) {
    if ms > 0 {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}

fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, ExecutorError> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| ExecutorError::Panicked(panic_message(&*panic)))
}

/// Returns the message in a panic's payload.
pub fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("without a message").to_string()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::mpsc;

    use super::*;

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
        let executor = Executor::threads(2);
        let (begin, begun) = oneshot::channel();
        let (end, ended) = mpsc::channel();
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
    async fn queued_work_is_dropped_with_its_caller() {
        let executor = Executor::threads(1);
        let held = Arc::new(());
        let (begin, begun) = oneshot::channel();
        let (end, ended) = mpsc::channel();
        let hung = executor.start(move || begin.send(()).map(|()| ended.recv()));
        begun.await.unwrap();
        let copy = held.clone();
        drop(executor.start(move || drop(copy)));
        assert_eq!(Arc::strong_count(&held), 1);
        let late = executor.start(|| ());
        assert!(!executor.close(Duration::ZERO).await);
        assert_eq!(late.result().await, Err(ExecutorError::ShuttingDown));
        end.send(()).unwrap();
        assert_eq!(hung.result().await, Ok(Ok(Ok(()))));
    }

    #[test]
    fn a_long_queue_does_not_keep_the_last_thread_from_other_work() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        let _entered = runtime.enter();
        let executor = Executor::threads(1);
        let (end, ended) = mpsc::channel();
        let (note, order) = mpsc::channel();
        let _long = executor.start(move || ended.recv().map(|()| std::thread::sleep(threads::TIME_SLICE)));
        let copy = note.clone();
        let _next = executor.start(move || copy.send("next job"));
        tokio::task::spawn_blocking(move || note.send("other work"));
        end.send(()).unwrap();
        assert_eq!(Vec::from_iter(order), ["other work", "next job"]);
    }

    #[test]
    fn a_runtime_that_has_shut_down_keeps_nobody_waiting() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let handle = runtime.handle().clone();
        drop(runtime);
        let _entered = handle.enter();
        let result = futures_util::FutureExt::now_or_never(Executor::threads(1).run(|| ()));
        assert_eq!(result, Some(Err(ExecutorError::ShuttingDown)));
    }

    #[tokio::test]
    async fn no_more_than_the_limit_runs_at_once() {
        let executor = Executor::threads(2);
        let running = Arc::new(AtomicUsize::new(0));
        let most = Arc::new(AtomicUsize::new(0));
        let work = (0..16).map(|_| {
            let executor = executor.clone();
            let running = running.clone();
            let most = most.clone();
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
