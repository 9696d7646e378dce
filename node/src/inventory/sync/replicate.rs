//! How stripes get listed: writers name them with their heads, and head replicas pass them on to each other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use potluck_proto::id::{NodeId, StripeId, VaultId};
use potluck_proto::wire::{self, Code, reply, request};
use tokio::time::{Instant, sleep};

use super::{CALL_DEADLINE, InventorySync};
use crate::context::Subsystem;
use crate::inventory::book::pages;
use crate::inventory::{Enrolled, replicated};
use crate::membership::View;
use crate::store::VaultTag;

/// How long heads wait for their stripes. The replica that has asked for them waits five seconds.
const HEAD_START: Duration = Duration::from_secs(1);

/// The shortest time between two comparisons with the other replicas. A mount commits every few seconds.
const PAUSE: Duration = Duration::from_secs(5);

/// Most comparisons at once.
const AT_ONCE: usize = 16;

/// Lists those of `stripes` that no live set has condemned. Returns whether all have found room.
pub(crate) async fn enroll(
    sync: &Arc<InventorySync>,
    vault: VaultId,
    mut stripes: Vec<Enrolled>,
) -> Result<bool, wire::Error> {
    stripes.retain(|it| !sync.vaults.live_sets.has_dropped(&vault, &it.stripe, it.live_set));
    if stripes.is_empty() {
        return Ok(true);
    }
    let listed = sync.blocking(move |sync| sync.inventory.list(VaultTag::from(&vault), &stripes));
    listed.await.map_err(|error| wire::Error::new(Code::Internal, error.to_string()))
}

/// Answers another replica, or a device.
pub(crate) async fn answer(
    sync: &Arc<InventorySync>,
    replica: Option<NodeId>,
    call: wire::Enroll,
) -> Result<wire::EnrollReply, wire::Error> {
    let vault = wire::id("vault", &call.vault)?;
    let stripes = Enrolled::read(&call.stripes)?;
    if sync.membership.view().table.vault(&vault).is_none() {
        return Err(wire::Error::new(Code::NotFound, format!("vault {} is not known here", vault.short())));
    }
    let tag = VaultTag::from(&vault);
    let is_all = enroll(sync, vault, stripes.clone()).await?;
    if call.lacking {
        let is_held = |stripe: &StripeId| sync.store.held(stripe).iter().any(|held| held.vault == tag);
        stripes.iter().map(|it| it.stripe).filter(is_held).for_each(|stripe| sync.alerts.add(stripe));
        sync.inventory.ask_all();
    }
    let own = if call.sums.is_empty() { Some(Vec::new()) } else { sync.inventory.sums(tag).filter(|_| is_all) };
    let filling = || wire::Error::new(Code::Overloaded, "this node is still filling its inventory");
    let own = own.ok_or_else(filling)?;
    if let Some(replica) = replica.filter(|_| !own.is_empty() && own == call.sums) {
        sync.inventory.agree(tag, replica, false);
    }
    let differing = (0..).zip(own.iter().zip(&call.sums)).filter(|(_, (own, theirs))| own != theirs);
    let differing: Vec<u32> = differing.map(|(first, _)| first).collect();
    // A new node needs each list only once.
    let is_taken = |replica| sync.inventory.is_filled_by_another(tag, replica, !stripes.is_empty());
    if differing.len() == own.len() && replica.filter(|_| !own.is_empty()).is_some_and(is_taken) {
        return Err(filling());
    }
    Ok(wire::EnrollReply { differing, is_whole: sync.inventory.is_whole() })
}

/// Fills the list of a replica that is about to get newer heads. If this node then lost its disk, nobody else might
/// miss their stripes. What does not arrive in time follows with the next comparison.
pub(crate) async fn tell_ahead(sync: &Arc<InventorySync>, node: NodeId, vault: VaultId) {
    let view = sync.membership.view();
    if view.head_list(&vault).contains(&node) {
        _ = tokio::time::timeout(HEAD_START, tell(sync, &view, node, vault)).await;
    }
}

/// Compares a vault's list with another replica's whenever it has changed, or that replica has returned or restarted.
pub(crate) async fn run(sync: &Arc<InventorySync>) {
    let mut views = sync.membership.watch();
    // For each replica and vault: the list's fingerprint and epoch, and the replica's uptime and life, when it was last
    // told.
    let mut told: BTreeMap<(NodeId, VaultId), (u64, u64, Instant, u64)> = BTreeMap::new();
    loop {
        views.mark_unchanged();
        let view = sync.membership.view();
        let epoch = sync.inventory.epoch();
        let mut due = Vec::new();
        told.retain(|(node, _), _| view.is_up(node));
        // A leave can last for days, and the leaving nodes may be the only ones that are up.
        let leaving: Vec<NodeId> = view.table.members().filter(|it| it.leaving).map(|it| it.node()).collect();
        for vault in replicated(&view) {
            let Some(sums) = sync.inventory.sums(VaultTag::from(&vault)) else { break };
            let all = sums.iter().fold(0, |all, sum| all ^ sum);
            for node in view.head_list(&vault).members().chain(leaving.clone()).filter(|node| *node != view.me) {
                let Some((since, record)) = view.up.get(&node).zip(view.table.record(&node)) else { continue };
                let state = (all, epoch, *since, record.life);
                due.extend((told.get(&(node, vault)) != Some(&state)).then_some(((node, vault), state)));
            }
        }
        let view = &view;
        let count = due.len();
        let tell =
            |(key @ (node, vault), state)| async move { tell(sync, view, node, vault).await.map(|()| (key, state)) };
        let done: Vec<_> = stream::iter(due).map(tell).buffer_unordered(AT_ONCE).collect().await;
        let is_done = done.iter().all(Option::is_some);
        told.extend(done.into_iter().flatten());
        if count > 0 {
            sleep(PAUSE).await;
        }
        if is_done {
            tokio::select! {
                biased;
                () = sync.inventory.sharing_due.notified() => {}
                _ = views.changed() => {}
            }
        }
    }
}

/// Sends a node the parts of a vault's list in which its own differs, until the two are the same. The newest stripes go
/// first, as a sleeper lacks only those. `None` if the node is silent.
async fn tell(sync: &Arc<InventorySync>, view: &View, node: NodeId, vault: VaultId) -> Option<()> {
    let peer = view.peer(&node)?;
    let tag = VaultTag::from(&vault);
    let send = async |stripes| {
        let sums = sync.inventory.sums(tag)?;
        let call = wire::Enroll { vault: Bytes::copy_from_slice(vault.as_bytes()), stripes, sums, lacking: false };
        match sync.ctx.endpoint.call(&peer, request::Kind::Enroll(call), Vec::new(), CALL_DEADLINE).await {
            Ok((reply::Kind::Enroll(reply), _)) => Some(reply),
            _ => None,
        }
    };
    let mut reply = send(Vec::new()).await?;
    let lines = if reply.differing.is_empty() { 0 } else { sync.blocking(|sync| sync.inventory.lines()).await.ok()? };
    for page in pages(0..lines) {
        let mut differs = [false; 256];
        reply
            .differing
            .iter()
            .filter_map(|first| u8::try_from(*first).ok())
            .for_each(|it| differs[usize::from(it)] = true);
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
