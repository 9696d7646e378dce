//! The task that fetches ahead of one run, and holds the chunks until the reader has passed them.
//!
//! It reports no error. A reader that finds an empty slot fetches the chunk itself.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::ChunkId;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;

use super::run::{Run, SLACK};
use crate::local::disk_cache::Route;
use crate::session::read::fetch::Slot;
use crate::session::read::file::{FileReader, GROUP_LIMIT};
use crate::session::read::window_cost;
use crate::vault::pointer::Pointer;

/// Most bytes that all scouts of a session hold or fetch.
const BUDGET: u64 = 64 << 20;

/// A scout gives its memory back when its reader has rested this long.
const IDLE: Duration = Duration::from_secs(10);

/// The memory for read-ahead, shared by all open files.
pub(in crate::session) struct Budget {
    bytes: Arc<Semaphore>,
    /// Each scout holds a clone.
    scouts: Arc<()>,
}

impl Default for Budget {
    fn default() -> Self {
        Self { bytes: Arc::new(Semaphore::new(BUDGET as usize)), scouts: Arc::default() }
    }
}

#[cfg(test)]
impl Budget {
    pub(in crate::session) fn free(&self) -> &Semaphore {
        &self.bytes
    }
}

/// A chunk that a fetch will put into its slot.
struct Claim {
    id: ChunkId,
    pointer: Pointer,
    slot: OwnedMutexGuard<Option<Bytes>>,
    _share: Arc<OwnedSemaphorePermit>,
}

struct Scout {
    file: FileReader,
    scouts: Arc<()>,
    /// The first offset that was not looked at.
    next: u64,
    /// Chunks in order, each with the offset of its end.
    held: VecDeque<(u64, Arc<Slot>, Arc<OwnedSemaphorePermit>)>,
    fetches: JoinSet<()>,
}

/// Fetches ahead of the run until it ends or rests.
pub(super) async fn follow(file: FileReader, mut run: watch::Receiver<Run>) {
    let scouts = file.shared().ahead.scouts.clone();
    let mut scout = Scout { file, scouts, next: 0, held: VecDeque::new(), fetches: JoinSet::new() };
    loop {
        let seen = *run.borrow_and_update();
        scout.advance(seen).await;
        let is_over = tokio::select! {
            biased;
            changed = run.changed() => changed.is_err(),
            () = scout.rest() => *run.borrow() == seen,
        };
        if is_over {
            return;
        }
    }
}

impl Scout {
    /// Time in which fetches run is no rest: the reader may be waiting for them.
    async fn rest(&mut self) {
        while self.fetches.join_next().await.is_some() {}
        tokio::time::sleep(IDLE).await;
    }

    async fn advance(&mut self, run: Run) {
        while self.fetches.try_join_next().is_some() {}
        // Half of a scout's share is for chunks behind the reader and for the group that crosses the window's end.
        let window = run.window().min(BUDGET / 2 / (Arc::strong_count(&self.scouts) as u64 - 1));
        self.held.retain(|(end, ..)| end.saturating_add(SLACK.min(window)) > run.end);
        self.next = self.next.max(run.end);
        while self.next < self.file.size().min(run.end.saturating_add(window)) {
            let mut group = Vec::new();
            let lead = self.next - run.end;
            let goes_on = self.claim(&mut group, window).await.is_some();
            self.fetch(group, lead, if run.is_long() { Route::Direct } else { Route::Buffered });
            if !goes_on {
                return;
            }
        }
    }

    /// Claims the next chunks, as far as they are adjacent in one stripe. `None` without memory or the chunk list.
    async fn claim(&mut self, group: &mut Vec<Claim>, window: u64) -> Option<()> {
        let shared = self.file.shared();
        let first = self.next;
        let reach = GROUP_LIMIT.min(window / 2);
        while self.next < self.file.size() && self.next - first <= reach {
            let (start, chunk) = self.file.chunk_at(self.next).await.ok()?;
            let pointer = chunk.pointer.sealed().ok()?;
            let end = start.saturating_add(chunk.size);
            match group.last().map(|last| last.pointer) {
                Some(last) if last.stripe != pointer.stripe || last.range().end != pointer.range().start => break,
                _ => {}
            }
            if shared.fetcher.is_at_hand(&chunk).await {
                self.next = end;
                break;
            }
            let cost = u32::try_from(window_cost(chunk.size)).ok()?;
            let share = Arc::new(shared.ahead.bytes.clone().try_acquire_many_owned(cost).ok()?);
            let slot = shared.fetcher.slot(chunk.id);
            self.held.push_back((end, slot.clone(), share.clone()));
            self.next = end;
            match slot.try_lock_owned() {
                Ok(slot) if slot.is_none() => group.push(Claim { id: chunk.id, pointer, slot, _share: share }),
                _ => break,
            }
        }
        Some(())
    }

    fn fetch(&mut self, group: Vec<Claim>, lead: u64, route: Route) {
        let (Some(first), Some(last)) = (group.first(), group.last()) else { return };
        let stripe = first.pointer.stripe;
        let range = first.pointer.range().start..last.pointer.range().end;
        let shared = self.file.shared().clone();
        self.fetches.spawn(async move {
            let wanted = group.iter().map(|claim| (claim.id, claim.pointer)).collect();
            let opened = shared.fetcher.chunks(stripe, range, wanted, lead).await.unwrap_or_default();
            shared.fetcher.keep_on_disk(group.iter().map(|claim| &claim.id).zip(&opened), route);
            for (mut claim, plain) in group.into_iter().zip(opened) {
                *claim.slot = Some(plain);
            }
        });
    }
}
