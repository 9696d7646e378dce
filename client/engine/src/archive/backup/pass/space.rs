//! Checks that a backup fits into the vault's quota and onto the nodes. If it does not, small files get priority.
//!
//! The backup calls `try_reserve_space` before it reads a file. The check gets more exact only as needed:
//!
//! 1. While the new files are small in total, nothing is checked.
//! 2. A second walk adds up the sizes of all files that remain to be read. If they fit, the check is over.
//! 3. Sizes are only an upper bound, because of deduplication and compression. So the files are chunked locally to
//!    *estimate* what they would add. That costs disk reads, but no bandwidth. The estimates are cached in a local
//!    `JobJournal`, so a later attempt reads only the files that have changed.
//! 4. If even the estimates do not fit, a [`SpaceBudget`] divides the free space among the files, the smallest first.
//!
//! The *reserve* is the last part of the free space, which only small files may use. A *size class* is a file size that
//! is rounded up to four significant bits. The *parent* is the last snapshot of the same paths.

use std::collections::BTreeMap;

use potluck_proto::time_units::DAY_MS;

use super::{BackupPass, StoppableReader, file_version_id};
use crate::archive::backup::parent_scan::{ParentScan, PathSet};
use crate::archive::local::{allocated_len, open};
use crate::archive::report::Event;
use crate::archive::walk::WalkEntry;
use crate::local::catalog::journal::JobJournal;
use crate::session::write::size_estimate;
use crate::session::{Reader, Session, SessionError, SizeEstimate, Writer};

/// Checking that the backup fits needs a second walk, so it is put off until the new bytes exceed a threshold:
/// `min(max(MIN_UNCHECKED_BYTES, files * UNCHECKED_BYTES_PER_FILE), free space / UNCHECKED_SPACE_DIVISOR)`.
const MIN_UNCHECKED_BYTES: u64 = 8 << 20;

/// The threshold is at most the free space divided by this.
const UNCHECKED_SPACE_DIVISOR: u64 = 16;

/// A walk over many files takes minutes, so that threshold grows by this many bytes for each file of the last backup.
const UNCHECKED_BYTES_PER_FILE: u64 = 1 << 10;

/// Only a file that adds at most this many bytes may use the vault's reserve for small files.
const SMALL_FILE_LIMIT: u64 = 1 << 20;

/// What is known about the free space. All figures are bytes of file contents, before erasure coding.
pub(super) enum SpaceCheck {
    /// No check was needed yet.
    Unchecked(FreeSpace),
    /// The whole backup fits.
    Enough,
    /// The backup does not fit. The second field is the cache of estimates.
    Short(SpaceBudget, Box<JobJournal>),
}

/// The free space at the start of the backup.
#[derive(Clone, Copy)]
pub(super) struct FreeSpace {
    /// The space left in the vault's share or quota.
    in_quota: u64,
    /// The space on the nodes' disks. It is a rough figure, so the nodes are asked before it limits the backup.
    on_nodes: u64,
    /// The part of `in_quota` that only small files may use.
    quota_reserve: u64,
}

/// How a backup that does not fit divides the free space among its files.
///
/// For example, 40 MiB are free, of which 8 MiB are the `reserve`. The backup has 2 MiB of small files, ten files of
/// 5 MiB, and one of 50 MiB. The small files fit for sure, which leaves 38 MiB as `free_bytes`. The
/// `first_unfitting_class` is that of 5 MiB, and its ten files make 50 MiB of `held_back_bytes`. They share the
/// 38 - 8 = 30 MiB outside the reserve. The file of 50 MiB must leave that space to them, and is stored only if it adds
/// at most `SMALL_FILE_LIMIT`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SpaceBudget {
    /// All files up to this size fit, even without compression.
    guaranteed_size: u64,
    /// The free space that is left for larger files.
    free_bytes: u64,
    /// The part of that space which only small files may use.
    reserve: u64,
    /// The smallest size class that does not fit entirely.
    first_unfitting_class: u64,
    /// The total size of that class's files that the backup has not reached yet. Larger files may not use that space.
    held_back_bytes: u64,
}

/// How an estimate counts a chunk that also occurs in a file that was estimated earlier.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SharedChunks {
    /// The chunk counts only for the first file, because the estimates are added up.
    CountOnce,
    /// The chunk counts again, because the earlier file may not be uploaded.
    CountAgain,
}

/// A file's estimate as the cache has it.
#[derive(Clone, Copy)]
struct SavedEstimate {
    bytes: u64,
    /// False if the estimate ended early, so that `bytes` is only a lower bound.
    is_whole_file: bool,
}

impl SavedEstimate {
    /// Returns whether this estimate can be used instead of estimating the file again.
    ///
    /// A saved estimate cannot prove that a file fits on its own, because it may omit shared chunks. For example, the
    /// second of two equal files may be saved as 0 bytes. That is right in a sum, but too low if only that file is
    /// uploaded.
    fn is_reusable(self, limit: u64, shared_chunks: SharedChunks) -> bool {
        let proves_too_large = self.bytes > limit;
        let is_for_sum = shared_chunks == SharedChunks::CountOnce;
        proves_too_large || (is_for_sum && self.is_whole_file)
    }

    fn encode(self) -> u64 {
        self.bytes << 1 | u64::from(self.is_whole_file)
    }

    fn decode(number: u64) -> Self {
        Self { bytes: number >> 1, is_whole_file: number & 1 == 1 }
    }
}

/// The total bytes of the files to be read, by size class.
type BytesBySizeClass = BTreeMap<u64, u64>;

/// Rounds a size up to four significant bits. For example, 1000 becomes 1024, and 1100 becomes 1152.
fn size_class(size: u64) -> u64 {
    let dropped_bits = size.max(8).ilog2().saturating_sub(3);
    size.checked_next_multiple_of(1 << dropped_bits).unwrap_or(u64::MAX)
}

impl SpaceBudget {
    /// Allots the `free_bytes` to the size classes, the smallest first.
    fn divide(sizes: &BytesBySizeClass, free_bytes: u64, reserve: u64) -> Self {
        let mut budget = Self { free_bytes, reserve, ..Self::default() };
        for (class, bytes) in sizes {
            let available =
                if *class > SMALL_FILE_LIMIT { budget.free_bytes.saturating_sub(reserve) } else { budget.free_bytes };
            if *bytes > available {
                budget.first_unfitting_class = *class;
                budget.held_back_bytes = *bytes;
                break;
            }
            budget.guaranteed_size = *class;
            budget.free_bytes -= bytes;
        }
        budget
    }

    /// Returns how many bytes a file of this size may add, and counts the file as reached. Call it once for each file
    /// above the guaranteed size.
    fn allot(&mut self, size: u64) -> u64 {
        let mut available = self.free_bytes.saturating_sub(self.reserve);
        if size > self.first_unfitting_class {
            // A larger file must leave space for the files of that class that are still to come.
            available = available.saturating_sub(self.held_back_bytes);
        } else {
            // This file is in that class, so its space need no longer be held back.
            self.held_back_bytes = self.held_back_bytes.saturating_sub(size);
        }
        // Any file may add up to `SMALL_FILE_LIMIT` bytes, even from the reserve.
        available.max(self.free_bytes.min(SMALL_FILE_LIMIT))
    }
}

impl SpaceCheck {
    /// Returns the initial state, with the free space that the quota and the member table show.
    pub(super) async fn initial(session: &Session) -> Self {
        let quota = session.capacity().quota().await;
        // Without fresh replies from the nodes, their free space is taken from the member table.
        let node_replies = None;
        let scheme = session.scheme_choice().effective();
        Self::Unchecked(FreeSpace {
            in_quota: quota.map_or(u64::MAX, |quota| quota.free_bytes(scheme)),
            on_nodes: session.capacity().free_file_bytes_with_reduced_parity(node_replies),
            quota_reserve: quota.map_or(0, |quota| quota.small_file_reserve(scheme)),
        })
    }

    /// Returns the state after the nodes have refused an upload for exceeding the quota.
    pub(super) fn exhausted(session: &Session) -> Self {
        Self::Short(SpaceBudget::default(), open_estimate_cache(session).into())
    }
}

/// Opens the cache of estimates, which also lists the chunks that they have counted. An estimate is too high once
/// another backup has stored the same bytes, so each period of 30 days starts a new cache.
fn open_estimate_cache(session: &Session) -> JobJournal {
    let job_name = b"weights"; // This name is part of the stored format.
    session.journal(&[job_name, &(session.now_ms() / (30 * DAY_MS)).to_le_bytes()])
}

/// Returns how many new bytes a backup may upload before it checks that all of them fit.
fn unchecked_threshold(free: FreeSpace, parent: &Reader) -> u64 {
    let file_count = parent.root.as_ref().map_or(0, |root| root.count);
    let by_walk_cost = file_count.saturating_mul(UNCHECKED_BYTES_PER_FILE).max(MIN_UNCHECKED_BYTES);
    by_walk_cost.min(free.in_quota.min(free.on_nodes) / UNCHECKED_SPACE_DIVISOR)
}

impl BackupPass<'_> {
    /// Returns whether the vault's share or quota, and the nodes, have space for a file that is about to be read. If
    /// so, the file is counted against that space.
    pub(super) async fn try_reserve_space(
        &mut self,
        file: &WalkEntry,
        writer: &Writer,
        parent: &Reader,
    ) -> Result<bool, SessionError> {
        let size = allocated_len(&file.metadata);
        if let SpaceCheck::Unchecked(free) = self.space {
            if self.unchecked_bytes.saturating_add(size) <= unchecked_threshold(free, parent) {
                self.unchecked_bytes += size;
                return Ok(true);
            }
            self.check_space(free, &file.key, writer, parent).await?;
        }
        self.admit_within_budget(file, size, writer).await
    }

    /// Once the space has been checked, returns whether a file of `size` bytes may be stored. If space is short, a file
    /// above the guaranteed size is estimated, and the estimate is deducted from the budget.
    async fn admit_within_budget(
        &mut self,
        file: &WalkEntry,
        size: u64,
        writer: &Writer,
    ) -> Result<bool, SessionError> {
        let allowed_bytes = match &mut self.space {
            SpaceCheck::Short(budget, _) if size > budget.guaranteed_size => budget.allot(size),
            _ => return Ok(true),
        };
        let SpaceCheck::Short(_, cache) = &self.space else { return Ok(true) };
        let estimate = self.estimate_file(file, allowed_bytes, writer, cache, SharedChunks::CountAgain).await?;
        let fits = estimate <= allowed_bytes;
        if fits && let SpaceCheck::Short(budget, _) = &mut self.space {
            budget.free_bytes -= estimate;
        }
        Ok(fits)
    }

    /// Checks whether all files from `first_key` on fit, first by their sizes and then by estimates. The result is
    /// left in `self.space`.
    async fn check_space(
        &mut self,
        free: FreeSpace,
        first_key: &[u8],
        writer: &Writer,
        parent: &Reader,
    ) -> Result<(), SessionError> {
        let session = self.backup.session;
        let sizes = self.sizes_to_read(first_key, parent).await?;
        let remaining_bytes = sizes.values().fold(0, |sum: u64, bytes| sum.saturating_add(*bytes));
        let total_bytes = remaining_bytes.saturating_add(self.unchecked_bytes);
        // The nodes are asked for their exact free space only if the backup may exceed it. `node_limit` is that space,
        // unless the quota is the tighter limit. If both are used up, a larger quota would not help.
        let node_limit =
            session.capacity().free_file_bytes_unless_ample(total_bytes).await.filter(|bytes| *bytes <= free.in_quota);
        let free_bytes = node_limit.unwrap_or(free.in_quota).saturating_sub(self.unchecked_bytes);
        self.space = SpaceCheck::Enough;
        if remaining_bytes <= free_bytes {
            return Ok(());
        }

        self.reporter.report(match node_limit {
            Some(node_limit) => Event::RoomShort { new: total_bytes, room: node_limit },
            None => Event::QuotaShort { new: total_bytes, room: free.in_quota },
        });
        let cache = open_estimate_cache(session);
        if self.estimate_exceeds(first_key, remaining_bytes, free_bytes, &cache, writer, parent).await? {
            self.recorder.stats.is_limited_by_nodes = node_limit.is_some();
            let reserve = if node_limit.is_some() { session.capacity().reserve_on_disks() } else { free.quota_reserve };
            self.space = SpaceCheck::Short(SpaceBudget::divide(&sizes, free_bytes, reserve), cache.into());
        }
        Ok(())
    }

    /// Walks the source again, and sums up the sizes of the files to be read, from `first_key` on.
    async fn sizes_to_read(&mut self, first_key: &[u8], parent: &Reader) -> Result<BytesBySizeClass, SessionError> {
        let mut scan = ParentScan::new(parent, self.backup.source, PathSet::default()).await?;
        let mut sizes = BytesBySizeClass::new();
        for file in self.backup.source.walk().flatten() {
            if self.is_stopped() {
                break;
            }
            if self.will_read(&mut scan, &file, first_key).await? {
                let size = allocated_len(&file.metadata);
                let sum = sizes.entry(size_class(size)).or_default();
                *sum = sum.saturating_add(size);
            }
        }
        Ok(sizes)
    }

    /// Estimates the files from `first_key` on, and returns whether they add more than `free_bytes`. `total_size`
    /// is the sum of their sizes.
    async fn estimate_exceeds(
        &mut self,
        first_key: &[u8],
        total_size: u64,
        free_bytes: u64,
        cache: &JobJournal,
        writer: &Writer,
        parent: &Reader,
    ) -> Result<bool, SessionError> {
        let mut scan = ParentScan::new(parent, self.backup.source, PathSet::default()).await?;
        // An interrupted run may have found that files of at least this total size fit.
        let fitting_size_id = cache.key_for(&[b"fits"]);
        if cache.number(fitting_size_id).is_some_and(|fitting_size| total_size <= fitting_size) {
            return Ok(false);
        }
        let mut estimate = 0;
        for file in self.backup.source.walk().flatten() {
            if estimate > free_bytes || self.is_stopped() {
                break;
            }
            if self.will_read(&mut scan, &file, first_key).await? {
                estimate +=
                    self.estimate_file(&file, free_bytes - estimate, writer, cache, SharedChunks::CountOnce).await?;
            }
        }
        // Only a long estimate has saved the cache on the way, and is worth saving now. A short one is cheap to repeat.
        if cache.has_saved() {
            // The upload will make the files' estimates obsolete. Replace them by a record that this total size fits,
            // so that a resumed run skips this step.
            if estimate <= free_bytes && !self.is_stopped() {
                cache.clear();
                cache.set(fitting_size_id, &total_size.to_le_bytes());
            }
            cache.save();
        }
        Ok(estimate > free_bytes && !self.is_stopped())
    }

    /// Returns how many bytes a file would add, or some number above `limit`. The result is saved in the cache.
    async fn estimate_file(
        &self,
        file: &WalkEntry,
        limit: u64,
        writer: &Writer,
        cache: &JobJournal,
        shared_chunks: SharedChunks,
    ) -> Result<u64, SessionError> {
        let version_id = file_version_id(cache, &file.key, &file.metadata);
        let saved = cache.number(version_id).map(SavedEstimate::decode);
        if let Some(saved) = saved
            && saved.is_reusable(limit, shared_chunks)
        {
            return Ok(saved.bytes);
        }
        // The backup itself reports the files that cannot be read.
        let Ok(handle) = open(file.read_path()) else { return Ok(0) };
        let source = writer.prepare_sparse(StoppableReader { file: handle, stop: self.backup.stop.clone() });
        // For a sum, skip the chunks that the cache lists as counted for other files. But if this file was estimated
        // before, that list has its own chunks too, and skipping them would make the estimate too low.
        let skips_counted_chunks = shared_chunks == SharedChunks::CountOnce && saved.is_none();
        let counted_chunks = if skips_counted_chunks { Some(cache) } else { None };
        let mut estimate = SizeEstimate::new(counted_chunks);
        match size_estimate::estimate_file(writer, source, &mut estimate, limit).await {
            Ok(()) | Err(SessionError::Source(_)) => {}
            Err(error) => return Err(error),
        }
        let is_whole_file = estimate.bytes <= limit && !self.is_stopped();
        cache.set(version_id, &SavedEstimate { bytes: estimate.bytes, is_whole_file }.encode().to_le_bytes());
        cache.save_if_due();
        Ok(estimate.bytes)
    }

    /// Returns whether the backup will read a file: its key is `first_key` or later, and no snapshot has its content.
    async fn will_read(
        &mut self,
        scan: &mut ParentScan<'_>,
        file: &WalkEntry,
        first_key: &[u8],
    ) -> Result<bool, SessionError> {
        let old_entry = scan.advance_to(Some(&file.key.clone().into())).await?.old_entry;
        Ok(*file.key >= *first_key
            && file.size() > 0
            && self.find_stored_content(old_entry.as_ref(), file).await.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_files_go_first_and_large_ones_leave_the_reserve() {
        const MIB: u64 = 1 << 20;
        let sizes = BytesBySizeClass::from_iter(
            [(900, 3), (5 * MIB, 10), (50 * MIB, 1)].map(|(size, files)| (size_class(size), size * files)),
        );
        let of = |free_bytes| SpaceBudget::divide(&sizes, free_bytes, 8 * MIB);
        assert_eq!([2000, 55 * MIB, 60 * MIB].map(|free_bytes| of(free_bytes).guaranteed_size), [0, 960, 5 * MIB]);
        assert_eq!(
            [2000, 5 * MIB, 60 * MIB].map(|free_bytes| of(free_bytes).allot(5 * MIB + 1)),
            [2000, MIB, 2 * MIB - 2700]
        );
        assert_eq!([5 * MIB, 50 * MIB].map(|size| of(40 * MIB).allot(size)), [32 * MIB - 2700, MIB]);
        assert_eq!([0, 7, 17, u64::MAX].map(size_class), [0, 7, 18, u64::MAX]);
    }
}
