//! The operator's calls about leaving: start it, call it off, and tell beforehand whether the node can become empty.
//!
//! Nothing here moves a shard: `repair/departure.rs` does that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use potluck_proto::human::rough;
use potluck_proto::id::{NodeId, StripeId, VaultId};
use potluck_proto::member::MemberTable;
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::{self, Code, StatusReply};

use crate::core::Core;
use crate::membership::View;
use crate::policy::census::Census;
use crate::policy::moves::holders_to_forgo;
use crate::repair::poll;
use crate::service::report;
use crate::store::segments::space::full_below;
use crate::store::{ShardState, VaultTag};

/// Most stripes whose width is checked, so that the operator gets an answer in seconds.
const SCAN: usize = 100_000;

/// Stripes per batch of that check. The first batch is also the sample for counting room: ids are hashes, so it is a
/// fair one.
const PAGE: usize = 1024;

/// Most vaults that a warning names.
const VAULTS_NAMED: usize = 12;

/// Time for counting the room on the other nodes. The operator's command waits ten seconds for the whole answer.
const COUNT_DEADLINE: Duration = Duration::from_secs(7);

/// Most bytes of its capacity that a node keeps for its log, and never more than a tenth.
const SET_ASIDE: u64 = 512 << 20;

/// Starts leaving. The reply's text warns of anything that will keep the node from becoming empty.
pub(super) async fn leave(core: &Arc<Core>) -> Result<wire::AdminReply, wire::Error> {
    core.leave().await.map_err(|error| {
        let message = format!("this node cannot write to its disk that it is leaving, so it stays ({error})");
        wire::Error::new(Code::Internal, message)
    })?;
    Ok(weigh(core, false).await)
}

/// Calls a leave off. It does no harm to a node that is not leaving.
pub(super) async fn stay(core: &Arc<Core>) -> Result<wire::AdminReply, wire::Error> {
    match core.stay().await {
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
pub(super) async fn weigh(core: &Arc<Core>, now: bool) -> wire::AdminReply {
    let unknown = |why: String| format!("cannot check whether all shards have somewhere to go: {why}");
    let text = match core.blocking(move |core| too_wide(core, now)).await {
        Ok(Some(text)) => text,
        Ok(None) => match tokio::time::timeout(COUNT_DEADLINE, too_large(core)).await {
            Ok(text) => text.unwrap_or_default(),
            Err(_) => unknown("the other nodes answer too slowly".into()),
        },
        Err(error) => unknown(error.to_string()),
    };
    wire::AdminReply { text, ..Default::default() }
}

/// A warning about stripes that need more nodes than are left; `None` if the first [`SCAN`] have none.
fn too_wide(core: &Core, now: bool) -> Option<String> {
    let view = core.membership.view();
    let helps = |node: &&NodeId| **node != view.me && (!now || (view.is_up(node) && view.table.takes_shards(node)));
    let (left, how) = (view.ring.nodes().iter().filter(helps).count(), if now { " up and with room" } else { "" });
    let ring = view.ring.nodes().iter().filter(|node| **node != view.me && view.table.takes_shards(node)).count();
    let needed = |scheme: Scheme| holders_to_forgo(scheme, ring).unwrap_or(scheme.n());
    let (mut after, mut seen, mut wide, mut widest) = (None, 0, 0_usize, 0);
    let mut vaults = BTreeSet::new();
    while seen < SCAN {
        let page = core.store.stripes(after, PAGE);
        let Some(last) = page.last() else { break };
        (after, seen) = (Some(*last), seen + page.len());
        for stripe in &page {
            let live = core.store.held(stripe).into_iter().find(|held| held.state == ShardState::Live);
            let n = live.as_ref().map_or(0, |held| needed(held.scheme));
            vaults.extend(live.filter(|_| n > ring).map(|held| held.vault));
            wide += usize::from(n > left);
            widest = widest.max(n);
        }
    }
    (wide > 0).then(|| {
        format!(
            "Without this node {left} remain{how}, but {wide} of the stripes here need as many as {widest} nodes: \
             some of their shards have no other place, and this node cannot become empty before enough other nodes \
             join{}",
            ways_to_narrow(&view.table, &vaults, ring)
        )
    })
}

/// Sentences on how the data of these vaults stops needing more than the `ring` that remains.
fn ways_to_narrow(table: &MemberTable, tags: &BTreeSet<VaultTag>, ring: usize) -> String {
    let vaults = table.vaults().map(|cert| cert.vault()).filter(|vault| ring > 1 && tags.contains(&vault.into()));
    let way = |vault| {
        let id = VaultId::short(&vault);
        let name = table.owner_name(&vault).map_or_else(|| format!("Vault {id}"), |name| format!("{name:?}"));
        if table.ends(&vault) {
            format!(". The ended backups of {name} go by themselves: 'potluck node vaults' says when")
        } else if table.has_departed(&vault) {
            format!(". {name} has left its backups behind: 'potluck node vaults end {id}' frees them")
        } else {
            // Otherwise a locked vault's old stripes stay for a month, and take the room of its next backups.
            format!(
                ". {name} can follow a narrower scheme with 'potluck vault recode', and then 'potluck prune --now', \
                 which frees its deleted data at once and for good"
            )
        }
    };
    vaults.take(VAULTS_NAMED).map(way).collect()
}

/// A warning about shards for which the other nodes have no room; `None` if all fit.
async fn too_large(core: &Core) -> Option<String> {
    let view = core.membership.view();
    let others = stream::iter(view.others_up().filter(|node| view.ring.contains(node)).collect::<Vec<_>>());
    let rooms = others.map(|node| async move { Some((node, room(&report::of(core, node).await.report?))) });
    let mut rooms: BTreeMap<NodeId, u64> =
        rooms.buffer_unordered(super::ASKED_AT_ONCE).filter_map(std::future::ready).collect().await;
    let (sample, asked) = (core.store.stripes(None, PAGE), BTreeSet::from_iter(rooms.keys().copied()));
    let answers = poll::ask(core, &view, &sample, |_, _| asked.clone()).await;
    // A node that does not say what it holds may hold a shard of every stripe.
    rooms.retain(|node, _| answers.lineages.get(node).is_some_and(Option::is_some));
    let loads: Vec<Load> = answers.stripes.iter().map(|(stripe, census)| Load::of(&view, stripe, census)).collect();
    let sampled = answers.stripes.values().map(|census| own(&view, census).count() as u64 * u64::from(census.len));
    let held = core.store.usage().live;
    let scale = if sample.len() < PAGE { 1.0 } else { held as f64 / sampled.sum::<u64>().max(1) as f64 };
    let lacking = unplaced(&loads, scale, rooms);
    (lacking > 0).then(|| {
        format!(
            "The other nodes that are up lack room for about {} of the {} here, as none takes a second shard of a \
             stripe. This node cannot become empty before they offer more, data is pruned, or another node joins",
            rough(lacking),
            rough(held)
        )
    })
}

/// Bytes of shards that a node would take now.
fn room(status: &StatusReply) -> u64 {
    if status.full || status.leaving {
        return 0;
    }
    let taken = status.used.saturating_add(status.trash.saturating_sub(status.trash_ready));
    (status.capacity - SET_ASIDE.min(status.capacity / 10) - full_below(status.capacity)).saturating_sub(taken)
}

/// The indices of a stripe that this node holds.
fn own<'a>(view: &View, census: &'a Census) -> impl Iterator<Item = &'a usize> + use<'a> {
    census.live.get(&view.me).into_iter().flatten()
}

/// What a leaving node has to give away of one stripe.
struct Load {
    /// Its shards that no other node has.
    shards: usize,
    /// The length of each.
    bytes: u64,
    /// The nodes that need keep no shard of the stripe, in the order in which they would be offered one.
    takers: Vec<NodeId>,
}

impl Load {
    fn of(view: &View, stripe: &StripeId, census: &Census) -> Self {
        // Where two nodes have the same shard, as while it moves, only the first has to keep it.
        let mut kept = BTreeSet::new();
        let mut is_free = |node: &NodeId| {
            let held = census.live.get(node).into_iter().flatten();
            held.filter(|index| kept.insert(**index)).count() == 0
        };
        let walk = view.ring.walk_stripe(stripe, census.scheme);
        let takers: Vec<NodeId> =
            walk.iter().filter(|node| *node != view.me && is_free(node) && view.table.takes_shards(node)).collect();
        let shards = own(view, census).filter(|index| !kept.contains(index)).count();
        // A stripe that is wider than the ring does without the shards that no node could take.
        let may_hold =
            |node: &NodeId| *node != view.me && (view.table.takes_shards(node) || census.live.contains_key(node));
        let ring = walk.iter().filter(may_hold).count();
        let is_wide = holders_to_forgo(census.scheme, ring).is_some_and(|needed| needed <= ring);
        Self { shards: if is_wide { shards.min(takers.len()) } else { shards }, bytes: census.len.into(), takers }
    }
}

/// The bytes that find no place, if each shard goes to the first of its takers with room. Each of the `loads` stands
/// for `scale` stripes like it.
fn unplaced(loads: &[Load], scale: f64, mut rooms: BTreeMap<NodeId, u64>) -> u64 {
    let mut lacking = 0_u64;
    for load in loads {
        let (bytes, mut shards) = ((load.bytes as f64 * scale) as u64, load.shards as u64);
        for taker in &load.takers {
            if let Some(room) = rooms.get_mut(taker).filter(|room| shards > 0 && **room >= bytes) {
                (*room, shards) = (*room - bytes, shards - 1);
            }
        }
        lacking = lacking.saturating_add(shards.saturating_mul(bytes));
    }
    lacking
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_counts_only_on_nodes_without_a_shard_of_the_stripe() {
        let load = |shards, takers: &[u8]| {
            let takers = takers.iter().map(|node| NodeId([*node; 32])).collect();
            Load { shards, bytes: 10, takers }
        };
        let rooms = || BTreeMap::from([(NodeId([1; 32]), 25), (NodeId([2; 32]), 1000)]);
        let small_only = [load(1, &[1]), load(1, &[1]), load(1, &[1, 3])];
        assert_eq!(unplaced(&small_only, 1.0, rooms()), 10);
        assert_eq!([0.5, 2.0].map(|scale| unplaced(&small_only, scale, rooms())), [0, 40]);
        assert_eq!(unplaced(&[load(1, &[1]), load(1, &[1]), load(1, &[1, 2])], 1.0, rooms()), 0);
        assert_eq!(unplaced(&[load(2, &[2]), load(0, &[])], 1.0, rooms()), 10);
    }
}
