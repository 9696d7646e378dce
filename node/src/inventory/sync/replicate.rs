//! Adds stripes to a vault's *list*, the inventory's record of stripes whose upload was acknowledged, and replicates
//! that list between the vault's head replicas.
//!
//! A writer *enrolls* its stripes, adding them to the list, when it writes its head. Replicas then compare their lists
//! by 256 checksums, one for each first byte of a stripe id, and send each other the parts that differ.
//!
//! The wire's `Enroll` call has three jobs. It always adds its `stripes` to the list. If it has `sums`, it also asks
//! for a comparison of the checksums. If it sets `lacking`, it also reports that those stripes lack shards.
//!
//! Equal checksums are recorded as an *agreement*. From enough of those, the inventory concludes that it has missed no
//! commit (see `completeness`). A reply also says whether the sender's list is *reconciled* (`is_whole` on the wire):
//! whether it has every acknowledged stripe that some holder knows.
//!
//! `answer_enroll` is the receiving side. The loop `run` is the sending side, and calls `send_list`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use futures_util::stream::StreamExt;
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::wire;
use potluck_proto::wire::{Code, reply, request};
use tokio::time::{Instant, sleep};

use super::{CALL_TIMEOUT, InventorySync};
use crate::context::Subsystem;
use crate::inventory::file::pages_newest_first;
use crate::inventory::{ListedStripe, replicated_vaults};
use crate::membership::View;
use crate::store::VaultTag;

/// How long `send_list_ahead` may delay a reply with heads. The node that asked for the heads waits five seconds.
const SEND_AHEAD_TIMEOUT: Duration = Duration::from_secs(1);

/// The shortest time between two comparisons with the other replicas. A mount commits every few seconds.
const MIN_COMPARE_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum number of comparisons at once.
const MAX_CONCURRENT_COMPARISONS: usize = 16;

/// The state in which a list was compared with a replica's. The comparison is repeated when any of it changes.
#[derive(PartialEq, Eq)]
struct ComparedState {
    list_checksum: u64,
    /// How often this node was suspended or has rejoined the cluster, and so may have missed commits.
    interruption_count: u64,
    replica_up_since: Instant,
    replica_start_count: u64,
}

/// The other replica and the vault of a comparison.
type ComparisonKey = (NodeId, VaultId);

/// Adds those of `stripes` to the list that no prune has made garbage. Returns false if some were left out. That
/// happens when too many listed stripes have no holder, a limit that keeps made-up stripes from filling the memory.
pub(crate) async fn enroll(
    sync: &Arc<InventorySync>,
    vault: VaultId,
    mut stripes: Vec<ListedStripe>,
) -> Result<bool, wire::Error> {
    stripes.retain(|entry| !sync.vaults.live_sets.has_dropped(&vault, &entry.stripe, entry.live_set));
    if stripes.is_empty() {
        return Ok(true);
    }
    let listed = sync.blocking(move |sync| sync.inventory.add_to_list(VaultTag::from(&vault), &stripes));
    listed.await.map_err(|error| wire::Error::new(Code::Internal, error.to_string()))
}

/// Answers an `Enroll` call. It adds the call's stripes to the list, and may also report that they lack shards or ask
/// for a comparison of lists. `replica` is the calling node, or `None` for a device.
pub(crate) async fn answer_enroll(
    sync: &Arc<InventorySync>,
    replica: Option<NodeId>,
    call: wire::Enroll,
) -> Result<wire::EnrollReply, wire::Error> {
    let vault = wire::id("vault", &call.vault)?;
    let stripes = ListedStripe::decode_all(&call.stripes)?;
    if sync.membership.view().table.vault(&vault).is_none() {
        return Err(wire::Error::new(Code::NotFound, format!("vault {} is not known here", vault.short())));
    }
    let tag = VaultTag::from(&vault);
    let has_listed_all = enroll(sync, vault, stripes.clone()).await?;
    let reports_missing_shards = call.lacking;
    if reports_missing_shards {
        alert_repair(sync, tag, &stripes);
    }
    let wants_comparison = !call.sums.is_empty();
    let mut differing = Vec::new();
    if wants_comparison {
        if !has_listed_all {
            return Err(still_filling());
        }
        differing = compare_lists(sync, tag, replica, &call)?;
    }
    Ok(wire::EnrollReply { differing, is_whole: sync.inventory.is_reconciled() })
}

/// Returns the positions at which the caller's checksums differ from this node's. Fails if this node's list is not
/// loaded yet, or if another replica is already sending it the entire list.
fn compare_lists(
    sync: &InventorySync,
    tag: VaultTag,
    replica: Option<NodeId>,
    call: &wire::Enroll,
) -> Result<Vec<u32>, wire::Error> {
    let own_sums = sync.inventory.list_checksums(tag).ok_or_else(still_filling)?;
    let differing = differing_positions(&own_sums, &call.sums);
    let Some(replica) = replica else { return Ok(differing) };
    if own_sums == call.sums {
        // A call does not say whether the caller's list is reconciled. Only a reply does.
        let is_caller_reconciled = false;
        sync.inventory.record_agreement(tag, replica, is_caller_reconciled);
    }
    // A new node needs each list only once, so it accepts it from one replica at a time. A replica becomes that sender
    // by sending stripes.
    let lacks_entire_list = differing.len() == own_sums.len();
    let has_sent_stripes = !call.stripes.is_empty();
    if lacks_entire_list && !sync.inventory.try_accept_sender(tag, replica, has_sent_stripes) {
        return Err(still_filling());
    }
    Ok(differing)
}

/// Returns the error that makes a replica repeat its comparison later. This node's list is not loaded yet, or has had
/// to leave out some of the caller's stripes, or is arriving from another replica.
fn still_filling() -> wire::Error {
    wire::Error::new(Code::Overloaded, "this node is still filling its inventory")
}

/// Handles a caller's report that `stripes` lack shards: repair checks the local ones, and the inventory asks all nodes
/// again what they hold.
fn alert_repair(sync: &InventorySync, tag: VaultTag, stripes: &[ListedStripe]) {
    for ListedStripe { stripe, .. } in stripes {
        if sync.store.shards_of(stripe).iter().any(|shard| shard.vault == tag) {
            sync.alerts.add_loss(*stripe);
        }
    }
    sync.inventory.poll_all();
}

/// Returns the positions at which two lists' checksums differ. A position is the first byte of the stripe ids.
fn differing_positions(own_sums: &[u64], peer_sums: &[u64]) -> Vec<u32> {
    let pairs = (0..).zip(own_sums.iter().zip(peer_sums));
    pairs.filter(|(_, (own_sum, peer_sum))| own_sum != peer_sum).map(|(position, _)| position).collect()
}

/// Sends a vault's list to a replica that is about to get newer heads.
///
/// Otherwise, if this node then lost its disk, no other replica might know that the stripes of those heads must exist.
/// What does not arrive in time follows with the next comparison.
pub(crate) async fn send_list_ahead(sync: &Arc<InventorySync>, node: NodeId, vault: VaultId) {
    let view = sync.membership.view();
    if view.head_replicas(&vault).contains(&node) {
        _ = tokio::time::timeout(SEND_AHEAD_TIMEOUT, send_list(sync, &view, node, vault)).await;
    }
}

/// Compares a vault's list with another replica's whenever it has changed, or that replica has returned or restarted.
pub(crate) async fn run(sync: &Arc<InventorySync>) {
    let mut views = sync.membership.watch();
    let mut compared: BTreeMap<ComparisonKey, ComparedState> = BTreeMap::new();
    loop {
        views.mark_unchanged();
        let view = sync.membership.view();
        compared.retain(|(node, _), _| view.is_up(node));
        let due = due_comparisons(sync, &view, &compared);
        let view = &view;
        let due_count = due.len();
        let compare = |(key @ (node, vault), state)| async move {
            send_list(sync, view, node, vault).await.map(|()| (key, state))
        };
        let results: Vec<_> =
            stream::iter(due).map(compare).buffer_unordered(MAX_CONCURRENT_COMPARISONS).collect().await;
        let have_all_succeeded = results.iter().all(Option::is_some);
        compared.extend(results.into_iter().flatten());
        if due_count > 0 {
            sleep(MIN_COMPARE_INTERVAL).await;
        }
        // Failed comparisons are repeated right after that pause. Without any, wait for a change.
        if have_all_succeeded {
            tokio::select! {
                biased;
                () = sync.inventory.replication_due.notified() => {}
                _ = views.changed() => {}
            }
        }
    }
}

/// Returns the comparisons whose state has changed since they last succeeded, as recorded in `compared`.
fn due_comparisons(
    sync: &InventorySync,
    view: &View,
    compared: &BTreeMap<ComparisonKey, ComparedState>,
) -> Vec<(ComparisonKey, ComparedState)> {
    let interruption_count = sync.inventory.interruption_count();
    // Include the leaving nodes: a departure can last for days, and they may be the only ones that are up.
    let leaving: Vec<NodeId> =
        view.table.members().filter(|record| record.leaving).map(|record| record.node()).collect();
    let mut due = Vec::new();
    for vault in replicated_vaults(view) {
        // There are no checksums, of any vault, until the inventory is loaded.
        let Some(sums) = sync.inventory.list_checksums(VaultTag::from(&vault)) else { break };
        let list_checksum = sums.iter().fold(0, |combined, sum| combined ^ sum);
        for node in view.head_replicas(&vault).members().chain(leaving.clone()).filter(|node| *node != view.me) {
            let Some((up_since, record)) = view.up.get(&node).zip(view.table.record(&node)) else { continue };
            let state = ComparedState {
                list_checksum,
                interruption_count,
                replica_up_since: *up_since,
                replica_start_count: record.start_count,
            };
            if compared.get(&(node, vault)) != Some(&state) {
                due.push(((node, vault), state));
            }
        }
    }
    due
}

/// Sends a node the parts of a vault's list in which its own differs, and records an agreement if the lists are then
/// equal. Returns `None` if a call fails or the local list cannot be read.
///
/// It reads the inventory file in pages from the end, because a node that was down lacks only the newest stripes.
async fn send_list(sync: &Arc<InventorySync>, view: &View, node: NodeId, vault: VaultId) -> Option<()> {
    let peer = view.peer(&node)?;
    let tag = VaultTag::from(&vault);
    let send = async |stripes| {
        let sums = sync.inventory.list_checksums(tag)?;
        let call = wire::Enroll { vault: Bytes::copy_from_slice(vault.as_bytes()), stripes, sums, lacking: false };
        match sync.ctx.endpoint.call(&peer, request::Kind::Enroll(call), Vec::new(), CALL_TIMEOUT).await {
            Ok((reply::Kind::Enroll(reply), _)) => Some(reply),
            _ => None,
        }
    };
    // The first call only compares. Each later one adds stripes, and its reply says which checksums still differ.
    let mut reply = send(Vec::new()).await?;
    let entry_count =
        if reply.differing.is_empty() { 0 } else { sync.blocking(|sync| sync.inventory.file_len()).await.ok()? };
    for page in pages_newest_first(0..entry_count) {
        // This is indexed by the first byte of a stripe id.
        let mut differs = [false; 256];
        for first_byte in reply.differing.iter().filter_map(|first| u8::try_from(*first).ok()) {
            differs[usize::from(first_byte)] = true;
        }
        if !differs.contains(&true) {
            break;
        }
        let entries =
            sync.blocking(move |sync| sync.inventory.read_entries(page, &|vault| vault == tag)).await.flatten().ok()?;
        let differing_entries = entries.iter().filter(|(_, entry)| differs[usize::from(entry.stripe.0[0])]);
        let stripes: Vec<_> = differing_entries.map(|(_, entry)| entry.to_wire()).collect();
        if !stripes.is_empty() {
            reply = send(stripes).await?;
        }
    }
    if reply.differing.is_empty() {
        let is_peer_reconciled = reply.is_whole;
        sync.inventory.record_agreement(tag, node, is_peer_reconciled);
    }
    Some(())
}
