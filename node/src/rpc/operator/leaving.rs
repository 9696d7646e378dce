//! The operator's calls about leaving the cluster: start it, cancel it, and check whether the node can become empty.
//!
//! A leaving node must become *empty* by handing all its shards to others. Nothing here moves a shard:
//! `repair/departure.rs` does that. A stripe's *width* is its number of shards, each of which needs its own node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use potluck_proto::capacity::planner::{free_shard_space, shards_fit};
use potluck_proto::human::format_size;
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::member::MemberTable;
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::{self, Code};

use crate::context::Subsystem;
use crate::repair::policy::moves::{holders_to_forgo, is_left_behind};
use crate::rpc::{Rpc, report};
use crate::store::{ShardInfo, ShardState, VaultTag};

/// The maximum number of stripes whose width is checked, so that the operator gets an answer in seconds.
const MAX_SCANNED_STRIPES: usize = 100_000;

/// Stripes per batch of that check.
const PAGE_SIZE: usize = 1024;

/// The maximum number of vaults that a warning names.
const MAX_NAMED_VAULTS: usize = 12;

/// The time for counting the free space on the other nodes. The operator's command waits ten seconds for the answer.
const SPACE_CHECK_TIMEOUT: Duration = Duration::from_secs(7);

/// Advice for when another node is full. After a join, the shards that have moved away can fill its trash.
const WAIT_FOR_TRASH: &str =
    ". If a node is full only because of its trash, wait: by default that is emptied within a week";

/// Starts leaving. The reply's text warns of anything that will keep the node from becoming empty.
pub(super) async fn leave(rpc: &Arc<Rpc>) -> Result<wire::AdminReply, wire::Error> {
    rpc.repair.leave().await.map_err(|error| {
        let message = format!("this node cannot write to its disk that it is leaving, so it stays ({error})");
        wire::Error::new(Code::Internal, message)
    })?;
    Ok(check_departure(rpc, false).await)
}

/// Cancels a departure. It does no harm to a node that is not leaving.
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

/// Returns a reply whose text names anything that would keep this node from becoming empty.
///
/// With `now`, only nodes that are up and not full right now count as destinations; otherwise all nodes on the ring do.
/// Free space is always counted on the nodes that answer.
pub(super) async fn check_departure(rpc: &Arc<Rpc>, now: bool) -> wire::AdminReply {
    let unknown = |why: String| format!("cannot check whether all shards have somewhere to go: {why}");
    let text = match rpc.blocking(group_stripes).await {
        Ok(groups) => match width_warning(rpc, &groups, now) {
            Some(text) => text,
            None => match tokio::time::timeout(SPACE_CHECK_TIMEOUT, space_warning(rpc, &groups)).await {
                Ok(text) => text.unwrap_or_default(),
                Err(_) => unknown("the other nodes answer too slowly".into()),
            },
        },
        Err(error) => unknown(error.to_string()),
    };
    wire::AdminReply { text, ..Default::default() }
}

/// The local stripes that have the same vault and scheme.
struct StripeGroup {
    vault: VaultTag,
    scheme: Scheme,
    stripes: usize,
    /// The total size of one shard of each stripe.
    bytes: u64,
}

/// Groups the first `MAX_SCANNED_STRIPES` local stripes. Ids are hashes, so they are a fair sample.
fn group_stripes(rpc: &Rpc) -> Vec<StripeGroup> {
    let mut groups = BTreeMap::new();
    let mut after = None;
    for _ in 0..MAX_SCANNED_STRIPES.div_ceil(PAGE_SIZE) {
        let page = rpc.store.stripes(after, PAGE_SIZE);
        let Some(last) = page.last() else { break };
        after = Some(*last);
        let live = |stripe| rpc.store.shards_of(stripe).into_iter().find(|held| held.state == ShardState::Live);
        for ShardInfo { vault, scheme, len, .. } in page.iter().filter_map(live) {
            let new = StripeGroup { vault, scheme, stripes: 0, bytes: 0 };
            let group = groups.entry((vault, scheme.k(), scheme.m())).or_insert(new);
            group.stripes += 1;
            group.bytes += u64::from(len);
        }
    }
    groups.into_values().collect()
}

/// Returns a warning if some stripes need more nodes than would remain. `now` is as in `check_departure`.
fn width_warning(rpc: &Rpc, groups: &[StripeGroup], now: bool) -> Option<String> {
    let view = rpc.membership.view();
    let helps = |node: &&NodeId| **node != view.me && (!now || (view.is_up(node) && view.table.takes_shards(node)));
    let left = view.ring.nodes().iter().filter(helps).count();
    let how = if now { " up and with room" } else { "" };
    let ring = view.ring.nodes().iter().filter(|node| **node != view.me && view.table.takes_shards(node)).count();
    // The number of other nodes that a group's stripes need before this node may give up its shards.
    let needed = |group: &StripeGroup| match holders_to_forgo(group.scheme, ring) {
        Some(holders) if holders > ring && is_left_behind(&view.table, group.vault) => 1,
        holders => holders.unwrap_or(group.scheme.n()),
    };
    let wide: usize = groups.iter().filter(|group| needed(group) > left).map(|group| group.stripes).sum();
    let widest = groups.iter().map(needed).max()?;
    let vaults = BTreeSet::from_iter(groups.iter().filter(|group| needed(group) > ring).map(|group| group.vault));
    let is_any_full = now && view.ring.nodes().iter().any(|node| *node != view.me && !view.table.takes_shards(node));
    (wide > 0).then(|| {
        format!(
            "Without this node {left} remain{how}, but {wide} of the stripes here need as many as {widest} nodes: \
             some of their shards have no other place, and this node cannot become empty before enough other nodes \
             join{}{}",
            advice_to_narrow(&view.table, &vaults, ring),
            if is_any_full { WAIT_FOR_TRASH } else { "" }
        )
    })
}

/// Returns advice on how the owners of these vaults can make their data fit on the `ring` nodes that remain.
fn advice_to_narrow(table: &MemberTable, tags: &BTreeSet<VaultTag>, ring: usize) -> String {
    let vaults = table.vaults().map(|cert| cert.vault()).filter(|vault| ring > 1 && tags.contains(&vault.into()));
    let way = |vault| {
        let name = table.admin_records().owner_name(&vault);
        let name = name.map_or_else(|| format!("Vault {}", VaultId::short(&vault)), |name| format!("{name:?}"));
        // The advice includes `--now`, or the old stripes would stay for the grace period and take the space of the
        // next backups.
        format!(
            ". {name} can follow a narrower scheme with 'potluck vault recode', and then 'potluck prune --now', which \
             frees its deleted data at once and for good"
        )
    };
    vaults.take(MAX_NAMED_VAULTS).map(way).collect()
}

/// Returns a warning if the data does not fit on the other nodes that answer.
async fn space_warning(rpc: &Rpc, groups: &[StripeGroup]) -> Option<String> {
    let view = rpc.membership.view();
    let sampled: u64 = groups.iter().map(|group| group.bytes).sum();
    // The mean width of the stripes, weighted by their size.
    let width = groups.iter().map(|group| group.bytes * group.scheme.n() as u64).sum::<u64>().checked_div(sampled)?;
    let others = stream::iter(view.others_up().filter(|node| view.ring.contains(node)).collect::<Vec<_>>());
    let reports = others.map(|node| async move { Some((node, report::of(rpc, node).await.report?)) });
    let reports: Vec<_> = reports.buffer_unordered(super::ASKED_AT_ONCE).filter_map(std::future::ready).collect().await;
    let held = rpc.store.usage().live;
    let stored = reports.iter().map(|(_, report)| report.used).fold(held, u64::saturating_add);
    let hold = |(node, report): &(NodeId, wire::StatusReply)| {
        Some(report.used.saturating_add(free_shard_space(view.table.record(node)?, Some(report))))
    };
    let on_all = shards_fit(reports.iter().filter_map(hold), width as usize, stored);
    // Also try without the full nodes, since a stripe can do without the shards that only they could take.
    let taking = reports.iter().filter(|(node, _)| view.table.takes_shards(node));
    (!on_all && !shards_fit(taking.filter_map(hold), width as usize, stored)).then(|| {
        format!(
            "The other nodes that are up lack room for the {} here, as none takes a second shard of a stripe. This \
             node cannot become empty before they offer more, data is pruned, or another node joins",
            format_size(held)
        )
    })
}
