//! Adds stripes to a vault's *list*, the inventory's record of stripes whose upload was acknowledged, and replicates
//! that list between the vault's head replicas.
//!
//! A writer *enrolls* its stripes, adding them to the list, when it writes its head. Replicas then compare their lists
//! by 256 checksums, one for each first byte of a stripe id, and send each other the parts that differ.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use futures_util::stream::StreamExt;
use potluck_proto::id::{NodeId, StripeId, VaultId};
use potluck_proto::wire;
use potluck_proto::wire::{Code, reply, request};
use tokio::time::{Instant, sleep};

use super::{CALL_TIMEOUT, InventorySync};
use crate::context::Subsystem;
use crate::inventory::file::pages;
use crate::inventory::{EnrolledStripe, replicated};
use crate::membership::View;
use crate::store::VaultTag;

/// How long a reply with heads waits for their stripes to be sent first. The caller waits for five seconds.
const SEND_AHEAD_TIMEOUT: Duration = Duration::from_secs(1);

/// The shortest time between two comparisons with the other replicas. A mount commits every few seconds.
const MIN_COMPARE_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum number of comparisons at once.
const MAX_CONCURRENT_COMPARISONS: usize = 16;

/// Lists those of `stripes` that no live set has made garbage. Returns false if the inventory's limit left some out.
pub(crate) async fn enroll(
    sync: &Arc<InventorySync>,
    vault: VaultId,
    mut stripes: Vec<EnrolledStripe>,
) -> Result<bool, wire::Error> {
    stripes.retain(|it| !sync.vaults.live_sets.has_dropped(&vault, &it.stripe, it.live_set));
    if stripes.is_empty() {
        return Ok(true);
    }
    let listed = sync.blocking(move |sync| sync.inventory.list(VaultTag::from(&vault), &stripes));
    listed.await.map_err(|error| wire::Error::new(Code::Internal, error.to_string()))
}

/// Answers an `Enroll` call. `replica` is the calling node, or `None` for a device.
pub(crate) async fn answer(
    sync: &Arc<InventorySync>,
    replica: Option<NodeId>,
    call: wire::Enroll,
) -> Result<wire::EnrollReply, wire::Error> {
    let vault = wire::id("vault", &call.vault)?;
    let stripes = EnrolledStripe::read(&call.stripes)?;
    if sync.membership.view().table.vault(&vault).is_none() {
        return Err(wire::Error::new(Code::NotFound, format!("vault {} is not known here", vault.short())));
    }
    let tag = VaultTag::from(&vault);
    let has_listed_all = enroll(sync, vault, stripes.clone()).await?;
    // The caller has found that these stripes lack shards. Have repair check the local ones.
    if call.lacking {
        let is_held = |stripe: &StripeId| sync.store.shards_of(stripe).iter().any(|held| held.vault == tag);
        for enrolled in &stripes {
            if is_held(&enrolled.stripe) {
                sync.alerts.add_loss(enrolled.stripe);
            }
        }
        sync.inventory.poll_all();
    }
    // If the caller has sent checksums, compare them with this node's, which must be loaded and complete.
    let own = if call.sums.is_empty() { Some(Vec::new()) } else { sync.inventory.sums(tag).filter(|_| has_listed_all) };
    let filling = || wire::Error::new(Code::Overloaded, "this node is still filling its inventory");
    let own = own.ok_or_else(filling)?;
    if let Some(replica) = replica.filter(|_| !own.is_empty() && own == call.sums) {
        // `false`: the call does not say whether the caller's list is known to be complete.
        sync.inventory.agree(tag, replica, false);
    }
    let differing = (0..).zip(own.iter().zip(&call.sums)).filter(|(_, (own, theirs))| own != theirs);
    let differing: Vec<u32> = differing.map(|(first, _)| first).collect();
    // A new node needs each list only once, so it accepts it from one replica at a time.
    let is_taken = |replica| sync.inventory.is_filled_by_another(tag, replica, !stripes.is_empty());
    if differing.len() == own.len() && replica.filter(|_| !own.is_empty()).is_some_and(is_taken) {
        return Err(filling());
    }
    Ok(wire::EnrollReply { differing, is_whole: sync.inventory.is_whole() })
}

/// Sends a vault's list to a replica that is about to get newer heads.
///
/// Otherwise, if this node then lost its disk, no other replica might miss the stripes of those heads. What does not
/// arrive in time follows with the next comparison.
pub(crate) async fn send_list_ahead(sync: &Arc<InventorySync>, node: NodeId, vault: VaultId) {
    let view = sync.membership.view();
    if view.head_replicas(&vault).contains(&node) {
        _ = tokio::time::timeout(SEND_AHEAD_TIMEOUT, send_list(sync, &view, node, vault)).await;
    }
}

/// Compares a vault's list with another replica's whenever it has changed, or that replica has returned or restarted.
pub(crate) async fn run(sync: &Arc<InventorySync>) {
    let mut views = sync.membership.watch();
    // For each replica and vault, the state at the last successful comparison: the list's checksum, how often this node
    // may have missed commits (`epoch`), when the replica came up, and its number of starts.
    let mut compared: BTreeMap<(NodeId, VaultId), (u64, u64, Instant, u64)> = BTreeMap::new();
    loop {
        views.mark_unchanged();
        let view = sync.membership.view();
        let epoch = sync.inventory.epoch();
        let mut due = Vec::new();
        compared.retain(|(node, _), _| view.is_up(node));
        // Include the leaving nodes: a departure can last for days, and they may be the only ones that are up.
        let leaving: Vec<NodeId> = view.table.members().filter(|it| it.leaving).map(|it| it.node()).collect();
        for vault in replicated(&view) {
            let Some(sums) = sync.inventory.sums(VaultTag::from(&vault)) else { break };
            let all = sums.iter().fold(0, |all, sum| all ^ sum);
            for node in view.head_replicas(&vault).members().chain(leaving.clone()).filter(|node| *node != view.me) {
                let Some((since, record)) = view.up.get(&node).zip(view.table.record(&node)) else { continue };
                let state = (all, epoch, *since, record.start_count);
                if compared.get(&(node, vault)) != Some(&state) {
                    due.push(((node, vault), state));
                }
            }
        }
        let view = &view;
        let count = due.len();
        let send_list = |(key @ (node, vault), state)| async move {
            send_list(sync, view, node, vault).await.map(|()| (key, state))
        };
        let done: Vec<_> =
            stream::iter(due).map(send_list).buffer_unordered(MAX_CONCURRENT_COMPARISONS).collect().await;
        let is_done = done.iter().all(Option::is_some);
        compared.extend(done.into_iter().flatten());
        if count > 0 {
            sleep(MIN_COMPARE_INTERVAL).await;
        }
        if is_done {
            tokio::select! {
                biased;
                () = sync.inventory.replication_due.notified() => {}
                _ = views.changed() => {}
            }
        }
    }
}

/// Sends a node the parts of a vault's list in which its own differs. Returns `None` if the node does not answer.
///
/// The newest stripes go first, because a node that was down lacks only those.
async fn send_list(sync: &Arc<InventorySync>, view: &View, node: NodeId, vault: VaultId) -> Option<()> {
    let peer = view.peer(&node)?;
    let tag = VaultTag::from(&vault);
    let send = async |stripes| {
        let sums = sync.inventory.sums(tag)?;
        let call = wire::Enroll { vault: Bytes::copy_from_slice(vault.as_bytes()), stripes, sums, lacking: false };
        match sync.ctx.endpoint.call(&peer, request::Kind::Enroll(call), Vec::new(), CALL_TIMEOUT).await {
            Ok((reply::Kind::Enroll(reply), _)) => Some(reply),
            _ => None,
        }
    };
    let mut reply = send(Vec::new()).await?;
    let lines =
        if reply.differing.is_empty() { 0 } else { sync.blocking(|sync| sync.inventory.file_len()).await.ok()? };
    for page in pages(0..lines) {
        let mut differs = [false; 256];
        for first_byte in reply.differing.iter().filter_map(|first| u8::try_from(*first).ok()) {
            differs[usize::from(first_byte)] = true;
        }
        if !differs.contains(&true) {
            break;
        }
        let lines = sync.blocking(move |sync| sync.inventory.read(page, &|vault| vault == tag)).await.flatten().ok()?;
        let lacking = lines.iter().filter(|(_, it)| differs[usize::from(it.stripe.0[0])]);
        let stripes: Vec<_> = lacking.map(|(_, it)| it.to_wire()).collect();
        if !stripes.is_empty() {
            reply = send(stripes).await?;
        }
    }
    if reply.differing.is_empty() {
        sync.inventory.agree(tag, node, reply.is_whole);
    }
    Some(())
}
