//! The operator's calls about leaving: start it, call it off, and tell beforehand whether the node can become empty.
//!
//! Nothing here moves a shard: `repair/departure.rs` does that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use potluck_proto::human::rough;
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::member::MemberTable;
use potluck_proto::planner::{fits, free_on};
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::{self, Code};

use crate::context::Subsystem;
use crate::policy::moves::{holders_to_forgo, is_left_behind};
use crate::rpc::{Rpc, report};
use crate::store::{Held, ShardState, VaultTag};

/// Most stripes whose width is checked, so that the operator gets an answer in seconds.
const SCAN: usize = 100_000;

/// Stripes per batch of that check.
const PAGE: usize = 1024;

/// Most vaults that a warning names.
const VAULTS_NAMED: usize = 12;

/// Time for counting the room on the other nodes. The operator's command waits ten seconds for the whole answer.
const COUNT_DEADLINE: Duration = Duration::from_secs(7);

/// After a join, the copies that have moved can fill a disk for as long as they lie in its trash.
const WAIT_FOR_TRASH: &str =
    ". If a node is full only because of its trash, wait: by default that is emptied within a week";

/// Starts leaving. The reply's text warns of anything that will keep the node from becoming empty.
pub(super) async fn leave(rpc: &Arc<Rpc>) -> Result<wire::AdminReply, wire::Error> {
    rpc.repair.leave().await.map_err(|error| {
        let message = format!("this node cannot write to its disk that it is leaving, so it stays ({error})");
        wire::Error::new(Code::Internal, message)
    })?;
    Ok(weigh(rpc, false).await)
}

/// Calls a leave off. It does no harm to a node that is not leaving.
pub(super) async fn stay(rpc: &Arc<Rpc>) -> Result<wire::AdminReply, wire::Error> {
    match rpc.repair.stay().await {
        Ok(true) => Ok(wire::AdminReply::default()),
        Ok(false) => {
            let message = "this node has left already, and cannot come back: join with a new invite and a new folder";
            Err(wire::Error::new(Code::BadRequest, message))
        }
        Err(error) => {
            let message = format!("this node cannot write to its disk that it stays, so nothing has changed ({error})");
            Err(wire::Error::new(Code::Internal, message))
        }
    }
}

/// The reply's text names anything that would keep this node from becoming empty. With `now`, nodes that are away or
/// full count as missing. Room is always counted on the nodes that answer.
pub(super) async fn weigh(rpc: &Arc<Rpc>, now: bool) -> wire::AdminReply {
    let unknown = |why: String| format!("cannot check whether all shards have somewhere to go: {why}");
    let text = match rpc.blocking(holdings).await {
        Ok(kinds) => match too_wide(rpc, &kinds, now) {
            Some(text) => text,
            None => match tokio::time::timeout(COUNT_DEADLINE, too_large(rpc, &kinds)).await {
                Ok(text) => text.unwrap_or_default(),
                Err(_) => unknown("the other nodes answer too slowly".into()),
            },
        },
        Err(error) => unknown(error.to_string()),
    };
    wire::AdminReply { text, ..Default::default() }
}

/// The stripes here that have one vault and one scheme.
struct StripeKind {
    vault: VaultTag,
    scheme: Scheme,
    stripes: usize,
    /// Of one shard of each.
    bytes: u64,
}

/// Sorts the first [`SCAN`] stripes. Ids are hashes, so they are a fair sample.
fn holdings(rpc: &Rpc) -> Vec<StripeKind> {
    let mut kinds = BTreeMap::new();
    let mut after = None;
    for _ in 0..SCAN.div_ceil(PAGE) {
        let page = rpc.store.stripes(after, PAGE);
        let Some(last) = page.last() else { break };
        after = Some(*last);
        let live = |stripe| rpc.store.held(stripe).into_iter().find(|held| held.state == ShardState::Live);
        for Held { vault, scheme, len, .. } in page.iter().filter_map(live) {
            let new = StripeKind { vault, scheme, stripes: 0, bytes: 0 };
            let kind = kinds.entry((vault, scheme.k(), scheme.m())).or_insert(new);
            kind.stripes += 1;
            kind.bytes += u64::from(len);
        }
    }
    kinds.into_values().collect()
}

/// A warning about stripes that need more nodes than are left; `None` if there are none.
fn too_wide(rpc: &Rpc, kinds: &[StripeKind], now: bool) -> Option<String> {
    let view = rpc.membership.view();
    let helps = |node: &&NodeId| **node != view.me && (!now || (view.is_up(node) && view.table.takes_shards(node)));
    let left = view.ring.nodes().iter().filter(helps).count();
    let how = if now { " up and with room" } else { "" };
    let ring = view.ring.nodes().iter().filter(|node| **node != view.me && view.table.takes_shards(node)).count();
    let needed = |kind: &StripeKind| match holders_to_forgo(kind.scheme, ring) {
        Some(holders) if holders > ring && is_left_behind(&view.table, kind.vault) => 1,
        holders => holders.unwrap_or(kind.scheme.n()),
    };
    let wide: usize = kinds.iter().filter(|kind| needed(kind) > left).map(|kind| kind.stripes).sum();
    let widest = kinds.iter().map(needed).max()?;
    let vaults = BTreeSet::from_iter(kinds.iter().filter(|kind| needed(kind) > ring).map(|kind| kind.vault));
    let is_any_full = now && view.ring.nodes().iter().any(|node| *node != view.me && !view.table.takes_shards(node));
    (wide > 0).then(|| {
        format!(
            "Without this node {left} remain{how}, but {wide} of the stripes here need as many as {widest} nodes: \
             some of their shards have no other place, and this node cannot become empty before enough other nodes \
             join{}{}",
            ways_to_narrow(&view.table, &vaults, ring),
            if is_any_full { WAIT_FOR_TRASH } else { "" }
        )
    })
}

/// Sentences on how the data of these vaults stops needing more than the `ring` that remains.
fn ways_to_narrow(table: &MemberTable, tags: &BTreeSet<VaultTag>, ring: usize) -> String {
    let vaults = table.vaults().map(|cert| cert.vault()).filter(|vault| ring > 1 && tags.contains(&vault.into()));
    let way = |vault| {
        let name = table.admin_records().owner_name(&vault);
        let name = name.map_or_else(|| format!("Vault {}", VaultId::short(&vault)), |name| format!("{name:?}"));
        // Otherwise a locked vault's old stripes stay for a month, and take the room of its next backups.
        format!(
            ". {name} can follow a narrower scheme with 'potluck vault recode', and then 'potluck prune --now', which \
             frees its deleted data at once and for good"
        )
    };
    vaults.take(VAULTS_NAMED).map(way).collect()
}

/// A warning if the data does not fit on the other nodes that answer.
async fn too_large(rpc: &Rpc, kinds: &[StripeKind]) -> Option<String> {
    let view = rpc.membership.view();
    let sampled: u64 = kinds.iter().map(|kind| kind.bytes).sum();
    let width = kinds.iter().map(|kind| kind.bytes * kind.scheme.n() as u64).sum::<u64>().checked_div(sampled)?;
    let others = stream::iter(view.others_up().filter(|node| view.ring.contains(node)).collect::<Vec<_>>());
    let reports = others.map(|node| async move { Some((node, report::of(rpc, node).await.report?)) });
    let reports: Vec<_> = reports.buffer_unordered(super::ASKED_AT_ONCE).filter_map(std::future::ready).collect().await;
    let held = rpc.store.usage().live;
    let stored = reports.iter().map(|(_, report)| report.used).fold(held, u64::saturating_add);
    let hold = |(node, report): &(NodeId, wire::StatusReply)| {
        Some(report.used.saturating_add(free_on(view.table.record(node)?, Some(report))))
    };
    let on_all = fits(reports.iter().filter_map(hold), width as usize, stored);
    // A stripe does without the shards that only full nodes could take.
    let taking = reports.iter().filter(|(node, _)| view.table.takes_shards(node));
    (!on_all && !fits(taking.filter_map(hold), width as usize, stored)).then(|| {
        format!(
            "The other nodes that are up lack room for the {} here, as none takes a second shard of a stripe. This \
             node cannot become empty before they offer more, data is pruned, or another node joins",
            rough(held)
        )
    })
}
