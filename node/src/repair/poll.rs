//! Asks peers, in batches, which shards of this node's stripes they hold.
//!
//! The combined answers for one stripe are its *census*. Repair, audits and the trash all base their decisions on one.
//! Each reply also has the peer's *lineage*, an id of its store that changes whenever shards may have been lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use potluck_net::Endpoint;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::member::peer::Peer;
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::{self, reply, request};

use super::Repair;
use super::policy::census::{Census, CensusBatch, HeadReference};
use super::policy::uplink::UplinkReport;
use crate::membership::View;
use crate::store::VaultTag;
use crate::store::segments::LINEAGE_LEN;

/// The maximum number of nodes that are asked at once.
pub(crate) const MAX_CONCURRENT_CALLS: usize = 16;

/// How long one node may take to answer a batch.
pub(crate) const CENSUS_TIMEOUT: Duration = Duration::from_secs(10);

/// Takes a census of each of `stripes` that is held here. `nodes_to_ask` chooses the peers for a stripe.
pub(crate) async fn take_census(
    repair: &Repair,
    view: &View,
    stripes: &[StripeId],
    nodes_to_ask: impl Fn(&StripeId, Scheme) -> BTreeSet<NodeId>,
) -> CensusBatch {
    let mut censuses =
        CensusBatch { lineages: [(view.me, Some(repair.store.lineage()))].into(), ..CensusBatch::default() };
    let mut stripes_by_node: BTreeMap<NodeId, Vec<StripeId>> = BTreeMap::new();
    for stripe in stripes {
        let local_shards = repair.local_shards(stripe);
        let Some(mut census) =
            Census::new(view.me, &local_shards, repair.vaults.is_pending_deletion(stripe, &local_shards))
        else {
            continue;
        };
        // If k shards of the stripe were never seen, and no head refers to it, it may be the remains of a failed
        // upload.
        if !census.was_ever_readable {
            census.head_reference = head_reference_if_unlisted(repair, view, census.vault);
        }
        // If a client is still uploading the stripe, further shards may arrive until this time.
        census.upload_deadline = repair.uploads.until(stripe, view);
        let nodes = nodes_to_ask(stripe, census.scheme);
        for node in &nodes {
            stripes_by_node.entry(*node).or_default().push(*stripe);
        }
        censuses.asked.insert(*stripe, nodes);
        censuses.stripes.insert(*stripe, census);
    }
    let queries = view.others_up().filter_map(|node| stripes_by_node.remove_entry(&node));
    ask_and_add_replies(repair, view, &mut censuses, queries).await;
    censuses
}

/// Returns whether a head may refer to a stripe of the vault `tag`, given that the local inventory does not list the
/// stripe. An inventory lists the stripes of each head that it learns of, and only head replicas keep one.
fn head_reference_if_unlisted(repair: &Repair, view: &View, tag: VaultTag) -> HeadReference {
    let vault = view.table.vaults().map(|cert| cert.vault()).find(|vault| VaultTag::from(vault) == tag);
    let is_head_replica = vault.is_some_and(|vault| view.head_replicas(&vault).contains(&view.me));
    if !is_head_replica {
        // This node keeps no inventory of the vault.
        HeadReference::NoInventory
    } else if repair.inventory.is_list_complete(view) {
        // The inventory is complete, so no head refers to the stripe yet.
        HeadReference::Unreferenced
    } else {
        // The inventory may have missed a head.
        HeadReference::InventoryIncomplete
    }
}

/// Asks all nodes that were not asked yet about the `short_stripes`, which lack shards so far, and adds their
/// replies to the `censuses`.
pub(crate) async fn ask_all_nodes(
    repair: &Repair,
    view: &View,
    censuses: &mut CensusBatch,
    short_stripes: &[StripeId],
) {
    let asked = std::mem::take(&mut censuses.asked);
    // A node that has just timed out would cause the same delay again.
    let nodes: Vec<_> = view.others_up().filter(|node| !has_failed_to_answer(censuses, node)).collect();
    let queries = nodes.into_iter().filter_map(|node| {
        let unasked_stripes: Vec<_> =
            short_stripes.iter().filter(|stripe| !asked[stripe].contains(&node)).copied().collect();
        (!unasked_stripes.is_empty()).then_some((node, unasked_stripes))
    });
    ask_and_add_replies(repair, view, censuses, queries).await;
    censuses.asked = asked;
}

/// Returns whether a node was asked, and no reply with its lineage came.
fn has_failed_to_answer(censuses: &CensusBatch, node: &NodeId) -> bool {
    censuses.lineages.get(node) == Some(&None)
}

/// Asks the nodes that were evicted from the cluster about the stripes that cannot be rebuilt without them. Their
/// shards do not count, but can be read, since the rebuilt shards are verified by hash.
pub(super) async fn ask_evicted(repair: &Repair, view: &View, censuses: &mut CensusBatch) {
    if view.evicted().next().is_none() {
        return;
    }
    let short_stripes = stripes_with_too_few_shards(repair, censuses, |_, scheme| scheme.k());
    if short_stripes.is_empty() {
        return;
    }
    let mut replies = ask_each(repair, view, view.evicted().map(|node| (node, short_stripes.clone())));
    while let Some((node, stripes, reply)) = replies.next().await {
        for (stripe, holding) in stripes.iter().zip(reply.into_iter().flat_map(|reply| reply.holdings)) {
            let Some(census) = censuses.stripes.get_mut(stripe) else { continue };
            census.add(node, &holding.live, &holding.trash);
            // The shards remain available as sources, but no longer count as stored.
            census.ignore_node(node);
        }
    }
}

/// Returns the stripes with fewer than `enough` shards. A shard does not count if it has failed an audit, or if its
/// holder is excluded for failing too many.
pub(super) fn stripes_with_too_few_shards(
    repair: &Repair,
    censuses: &CensusBatch,
    enough: impl Fn(&StripeId, Scheme) -> usize,
) -> Vec<StripeId> {
    let excluded = repair.scores.excluded();
    censuses.short_of(enough, |stripe, node, index| {
        !excluded.contains(&node) && !repair.failed_audits.of(stripe).contains(&(node, index))
    })
}

/// Asks each of the nodes about its stripes, and adds the replies to the `censuses`.
async fn ask_and_add_replies(
    repair: &Repair,
    view: &View,
    censuses: &mut CensusBatch,
    queries: impl Iterator<Item = (NodeId, Vec<StripeId>)>,
) {
    let mut replies = ask_each(repair, view, queries);
    while let Some((node, stripes, reply)) = replies.next().await {
        censuses.lineages.entry(node).or_insert(reply.as_ref().map(|reply| reply.lineage.clone()));
        for (stripe, holding) in stripes.iter().zip(reply.into_iter().flat_map(|reply| reply.holdings)) {
            let Some(census) = censuses.stripes.get_mut(stripe) else { continue };
            census.add(node, &holding.live, &holding.trash);
            // The peer says whether it considers itself one of the stripe's homes.
            if holding.home {
                census.homes.insert(node);
            }
            census.was_ever_readable |= holding.complete;
        }
    }
}

/// Asks each of these nodes, a few at a time, what it holds of its stripes. The reply is `None` if it does not answer.
pub(crate) fn ask_each<'a>(
    repair: &'a Repair,
    view: &'a View,
    queries: impl Iterator<Item = (NodeId, Vec<StripeId>)> + 'a,
) -> impl Stream<Item = (NodeId, Vec<StripeId>, Option<wire::HaveShardsReply>)> + Unpin + 'a {
    let calls = queries.map(move |(node, stripes)| async move {
        let answer = match view.peer(&node) {
            Some(peer) => ask_peer(&repair.ctx.endpoint, &peer, &stripes).await,
            None => None,
        };
        if let Some(reply) = &answer {
            let rate = (reply.uplink_rate > 0).then_some(reply.uplink_rate);
            let backlog = Duration::from_millis(reply.backlog_ms.into());
            repair.links.lock().record_report(node, UplinkReport { rate, backlog });
        }
        (node, stripes, answer)
    });
    Box::pin(stream::iter(calls).buffer_unordered(MAX_CONCURRENT_CALLS))
}

/// Asks one peer. Returns `None` if the call fails or the reply is malformed.
async fn ask_peer(endpoint: &Endpoint, peer: &Peer, stripes: &[StripeId]) -> Option<wire::HaveShardsReply> {
    let call = request::Kind::HaveShards(wire::HaveShards {
        stripes: stripes.iter().map(|stripe| Bytes::copy_from_slice(stripe.as_bytes())).collect(),
        // Only ask. A value here would make the peer take the shards out of its trash.
        hold: None,
    });
    match endpoint.call(peer, call, Vec::new(), CENSUS_TIMEOUT).await {
        Ok((reply::Kind::HaveShards(reply), _))
            if reply.holdings.len() == stripes.len() && reply.lineage.len() == LINEAGE_LEN =>
        {
            // The lineage is kept for long. Without a copy it would pin the whole reply in memory.
            Some(wire::HaveShardsReply { lineage: Bytes::copy_from_slice(&reply.lineage), ..reply })
        }
        Ok(_) => None,
        Err(error) => {
            tracing::debug!(%error, "a node did not say what it holds");
            None
        }
    }
}
