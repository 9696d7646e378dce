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
    _share: Arc<OwnedSemaphorePermit>,
}

struct Prefetcher {
    file: FileReader,
    prefetchers: Arc<()>,
    /// The first file offset that has not been considered for prefetching.
    next: u64,
    /// The held chunks in file order, each with its end offset, its slot and its share of the budget.
    held: VecDeque<(u64, Arc<ChunkSlot>, Arc<OwnedSemaphorePermit>)>,
    fetches: JoinSet<()>,
}

/// Fetches ahead of the run until the run is dropped or becomes idle.
pub(super) async fn run_prefetcher(file: FileReader, mut run: watch::Receiver<SequentialRun>) {
    let prefetchers = file.shared().read_ahead_budget.prefetchers.clone();
    let mut prefetcher = Prefetcher { file, prefetchers, next: 0, held: VecDeque::new(), fetches: JoinSet::new() };
    loop {
        let seen = *run.borrow_and_update();
        prefetcher.advance(seen).await;
        let is_over = tokio::select! {
            biased;
            changed = run.changed() => changed.is_err(),
            () = prefetcher.wait_until_idle() => *run.borrow() == seen,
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
        // All prefetchers share the budget equally; the reference count also includes the budget's own. Half of a share
        // is for chunks behind the reader and for the read that crosses the window's end.
        let window = run.window().min(BUDGET_BYTES / 2 / (Arc::strong_count(&self.prefetchers) as u64 - 1));
        self.held.retain(|(end, ..)| end.saturating_add(MAX_READ_DISTANCE.min(window)) > run.end);
        self.next = self.next.max(run.end);
        while self.next < self.file.size().min(run.end.saturating_add(window)) {
            let mut group = Vec::new();
            let lead = self.next - run.end;
            let can_continue = self.claim(&mut group, window).await.is_some();
            self.fetch(group, lead, if run.is_long() { WriteMode::Direct } else { WriteMode::Buffered });
            if !can_continue {
                return;
            }
        }
    }

    /// Claims the next chunks that are adjacent in one stripe, and adds them to `group`. Returns `None` if the budget
    /// is spent or a chunk list is unreadable.
    async fn claim(&mut self, group: &mut Vec<ClaimedChunk>, window: u64) -> Option<()> {
        let shared = self.file.shared();
        let first = self.next;
        let reach = GROUP_LIMIT.min(window / 2);
        while self.next < self.file.size() && self.next - first <= reach {
            let (start, chunk) = self.file.chunk_at(self.next).await.ok()?;
            let pointer = chunk.pointer.sealed().ok()?;
            let end = start.saturating_add(chunk.size);
            if let Some(last) = group.last().map(|last| last.pointer)
                && (last.stripe != pointer.stripe || last.range().end != pointer.range().start)
            {
                break;
            }
            if shared.fetcher.is_cached(&chunk).await {
                self.next = end;
                break;
            }
            let cost = u32::try_from(window_cost(chunk.size)).ok()?;
            let share = Arc::new(shared.read_ahead_budget.bytes.clone().try_acquire_many_owned(cost).ok()?);
            let slot = shared.fetcher.slot(chunk.id);
            self.held.push_back((end, slot.clone(), share.clone()));
            self.next = end;
            match slot.try_lock_owned() {
                Ok(slot) if slot.is_none() => group.push(ClaimedChunk { id: chunk.id, pointer, slot, _share: share }),
                _ => break,
            }
        }
        Some(())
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
            let opened = shared.fetcher.fetch_chunks(stripe, range, wanted, lead).await.unwrap_or_default();
            shared.fetcher.cache_verified_on_disk(group.iter().map(|claim| &claim.id).zip(&opened), write_mode);
            for (mut claim, plain) in group.into_iter().zip(opened) {
                *claim.slot = Some(plain);
            }
        });
    }
}
