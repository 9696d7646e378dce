//! Reads a whole stripe from the cluster. A node needs that for a vault's live set, the list of the stripes that are
//! still needed, which is itself stored as a stripe.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use futures_util::stream::StreamExt;
use potluck_proto::coding::codec::Codec;
use potluck_proto::id::{Digest, NodeId, StripeId};
use potluck_proto::stripe::SignedHeader;
use potluck_proto::wire;
use potluck_proto::wire::{reply, request};

use crate::context::Subsystem;
use crate::membership::View;
use crate::store::{ShardKey, VerifyBy};
use crate::vaults::Vaults;

/// Nodes asked at once.
const MAX_CONCURRENT_CALLS: usize = 16;

/// The timeout for a call, not counting the transfer of a shard.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads a whole stripe from its holders, verified against its id.
pub(super) async fn read_stripe(
    vaults: &Arc<Vaults>,
    view: &View,
    stripe: StripeId,
) -> Option<(SignedHeader, Vec<u8>)> {
    // The stripe's scheme is not known yet, so take the ring's order of all nodes.
    let no_limit = usize::MAX;
    let preference_list: Vec<NodeId> =
        view.ring.preference_list(stripe.as_bytes(), no_limit, no_limit).iter().collect();
    // Any of these nodes may hold a shard. The likeliest are asked first.
    let holders = preference_list.into_iter().filter(|node| view.is_up(node));
    let answers = stream::iter(holders)
        .map(|node| fetch_any_shard(vaults, view, node, stripe))
        .buffer_unordered(MAX_CONCURRENT_CALLS);
    let mut answers = std::pin::pin!(answers);
    let mut shards: BTreeMap<usize, Bytes> = BTreeMap::new();
    while let Some(answer) = answers.next().await {
        let Some((header, index, shard)) = answer else { continue };
        shards.insert(index, shard);
        if shards.len() < header.scheme.k() {
            continue;
        }
        let len = header.data_len as usize;
        let data = vaults.ctx.executor.run(move || {
            let present: Vec<(usize, &[u8])> = shards.iter().map(|(index, shard)| (*index, &shard[..])).collect();
            let wanted: Vec<usize> = (0..header.scheme.k()).collect();
            let mut data = Codec::new(header.scheme).rebuild(&present, &wanted).ok()?.concat();
            data.truncate(len);
            Some((header, data))
        });
        return data.await.ok()?;
    }
    None
}

/// Fetches and verifies any shard of a stripe from one node.
async fn fetch_any_shard(
    vaults: &Arc<Vaults>,
    view: &View,
    node: NodeId,
    stripe: StripeId,
) -> Option<(SignedHeader, usize, Bytes)> {
    let (header, index, shard) = if node == view.me {
        let read = vaults.blocking(move |vaults| {
            let index = vaults.store.shards_of(&stripe).first()?.index;
            let whole_shard = 0..0;
            let read = vaults.live_sets.read(ShardKey { stripe, index }, whole_shard, VerifyBy::Store).ok()?;
            Some((read.header, index, read.data))
        });
        read.await.ok()??
    } else {
        let stripe = Bytes::copy_from_slice(stripe.as_bytes());
        // This call transfers a whole shard, so it gets a longer timeout.
        let call = request::Kind::GetShard(wire::GetShard { stripe, ..Default::default() });
        let (reply, shard) =
            vaults.ctx.endpoint.call(&view.peer(&node)?, call, Vec::new(), 3 * CALL_TIMEOUT).await.ok()?;
        let reply::Kind::GetShard(reply) = reply else { return None };
        (reply.header, reply.index as usize, shard)
    };
    let header = SignedHeader::decode(header).ok().filter(|header| header.id() == stripe)?;
    let is_intact = header.shards.get(index).is_some_and(|hash| Digest::of(&shard) == *hash);
    is_intact.then_some((header, index, shard))
}
