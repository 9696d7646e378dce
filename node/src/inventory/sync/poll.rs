//! Polls the nodes for their *holdings*, the live shards that they store, of the vaults whose inventory this node
//! keeps.
//!
//! A poll normally fetches the changes since the last one; a *cursor* marks that position in the node's numbered
//! changes. After a restart, after too many changes, and once a day, it compares checksums of all ranges of stripe ids
//! instead, and fetches the ranges that differ.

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
use crate::inventory::holdings::{MAX_STRIPES_PER_REPLY, bounds};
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

pub(crate) async fn run(sync: &Arc<InventorySync>) {
    let period = MAX_POLL_INTERVAL.min(sync.max_holdings_age);
    let mut due = || sync.inventory.due(&sync.membership.view(), period);
    for_each_due(&sync.inventory.poll_due, &mut due, &|node| ask(sync, node).map(move |()| node).boxed()).await;
}

/// Polls one node and records the result. After a failure, it also waits out the backoff.
async fn ask(sync: &Arc<InventorySync>, node: NodeId) {
    let view = sync.membership.view();
    let Some(poll) = sync.inventory.begin_poll(&view, &node) else { return sleep(backoff(1)).await };
    let poller = Poller { sync, view: &view, node, vaults: sync.inventory.counted() };
    let mut views = sync.membership.watch();
    let answered = tokio::select! {
        biased;
        answered = timeout(POLL_TIMEOUT, poller.ask(&poll)) => answered.ok().flatten(),
        // A node that has gone down or restarted will not answer.
        _ = views.wait_for(|now| !poll.is_current(now, &node)) => None,
    };
    match sync.inventory.end_poll(&node, &poll, answered) {
        0 => {}
        failures => sleep(backoff(failures)).await,
    }
}

/// A poll of one node.
struct Poller<'a> {
    sync: &'a Arc<InventorySync>,
    view: &'a View,
    node: NodeId,
    vaults: Vec<VaultTag>,
}

impl Poller<'_> {
    /// Fetches changes until none are left. Returns `None` if a call fails.
    async fn ask(&self, poll: &Poll) -> Option<PollResult> {
        // Use the last cursor only if it covers the same vaults and no comparison is due. The node does not recognize
        // the default cursor, which causes a comparison.
        let last = poll.last.as_ref().filter(|last| last.live_sets.keys().eq(&self.vaults));
        let current = last.filter(|last| last.compared.elapsed() < COMPARE_INTERVAL);
        let (mut cursor, mut compared) =
            current.map_or((Cursor::default(), Instant::now()), |it| (it.cursor, it.compared));
        for round in 0.. {
            if round >= CALLS_WITHOUT_PAUSE {
                sleep(RETRY_PAUSE).await;
            }
            let reply = self.call(cursor, None).await.filter(|reply| reply.run != 0)?;
            cursor = Cursor { run: reply.run, next: reply.next };
            if reply.has_forgotten {
                // The node lacks the changes since the old cursor, so compare everything. What changes meanwhile comes
                // after the new cursor.
                compared = Instant::now();
                self.compare().await?;
                continue;
            }
            self.hear(&reply, Vec::new()).await?;
            if !reply.has_more {
                let live_sets = self.vaults.iter().copied().zip(reply.live_sets).collect();
                self.catch_up_with(&live_sets);
                return Some(PollResult { cursor, live_sets, compared });
            }
        }
        None
    }

    /// Compares the checksums of all ranges, and replaces the holdings in those that differ.
    async fn compare(&self) -> Option<()> {
        let mut next = Some(0);
        let mut has_lost = false;
        while let Some(first) = next {
            let node = self.node;
            let vaults = self.vaults.clone();
            let ranges = self.sync.blocking(move |sync| sync.inventory.ranges(&node, &vaults, first)).await.ok()?;
            let all: Vec<(Prefix, Prefix)> = bounds(&ranges).collect();
            let reply = self.call(Cursor::default(), Some(ranges)).await.filter(|reply| reply.last >= first)?;
            let differing = reply.differing.iter().take(all.len()).filter_map(|place| all.get(*place as usize));
            has_lost |=
                self.hear(&reply, differing.map(|(first, last)| (*first, reply.last.min(*last))).collect()).await?;
            let last = all.last()?.1;
            next = reply.last.min(last).checked_add(1);
            // A reply may end early only when it is full. Otherwise pause, so that a faulty node causes no busy loop.
            if reply.last < last && reply.lines.len() < MAX_STRIPES_PER_REPLY {
                sleep(RETRY_PAUSE).await;
            }
        }
        // Start a repair pass.
        if has_lost {
            self.sync.alerts.pass_wanted.notify_one();
        }
        Some(())
    }

    /// Applies a reply to the inventory. Within the `replaced` ranges, the reply has all that the node holds. Returns
    /// whether a needed stripe has lost a shard.
    async fn hear(&self, reply: &HoldingsReply, replaced: Vec<(Prefix, Prefix)>) -> Option<bool> {
        if reply.lines.is_empty() && replaced.is_empty() {
            return Some(false);
        }
        let nodes = (self.node, self.view.me);
        let vaults = self.vaults.clone();
        let lines = reply.lines.clone();
        let applied = self.sync.blocking(move |sync| {
            let all = holdings::decode(&vaults, &lines).inspect_err(|error| tracing::debug!(%error, "bad holdings"));
            sync.inventory.apply_holdings((&nodes.0, &nodes.1), all.ok()?, (&vaults, &replaced))
        });
        applied.await.ok()?
    }

    /// Makes this node fetch and apply the live sets that the peer already has. Until then, pruned stripes look lost.
    fn catch_up_with(&self, live_sets: &BTreeMap<VaultTag, u64>) {
        for vault in self.view.table.vaults().map(|cert| cert.vault()) {
            let theirs = live_sets.get(&VaultTag::from(&vault)).copied().unwrap_or(0);
            if theirs > self.sync.vaults.live_sets.number(&vault) {
                self.sync.vaults.live_sets.hint(vault, theirs);
            } else if theirs > self.sync.inventory.applied_live_set(VaultTag::from(&vault)) {
                self.sync.inventory.update_due.notify_one();
            }
        }
    }

    /// Sends one `Holdings` request. Returns `None` if the node gives no valid reply.
    async fn call(&self, cursor: Cursor, compare: Option<wire::Ranges>) -> Option<HoldingsReply> {
        let deadline = if compare.is_some() { COMPARE_TIMEOUT } else { CALL_TIMEOUT };
        let vaults = self.vaults.iter().map(|vault| u64::from_le_bytes(vault.0)).collect();
        let call = wire::Holdings { vaults, run: cursor.run, since: cursor.next, compare };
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
