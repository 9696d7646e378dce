//! What a node that leaves does with what it holds: each shard goes to its home, or, where that is away, full or not trusted, to the next
//! node of the ring that holds none of the stripe. Else one full disk would keep it for ever.
//!
//! A home that says that it is one keeps its copy. Any other holder might leave too, and give its copy back to this node: before it
//! is relied on, the two make their member tables equal, so that both know who leaves.

use std::collections::BTreeSet;
use std::sync::Arc;

use potluck_proto::id::{NodeId, StripeId};
use tokio::time::Instant;

use super::holdings::Holdings;
use super::inventory::Inventory;
use super::plan::{self, StripeFacts};
use super::rebuild::{self, Sent};
use crate::core::{Core, Renewal};
use crate::membership::{View, exchange};

/// Nodes that a shard is offered to in one round. What all of them refuse is refused by others too, as of a vault that has used up its quota.
const TRIES: usize = 3;

/// Nodes that know of this one's leaving, and of whose own leaving this one would know.
#[derive(Debug, Default)]
pub(super) struct Told(BTreeSet<NodeId>);

impl Told {
    async fn tell(&mut self, core: &Core, node: NodeId) -> bool {
        if !self.0.contains(&node) {
            let told = exchange::with(&core.membership, &core.swim, &core.endpoint, node, None).await;
            if let Err(error) = told {
                tracing::debug!(node = %node.short(), %error, "a node cannot be told of the leaving");
                return false;
            }
            self.0.insert(node);
        }
        core.membership.view().ring.nodes().contains(&node)
    }
}

/// Gives what this node holds of a stripe to others. Gives the nodes that hold others now.
pub(super) async fn hand_on(
    core: &Arc<Core>,
    inventory: &mut Inventory,
    view: &View,
    told: &mut Told,
    (stripe, holding): (StripeId, &Holdings),
    facts: &StripeFacts<'_>,
) -> BTreeSet<NodeId> {
    let assignment = plan::assignment(facts);
    let (mut changed, mut taken) = (BTreeSet::new(), BTreeSet::new());
    for index in facts.live.get(&view.me).into_iter().flatten().copied() {
        let home = assignment.home_of(index).filter(|home| *home != view.me && facts.up.contains(home));
        let has_it = |node: &NodeId| facts.live.get(node).is_some_and(|held| held.contains(&index));
        let keeper = home.filter(has_it).or_else(|| plan::keepers(facts, view.me, index).next());
        if let Some(keeper) = keeper {
            let keeps = (home == Some(keeper) && holding.homes.contains(&keeper)) || told.tell(core, keeper).await;
            if keeps && rebuild::hand_over(core, view, stripe, index, keeper).await {
                changed.extend([view.me, keeper]);
            }
            continue;
        }
        let free = plan::refuges(facts, view.me).filter(|node| Some(*node) != home);
        let refusing = core.refusals.of(holding.vault, holding.len, Instant::now());
        let may_take = |node: &NodeId| !taken.contains(node) && view.table.takes_shards(node) && !refusing.has(node);
        let targets: Vec<NodeId> = home.into_iter().chain(free).filter(may_take).take(TRIES).collect();
        for target in targets {
            match rebuild::send(core, view, stripe, index, target).await {
                Sent::Taken => {
                    taken.insert(target);
                    changed.insert(target);
                    break;
                }
                // The next round tries again.
                Sent::Unheard => inventory.doubt(stripe, [target]),
                Sent::Refused => {}
            }
        }
    }
    changed
}

/// A leaving node that holds nothing any more has left.
pub(super) async fn finish(core: &Arc<Core>) {
    if !core.leaving() || core.store.usage().shards > 0 {
        return;
    }
    let view = core.membership.view();
    if view.table.record(&view.me).is_some_and(|record| record.left) {
        return;
    }
    let shared = core.clone();
    match core.executor.run(move || shared.renew_record(Renewal::Left)).await {
        Ok(Ok(())) => {
            tracing::info!("this node holds nothing any more and has left the cluster: it may be switched off")
        }
        Ok(Err(error)) => tracing::error!(%error, "leaving cannot be written to disk"),
        Err(error) => tracing::error!(%error, "leaving cannot be written to disk"),
    }
}
