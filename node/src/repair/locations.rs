//! What is remembered of stripes, so that not every round has to ask all nodes about all of them, and so that it is known what is with
//! nodes that are only away for a while.
//!
//! Who holds a stripe changes in few ways. A node goes, which every other sees by itself. A shard turns out to be damaged, and its
//! holder tells ([`crate::service`]'s alerts). A disk is lost or replaced, and then the node names another *lineage*. So a
//! stripe whose holders were known is asked about again only when one of them has been away for long, when too few are left
//! to wait for anybody, or when its turn comes: all are, once in some hours, which also finds what nobody told. And where it is known
//! who may hold something else than before, only he is asked.
//!
//! It reads no clock and no network.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::short::Reason;
use potluck_proto::stripe::Scheme;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::plan::Condition;
use super::reason::Lack;

/// Whether a node can be counted on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// It is up, and has what it had.
    There,
    /// Nobody answers since then.
    Away(Instant),
    /// What it had is lost: its disk is another one.
    Lost,
    /// It is there, and has not yet said what it has.
    Unheard,
}

/// A node with one disk.
#[derive(Debug)]
struct Holder {
    node: NodeId,
    /// Names what lies on its disk: another one where something was lost. `None` of one that is only supposed to hold what it should.
    lineage: Option<Bytes>,
    /// Since when it was up when it said so.
    up_since: Instant,
    standing: Standing,
}

impl Holder {
    /// Whether it has been away for less than that.
    fn naps(&self, nap: Duration, now: Instant) -> bool {
        matches!(self.standing, Standing::Away(since) if now.saturating_duration_since(since) < nap)
    }
}

/// How a stripe stands, as far as is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Judgement {
    /// What it lacks.
    pub condition: Condition,
    /// The first of its holders that is there: it has to see to it.
    pub first: NodeId,
    /// How many more of its shards may go before it cannot be read.
    pub spare: usize,
}

/// In place of a holder: nobody that was asked had it, and none who was away is known to.
const UNKNOWN: u16 = u16::MAX;

/// In place of a holder: whoever had it has it no more.
const GONE: u16 = u16::MAX - 1;

/// An index of a stripe, and who had it when it was last asked about: four bytes, as there are many.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Place {
    holder: u16,
    index: u8,
}

/// What is remembered of a stripe: its places along the walk.
#[derive(Debug)]
struct Stripe {
    scheme: Scheme,
    /// Bytes of each of its shards.
    len: u32,
    was_whole: bool,
    /// Those of most schemes lie in the map itself: one miss of the cache less for each stripe of a round.
    places: SmallVec<[Place; 16]>,
}

/// Who holds each stripe that was looked at. Its memory is some 160 bytes a stripe held here.
#[derive(Debug, Default)]
pub struct Locations {
    holders: Vec<Holder>,
    /// The present holder of each node.
    numbers: BTreeMap<NodeId, u16>,
    /// Nodes that are away, and of which it is not known what they hold ([`Locations::suppose`]).
    supposed: BTreeMap<NodeId, u16>,
    /// In the order in which a round looks at them: what it needs next lies beside what it has just had.
    stripes: BTreeMap<StripeId, Stripe>,
    /// Nodes that may hold something else of a stripe now than is remembered.
    doubts: BTreeMap<StripeId, BTreeSet<NodeId>>,
}

impl Locations {
    /// How many stripes are remembered.
    #[must_use]
    pub fn len(&self) -> usize {
        self.stripes.len()
    }

    /// Whether none is.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stripes.is_empty()
    }

    /// Takes in who is up, since when, and who is gone for good. Gives the nodes that have come back: what they have is not
    /// known until they say their lineage ([`Locations::heard`]); until then they count as away.
    pub fn follow(
        &mut self,
        up: &BTreeMap<NodeId, Instant>,
        gone: impl Fn(&NodeId) -> bool,
        now: Instant,
    ) -> Vec<NodeId> {
        let mut back = Vec::new();
        for number in self.numbers.values() {
            let holder = &mut self.holders[usize::from(*number)];
            if gone(&holder.node) {
                holder.standing = Standing::Lost;
                continue;
            }
            match holder.standing {
                Standing::There if up.get(&holder.node) == Some(&holder.up_since) => continue,
                Standing::There => holder.standing = Standing::Away(now),
                Standing::Away(_) | Standing::Lost | Standing::Unheard => {}
            }
            if up.contains_key(&holder.node) {
                back.push(holder.node);
            }
        }
        let holders = &mut self.holders;
        self.supposed.retain(|node, number| {
            let standing = &mut holders[usize::from(*number)].standing;
            if gone(node) {
                *standing = Standing::Lost;
            } else if up.contains_key(node) {
                *standing = Standing::Unheard;
            }
            matches!(standing, Standing::Away(_))
        });
        back
    }

    /// A node that is up since then has named its lineage. Says whether it has lost what it had.
    pub fn heard(&mut self, node: NodeId, up_since: Instant, lineage: &Bytes) -> bool {
        let known = self.numbers.get(&node).copied();
        if let Some(holder) = known.map(|number| &mut self.holders[usize::from(number)]) {
            if holder.lineage.as_ref() == Some(lineage) {
                (holder.up_since, holder.standing) = (up_since, Standing::There);
                return false;
            }
            holder.standing = Standing::Lost;
        }
        let lineage = Some(lineage.clone());
        let Some(number) = self.add(Holder { node, lineage, up_since, standing: Standing::There }) else { return true };
        self.numbers.insert(node, number);
        known.is_some()
    }

    /// The number of a new holder. After 65,534 there is none: all is forgotten, and asked again.
    fn add(&mut self, holder: Holder) -> Option<u16> {
        let number = u16::try_from(self.holders.len()).ok().filter(|number| *number < GONE);
        match number {
            Some(_) => self.holders.push(holder),
            None => *self = Self::default(),
        }
        number
    }

    /// Remembers who holds which index of a stripe, as those who `answered` have just said, and as is remembered of others: `holders` along the walk, `position` being a
    /// node's place in it. What nobody has is with whoever had it, if he is away. Its shards have `len` bytes each.
    pub fn learn(
        &mut self,
        stripe: StripeId,
        (scheme, len): (Scheme, u32),
        holders: &[(NodeId, usize)],
        answered: &BTreeSet<NodeId>,
        position: impl Fn(&NodeId) -> usize,
    ) {
        let before = self.stripes.remove(&stripe);
        let holder = |index: usize| {
            let now = holders.iter().find(|(_, held)| *held == index).and_then(|(node, _)| self.numbers.get(node));
            if let Some(now) = now {
                return *now;
            }
            let mut places = before.iter().flat_map(|before| before.places.iter());
            let number = places.find(|place| usize::from(place.index) == index).map_or(UNKNOWN, |place| place.holder);
            match self.holders.get(usize::from(number)) {
                Some(holder) if holder.standing == Standing::Lost => GONE,
                Some(holder) if holder.lineage.is_none() => UNKNOWN,
                Some(holder) if answered.contains(&holder.node) => GONE,
                _ => number,
            }
        };
        // A scheme has at most 128 shards.
        let mut places: SmallVec<[Place; 16]> =
            (0..scheme.n()).map(|index| Place { holder: holder(index), index: index as u8 }).collect();
        places.sort_by_key(|place| {
            self.holders.get(usize::from(place.holder)).map_or(usize::MAX, |holder| position(&holder.node))
        });
        self.stripes
            .insert(stripe, Stripe { scheme, len, was_whole: before.is_some_and(|before| before.was_whole), places });
        self.doubts.remove(&stripe);
    }

    /// The indices of a stripe of which it is not known who had them last.
    pub fn unsure(&self, stripe: &StripeId) -> impl Iterator<Item = usize> {
        let places = self.stripes.get(stripe).into_iter().flat_map(|known| known.places.iter());
        places.filter(|place| place.holder == UNKNOWN).map(|place| usize::from(place.index))
    }

    /// Whether a node has ever said what it has, since this began to remember.
    #[must_use]
    pub fn has_heard(&self, node: &NodeId) -> bool {
        self.numbers.contains_key(node)
    }

    /// Nobody who was asked has this index of a stripe, and the node that should, which was never heard, has been away `since` then: so it is
    /// taken to be there, until that node is back and says what it has. Without this a restart would forget what sleepers keep.
    pub fn suppose(&mut self, stripe: &StripeId, index: usize, node: NodeId, since: Instant) {
        let known = self.supposed.get(&node).copied();
        let holder = || Holder { node, lineage: None, up_since: since, standing: Standing::Away(since) };
        let Some(number) = known.or_else(|| self.add(holder())) else { return };
        self.supposed.insert(node, number);
        let places = self.stripes.get_mut(stripe).into_iter().flat_map(|known| known.places.iter_mut());
        places.filter(|place| usize::from(place.index) == index).for_each(|place| place.holder = number);
    }

    /// Something is known to be gone of a stripe. If it is nothing that one had who was asked, it is what nobody is known to have: who is away has
    /// not got it either.
    pub fn lacks(&mut self, stripe: &StripeId) {
        let Some(known) = self.stripes.get_mut(stripe) else { return };
        if !known.places.iter().any(|place| place.holder == GONE) {
            let unknown = known.places.iter_mut().filter(|place| place.holder == UNKNOWN);
            unknown.for_each(|place| place.holder = GONE);
        }
    }

    /// These nodes may hold something else of the stripe now than is remembered: they have to be asked.
    pub fn doubt(&mut self, stripe: StripeId, nodes: impl IntoIterator<Item = NodeId>) {
        let mut nodes = nodes.into_iter().peekable();
        if nodes.peek().is_some() && self.stripes.contains_key(&stripe) {
            self.doubts.entry(stripe).or_default().extend(nodes);
        }
    }

    /// Whom to ask what he holds of a stripe, before what is remembered of it counts again; `None` if nothing is remembered. Who has
    /// lost something may still have this.
    #[must_use]
    pub fn doubted(&self, stripe: &StripeId) -> Option<BTreeSet<NodeId>> {
        let unheard =
            self.holders_of(stripe).filter(|(_, holder)| matches!(holder.standing, Standing::Lost | Standing::Unheard));
        let doubted = || self.doubts.get(stripe).into_iter().flatten().copied();
        self.stripes.contains_key(stripe).then(|| doubted().chain(unheard.map(|(_, holder)| holder.node)).collect())
    }

    /// Notes that all shards of a stripe were accounted for, so its upload is over.
    pub fn set_whole(&mut self, stripe: &StripeId) {
        self.stripes.entry(*stripe).and_modify(|known| known.was_whole = true);
    }

    /// See [`Locations::set_whole`].
    #[must_use]
    pub fn was_whole(&self, stripe: &StripeId) -> bool {
        self.stripes.get(stripe).is_some_and(|known| known.was_whole)
    }

    /// The holders of a stripe that went away and have not been heard since.
    pub fn away(&self, stripe: &StripeId) -> impl Iterator<Item = NodeId> {
        let away = self.holders_of(stripe).filter(|(_, holder)| matches!(holder.standing, Standing::Away(_)));
        away.map(|(_, holder)| holder.node)
    }

    /// Forgets all stripes but those.
    pub fn retain(&mut self, keep: impl Fn(&StripeId) -> bool) {
        self.stripes.retain(|stripe, _| keep(stripe));
        self.doubts.retain(|stripe, _| keep(stripe));
    }

    /// How a stripe is coded, if it is known who holds it.
    #[must_use]
    pub fn scheme(&self, stripe: &StripeId) -> Option<Scheme> {
        self.stripes.get(stripe).map(|known| known.scheme)
    }

    fn holders_of(&self, stripe: &StripeId) -> impl Iterator<Item = (usize, &Holder)> {
        let places = self.stripes.get(stripe).into_iter().flat_map(|known| known.places.iter());
        places.filter_map(|place| Some((usize::from(place.index), self.holder_at(place)?)))
    }

    /// `None` if nobody is known to hold it.
    fn holder_at(&self, place: &Place) -> Option<&Holder> {
        self.holders.get(usize::from(place.holder))
    }

    /// Whether a node is known to hold something of a stripe.
    #[must_use]
    pub fn holds(&self, node: &NodeId, stripe: &StripeId) -> bool {
        self.holders_of(stripe).any(|(_, holder)| holder.node == *node)
    }

    /// Who has which index of a stripe, of those that are there.
    pub fn there(&self, stripe: &StripeId) -> impl Iterator<Item = (usize, NodeId)> {
        let there = self.holders_of(stripe).filter(|(_, holder)| holder.standing == Standing::There);
        there.map(|(index, holder)| (index, holder.node))
    }

    /// The indices of a stripe with nodes that have been away for less than `nap`, and these nodes.
    pub fn asleep(&self, stripe: &StripeId, nap: Duration, now: Instant) -> impl Iterator<Item = (usize, NodeId)> {
        let asleep = self.holders_of(stripe).filter(move |(_, holder)| holder.naps(nap, now));
        asleep.map(|(index, holder)| (index, holder.node))
    }

    /// What of a stripe is with nodes that sleep, and when the first of them is not waited for any more; `None` if nothing is.
    #[must_use]
    pub fn waits(&self, stripe: &StripeId, nap: Duration, now: Instant) -> Option<Lack> {
        let sleepers = || self.holders_of(stripe).filter(|(_, holder)| holder.naps(nap, now));
        let since = sleepers().filter_map(|(_, holder)| match holder.standing {
            Standing::Away(since) => Some(since),
            Standing::There | Standing::Lost | Standing::Unheard => None,
        });
        let until = since.min()?.checked_add(nap);
        let len = self.stripes.get(stripe).map_or(0, |known| known.len);
        Some(Lack { reason: Reason::Away, bytes: sleepers().count() as u64 * u64::from(len), until })
    }

    /// Whether it is not known of some index who had it last: he may be among those who are away.
    #[must_use]
    pub fn is_unsure(&self, stripe: &StripeId) -> bool {
        !self.stripes.contains_key(stripe) || self.unsure(stripe).next().is_some()
    }

    /// How a stripe stands; `None` where it has to be asked about.
    #[must_use]
    pub fn judge(&self, stripe: &StripeId, nap: Duration, now: Instant) -> Option<Judgement> {
        let known = self.stripes.get(stripe).filter(|_| !self.doubts.contains_key(stripe))?;
        // All stripes are judged in each round: it is looked up once.
        let (mut first, mut there, mut asleep) = (None, 0, 0);
        for holder in known.places.iter().filter_map(|place| self.holder_at(place)) {
            if holder.standing == Standing::There {
                first.get_or_insert(holder.node);
                there += 1;
            } else if holder.naps(nap, now) {
                asleep += 1;
            }
        }
        let condition = Condition::of(known.scheme, there, there, asleep, true);
        condition.is_kept().then_some(Judgement {
            condition,
            first: first?,
            spare: there.saturating_sub(known.scheme.k()),
        })
    }
}

#[cfg(test)]
mod tests;
