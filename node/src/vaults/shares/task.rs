//! Reads the other nodes' books while devices store here. No put waits for that, and an idle cluster sends nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use potluck_proto::id::{ID_LEN, NodeId, VaultId};
use potluck_proto::shares::{BOOKS_READ, Shares};
use potluck_proto::wire::{self, Books, reply, request};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::membership::View;
use crate::vaults::Vaults;
use crate::vaults::shares::{Balance, PAUSE};

/// The time that a node has to answer.
const DEADLINE: Duration = Duration::from_secs(3);

/// Runs until `stop` is set.
pub(crate) async fn run(vaults: Arc<Vaults>, mut stop: watch::Receiver<bool>) {
    let rounds = async {
        loop {
            vaults.shares.wanted.notified().await;
            let balances = round(&vaults, &vaults.membership.view()).await;
            *vaults.shares.balances.lock() = balances;
            sleep(PAUSE).await;
        }
    };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = rounds => {}
    }
}

/// This node's books, and those of the others that answer.
pub(crate) async fn gather(vaults: &Vaults, view: &View) -> Vec<(NodeId, Books)> {
    let own = vaults.usage_report().map(|books| (view.me, books));
    // Each node asks those that follow it, which spreads the load.
    let others = view.others_up().filter(|node| *node > view.me).chain(view.others_up().filter(|node| *node < view.me));
    let answers = join_all(others.take(BOOKS_READ - 1).map(|node| ask(vaults, view, node))).await;
    own.into_iter().chain(answers.into_iter().flatten()).collect()
}

async fn round(vaults: &Vaults, view: &View) -> BTreeMap<VaultId, Balance> {
    let at = Instant::now();
    let here = BTreeMap::from_iter(view.table.vaults().map(|cert| (cert.vault(), vaults.charged_bytes(&cert.vault()))));
    let books = gather(vaults, view).await;
    let books = books.iter().map(|(node, books)| (*node, books));
    let mut balances = BTreeMap::new();
    for account in Shares::of(&view.table, &view.club().disks(), books).accounts() {
        let Some(allowed) = account.allowed_bytes else { continue };
        for (vault, here) in account.vaults.iter().filter_map(|vault| here.get_key_value(vault)) {
            balances.insert(*vault, Balance { here: *here, taken: account.taken_bytes.max(*here), allowed, at });
        }
    }
    balances
}

async fn ask(vaults: &Vaults, view: &View, node: NodeId) -> Option<(NodeId, Books)> {
    let call = request::Kind::VaultUse(wire::VaultUse { vault: vec![0; ID_LEN].into() });
    match vaults.ctx.endpoint.call(&view.peer(&node)?, call, Vec::new(), DEADLINE).await {
        Ok((reply::Kind::VaultUse(reply), _)) => Some((node, reply.books?)),
        _ => None,
    }
}
