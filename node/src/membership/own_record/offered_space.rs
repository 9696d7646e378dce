//! Decides which capacity and fill level this node publishes in its member record.
//!
//! The published capacity follows the one that the operator has *configured*, limited by what the disk can hold. If
//! none is configured, it is *measured* from the free space. The rules that keep these values steady are in `capacity`.

use std::io;

use super::OwnRecord;
use super::capacity::{self, MeasuredCapacity};
use crate::store::segments::disk::{STORE_FOLDER, data_dirs};

impl OwnRecord {
    /// Sets the capacity until the next start, and publishes it. Returns false if so large a change needs a restart.
    /// Blocks on the disk.
    pub(crate) fn set_capacity(&self, bytes: u64) -> io::Result<bool> {
        if !self.store.resize(bytes)? {
            return Ok(false);
        }
        *self.capacity_override.lock() = Some(bytes);
        self.refresh()?;
        Ok(true)
    }

    /// Returns the capacity that the operator has chosen, if any.
    fn configured_capacity(&self) -> Option<u64> {
        self.capacity_override.lock().or(self.ctx.config.capacity)
    }

    /// Returns the bytes of live shards beyond the capacity. There are some only after the operator has lowered it.
    pub(crate) fn excess_bytes(&self) -> u64 {
        self.store.usage().live.saturating_sub(self.store.capacity())
    }

    /// Returns the bytes that the disks can hold, if that is clearly less than the node promises. It promises the
    /// configured capacity if there is one, and otherwise the `published` one.
    pub(crate) fn disk_limit_if_too_small(&self, published: u64) -> Option<u64> {
        let promised = self.configured_capacity().unwrap_or(published);
        self.store.max_size_on_disk().ok().filter(|disk_limit| capacity::falls_short(*disk_limit, promised))
    }

    /// Returns the capacity for the next record. May block on the disk.
    pub(super) fn capacity_to_publish(&self) -> io::Result<u64> {
        match self.configured_capacity() {
            Some(configured) => Ok(self.limit_to_disk(configured)),
            None => self.measure_capacity(),
        }
    }

    /// Returns the `configured` capacity, or less if the disk is too small for it. The limiter remembers earlier calls:
    /// once a capacity is published, it is cut only after a shortage of several hours.
    fn limit_to_disk(&self, configured: u64) -> u64 {
        let view = self.membership.view();
        let published = view.table.record(&view.me).map(|record| record.capacity);
        // After a disk error, keep the published capacity, so that a record which says that the node is full can still
        // be signed.
        let disk_limit = self.store.max_size_on_disk().unwrap_or(published.unwrap_or(configured));
        self.capacity_limiter.lock().next(published, configured, disk_limit, self.ctx.running_ms())
    }

    /// Derives a capacity from the free space, and saves it. The previous result is kept unless it is old and clearly
    /// wrong.
    fn measure_capacity(&self) -> io::Result<u64> {
        let mut saved = self.measured_capacity.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let folder = &self.ctx.identity.folder;
        // The store may be on a separate disk.
        let store = folder.join(STORE_FOLDER);
        let disk = if store.is_dir() {
            data_dirs::space(&store, &data_dirs::writable(&store)?)?
        } else {
            data_dirs::space(folder, &[])?
        };
        let usage = self.store.usage();
        let measured = self.ctx.config.capacity_on(disk.free, usage.live + usage.trash);
        let updated = MeasuredCapacity::next(*saved, measured, self.ctx.running_ms());
        if *saved != Some(updated) {
            updated.write(folder)?;
            *saved = Some(updated);
        }
        Ok(updated.bytes)
    }

    /// Returns the fill level to publish, in sixteenths of the capacity. It depends on the `published_level`, so that
    /// usage near a boundary does not cause a new record with each change.
    pub(super) fn fill_level(&self, published_level: Option<u8>, capacity: u64) -> u8 {
        // A member may store as much as its nodes contribute, and the contribution of a full node is computed from its
        // fill level. Shards that have moved away still occupy its disk as trash. So a full node counts the trash too,
        // or each move would lower its member's allowance.
        let usage = self.store.usage();
        let trash = if self.store.is_full() { usage.trash } else { 0 };
        capacity::fill(published_level, usage.live + trash, capacity)
    }
}
