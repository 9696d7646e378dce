//! Polls the nodes for their *holdings*, the live shards that they store, of the vaults whose inventory this node
//! keeps.
//!
//! A poll normally fetches the changes since the last one; a *cursor* marks that position in the node's numbered
//! changes. After a restart, after too many changes, and once a day, it compares checksums of all ranges of stripe ids
//! instead, and fetches the ranges that differ.
//!
//! A cursor is valid only for one *run* of the node's process, which has a random id that is never 0. Ranges are given
//! by *prefixes*, the first eight bytes of stripe ids.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use potluck_proto::id::NodeId;
use potluck_proto::wire;
use potluck_proto::wire::{HoldingsReply, reply, request};
use tokio::time::{Instant, sleep, timeout};

use super::{CALL_TIMEOUT, InventorySync, backoff, for_each_due, serve};
use crate::context::Subsystem;
use crate::inventory::holdings;
use crate::inventory::holdings::{MAX_STRIPES_PER_REPLY, range_bounds};
use crate::inventory::sources::{Cursor, Poll, PollResult};
use crate::inventory::stripes::Prefix;
use crate::membership::View;
use crate::store::VaultTag;

/// A node is polled at least this often. That finds changes whose notification was lost, and nodes that do not answer.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(3600);

/// All holdings of a node are compared this often, even if no change was missed.
const COMPARE_INTERVAL: Duration = Duration::from_secs(86_400);

/// How long one poll may take with all its calls. The next poll skips the ranges that this one has brought up to date.
const POLL_TIMEOUT: Duration = Duration::from_secs(3600);

/// The timeout of a comparison, whose reply may be large.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(60);

/// The pause between calls to a node whose replies make no progress.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The number of calls in a poll before that pause applies.
const CALLS_WITHOUT_PAUSE: u32 = 4;

/// Polls each node whenever it is due. It never returns.
pub(crate) async fn run(sync: &Arc<InventorySync>) {
    let period = MAX_POLL_INTERVAL.min(sync.max_holdings_age);
    let mut due_nodes = || sync.inventory.nodes_due_for_poll(&sync.membership.view(), period);
    let start_poll = |node| poll_and_record(sync, node).boxed();
    for_each_due(&sync.inventory.poll_due, &mut due_nodes, &start_poll).await;
}

/// Polls one node and records the result. After a failure, it also waits out the backoff.
async fn poll_and_record(sync: &Arc<InventorySync>, node: NodeId) {
    let view = sync.membership.view();
    let Some(poll) = sync.inventory.begin_poll(&view, &node) else { return sleep(backoff(1)).await };
    let poller = Poller { sync, view: &view, node, vaults: sync.inventory.tracked_vaults() };
    let mut views = sync.membership.watch();
    let result = tokio::select! {
        biased;
        result = timeout(POLL_TIMEOUT, poller.fetch_changes(&poll)) => result.ok().flatten(),
        // A node that has gone down or restarted will not answer.
        _ = views.wait_for(|view| !poll.is_same_session(view, &node)) => None,
    };
    let failure_count = sync.inventory.end_poll(&node, &poll, result);
    if failure_count > 0 {
        sleep(backoff(failure_count)).await;
    }
}

/// A poll of one node. Each of its methods returns `None` if the poll has failed.
struct Poller<'a> {
    sync: &'a Arc<InventorySync>,
    view: &'a View,
    node: NodeId,
    vaults: Vec<VaultTag>,
}

impl Poller<'_> {
    /// Fetches changes until none are left. Returns `None` if a call fails.
    async fn fetch_changes(&self, poll: &Poll) -> Option<PollResult> {
        let covers_same_vaults = |result: &PollResult| result.live_sets.keys().eq(&self.vaults);
        let (mut cursor, mut compared_at) = match &poll.last_result {
            Some(last) if covers_same_vaults(last) && last.compared_at.elapsed() < COMPARE_INTERVAL => {
                (last.cursor, last.compared_at)
            }
            // The node does not recognize the default cursor, which causes a comparison.
            _ => (Cursor::default(), Instant::now()),
        };
        for call_count in 0.. {
            if call_count >= CALLS_WITHOUT_PAUSE {
                sleep(RETRY_PAUSE).await;
            }
            let reply = self.request_holdings(cursor, None).await?;
            let has_valid_run_id = reply.run != 0;
            if !has_valid_run_id {
                return None;
            }
            cursor = Cursor { run_id: reply.run, next_change: reply.next };
            if reply.has_forgotten {
                // The node lacks the changes since the old cursor, so compare everything. What changes meanwhile comes
                // after the new cursor.
                compared_at = Instant::now();
                self.compare_all_ranges().await?;
                continue;
            }
            self.apply_reply(&reply, Vec::new()).await?;
            if !reply.has_more {
                let live_sets = self.vaults.iter().copied().zip(reply.live_sets).collect();
                self.catch_up_on_live_sets(&live_sets);
                return Some(PollResult { cursor, live_sets, compared_at });
            }
        }
        None
    }

    /// Pages through all stripe ids, compares the checksums of each page's ranges, and replaces the holdings in those
    /// that differ.
    async fn compare_all_ranges(&self) -> Option<()> {
        let mut next_page = Some(0);
        let mut has_lost_shard = false;
        while let Some(page_start) = next_page {
            let node = self.node;
            let vaults = self.vaults.clone();
            let ranges = self
                .sync
                .blocking(move |sync| sync.inventory.range_checksums(&node, &vaults, page_start))
                .await
                .ok()?;
            let page_ranges: Vec<(Prefix, Prefix)> = range_bounds(&ranges).collect();
            let reply = self.request_holdings(Cursor::default(), Some(ranges)).await?;
            // A full reply may cover only the beginning of the page.
            let covered_through = reply.last;
            if covered_through < page_start {
                return None;
            }
            let differing_indices = reply.differing.iter().take(page_ranges.len());
            let differing = differing_indices.filter_map(|index| page_ranges.get(*index as usize));
            let replaced = differing.map(|&(start, end)| (start, end.min(covered_through))).collect();
            has_lost_shard |= self.apply_reply(&reply, replaced).await?;

            let &(_, page_end) = page_ranges.last()?;
            next_page = covered_through.min(page_end).checked_add(1);
            // A reply may end early only when it is full. Otherwise pause, so that a faulty node causes no busy loop.
            if covered_through < page_end && reply.lines.len() < MAX_STRIPES_PER_REPLY {
                sleep(RETRY_PAUSE).await;
            }
        }
        if has_lost_shard {
            // Start a repair pass.
            self.sync.alerts.pass_wanted.notify_one();
        }
        Some(())
    }

    /// Applies a reply to the inventory. Within the `replaced` ranges, the reply has all that the node holds. Returns
    /// whether a needed stripe has lost a shard.
    async fn apply_reply(&self, reply: &HoldingsReply, replaced: Vec<(Prefix, Prefix)>) -> Option<bool> {
        let encoded_holdings = reply.lines.clone();
        if encoded_holdings.is_empty() && replaced.is_empty() {
            return Some(false);
        }
        let node = self.node;
        let me = self.view.me;
        let vaults = self.vaults.clone();
        let applied = self.sync.blocking(move |sync| {
            let decoded = holdings::decode(&vaults, &encoded_holdings);
            let holdings = decoded.inspect_err(|error| tracing::debug!(%error, "bad holdings")).ok()?;
            sync.inventory.apply_holdings((&node, &me), holdings, (&vaults, &replaced))
        });
        applied.await.ok()?
    }

    /// Makes this node fetch and apply the live sets that the peer already has. Until then, pruned stripes look lost.
    fn catch_up_on_live_sets(&self, live_sets: &BTreeMap<VaultTag, u64>) {
        for vault in self.view.table.vaults().map(|cert| cert.vault()) {
            let peer_number = live_sets.get(&VaultTag::from(&vault)).copied().unwrap_or(0);
            if peer_number > self.sync.vaults.live_sets.number(&vault) {
                self.sync.vaults.live_sets.hint(vault, peer_number);
            } else if peer_number > self.sync.inventory.applied_live_set(VaultTag::from(&vault)) {
                self.sync.inventory.update_due.notify_one();
            }
        }
    }

    /// Asks for the changes since `cursor`, or for a comparison of the ranges in `compare`.
    async fn request_holdings(&self, cursor: Cursor, compare: Option<wire::Ranges>) -> Option<HoldingsReply> {
        let deadline = if compare.is_some() { COMPARE_TIMEOUT } else { CALL_TIMEOUT };
        let vaults = self.vaults.iter().map(|vault| u64::from_le_bytes(vault.0)).collect();
        let call = wire::Holdings { vaults, run: cursor.run_id, since: cursor.next_change, compare };
        if self.node == self.view.me {
            return serve::holdings(self.sync, call).await.ok();
        }
        let peer = self.view.peer(&self.node)?;
        match self.sync.ctx.endpoint.call(&peer, request::Kind::Holdings(call), Vec::new(), deadline).await {
            Ok((reply::Kind::Holdings(reply), _)) if reply.live_sets.len() == self.vaults.len() => Some(reply),
            Ok(_) => None,
            Err(error) => {
                tracing::debug!(%error, "a node did not say what it holds");
                None
            }
        }
    }
}
