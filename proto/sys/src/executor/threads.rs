//! The executor's job queue, served by a bounded number of tokio's blocking threads.
//!
//! A thread goes straight from one job to the next, without waiting for the first job's caller to take its result. So a
//! caller that is not being polled cannot block a thread, and a run of small jobs needs few thread switches.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use potluck_proto::sync::Mutex;
use tokio::sync::Notify;

/// After this time a worker returns its thread to tokio and queues for another, so that the runtime's other blocking
/// work is not starved.
pub(super) const TIME_SLICE: Duration = Duration::from_millis(10);

type BlockingJob = Box<dyn FnOnce() + Send>;

pub(super) struct Threads {
    limit: usize,
    queue: Mutex<JobQueue>,
    /// Notified when a worker has ended.
    worker_ended: Notify,
}

/// Jobs must be dropped outside this queue's lock, because dropping one runs its caller's destructors.
#[derive(Default)]
struct JobQueue {
    /// The queued jobs, by ticket number.
    waiting: BTreeMap<u64, BlockingJob>,
    /// The number of the last ticket that was issued.
    tickets: u64,
    worker_count: usize,
    is_closed: bool,
}

impl Threads {
    pub(super) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit: limit.max(1), queue: Mutex::default(), worker_ended: Notify::new() })
    }

    /// Queues a job, and starts a worker if the limit allows it. Returns `None` if the queue is closed.
    pub(super) fn push(self: &Arc<Self>, job: BlockingJob) -> Option<Ticket> {
        let mut queue = self.queue.lock();
        if queue.is_closed {
            return None;
        }
        queue.tickets += 1;
        let number = queue.tickets;
        queue.waiting.insert(number, job);
        if queue.worker_count < self.limit {
            queue.worker_count += 1;
            drop(queue);
            let worker = Worker { threads: self.clone(), has_ended: false };
            tokio::task::spawn_blocking(move || worker.work());
        }
        Some(Ticket { threads: self.clone(), number })
    }

    /// Stops accepting jobs, and returns whether the earlier ones finished in time. If not, those that have not begun
    /// are dropped.
    pub(super) async fn close(&self, deadline: Duration) -> bool {
        self.queue.lock().is_closed = true;
        let all_ended = async {
            loop {
                let worker_ended = self.worker_ended.notified();
                if self.queue.lock().worker_count == 0 {
                    return;
                }
                worker_ended.await;
            }
        };
        let is_in_time = tokio::time::timeout(deadline, all_ended).await.is_ok();
        let _late = std::mem::take(&mut self.queue.lock().waiting);
        is_in_time
    }
}

impl fmt::Debug for Threads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Threads({})", self.limit)
    }
}

/// A handle on a queued job. Dropping it cancels the job, unless that has begun.
#[derive(Debug)]
pub(super) struct Ticket {
    threads: Arc<Threads>,
    number: u64,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let _job = self.threads.queue.lock().waiting.remove(&self.number);
    }
}

/// Runs jobs until the queue is empty. It counts against the thread limit until then.
struct Worker {
    threads: Arc<Threads>,
    /// Whether the worker has found the queue empty, and so no longer counts against the limit.
    has_ended: bool,
}

impl Worker {
    fn work(mut self) {
        let began = Instant::now();
        while let Some(job) = self.next_job() {
            job();
            if began.elapsed() >= TIME_SLICE {
                tokio::task::spawn_blocking(move || self.work());
                return;
            }
        }
    }

    fn next_job(&mut self) -> Option<BlockingJob> {
        let mut queue = self.threads.queue.lock();
        self.has_ended = queue.waiting.is_empty();
        if self.has_ended {
            queue.worker_count -= 1;
        }
        queue.waiting.pop_first().map(|(_, job)| job)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if !self.has_ended {
            // A runtime that shuts down drops its workers unrun. The jobs' callers must not wait for ever.
            let mut queue = self.threads.queue.lock();
            queue.worker_count -= 1;
            let _jobs = std::mem::take(&mut queue.waiting);
            drop(queue);
        }
        self.threads.worker_ended.notify_waiters();
    }
}
