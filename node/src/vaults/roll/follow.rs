//! The loop that keeps the rolls whole and calls them. It sends nothing while nothing changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use potluck_proto::id::{NodeId, StripeId, VaultId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::assurance::replicated;
use super::{CROWDED, Enrolled, call, share};
use crate::core::Core;
use crate::membership::View;
use crate::repair::act::poll::{self, ASKED_AT_ONCE};
use crate::repair::decide::agenda::BATCH;
use crate::store::{ShardState, VaultTag};

/// Time between two looks for changes that wake nobody, such as a damaged shard.
const INTERVAL: Duration = Duration::from_secs(10);

/// The pause after a round, for each stripe on the rolls, and at least. It keeps the cost to a small part of one core.
const PAUSE_A_STRIPE: Duration = Duration::from_micros(100);
const SHORTEST_PAUSE: Duration = Duration::from_millis(200);

/// The shortest time between two comparisons with the other replicas. A mount commits every few seconds.
const SHARE_PAUSE: Duration = Duration::from_secs(5);

/// Runs rounds until `stop` is set.
pub(crate) async fn run(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = keep_calling(&core) => {}
        () = keep_sharing(&core) => {}
    }
}

/// Whether this node may lack acknowledged stripes. No commit waits for a leaving node.
pub(crate) fn lags(core: &Core, view: &View) -> bool {
    notice_gaps(core);
    core.leaving() || core.rolls.state.lock().assurance.lags(view)
}

/// Notices a return from an older image, or from a suspension.
fn notice_gaps(core: &Core) {
    if core.heads.take_rollback() {
        core.rolls.note_return();
    }
    let start_ms = (core.clock)().saturating_sub(core.uptime().as_millis() as u64);
    if core.rolls.state.lock().assurance.wakes(start_ms) {
        core.rolls.stir();
    }
}

async fn keep_calling(core: &Arc<Core>) {
    let mut views = core.membership.watch();
    loop {
        notice_gaps(core);
        let view = core.membership.view();
        let unnamed = std::mem::take(&mut core.rolls.state.lock().unnamed);
        let is_whole = core.rolls.state.lock().assurance.follow(&view, !unnamed.is_empty(), Instant::now());
        let is_sure = is_whole && core.rolls.len() < CROWDED;
        let last = core.rolls.called.borrow().clone();
        let is_current = last.as_ref().is_some_and(|last| !last.is_open() && last.basis.is_as(&call::basis(core)));
        if !is_current || !unnamed.is_empty() || last.as_ref().is_some_and(|last| last.is_sure != is_sure) {
            let vaults = replicated(&view);
            adopt(core, &vaults, &unnamed, last.is_none()).await;
            // A leaving node is no replica any more, but its rolls still tell what is missing.
            let vaults = if core.leaving() { view.table.vaults().map(|cert| cert.vault()).collect() } else { vaults };
            let called = call::run(core, &vaults, last.as_deref(), is_sure).await;
            core.rolls.called.send_replace(Some(Arc::new(called)));
            sleep(SHORTEST_PAUSE.max(PAUSE_A_STRIPE * core.rolls.len() as u32)).await;
        }
        tokio::select! {
            biased;
            () = core.rolls.wake.notified() => {}
            _ = views.changed() => {}
            () = sleep(INTERVAL) => {}
        }
    }
}

/// Puts the local stripes on the rolls that audits have proved. After an `unnamed` head of its vault, a stripe only
/// needs as many holders as an acknowledged put has. The first round also reads the headers of records that name no
/// vault.
async fn adopt(core: &Arc<Core>, vaults: &[VaultId], unnamed: &BTreeSet<VaultTag>, is_first: bool) {
    let vaults: BTreeMap<VaultTag, VaultId> = vaults.iter().map(|vault| (vault.into(), *vault)).collect();
    let (mut after, mut new) = (None, BTreeMap::<VaultId, Vec<Enrolled>>::new());
    loop {
        let stripes = core.store.stripes(after, BATCH);
        let Some(last) = stripes.last() else { break };
        after = Some(*last);
        let may_be_needed = |stripe: &&StripeId| {
            let is_open = core.held(stripe).first().is_some_and(|it| !it.complete && unnamed.contains(&it.vault));
            is_open && !core.rolls.is_unclaimed(stripe)
        };
        let open: Vec<StripeId> =
            stripes.iter().filter(|_| !unnamed.is_empty()).filter(may_be_needed).copied().collect();
        let placed = placed(core, &open).await;
        for stripe in stripes {
            let held = core.store.held(&stripe).into_iter().find(|held| held.state == ShardState::Live);
            let Some(held) = held.filter(|held| held.complete || placed.contains(&stripe)) else { continue };
            let tag =
                if is_first && held.vault == VaultTag::default() { tag_of(core, stripe).await } else { held.vault };
            if let Some(vault) = vaults.get(&tag).filter(|_| !core.rolls.has(tag, &stripe)) {
                let bytes = held.len.saturating_mul(held.scheme.k() as u32);
                new.entry(*vault).or_default().push(Enrolled { stripe, sweep: held.touched, bytes, spare: None });
            }
        }
        tokio::task::yield_now().await;
    }
    for (vault, stripes) in new {
        if let Err(error) = share::enroll(core, vault, stripes).await {
            tracing::warn!(error = error.message, "stripes cannot be listed as acknowledged");
        }
    }
    core.rolls.state.lock().unclaimed.retain(|stripe| !core.store.held(stripe).is_empty());
}

/// Those of `stripes` that have as many holders as an acknowledged put.
async fn placed(core: &Core, stripes: &[StripeId]) -> BTreeSet<StripeId> {
    let at = core.situation();
    let mut found = poll::ask(core, &at.view, stripes, |stripe, scheme| at.nearby(stripe, scheme)).await.stripes;
    found.retain(|_, census| census.live.len() >= census.scheme.degraded_minimum());
    found.into_keys().collect()
}

async fn tag_of(core: &Arc<Core>, stripe: StripeId) -> VaultTag {
    let header = core.blocking(move |core| core.store.header(&stripe).ok()).await.ok().flatten();
    header.map_or_else(VaultTag::default, |header| VaultTag::from(&header.vault))
}

/// Compares a roll with another replica's whenever the roll has changed, or that replica has returned or restarted.
async fn keep_sharing(core: &Arc<Core>) {
    let mut calls = core.rolls.called.subscribe();
    // For each replica and vault: the roll's fingerprint and epoch, and the replica's uptime and life, when it was last
    // told.
    let mut told: BTreeMap<(NodeId, VaultId), (u64, u64, Instant, u64)> = BTreeMap::new();
    loop {
        calls.mark_unchanged();
        let (view, mut due) = (core.membership.view(), Vec::new());
        let epoch = core.rolls.state.lock().assurance.epoch;
        told.retain(|(node, _), _| view.is_up(node));
        // A leave can last for days, and the leaving nodes may be the only ones that are up.
        let leaving: Vec<NodeId> = view.table.members().filter(|it| it.leaving).map(|it| it.node()).collect();
        for vault in replicated(&view) {
            let sums = core.rolls.sums(VaultTag::from(&vault));
            let all = sums.iter().fold(0, |all, sum| all ^ sum);
            for node in view.head_list(&vault).members().chain(leaving.clone()).filter(|node| *node != view.me) {
                let Some((since, record)) = view.up.get(&node).zip(view.table.record(&node)) else { continue };
                let state = (all, epoch, *since, record.life);
                due.extend((told.get(&(node, vault)) != Some(&state)).then(|| ((node, vault), state, sums.clone())));
            }
        }
        let (view, count) = (&view, due.len());
        let tell = |(key @ (node, vault), state, sums)| async move {
            share::tell(core, view, node, vault, sums).await.map(|()| (key, state))
        };
        let done: Vec<_> = stream::iter(due).map(tell).buffer_unordered(ASKED_AT_ONCE).collect().await;
        let is_done = done.iter().all(Option::is_some);
        told.extend(done.into_iter().flatten());
        if count > 0 {
            sleep(SHARE_PAUSE).await;
        }
        // Every change of a roll or of the view leads to a call.
        if is_done && calls.changed().await.is_err() {
            return;
        }
    }
}
