//! The task that fetches a *window* of chunks ahead of one *run* of sequential reads, and holds them until the reader
//! has passed them.
//!
//! Chunks reach the reader through *slots*: shared cells, one for each chunk, that stay locked during a fetch. To
//! *claim* a chunk is to lock its empty slot. The task reports no errors: a reader that finds an empty slot fetches the
//! chunk itself.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::ChunkId;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;

use super::run::{MAX_READ_DISTANCE, SequentialRun};
use crate::local::disk_cache::WriteMode;
use crate::session::read::fetch::ChunkSlot;
use crate::session::read::file::{FileReader, GROUP_LIMIT};
use crate::session::read::window_cost;
use crate::vault::pointer::Pointer;

/// Maximum bytes that all prefetchers of a session hold or fetch.
const BUDGET_BYTES: u64 = 64 << 20;

/// A prefetcher exits and frees its memory once its reader has been idle this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The memory for read-ahead, shared by all open files.
pub(crate) struct ReadAheadBudget {
    bytes: Arc<Semaphore>,
    /// Each prefetcher holds a clone, so the reference count shows how many there are.
    prefetchers: Arc<()>,
}

impl Default for ReadAheadBudget {
    fn default() -> Self {
        Self { bytes: Arc::new(Semaphore::new(BUDGET_BYTES as usize)), prefetchers: Arc::default() }
    }
}

#[cfg(test)]
impl ReadAheadBudget {
    pub(crate) fn free(&self) -> &Semaphore {
        &self.bytes
    }
}

/// A chunk that a fetch will put into its slot.
struct ClaimedChunk {
    id: ChunkId,
    pointer: Pointer,
    slot: OwnedMutexGuard<Option<Bytes>>,
    _budget_permit: Arc<OwnedSemaphorePermit>,
}

/// A chunk that stays in memory until the reader has passed it.
struct HeldChunk {
    end_offset: u64,
    _slot: Arc<ChunkSlot>,
    _budget_permit: Arc<OwnedSemaphorePermit>,
}

/// Claimed chunks that are adjacent in one stripe, so that one read fetches them.
struct ClaimedGroup {
    chunks: Vec<ClaimedChunk>,
    /// False if the budget is spent or a chunk list is unreadable.
    can_continue: bool,
}

struct Prefetcher {
    file: FileReader,
    /// A clone of the budget's `prefetchers`.
    prefetchers: Arc<()>,
    /// The first file offset that has not been considered for prefetching.
    next_offset: u64,
    /// In file order.
    held: VecDeque<HeldChunk>,
    fetches: JoinSet<()>,
}

/// Fetches ahead of the run until the run is dropped or becomes idle.
pub(super) async fn run_prefetcher(file: FileReader, mut run: watch::Receiver<SequentialRun>) {
    let prefetchers = file.shared().read_ahead_budget.prefetchers.clone();
    let mut prefetcher =
        Prefetcher { file, prefetchers, next_offset: 0, held: VecDeque::new(), fetches: JoinSet::new() };
    loop {
        let last_position = *run.borrow_and_update();
        prefetcher.advance(last_position).await;
        let is_over = tokio::select! {
            biased;
            changed = run.changed() => changed.is_err(),
            // The reader updates the position at each read, but wakes this task only now and then. So it is idle only
            // if the position is still the same.
            () = prefetcher.wait_until_idle() => *run.borrow() == last_position,
        };
        if is_over {
            return;
        }
    }
}

impl Prefetcher {
    /// Resolves after the idle timeout. That starts once all fetches are done, since the reader may be waiting for
    /// them.
    async fn wait_until_idle(&mut self) {
        while self.fetches.join_next().await.is_some() {}
        tokio::time::sleep(IDLE_TIMEOUT).await;
    }

    /// Releases the chunks that the reader has passed, and fetches up to the end of the window.
    async fn advance(&mut self, run: SequentialRun) {
        while self.fetches.try_join_next().is_some() {}
        let window = run.window().min(self.max_window());
        let keep_behind_bytes = MAX_READ_DISTANCE.min(window);
        self.held.retain(|chunk| chunk.end_offset.saturating_add(keep_behind_bytes) > run.end);
        self.next_offset = self.next_offset.max(run.end);
        // A long run would flood the operating system's page cache, so its chunks go to the disk cache by direct I/O.
        let write_mode = if run.is_long() { WriteMode::Direct } else { WriteMode::Buffered };
        while self.next_offset < self.file.size().min(run.end.saturating_add(window)) {
            let lead = self.next_offset - run.end;
            let group = self.claim_group(window).await;
            self.fetch(group.chunks, lead, write_mode);
            if !group.can_continue {
                return;
            }
        }
    }

    /// Returns half of this prefetcher's equal share of the budget. The other half is for chunks behind the reader and
    /// for the read that crosses the window's end.
    fn max_window(&self) -> u64 {
        // One reference is the budget's own.
        let prefetcher_count = Arc::strong_count(&self.prefetchers) as u64 - 1;
        BUDGET_BYTES / 2 / prefetcher_count
    }

    /// Claims the next chunks that are adjacent in one stripe. A `break` below ends only this group, while an early
    /// `return` leaves `can_continue` false, which stops prefetching for now.
    async fn claim_group(&mut self, window: u64) -> ClaimedGroup {
        let shared = self.file.shared();
        let first_offset = self.next_offset;
        let max_group_bytes = GROUP_LIMIT.min(window / 2);
        let mut group = ClaimedGroup { chunks: Vec::new(), can_continue: false };
        while self.next_offset < self.file.size() && self.next_offset - first_offset <= max_group_bytes {
            let Ok((start, chunk)) = self.file.chunk_at(self.next_offset).await else { return group };
            let Ok(pointer) = chunk.pointer.sealed() else { return group };
            let end_offset = start.saturating_add(chunk.size);
            if let Some(last) = group.chunks.last().map(|last| last.pointer)
                && (last.stripe != pointer.stripe || last.range().end != pointer.range().start)
            {
                // The chunk is not adjacent, so it begins the next group.
                break;
            }
            if shared.fetcher.check_cache_and_prefetch(&chunk).await {
                // The chunk is a hole, or is cached in memory or on disk, so it needs no fetch.
                self.next_offset = end_offset;
                break;
            }

            // Reserve memory for the chunk, hold its slot, and claim it.
            let Ok(cost) = u32::try_from(window_cost(chunk.size)) else { return group };
            let Ok(permit) = shared.read_ahead_budget.bytes.clone().try_acquire_many_owned(cost) else { return group };
            let permit = Arc::new(permit);
            let slot = shared.fetcher.slot(chunk.id);
            self.held.push_back(HeldChunk { end_offset, _slot: slot.clone(), _budget_permit: permit.clone() });
            self.next_offset = end_offset;
            match slot.try_lock_owned() {
                Ok(slot) if slot.is_none() => {
                    group.chunks.push(ClaimedChunk { id: chunk.id, pointer, slot, _budget_permit: permit })
                }
                // Someone else is fetching the chunk, or has done so.
                _ => break,
            }
        }
        group.can_continue = true;
        group
    }

    /// Starts fetching claimed chunks into their slots and the disk cache. The reader needs them after `lead` other
    /// bytes.
    fn fetch(&mut self, group: Vec<ClaimedChunk>, lead: u64, write_mode: WriteMode) {
        let (Some(first), Some(last)) = (group.first(), group.last()) else { return };
        let stripe = first.pointer.stripe;
        let range = first.pointer.range().start..last.pointer.range().end;
        let shared = self.file.shared().clone();
        self.fetches.spawn(async move {
            let wanted = group.iter().map(|claim| (claim.id, claim.pointer)).collect();
            let plaintexts = shared.fetcher.fetch_chunks(stripe, range, wanted, lead).await.unwrap_or_default();
            shared.fetcher.cache_verified_on_disk(group.iter().map(|claim| &claim.id).zip(&plaintexts), write_mode);
            for (mut claim, plain) in group.into_iter().zip(plaintexts) {
                *claim.slot = Some(plain);
            }
        });
    }
}
