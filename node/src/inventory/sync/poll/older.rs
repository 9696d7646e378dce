//! Asks a node up to 0.3 what it holds. It tells of no changes, and must be given the id of each stripe.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::StripeId;
use potluck_proto::stripe::{SHARDS_LIMIT, Scheme, SignedHeader};
use potluck_proto::wire::{self, reply, request};
use tokio::time::Instant;

use super::{Asking, CALL_DEADLINE};
use crate::inventory::book::pages;
use crate::inventory::holdings::{Holding, Shards};
use crate::inventory::sources::{Answered, Cursor, Question};
use crate::inventory::stripes::{Need, prefix};
use crate::store::VaultTag;

/// The time between two questions about all stripes, for each stripe. That is 150 MB a day for each older node.
const PAUSE_A_STRIPE: Duration = Duration::from_millis(20);

/// Asks about all stripes, or about those that were listed or doubted since the `last` answer in this session.
pub(super) async fn ask(asking: &Asking<'_>, last: Option<&Answered>, question: &Question) -> Option<Answered> {
    let core = asking.core;
    let began = Instant::now();
    let stripes = asking.core.inventory.len();
    let pause = PAUSE_A_STRIPE * u32::try_from(stripes).unwrap_or(u32::MAX);
    let recent = last.filter(|last| last.is_older() && stripes > wire::HAVE_LIMIT && began - last.compared < pause);
    let lines = core.blocking(|core| core.inventory.lines()).await.ok()?;
    let mut live_sets: BTreeMap<VaultTag, u64> = asking.vaults.iter().map(|vault| (*vault, 0)).collect();
    for page in pages(recent.map_or(0, |recent| recent.cursor.next)..lines) {
        let vaults = asking.vaults.clone();
        let read = core.blocking(move |core| core.inventory.read(page, &|vault| vaults.binary_search(&vault).is_ok()));
        let listed = read.await.flatten().ok()?.into_iter().map(|(vault, it)| (vault, it.stripe)).collect();
        ask_about(asking, listed, &mut live_sets).await?;
    }
    let doubted = question.doubted.iter().filter(|(vault, _)| recent.is_some() && asking.vaults.contains(vault));
    ask_about(asking, doubted.copied().collect(), &mut live_sets).await?;
    let mut after = None;
    while recent.is_none() {
        let page = core.store.page(after, wire::HAVE_LIMIT);
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        let local = page.iter().map(|(stripe, held)| (core.inventory.own.vault_of(stripe, held[0].vault), *stripe));
        let is_unlisted =
            |(vault, stripe): &_| core.inventory.known(*vault, stripe).is_some_and(|it| it.need == Need::Unlisted);
        ask_about(asking, local.filter(is_unlisted).collect(), &mut live_sets).await?;
        tokio::task::yield_now().await;
    }
    asking.catch_up_with(&live_sets);
    let compared = recent.map_or(began, |recent| recent.compared);
    Some(Answered { cursor: Cursor { run: 0, next: lines }, live_sets, compared, is_partial: recent.is_some() })
}

/// Raises one of the `live_sets` if the node has condemned a stripe that is still needed here.
async fn ask_about(
    asking: &Asking<'_>,
    stripes: Vec<(VaultTag, StripeId)>,
    live_sets: &mut BTreeMap<VaultTag, u64>,
) -> Option<()> {
    if stripes.is_empty() {
        return Some(());
    }
    let ids = stripes.iter().map(|(_, stripe)| Bytes::copy_from_slice(stripe.as_bytes())).collect();
    let reply::Kind::HaveShards(reply) =
        call(asking, request::Kind::HaveShards(wire::HaveShards { stripes: ids, hold: None })).await?
    else {
        return None;
    };
    let inventory = &asking.core.inventory;
    let mut all = Vec::new();
    for ((vault, stripe), holding) in stripes.into_iter().zip(reply.holdings) {
        if holding.condemned {
            live_sets.insert(vault, inventory.swept(vault).saturating_add(1));
        }
        let mut shards = None;
        if !holding.live.is_empty() {
            let indices = holding.live.iter().take(SHARDS_LIMIT).filter_map(|it| (*it).try_into().ok()).collect();
            let scheme = scheme_of(asking, (vault, stripe), &holding).await;
            shards = scheme.map(|scheme| Shards { scheme, indices, bytes: 0, live_set: 0 });
        }
        all.push(Holding { vault, prefix: prefix(&stripe), shards });
    }
    inventory.hear((&asking.node, &asking.view.me), all, (&[], &[])).map(drop)
}

/// A node up to 0.2 tells the scheme only by the header.
async fn scheme_of(
    asking: &Asking<'_>,
    (vault, stripe): (VaultTag, StripeId),
    holding: &wire::Holding,
) -> Option<Scheme> {
    let told = Scheme::new(holding.needed as usize, holding.width.saturating_sub(holding.needed) as usize).ok();
    let known = asking.core.inventory.known(vault, &stripe).and_then(|known| known.scheme);
    if let Some(scheme) = told.filter(|_| holding.width > 0).or(known) {
        return Some(scheme);
    }
    let get = wire::GetShard { stripe: stripe.0.to_vec().into(), header_only: true, ..wire::GetShard::default() };
    let reply::Kind::GetShard(reply) = call(asking, request::Kind::GetShard(get)).await? else { return None };
    SignedHeader::decode(reply.header).ok().filter(|header| header.id() == stripe).map(|header| header.scheme)
}

async fn call(asking: &Asking<'_>, call: request::Kind) -> Option<reply::Kind> {
    let peer = asking.view.peer(&asking.node)?;
    asking.core.endpoint.call(&peer, call, Vec::new(), CALL_DEADLINE).await.ok().map(|(reply, _)| reply)
}
