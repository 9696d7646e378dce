//! Runs the queue's source under many thread interleavings, with shuttle's locks in place of the real ones.
//!
//! A deadlock is detected at once, and its schedule is printed.

#[path = "queue.rs"]
#[expect(clippy::duplicate_mod, reason = "it is tried with other locks than those of the log")]
mod queue;

/// The primitives that the queue uses in these tests.
mod sync {
    pub(super) use shuttle::sync::atomic::{AtomicBool, Ordering};
    pub(super) use shuttle::sync::{Condvar, Mutex, MutexGuard, PoisonError};

    /// Allows a context switch before and after `set`, and after `get`.
    pub(super) struct OnceLock<T> {
        value: std::sync::OnceLock<T>,
        changes: AtomicBool,
    }

    impl<T> Default for OnceLock<T> {
        fn default() -> Self {
            Self { value: std::sync::OnceLock::new(), changes: AtomicBool::new(false) }
        }
    }

    impl<T> OnceLock<T> {
        pub(super) fn get(&self) -> Option<&T> {
            let value = self.value.get();
            self.changes.load(Ordering::SeqCst);
            value
        }

        pub(super) fn set(&self, value: T) -> Result<(), T> {
            self.changes.store(true, Ordering::SeqCst);
            let done = self.value.set(value);
            self.changes.store(true, Ordering::SeqCst);
            done
        }
    }

    pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
        mutex.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use shuttle::thread;

use self::queue::{Limits, Queue, Ticket};
use super::batch::{self, Batch, BatchLimits, PendingRecord, WrittenBatch};
use super::{AppendError, AppendResult};
use crate::store::segments::disk::Disk;
use crate::store::segments::disk::faults::{Faults, FaultyDisk};
use crate::store::segments::format::{ALIGNED_FROM, BLOCK, RECORD_LEN, RecordHeader, RecordKind};

/// Schedules per test: this many random ones, and as many with a few targeted context switches.
const ORDERS: usize = 2_000;

/// Context switches in a targeted schedule. Most bugs need no more.
const CHANGES: usize = 3;

/// Payload bytes of a short record. Two fill the shared buffer.
const SHORT: usize = 3 * RECORD_LEN;

/// Bytes of a long record. It leaves room in a batch for only a few short ones.
const LONG: usize = ALIGNED_FROM + BLOCK;

/// Two or three records fill the queue, and a batch.
const LIMITS: Limits = Limits {
    waiting: LONG + 8 * RECORD_LEN,
    batch: BatchLimits { bytes: LONG + 6 * RECORD_LEN, gathered: 8 * RECORD_LEN, records: 8 },
};

const THREADS: u8 = 3;
const RECORDS: u8 = 2;

/// The record whose batch fails, in tests that inject a failure.
const FAILS: u8 = 1;

/// Payload bytes by record number. One record exceeds the queue's limit.
fn payload_len(record: u8) -> usize {
    [SHORT, 0, LONG, SHORT, ALIGNED_FROM, SHORT][usize::from(record) % 6]
}

static DISK: LazyLock<FaultyDisk> = LazyLock::new(|| FaultyDisk::new(1, 1 << 20, Faults::default()));
static ZEROS: [u8; LONG] = [0; LONG];

/// The written records, in order.
#[derive(Default)]
struct Store {
    records: Vec<u8>,
    /// Those whose batch failed.
    failed: Vec<u8>,
    /// Any further write is a bug.
    sealed: bool,
}

type Records = Queue<Store>;

type Outcomes = Vec<(u8, AppendResult)>;

/// A record with its number as its key.
fn job(record: u8, payload_len: usize) -> PendingRecord<'static> {
    let header =
        RecordHeader { payload_len: payload_len as u32, ..RecordHeader::bare(RecordKind::Head, [record; 32], 0) };
    PendingRecord::new(&*DISK, header, &[], &[], &ZEROS[..payload_len])
}

fn everywhere(test: impl Fn() + Send + Sync + Clone + 'static) {
    shuttle::check_random(test.clone(), ORDERS);
    shuttle::check_pct(test, ORDERS, CHANGES);
}

/// Lays out a batch and checks its limits.
fn place(store: &Store, batch: &mut Batch) -> (WrittenBatch, Vec<u8>) {
    let records = batch.count() - 1;
    assert!(!store.sealed, "written after the end");
    assert!(records < LIMITS.batch.records && batch.short_bytes() as usize <= LIMITS.batch.gathered);
    assert!(batch.len() <= LIMITS.batch.bytes || records == 1);
    let written = batch.place(0, |_, _| {});
    let numbers: Vec<u8> = written.headers.iter().map(|header| header.key[0]).collect();
    assert_eq!(numbers.len(), records);
    // Imitate a slow disk.
    thread::yield_now();
    (written, numbers)
}

fn write(store: &mut Store, batch: &mut Batch) -> Result<WrittenBatch, AppendError> {
    let (written, numbers) = place(store, batch);
    store.records.extend(numbers);
    Ok(written)
}

/// As [`write`], but one record's batch fails.
fn write_some(store: &mut Store, batch: &mut Batch) -> Result<WrittenBatch, AppendError> {
    let (written, numbers) = place(store, batch);
    if numbers.contains(&FAILS) {
        store.failed = numbers;
        return Err(AppendError::Full);
    }
    store.records.extend(numbers);
    Ok(written)
}

fn enqueue(queue: &Records, job: PendingRecord<'_>, write: Writing) -> Result<Ticket, AppendError> {
    let ticket = queue.enqueue(job, DISK.pool(), &write);
    let (bytes, records) = queue.waiting();
    assert!(bytes <= LIMITS.waiting || records == 1, "{bytes} bytes wait, of {records} records");
    ticket
}

type Writing = fn(&mut Store, &mut Batch) -> Result<WrittenBatch, AppendError>;

/// Queues records, singly or together, and returns their outcomes.
fn bring(queue: &Records, thread: u8, write: Writing) -> Outcomes {
    let records = (0..RECORDS).map(|record| thread * RECORDS + record);
    let begin = |record| (record, enqueue(queue, job(record, payload_len(record)), write));
    let end = |(record, ticket): (u8, Result<Ticket, AppendError>)| {
        (record, ticket.and_then(|ticket| queue.wait(&ticket, &write)))
    };
    if thread.is_multiple_of(2) {
        let begun: Vec<_> = records.map(begin).collect();
        begun.into_iter().map(end).collect()
    } else {
        records.map(|record| end(begin(record))).collect()
    }
}

fn start(queue: &Arc<Records>, write: Writing) -> Vec<thread::JoinHandle<Outcomes>> {
    let begin = |number| {
        let queue = queue.clone();
        thread::spawn(move || bring(&queue, number, write))
    };
    (0..THREADS).map(begin).collect()
}

fn serve(queue: &Arc<Records>, write: Writing) -> thread::JoinHandle<()> {
    let queue = queue.clone();
    thread::spawn(move || queue.serve(write))
}

fn join<T>(threads: Vec<thread::JoinHandle<Vec<T>>>) -> Vec<T> {
    threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
}

/// Imitates the log sealing its last segment.
fn seal(queue: &Records) {
    queue.writer().sealed = true;
}

/// Checks that acknowledged records were written once and refused ones never, and that the queue is closed and empty.
fn compare(queue: &Records, outcomes: &Outcomes) {
    assert_eq!(enqueue(queue, job(0, 0), write).err(), Some(AppendError::Closed));
    assert_eq!(queue.waiting(), (0, 0));
    let mut told: Vec<u8> = Vec::new();
    for (record, outcome) in outcomes {
        if let Ok(header) = outcome {
            assert_eq!(header.key, [*record; 32], "another's outcome");
            told.push(*record);
        }
    }
    let mut written = queue.writer().records.clone();
    written.sort_unstable();
    told.sort_unstable();
    assert_eq!(told, written);
}

#[test]
#[ignore = "slow"]
fn a_writer_thread_writes_and_answers_each_record_once() {
    everywhere(|| {
        let queue = Arc::new(Queue::new(Store::default()));
        let server = serve(&queue, write);
        let outcomes = join(start(&queue, write));
        queue.close();
        assert!(queue.is_closed());
        server.join().unwrap();
        assert!(outcomes.iter().all(|(_, outcome)| outcome.is_ok()));
        compare(&queue, &outcomes);
    });
}

#[test]
#[ignore = "slow"]
fn without_a_writer_thread_the_first_caller_writes_for_all() {
    everywhere(|| {
        let queue = Arc::new(Queue::new(Store::default()));
        let outcomes = join(start(&queue, write));
        queue.close();
        assert!(outcomes.iter().all(|(_, outcome)| outcome.is_ok()));
        compare(&queue, &outcomes);
    });
}

#[test]
#[ignore = "slow"]
fn a_closing_queue_writes_exactly_the_accepted_records() {
    everywhere(|| {
        let queue = Arc::new(Queue::new(Store::default()));
        let server = serve(&queue, write);
        let threads = start(&queue, write);
        queue.close();
        server.join().unwrap();
        seal(&queue);
        let outcomes = join(threads);
        assert!(outcomes.iter().all(|(_, outcome)| matches!(outcome, Ok(_) | Err(AppendError::Closed))));
        compare(&queue, &outcomes);
    });
}

#[test]
#[ignore = "slow"]
fn a_failure_affects_its_whole_batch_and_no_other() {
    everywhere(|| {
        let queue = Arc::new(Queue::new(Store::default()));
        let server = serve(&queue, write_some);
        let outcomes = join(start(&queue, write_some));
        queue.close();
        server.join().unwrap();
        compare(&queue, &outcomes);
        let failed = queue.writer().failed.clone();
        assert!(failed.contains(&FAILS));
        for (record, outcome) in outcomes {
            let expected = if failed.contains(&record) { Some(AppendError::Full) } else { None };
            assert_eq!(outcome.err(), expected, "record {record}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn nobody_waits_for_a_writer_that_has_panicked() {
    static PANICS: AtomicUsize = AtomicUsize::new(0);
    fn panics(store: &mut Store, batch: &mut Batch) -> Result<WrittenBatch, AppendError> {
        if !store.records.is_empty() {
            // Without the message that a panic prints.
            resume_unwind(Box::new("the disk is on fire"));
        }
        write(store, batch)
    }
    everywhere(|| {
        let queue = Arc::new(Queue::new(Store::default()));
        let server = thread::spawn({
            let queue = queue.clone();
            move || catch_unwind(AssertUnwindSafe(|| queue.serve(panics))).is_err()
        });
        let outcomes = join(start(&queue, write));
        // The callers may have written everything before the writer thread started.
        if outcomes.iter().all(|(_, outcome)| outcome.is_ok()) {
            queue.close();
        }
        let panicked = server.join().unwrap();
        PANICS.fetch_add(panicked.into(), Ordering::Relaxed);
        seal(&queue);
        assert!(panicked || outcomes.iter().all(|(_, outcome)| outcome.is_ok()));
        compare(&queue, &outcomes);
    });
    assert!(PANICS.load(Ordering::Relaxed) > ORDERS / 2);
}

/// Each woken caller wakes two more, and a late one needs no waking.
#[test]
#[ignore = "slow"]
fn the_chain_of_waking_reaches_everybody() {
    everywhere(|| {
        let queue = Arc::new(Queue::new(Store::default()));
        // They fill one batch.
        let tickets: Vec<_> = (0..7).map(|record| (record, enqueue(&queue, job(record, 0), write).unwrap())).collect();
        assert_eq!(queue.waiting(), (7 * RECORD_LEN, 7));
        let wait = |(record, ticket)| {
            let queue = queue.clone();
            thread::spawn(move || vec![(record, queue.wait(&ticket, &(write as Writing)))])
        };
        let server = serve(&queue, write);
        let threads = tickets.into_iter().map(wait).collect();
        // Records queued before the close are written.
        queue.close();
        let outcomes = join(threads);
        server.join().unwrap();
        assert!(outcomes.iter().all(|(_, outcome)| outcome.is_ok()));
        compare(&queue, &outcomes);
    });
}

/// Shows that the tests above would detect a deadlock.
#[test]
#[should_panic(expected = "deadlock")]
fn a_deadlock_is_detected() {
    everywhere(|| serve(&Arc::new(Queue::new(Store::default())), write).join().unwrap());
}
