//! The stripes that devices have put here since the last count. They bound the margin until a count covers them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::Scheme;
use potluck_proto::sync::Mutex;

use crate::membership::View;
use crate::repair::decide::ledger::restarted;

/// Most stripes remembered. With more, the node reports that its count is partial.
const LIMIT: usize = 65_536;

/// A stripe that no count covers.
#[derive(Clone)]
pub(crate) struct Arrival {
    scheme: Scheme,
    /// The fewest spare shards that it had if its put was acknowledged. `None` while it is known not to be in a head.
    spare: Option<u32>,
    /// Its put has ended. A look during the put may have found too few shards, so it needs another if it seems short.
    pub needs_look: bool,
    /// The nodes that its put may have reached.
    view: Arc<View>,
    /// Tells it from a later arrival of the same stripe.
    pub number: u64,
}

/// What the uncounted stripes mean for the margin.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Bound {
    /// Their fewest spare shards, if all `possible` holders are still there.
    pub spare: Option<u32>,
    pub possible: BTreeSet<NodeId>,
    /// The scheme with the smallest n.
    pub narrowest: Option<Scheme>,
    /// Nothing can be said of some stripe.
    pub is_open: bool,
}

#[derive(Default)]
pub(crate) struct Arrivals(Mutex<(BTreeMap<StripeId, Arrival>, u64)>);

impl Arrivals {
    /// Notes a put. Its writer may have promised that it `will_claim` the stripe before any head needs it.
    pub(crate) fn put(&self, stripe: StripeId, scheme: Scheme, will_claim: bool, view: &Arc<View>) {
        self.note(stripe, scheme, (!will_claim).then(|| least_spare(scheme)), false, view);
    }

    /// Notes that a put was acknowledged, with so many `spare` shards if that is known.
    pub(crate) fn acknowledged(&self, stripe: StripeId, scheme: Scheme, spare: Option<u32>, view: &Arc<View>) {
        let spare = spare.map_or(least_spare(scheme), |spare| spare.min(scheme.m() as u32));
        self.note(stripe, scheme, Some(spare), true, view);
    }

    fn note(&self, stripe: StripeId, scheme: Scheme, spare: Option<u32>, needs_look: bool, view: &Arc<View>) {
        let (all, number) = &mut *self.0.lock();
        *number += 1;
        let view = all.get(&stripe).map_or(view, |before| &before.view).clone();
        if all.len() < LIMIT || all.contains_key(&stripe) {
            all.insert(stripe, Arrival { scheme, spare, needs_look, view, number: *number });
        }
    }

    /// The arrivals as they are now.
    pub(crate) fn all(&self) -> BTreeMap<StripeId, Arrival> {
        self.0.lock().0.clone()
    }

    /// [`Arrival::needs_look`], if the stripe is an arrival.
    pub(crate) fn needs_look(&self, stripe: &StripeId) -> Option<bool> {
        self.0.lock().0.get(stripe).map(|arrival| arrival.needs_look)
    }

    /// Notes a look at these stripes that began after they had arrived.
    pub(crate) fn looked_at(&self, stripes: &BTreeMap<StripeId, Arrival>) {
        let (all, _) = &mut *self.0.lock();
        let same = all.iter_mut().filter(|(stripe, now)| stripes.get(stripe).is_some_and(|it| it.number == now.number));
        same.for_each(|(_, arrival)| arrival.needs_look = false);
    }

    /// Forgets the stripes that the published count covers.
    pub(crate) fn counted(&self, stripes: &BTreeMap<StripeId, Arrival>) {
        self.0.lock().0.retain(|stripe, now| stripes.get(stripe).is_none_or(|it| it.number != now.number));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().0.is_empty()
    }

    /// The bound in this `view`.
    pub(crate) fn bound(&self, view: &View) -> Bound {
        let (all, _) = &*self.0.lock();
        let mut bound = Bound { is_open: all.len() >= LIMIT, ..Bound::default() };
        // Most arrivals share a view.
        let mut restarts: Vec<(&Arc<View>, u32)> = Vec::new();
        for (arrival, spare) in all.values().filter_map(|arrival| Some((arrival, arrival.spare?))) {
            let known = restarts.iter().find(|(then, _)| Arc::ptr_eq(then, &arrival.view)).map(|(_, count)| *count);
            let restarted = known.unwrap_or_else(|| {
                bound.possible.extend(arrival.view.up.keys());
                let count = restarted(&arrival.view, view).count() as u32;
                restarts.push((&arrival.view, count));
                count
            });
            bound.is_open |= restarted > spare;
            bound.spare = bound.spare.into_iter().chain([spare.saturating_sub(restarted)]).min();
            bound.narrowest = bound.narrowest.into_iter().chain([arrival.scheme]).min_by_key(|scheme| scheme.n());
        }
        bound
    }
}

/// The spare shards that every acknowledged put has.
fn least_spare(scheme: Scheme) -> u32 {
    (scheme.degraded_minimum() - scheme.k()) as u32
}
