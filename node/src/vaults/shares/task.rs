//! The task that collects the other nodes' usage reports, and computes each vault's balance from them.
//!
//! Each member may store as much as its nodes contribute. A *usage report* has the space that each vault takes on one
//! node, and a *balance* compares a member's total usage with its allowance.
//!
//! The task runs only while devices store here, so an idle cluster sends nothing. No upload waits for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use potluck_proto::capacity::shares::{MAX_USAGE_REPORTS, Shares};
use potluck_proto::id::{ID_LEN, NodeId, VaultId};
use potluck_proto::wire;
use potluck_proto::wire::{UsageReport, reply, request};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::membership::View;
use crate::vaults::Vaults;
use crate::vaults::shares::{ROUND_INTERVAL, ShareBalance};

/// The time that a node has to answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs until `stop` is set.
pub(crate) async fn run(vaults: Arc<Vaults>, mut stop: watch::Receiver<bool>) {
    let rounds = async {
        loop {
            vaults.shares.round_requested.notified().await;
            let balances = compute_balances(&vaults, &vaults.membership.view()).await;
            *vaults.shares.balances.lock() = balances;
            sleep(ROUND_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = rounds => {}
    }
}

/// Returns this node's usage report, and those of the peers that answer.
pub(crate) async fn collect_reports(vaults: &Vaults, view: &View) -> Vec<(NodeId, UsageReport)> {
    let own = vaults.usage_report().map(|report| (view.me, report));
    // Each node asks those whose ids follow its own, which spreads the load.
    let others = view.others_up().filter(|node| *node > view.me).chain(view.others_up().filter(|node| *node < view.me));
    let answers = join_all(others.take(MAX_USAGE_REPORTS - 1).map(|node| fetch_report(vaults, view, node))).await;
    own.into_iter().chain(answers.into_iter().flatten()).collect()
}

/// Returns the balance of each vault whose member has a limited allowance.
async fn compute_balances(vaults: &Vaults, view: &View) -> BTreeMap<VaultId, ShareBalance> {
    let measured_at = Instant::now();
    let local_usage =
        BTreeMap::from_iter(view.table.vaults().map(|cert| (cert.vault(), vaults.charged_bytes(&cert.vault()))));
    let reports = collect_reports(vaults, view).await;
    let reports = reports.iter().map(|(node, report)| (*node, report));
    let mut balances = BTreeMap::new();
    for account in Shares::of(&view.table, &view.capacity_model().usable_space(), reports).accounts() {
        let Some(member_limit) = account.allowed_bytes else { continue };
        for vault in account.vaults.iter() {
            let Some(&local_bytes) = local_usage.get(vault) else { continue };
            let member_used = account.stored_bytes.max(local_bytes);
            balances.insert(*vault, ShareBalance { local_bytes, member_used, member_limit, measured_at });
        }
    }
    balances
}

async fn fetch_report(vaults: &Vaults, view: &View, node: NodeId) -> Option<(NodeId, UsageReport)> {
    // Only the usage report in the reply matters, so the vault's id is a dummy.
    let call = request::Kind::VaultUse(wire::VaultUse { vault: vec![0; ID_LEN].into() });
    match vaults.ctx.endpoint.call(&view.peer(&node)?, call, Vec::new(), CALL_TIMEOUT).await {
        Ok((reply::Kind::VaultUse(reply), _)) => Some((node, reply.usage_report?)),
        _ => None,
    }
}
