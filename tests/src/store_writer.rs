//! A workload for crash tests of the segment store. It runs in a separate process, which a test kills or whose power
//! failure it simulates.
//!
//! Each thread owns some shards and heads and does one operation at a time. It prints an unbuffered line before and
//! after each, so the output survives a kill. From these [`lines`] the [`ledger`] knows which operations were
//! acknowledged and which are uncertain.
//!
//! It never writes anything but the store's folder and these lines.

pub mod content;
pub mod ledger;
pub mod lines;
pub mod unsynced;

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use potluck_node::store::segments::compaction::CompactError;
use potluck_node::store::segments::disk::{Disk, FolderDisk, INDEX_FOLDER};
use potluck_node::store::segments::format::{RecordKind, StoreId};
use potluck_node::store::segments::log::AppendError;
use potluck_node::store::segments::{SegmentStore, StoreOptions};
use potluck_node::store::{ShardKey, ShardState, StoreError, VerifyBy};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::content::{Content, SHARDS, Stripe};
use self::lines::{HeadName, Line, Operation, ShardName};
use self::unsynced::NeverSyncedDisk;

/// The pause after finding nothing to compact.
const COMPACTION_PAUSE: Duration = Duration::from_millis(2);

/// Deadlines in the trash are below this, in milliseconds of the store's running time.
const TRASH_LIMIT_MS: u64 = 1_000_000;

/// The program's command line.
#[derive(Debug, Clone, clap::Parser)]
#[command(name = "store_writer")]
pub struct WriterPlan {
    /// The store's folder.
    pub folder: PathBuf,
    /// Seeds the contents of shards and heads.
    #[arg(long)]
    pub seed: u64,
    /// Seeds the operations.
    #[arg(long)]
    pub turn: u64,
    /// Threads that write.
    #[arg(long, default_value_t = 4)]
    pub writers: u32,
    /// Stripes of each thread.
    #[arg(long, default_value_t = 10)]
    pub stripes: u32,
    /// Heads of each thread.
    #[arg(long, default_value_t = 3)]
    pub heads: u32,
    /// Length at which a segment is sealed, in bytes.
    #[arg(long, default_value_t = 1 << 20)]
    pub segment_bytes: u64,
    /// Write through the page cache and never sync, to show that a test notices.
    #[arg(long)]
    pub careless: bool,
    /// Operations of each thread, after which the process ends on its own.
    #[arg(long, default_value_t = 1_000_000)]
    pub operations: u64,
}

impl WriterPlan {
    /// The data to write.
    #[must_use]
    pub fn content(&self) -> Content {
        Content { seed: self.seed, writers: self.writers, stripes: self.stripes, heads: self.heads }
    }

    /// Opens the store.
    ///
    /// # Errors
    /// Its disk fails.
    pub fn open(&self) -> Result<SegmentStore> {
        let disk = open_disk(&self.folder, self.careless)?;
        open_store(disk, self.segment_bytes, Some(self.folder.join(INDEX_FOLDER))).context("the store does not open")
    }

    /// The plan as command-line arguments.
    #[must_use]
    pub fn arguments(&self) -> Vec<String> {
        let mut words = vec![self.folder.display().to_string()];
        for (name, value) in [
            ("seed", self.seed),
            ("turn", self.turn),
            ("writers", self.writers.into()),
            ("stripes", self.stripes.into()),
            ("heads", self.heads.into()),
            ("segment-bytes", self.segment_bytes),
            ("operations", self.operations),
        ] {
            words.extend([format!("--{name}"), value.to_string()]);
        }
        words.extend(self.careless.then(|| "--careless".into()));
        words
    }
}

fn open_disk(folder: &Path, careless: bool) -> Result<Arc<dyn Disk>> {
    Ok(if careless { Arc::new(NeverSyncedDisk::open(folder)?) } else { Arc::new(FolderDisk::open(folder)?) })
}

/// Opens a store with a writer thread and no limit but the disk. `index` is the index's folder, if any.
///
/// # Errors
/// Its disk fails.
pub fn open_store(disk: Arc<dyn Disk>, segment_bytes: u64, index: Option<PathBuf>) -> Result<SegmentStore, StoreError> {
    let options = StoreOptions {
        capacity: u64::MAX >> 1,
        segment_bytes,
        new_id: StoreId([9; 16]),
        trash_retention_ms: 0,
        clock: Arc::new(|| 1_700_000_000_000),
        threaded: true,
        index,
        progress: Arc::default(),
    };
    SegmentStore::open(disk, options)
}

/// The file to which the writers log their operations.
#[derive(Clone, Copy)]
pub struct OperationLog<'a>(pub &'a File);

impl OperationLog<'_> {
    /// Writes the line in one call, so that it survives if the process dies afterwards.
    fn write_line(self, line: &Line) -> Result<()> {
        let mut file = self.0;
        Ok(file.write_all(format!("{line}\n").as_bytes())?)
    }
}

/// Runs the writers to completion. A misbehaving store is reported in the output and does not stop them.
///
/// # Errors
/// The store does not open, or the lines cannot be written.
pub fn run(plan: &WriterPlan, told: OperationLog<'_>) -> Result<()> {
    let content = plan.content();
    let stripes: Vec<Vec<Stripe>> =
        (0..plan.writers).map(|writer| content.stripes_of(writer)).collect::<Result<_>>()?;
    let store = plan.open()?;
    told.write_line(&Line::Ready)?;
    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writers: Vec<_> = stripes
            .iter()
            .zip(0..)
            .map(|(stripes, writer)| {
                let rng = StdRng::seed_from_u64(plan.turn.wrapping_mul(1_000).wrapping_add(u64::from(writer)));
                let mut writer = Writer { store: &store, content, writer, stripes, rng, told };
                scope.spawn(move || (0..plan.operations).try_for_each(|_| writer.step()))
            })
            .collect();
        let emptier = scope.spawn(|| empty_segments(&store, told, &stop));
        let ended: Vec<_> = writers.into_iter().map(std::thread::ScopedJoinHandle::join).collect();
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        for ended in ended.into_iter().chain([emptier.join()]) {
            ended.map_err(|_| anyhow::anyhow!("a thread has panicked"))??;
        }
        Ok(())
    })
}

fn empty_segments(store: &SegmentStore, told: OperationLog<'_>, stop: &std::sync::atomic::AtomicBool) -> Result<()> {
    while !stop.load(std::sync::atomic::Ordering::Relaxed) {
        match store.compact() {
            Ok(Some(emptied)) => told.write_line(&Line::Emptied(emptied.segment))?,
            // There may be no space to copy to until something is deleted.
            Ok(None) | Err(CompactError::Append(AppendError::Full)) => std::thread::sleep(COMPACTION_PAUSE),
            Err(error) => {
                told.write_line(&Line::Wrong(format!("a segment could not be emptied: {error}")))?;
                std::thread::sleep(COMPACTION_PAUSE);
            }
        }
    }
    Ok(())
}

/// One thread that writes.
struct Writer<'a> {
    store: &'a SegmentStore,
    content: Content,
    writer: u32,
    stripes: &'a [Stripe],
    rng: StdRng,
    told: OperationLog<'a>,
}

impl Writer<'_> {
    fn step(&mut self) -> Result<()> {
        if self.content.heads > 0 && self.rng.random_ratio(1, 8) {
            let head = HeadName { writer: self.writer, head: self.rng.random_range(0..self.content.heads) };
            let value = self.rng.random();
            let payload = self.content.head(head, value);
            let key = self.content.head_key(head);
            return self.change(Operation::Keep(head, value), || self.store.put_fact(RecordKind::Head, key, &payload));
        }
        let stripe = self.rng.random_range(0..self.stripes.len());
        let index = self.rng.random_range(0..SHARDS);
        let name = ShardName { writer: self.writer, stripe: stripe as u32, index };
        let stripe = &self.stripes[stripe];
        let key = ShardKey { stripe: stripe.header.id(), index: index as usize };
        let held = self.store.shards_of(&key.stripe).into_iter().find(|held| held.index == key.index);
        match held.map(|held| held.state) {
            None => self.put(name, stripe),
            Some(ShardState::Live) => match self.rng.random_range(0..10) {
                0..4 => self.read(name, key, stripe),
                4 => self.put(name, stripe),
                5 => self.change(Operation::Complete(name), || self.store.set_complete(key)),
                _ => {
                    let since_ms = self.rng.random_range(1..TRASH_LIMIT_MS);
                    self.change(Operation::Trash(name, since_ms), || self.store.trash(key, since_ms))
                }
            },
            Some(ShardState::Trash { since_ms }) => match self.rng.random_range(0..10) {
                0 => self.put(name, stripe),
                1 => self.change(Operation::Revive(name), || self.store.revive(key)),
                2 => match self.store.delete(key, since_ms - 1) {
                    Ok(false) => Ok(()),
                    other => self.wrong(format!("{name:?} before its time: {other:?}")),
                },
                _ => {
                    let deleted = || match self.store.delete(key, since_ms) {
                        Ok(false) => Err(StoreError::NotFound),
                        other => other.map(drop),
                    };
                    self.change(Operation::Delete(name), deleted)
                }
            },
        }
    }

    fn put(&self, name: ShardName, stripe: &Stripe) -> Result<()> {
        let (bytes, tree) = &stripe.shards[name.index as usize];
        self.change(Operation::Put(name), || {
            self.store.put(&stripe.header, name.index as usize, bytes, tree, 0).map(drop)
        })
    }

    fn read(&self, name: ShardName, key: ShardKey, stripe: &Stripe) -> Result<()> {
        match self.store.read(key, 0..0, VerifyBy::Store) {
            Ok(read) if read.data[..] == stripe.shards[name.index as usize].0[..] => Ok(()),
            Ok(_) => self.wrong(format!("bytes of {name:?}")),
            Err(error) => self.wrong(format!("{name:?} cannot be read: {error}")),
        }
    }

    fn change(&self, operation: Operation, ask: impl FnOnce() -> Result<(), StoreError>) -> Result<()> {
        self.told.write_line(&Line::Begun(operation))?;
        match ask() {
            Ok(()) => self.told.write_line(&Line::Done(operation)),
            Err(StoreError::Full) => self.told.write_line(&Line::Full(operation)),
            Err(error) => self.wrong(format!("{operation}: {error}")),
        }
    }

    fn wrong(&self, what: String) -> Result<()> {
        self.told.write_line(&Line::Wrong(what))
    }
}
