//! An in-memory disk that injects faults, for tests and the simulation.
//!
//! It separates written from synced bytes. A crash keeps any subset of the unsynced writes, in any order, torn at
//! 512-byte sectors. It may also keep or lose unsynced names. Writes, reads and syncs can fail partway. A failed sync
//! may lose bytes even though the next one succeeds. Bits flip, and blocks land at wrong offsets. One seed determines
//! everything.

mod crash;
mod file;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use potluck_proto::sync::Mutex;
use potluck_sys::buffers::BufferPool;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::file::FaultyFile;
use super::{Disk, DiskFile, StoreSpace};

/// The unit of atomic writes, in bytes.
const SECTOR: usize = 512;

/// The probability of each fault per call, from 0 to 1.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Faults {
    /// A write fails partway.
    pub write: f64,
    /// A read fails.
    pub read: f64,
    /// A file sync fails, and some of the unsynced writes are lost.
    pub sync: f64,
    /// A create, rename, unlink or folder sync fails.
    pub names: f64,
    /// A write flips one bit.
    pub flip: f64,
    /// A write lands at another block of the same file.
    pub misdirect: f64,
}

/// A disk in memory. Clones are the same disk.
#[derive(Clone)]
pub struct FaultyDisk {
    state: Arc<Mutex<State>>,
    pool: BufferPool,
}

/// The state of the whole disk.
struct State {
    rng: StdRng,
    faults: Faults,
    capacity: u64,
    /// The limit on open handles.
    max_handles: Option<u32>,
    /// The files by their number, which is like an inode.
    files: BTreeMap<u64, Contents>,
    next_file: u64,
    /// The visible names, and the durable ones.
    names: BTreeMap<String, u64>,
    synced_names: BTreeMap<String, u64>,
    /// The changes of names since the last sync of the folder.
    name_changes: Vec<NameChange>,
    /// Counts crashes. A crash invalidates all open handles.
    boot_count: u64,
    is_powered_off: bool,
    /// Syncs of files and folders since the beginning.
    syncs: u64,
    reads: u64,
    /// The number of the sync at which the power fails.
    power_cut_at_sync: Option<u64>,
    /// Whether bytes were changed by an injected fault.
    corrupted: bool,
}

/// The state of one file.
#[derive(Default)]
struct Contents {
    open_handles: u32,
    /// What reads return.
    live: Vec<u8>,
    /// What is certain to survive a crash.
    durable: Vec<u8>,
    /// The changes since the last sync.
    pending: Vec<PendingChange>,
    unreadable_offsets: BTreeSet<u64>,
}

/// A change of a file that is not synced yet.
enum PendingChange {
    Write { offset: usize, bytes: Vec<u8> },
    Len(usize),
}

/// A change of the folder that is not synced yet.
enum NameChange {
    Link(String, u64),
    Unlink(String),
    Rename(String, String),
}

/// Whether the power fails at a sync.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PowerCut {
    None,
    BeforeSync,
    AfterSync,
}

fn disk_error() -> io::Error {
    crate::os::disk_error()
}

fn disk_full() -> io::Error {
    io::Error::from(io::ErrorKind::StorageFull)
}

fn no_such_file() -> io::Error {
    io::Error::from(io::ErrorKind::NotFound)
}

/// Like `Vec::resize`, which writes byte by byte unless it is optimised.
fn resize(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);
    bytes.append(&mut vec![0; len - bytes.len()]);
}

/// Overwrites `bytes` at `offset`, and extends them if necessary.
fn write_into(bytes: &mut Vec<u8>, offset: usize, new: &[u8]) {
    if bytes.len() < offset + new.len() {
        resize(bytes, offset + new.len());
    }
    bytes[offset..offset + new.len()].copy_from_slice(new);
}

impl Contents {
    /// Makes a pending change durable.
    fn make_durable(&mut self, pending: &PendingChange) {
        match pending {
            PendingChange::Write { offset, bytes } => write_into(&mut self.durable, *offset, bytes),
            PendingChange::Len(len) => resize(&mut self.durable, *len),
        }
    }
}

impl FaultyDisk {
    /// An empty disk of `capacity` bytes.
    #[must_use]
    pub fn new(seed: u64, capacity: u64, faults: Faults) -> Self {
        let state = State {
            rng: StdRng::seed_from_u64(seed),
            faults,
            capacity,
            max_handles: None,
            files: BTreeMap::new(),
            next_file: 0,
            names: BTreeMap::new(),
            synced_names: BTreeMap::new(),
            name_changes: Vec::new(),
            boot_count: 0,
            is_powered_off: false,
            syncs: 0,
            reads: 0,
            power_cut_at_sync: None,
            corrupted: false,
        };
        Self { state: Arc::new(Mutex::new(state)), pool: BufferPool::new(4 << 20) }
    }

    /// Refuses to open a segment while this many handles are open.
    #[cfg(test)]
    pub fn limit_handles(&self, limit: u32) {
        self.state.lock().max_handles = Some(limit);
    }

    /// Shrinks the capacity to the bytes in use.
    pub fn fill(&self) {
        let mut state = self.state.lock();
        state.capacity = state.used();
    }

    /// Sets the capacity, in bytes.
    pub fn resize(&self, capacity: u64) {
        self.state.lock().capacity = capacity;
    }

    /// Sets the fault probabilities.
    pub fn set_faults(&self, faults: Faults) {
        self.state.lock().faults = faults;
    }

    /// The current fault probabilities.
    #[must_use]
    pub fn faults(&self) -> Faults {
        self.state.lock().faults
    }

    /// Reads so far.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.state.lock().reads
    }

    /// Syncs so far, of files and of the folder.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.state.lock().syncs
    }

    /// Cuts the power just before or after sync number `at`, counted from the disk's creation. Every call then fails
    /// until [`FaultyDisk::power_cycle`].
    pub fn cut_power_at_sync(&self, at: u64) {
        self.state.lock().power_cut_at_sync = Some(at);
    }

    /// Whether the power has failed.
    #[must_use]
    pub fn is_powered_off(&self) -> bool {
        self.state.lock().is_powered_off
    }

    /// Whether bits flipped or writes went astray since the beginning.
    #[must_use]
    pub fn is_corrupted(&self) -> bool {
        self.state.lock().corrupted
    }

    /// Draws sixteen bytes from the disk's random generator.
    #[must_use]
    pub fn random(&self) -> [u8; 16] {
        self.state.lock().rng.random()
    }

    /// An independent disk that holds only the synced state of this one.
    #[must_use]
    pub fn copy(&self) -> Self {
        let mut state = self.state.lock();
        let copied = |contents: &Contents| Contents {
            open_handles: 0,
            live: contents.durable.clone(),
            durable: contents.durable.clone(),
            pending: Vec::new(),
            unreadable_offsets: contents.unreadable_offsets.clone(),
        };
        let copy = State {
            rng: StdRng::seed_from_u64(state.rng.random()),
            faults: state.faults,
            capacity: state.capacity,
            max_handles: state.max_handles,
            next_file: state.next_file,
            files: state.files.iter().map(|(number, contents)| (*number, copied(contents))).collect(),
            names: state.synced_names.clone(),
            synced_names: state.synced_names.clone(),
            name_changes: Vec::new(),
            boot_count: state.boot_count,
            is_powered_off: false,
            syncs: 0,
            reads: 0,
            power_cut_at_sync: None,
            corrupted: state.corrupted,
        };
        Self { state: Arc::new(Mutex::new(copy)), pool: self.pool.clone() }
    }

    /// Corrupts one byte of a file durably. Returns false if there is no such byte.
    pub fn corrupt_byte(&self, name: &str, offset: u64) -> bool {
        let mut state = self.state.lock();
        let state = &mut *state;
        let Some(contents) = state.names.get(name).and_then(|number| state.files.get_mut(number)) else { return false };
        let at = offset as usize;
        let (Some(live), Some(durable)) = (contents.live.get_mut(at), contents.durable.get_mut(at)) else {
            return false;
        };
        *live ^= 0x40;
        *durable ^= 0x40;
        state.corrupted = true;
        true
    }

    /// Makes every later read fail that includes this byte.
    pub fn make_unreadable(&self, name: &str, offset: u64) {
        let mut state = self.state.lock();
        let state = &mut *state;
        if let Some(contents) = state.names.get(name).and_then(|number| state.files.get_mut(number)) {
            contents.unreadable_offsets.insert(offset);
        }
    }

    /// Whether the file exists.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.state.lock().names.contains_key(name)
    }

    /// Simulates a power cycle. A random part of the unsynced state survives.
    pub fn power_cycle(&self) {
        crash::power_cycle(&mut self.state.lock());
    }

    /// Flips a random bit of a random file durably, unless that file is empty.
    pub fn flip_a_bit(&self) {
        let mut state = self.state.lock();
        let state = &mut *state;
        let named: Vec<u64> = state.names.values().copied().collect();
        if named.is_empty() {
            return;
        }
        let number = named[state.rng.random_range(0..named.len())];
        let Some(contents) = state.files.get_mut(&number) else { return };
        let len = contents.live.len().min(contents.durable.len());
        if len == 0 {
            return;
        }
        let offset = state.rng.random_range(0..len);
        let bit = 1 << state.rng.random_range(0..8);
        contents.live[offset] ^= bit;
        contents.durable[offset] ^= bit;
        state.corrupted = true;
    }
}

fn apply_name_change(names: &mut BTreeMap<String, u64>, change: NameChange) {
    match change {
        NameChange::Link(name, number) => {
            names.insert(name, number);
        }
        NameChange::Unlink(name) => {
            names.remove(&name);
        }
        NameChange::Rename(from, to) => {
            if let Some(number) = names.remove(&from) {
                names.insert(to, number);
            }
        }
    }
}

impl State {
    fn check_powered(&self) -> io::Result<()> {
        if self.is_powered_off { Err(disk_error()) } else { Ok(()) }
    }

    /// Whether a fault happens now. A zero chance consumes no randomness.
    fn fault_occurs(&mut self, chance: f64) -> bool {
        chance > 0.0 && self.rng.random_bool(chance)
    }

    /// Begins a call that changes names, and fails it if a fault strikes.
    fn begin_name_change(&mut self) -> io::Result<()> {
        self.check_powered()?;
        if self.fault_occurs(self.faults.names) { Err(disk_error()) } else { Ok(()) }
    }

    /// Fails if opening this file would exceed the limit on handles.
    fn check_handle_limit(&self, name: &str) -> io::Result<()> {
        let is_reached = |limit| self.files.values().map(|contents| contents.open_handles).sum::<u32>() >= limit;
        let is_refused = name.ends_with(".segment") && self.max_handles.is_some_and(is_reached);
        if is_refused { Err(crate::os::out_of_files_error()) } else { Ok(()) }
    }

    /// Returns the bytes of all files that have a name or are open.
    fn used(&self) -> u64 {
        let named: BTreeSet<u64> = self.names.values().copied().collect();
        let taken = self.files.iter().filter(|(number, contents)| contents.open_handles > 0 || named.contains(number));
        taken.map(|(_, contents)| contents.live.len() as u64).sum()
    }

    /// Counts a sync, and decides whether the power fails at it.
    fn count_sync_and_check_power_cut(&mut self) -> PowerCut {
        self.syncs += 1;
        if self.power_cut_at_sync != Some(self.syncs) {
            PowerCut::None
        } else if self.rng.random_bool(0.5) {
            PowerCut::AfterSync
        } else {
            PowerCut::BeforeSync
        }
    }

    /// Drops files that have neither a name nor a handle.
    fn drop_unreferenced(&mut self) {
        if self.name_changes.is_empty() {
            let named: BTreeSet<u64> = self.names.values().chain(self.synced_names.values()).copied().collect();
            self.files.retain(|number, contents| contents.open_handles > 0 || named.contains(number));
        }
    }
}

impl Disk for FaultyDisk {
    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.begin_name_change()?;
        state.check_handle_limit(name)?;
        if state.names.contains_key(name) {
            return Err(io::Error::from(io::ErrorKind::AlreadyExists));
        }
        if state.used() + len > state.capacity {
            return Err(disk_full());
        }
        let number = state.next_file;
        state.next_file += 1;
        let pending = vec![PendingChange::Len(len as usize)];
        state
            .files
            .insert(number, Contents { open_handles: 1, live: vec![0; len as usize], pending, ..Contents::default() });
        state.names.insert(name.into(), number);
        state.name_changes.push(NameChange::Link(name.into(), number));
        Ok(Arc::new(FaultyFile { disk: self.clone(), number, boot_count: state.boot_count }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.check_powered()?;
        state.check_handle_limit(name)?;
        let number = *state.names.get(name).ok_or_else(no_such_file)?;
        let chance = state.faults.read;
        if state.fault_occurs(chance) {
            return Err(disk_error());
        }
        if let Some(contents) = state.files.get_mut(&number) {
            contents.open_handles += 1;
        }
        Ok(Arc::new(FaultyFile { disk: self.clone(), number, boot_count: state.boot_count }))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let state = self.state.lock();
        state.check_powered()?;
        Ok(state.names.keys().cloned().collect())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_name_change()?;
        if !state.names.contains_key(from) {
            return Err(no_such_file());
        }
        apply_name_change(&mut state.names, NameChange::Rename(from.into(), to.into()));
        state.name_changes.push(NameChange::Rename(from.into(), to.into()));
        Ok(())
    }

    fn cut(&self, name: &str, len: u64) -> io::Result<()> {
        self.open(name)?.set_len(len)
    }

    fn unlink(&self, name: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_name_change()?;
        state.names.remove(name).ok_or_else(no_such_file)?;
        state.name_changes.push(NameChange::Unlink(name.into()));
        Ok(())
    }

    fn sync_folder(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_name_change()?;
        let power_cut = state.count_sync_and_check_power_cut();
        if power_cut != PowerCut::BeforeSync {
            state.synced_names = state.names.clone();
            state.name_changes.clear();
            state.drop_unreferenced();
        }
        state.is_powered_off |= power_cut != PowerCut::None;
        state.check_powered()
    }

    fn space(&self) -> io::Result<StoreSpace> {
        let state = self.state.lock();
        state.check_powered()?;
        Ok(StoreSpace { free: state.capacity.saturating_sub(state.used()), total: state.capacity })
    }

    fn pool(&self) -> &BufferPool {
        &self.pool
    }

    fn describe(&self) -> &'static str {
        "in memory"
    }
}

#[cfg(test)]
mod tests;
