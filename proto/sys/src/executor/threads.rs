//! A queue of jobs for a bounded number of tokio's blocking threads.
//!
//! A thread goes straight from one job to the next. So a caller that is not polled holds no thread up, and a run of
//! small jobs needs few thread switches.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use potluck_proto::sync::Mutex;
use tokio::sync::Notify;

/// After this time a worker queues again for a thread, since the runtime's other blocking work may have none.
pub(super) const TIME_SLICE: Duration = Duration::from_millis(10);

type Job = Box<dyn FnOnce() + Send>;

pub(super) struct Threads {
    limit: usize,
    queue: Mutex<Queue>,
    /// A thread has found no more jobs.
    has_ended: Notify,
}

/// Jobs are dropped outside its lock, as that runs their callers' code.
#[derive(Default)]
struct Queue {
    /// By their tickets.
    waiting: BTreeMap<u64, Job>,
    tickets: u64,
    threads: usize,
    is_closed: bool,
}

impl Threads {
    pub(super) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit: limit.max(1), queue: Mutex::default(), has_ended: Notify::new() })
    }

    /// `None` if the queue is closed.
    pub(super) fn push(self: &Arc<Self>, job: Job) -> Option<Ticket> {
        let mut queue = self.queue.lock();
        if queue.is_closed {
            return None;
        }
        queue.tickets += 1;
        let number = queue.tickets;
        queue.waiting.insert(number, job);
        if queue.threads < self.limit {
            queue.threads += 1;
            drop(queue);
            let worker = Worker { threads: self.clone(), has_ended: false };
            tokio::task::spawn_blocking(move || worker.work());
        }
        Some(Ticket { threads: self.clone(), number })
    }

    /// Takes no more jobs, and tells whether the earlier ones have ended in time. If not, no other one begins.
    pub(super) async fn close(&self, deadline: Duration) -> bool {
        self.queue.lock().is_closed = true;
        let all_ended = async {
            loop {
                let has_ended = self.has_ended.notified();
                if self.queue.lock().threads == 0 {
                    return;
                }
                has_ended.await;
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

/// Dropping it withdraws its job, unless that has begun.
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

/// Counts as one of the threads until it has ended.
struct Worker {
    threads: Arc<Threads>,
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

    fn next_job(&mut self) -> Option<Job> {
        let mut queue = self.threads.queue.lock();
        self.has_ended = queue.waiting.is_empty();
        queue.threads -= usize::from(self.has_ended);
        queue.waiting.pop_first().map(|(_, job)| job)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if !self.has_ended {
            // A runtime that shuts down drops its workers unrun. The jobs' callers must not wait for ever.
            let mut queue = self.threads.queue.lock();
            queue.threads -= 1;
            let _jobs = std::mem::take(&mut queue.waiting);
            drop(queue);
        }
        self.threads.has_ended.notify_waiters();
    }
}
