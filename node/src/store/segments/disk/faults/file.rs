//! An open file of the in-memory test disk. Its reads, writes and syncs fail with the disk's fault probabilities.
//!
//! Reads see the file's `live` bytes. A write is *pending* until a sync makes it durable.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use rand::RngExt;

use super::{Contents, FaultyDisk, PendingChange, PowerCut, SECTOR, State, disk_error, disk_full, resize, write_into};
use crate::store::segments::disk::DiskFile;
use crate::store::segments::format::BLOCK;

pub(super) struct FaultyFile {
    pub(super) disk: FaultyDisk,
    /// The file's number, which is like an inode.
    pub(super) number: u64,
    /// The disk's `boot_count` when the file was opened.
    pub(super) boot_count: u64,
}

impl FaultyFile {
    /// Runs `work` on the file's contents, unless the power failed since it was opened.
    fn with_contents<T>(&self, work: impl FnOnce(&mut State, &mut Contents) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.disk.state.lock();
        state.check_powered()?;
        if state.boot_count != self.boot_count {
            return Err(disk_error());
        }
        let mut contents = state.files.remove(&self.number).ok_or_else(disk_error)?;
        let result = work(&mut state, &mut contents);
        state.files.insert(self.number, contents);
        result
    }
}

impl DiskFile for FaultyFile {
    fn write_at(&self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let mut bytes = parts.concat();
        self.with_contents(|state, contents| {
            let mut offset = offset as usize;
            let growth = (offset + bytes.len()).saturating_sub(contents.live.len()) as u64;
            // `with_contents` has taken this file out of `state`, so `used` omits it.
            let is_out_of_space = growth > 0 && state.used() + contents.live.len() as u64 + growth > state.capacity;
            let has_failed = state.fault_occurs(state.faults.write);
            if is_out_of_space || has_failed {
                // A torn write: only some whole sectors are written, and the file does not grow.
                let written_len = state.rng.random_range(0..=bytes.len() / SECTOR) * SECTOR;
                let len_within_file = contents.live.len().saturating_sub(offset);
                bytes.truncate(written_len.min(len_within_file));
            } else if state.fault_occurs(state.faults.misdirect) {
                // A misdirected write: the bytes silently land on a random block.
                let blocks = contents.live.len().max(BLOCK) / BLOCK;
                offset = state.rng.random_range(0..blocks) * BLOCK;
                state.corrupted = true;
            } else if !bytes.is_empty() && state.fault_occurs(state.faults.flip) {
                // One bit is silently flipped.
                let position = state.rng.random_range(0..bytes.len());
                bytes[position] ^= 1 << state.rng.random_range(0..8);
                state.corrupted = true;
            }
            write_into(&mut contents.live, offset, &bytes);
            contents.pending.push(PendingChange::Write { offset, bytes });
            if is_out_of_space {
                Err(disk_full())
            } else if has_failed {
                Err(disk_error())
            } else {
                Ok(())
            }
        })
    }

    fn read_at(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.with_contents(|state, contents| {
            state.reads += 1;
            if state.fault_occurs(state.faults.read)
                || contents.unreadable_offsets.range(range.clone()).next().is_some()
            {
                return Err(disk_error());
            }
            let end = (range.end as usize).min(contents.live.len());
            let start = (range.start as usize).min(end);
            Ok(Bytes::copy_from_slice(&contents.live[start..end]))
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.with_contents(|state, contents| {
            let power_cut = state.count_sync_and_check_power_cut();
            let has_failed = state.fault_occurs(state.faults.sync);
            if has_failed {
                // As on Linux, a failed sync drops some pending writes for good. No later sync saves them.
                for pending in std::mem::take(&mut contents.pending) {
                    if state.rng.random_bool(0.5) {
                        contents.make_durable(&pending);
                    }
                }
            } else if power_cut != PowerCut::BeforeSync {
                for pending in std::mem::take(&mut contents.pending) {
                    contents.make_durable(&pending);
                }
            }
            state.is_powered_off |= power_cut != PowerCut::None;
            if has_failed { Err(disk_error()) } else { state.check_powered() }
        })
    }

    fn len(&self) -> io::Result<u64> {
        self.with_contents(|_, contents| Ok(contents.live.len() as u64))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.with_contents(|_, contents| {
            resize(&mut contents.live, len as usize);
            contents.pending.push(PendingChange::Len(len as usize));
            Ok(())
        })
    }
}

impl Drop for FaultyFile {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        if state.boot_count == self.boot_count
            && let Some(contents) = state.files.get_mut(&self.number)
        {
            contents.open_handles = contents.open_handles.saturating_sub(1);
            state.drop_unreferenced();
        }
    }
}
