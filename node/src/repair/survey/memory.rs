//! What rounds of the survey remember for the next.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::StreamExt;
use potluck_proto::id::{NodeId, StripeId};
use tokio::time::Instant;

use super::looking::Purpose;
use super::shedding::Shedding;
use crate::core::Core;
use crate::membership::View;
use crate::repair::holdings::{ask_each, likely};
use crate::repair::inventory::{Inventory, Judgement};
use crate::repair::newcomers::Newcomers;
use crate::repair::plan::Condition;
use crate::repair::queue::Queue;
use crate::repair::reason::Lack;
use crate::repair::refresh::Refresh;
use crate::repair::refusals;

/// A stripe that lacks shards.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lacking {
    pub(super) since: Instant,
    /// Since when the first of its holders may act: the others' turns come after that.
    pub(super) ready: Option<Instant>,
    /// When it is to be asked about again.
    pub(super) look: Instant,
    pub(super) judgement: Judgement,
    /// Bytes that repair will move, if this node is the first.
    pub(super) bytes: u64,
    /// Repairs in a row that came to nothing.
    pub(super) failures: u32,
    /// Until then nothing is fetched for it again, unless something changes that may help.
    pub(super) retry: Option<Instant>,
    /// What it lacks and why, if this node is the first of its holders.
    pub(super) lack: Option<Lack>,
}

impl Lacking {
    /// A repair did not make it whole: that was for nothing, if not a shard was placed. The next round asks why.
    pub(super) fn failed(&mut self, for_nothing: bool, interval: Duration, now: Instant) {
        self.failures = if for_nothing { self.failures + 1 } else { 1 };
        self.retry = Some(now + refusals::pause(interval / 2, self.failures));
        self.look = now;
    }
}

/// What a round remembers for the next.
pub(super) struct Memory {
    /// What is to be repaired.
    pub(super) queue: Queue,
    /// Who holds what.
    pub(super) inventory: Inventory,
    pub(super) refresh: Refresh,
    /// Who was up in the last round, and counted.
    pub(super) up: BTreeSet<NodeId>,
    pub(super) newcomers: Newcomers,
    /// Nodes that were up in the last round and took no shards.
    pub(super) full: BTreeSet<NodeId>,
    /// The last stripe that a round asked about, if it did not come to the end.
    pub(super) resume: Option<StripeId>,
    /// Stripes that lack shards.
    pub(super) lacking: BTreeMap<StripeId, Lacking>,
    /// Stripes whose shards do not give what their header says: not tried again.
    pub(super) malformed: BTreeSet<StripeId>,
    /// Stripes seen whole of which that is not yet written down as `complete`: no upload of them is under way.
    pub(super) arrived: BTreeSet<StripeId>,
    /// Stripes that may be on their way, and when to look at them again.
    pub(super) arriving: BTreeSet<StripeId>,
    pub(super) look_again: Option<Instant>,
    /// How far it has come to hand on what is too much here.
    pub(super) shedding: Shedding,
    /// Stripes of which others should have something that this node has: see [`super::send_home`].
    pub(super) to_send: BTreeSet<StripeId>,
}

impl Memory {
    pub(super) fn new(me: NodeId) -> Self {
        Self {
            queue: Queue::new(me),
            inventory: Inventory::default(),
            refresh: Refresh::default(),
            up: BTreeSet::new(),
            newcomers: Newcomers::default(),
            full: BTreeSet::new(),
            resume: None,
            lacking: BTreeMap::new(),
            malformed: BTreeSet::new(),
            arrived: BTreeSet::new(),
            arriving: BTreeSet::new(),
            look_again: None,
            shedding: Shedding::default(),
            to_send: BTreeSet::new(),
        }
    }

    /// Whether somebody has gone since the last round began: what he held may have to be rebuilt, and nothing else goes before that.
    pub(super) fn misses_anybody(&self, view: &View) -> bool {
        self.up.iter().any(|node| !view.is_up(node))
    }

    /// Takes in who has come and gone since the last round.
    pub(super) async fn follow(&mut self, core: &Core, view: &View, now: Instant) {
        let moved = core.alerts.take_moved().into_iter().filter(|(stripe, _)| !core.sweeps.has_condemned(stripe));
        for (stripe, nodes) in moved {
            self.inventory.doubt(stripe, nodes);
            self.lacking.entry(stripe).and_modify(|lacking| lacking.look = now);
        }
        let excluded = core.scores.excluded();
        let back = self.inventory.follow(&view.up, |node| view.gone(node) || excluded.contains(node), now);
        hear(core, view, &mut self.inventory, back).await;
        // What one who was excluded holds was left out of account: it is asked for as if he had come.
        let up = &view.up.keys().copied().collect::<BTreeSet<NodeId>>() - &excluded;
        if !self.up.is_empty() && !up.is_subset(&self.up) {
            self.newcomers.add(&(&up - &self.up));
            // They may have what is missing, or take it.
            self.hope(now);
        }
        let full: BTreeSet<NodeId> = up.iter().filter(|node| !view.table.takes_shards(node)).copied().collect();
        let has_room = self.full.iter().any(|node| up.contains(node) && !full.contains(node));
        if core.refusals.follow(&view.table, now) || has_room {
            self.hope(now);
        }
        self.full = full;
        let gone = &self.up - &up;
        let has_less = |stripe: &StripeId| gone.iter().any(|node| self.inventory.holds(node, stripe));
        self.lacking.iter_mut().filter(|(stripe, _)| has_less(stripe)).for_each(|(_, lacking)| lacking.look = now);
        self.up = up;
        self.refresh.next(now, core.config.lost_after, core.config.survey_interval);
    }

    /// Something has changed that may help where nothing could be done.
    fn hope(&mut self, now: Instant) {
        self.lacking.values_mut().for_each(|lacking| (lacking.look, lacking.retry) = (now, None));
        self.shedding.hope();
    }

    /// Why a stripe is looked at of which it is not known how it stands, or whose `turn` has come. Where each shard was is remembered,
    /// and who has come or gone is known: that tells most. In its turn all are asked who hold it or should.
    pub(super) fn question(&mut self, view: &View, stripe: &StripeId, turn: bool) -> Purpose {
        // What is missing somebody else may have, or have in the trash.
        if self.lacking.get(stripe).is_some_and(|lacking| turn || lacking.judgement.condition >= Condition::Unreadable)
        {
            return Purpose::Survey { alerted: false };
        }
        if turn {
            self.doubt_all(view, stripe);
        }
        Purpose::News
    }

    /// All who hold the stripe, or should, are asked when it is looked at next.
    pub(super) fn doubt_all(&mut self, view: &View, stripe: &StripeId) {
        if let Some(scheme) = self.inventory.scheme(stripe) {
            let holders: Vec<NodeId> = self.inventory.there(stripe).map(|(_, node)| node).collect();
            self.inventory.doubt(*stripe, holders.into_iter().chain(likely(view, stripe, scheme)));
        }
    }

    /// Whom to ask for news of a stripe, besides those who have come: who may hold something else now than is remembered; or where
    /// nothing is, who is likely to hold it.
    pub(super) fn may_have_news(&self, core: &Core, view: &View, stripe: &StripeId) -> BTreeSet<NodeId> {
        self.inventory.doubted(stripe).unwrap_or_else(|| {
            let scheme = core.store.held(stripe).first().map(|held| held.scheme);
            scheme.map(|scheme| likely(view, stripe, scheme)).unwrap_or_default()
        })
    }

    /// Whether a stripe has a home, one who has come or is new to it by the ring, that does not hold what others hold.
    pub(super) fn is_news(&mut self, view: &View, stripe: &StripeId) -> bool {
        let Some(scheme) = self.inventory.scheme(stripe) else { return false };
        let mut new = self.newcomers.among_homes(view, stripe, scheme);
        new.retain(|home| !self.inventory.holds(home, stripe));
        let is_news = !new.is_empty();
        self.inventory.doubt(*stripe, new);
        is_news
    }

    /// Stripes that lack shards and that this node is the first to repair, so that each counts once in the cluster.
    pub(super) fn first_for(&self, me: NodeId) -> i64 {
        self.lacking.values().filter(|lacking| lacking.judgement.first == me).count() as i64
    }

    /// How a stripe stands by what is remembered; `None` if it has to be looked at.
    pub(super) fn standing(&self, core: &Core, stripe: &StripeId, now: Instant) -> Option<Judgement> {
        match self.lacking.get(stripe) {
            Some(lacking) => (lacking.look > now).then_some(lacking.judgement),
            None => self.inventory.judge(stripe, core.config.repair_lazy_after, now),
        }
    }
}

/// Asks nodes that have come back whether they have what they had.
async fn hear(core: &Core, view: &View, inventory: &mut Inventory, back: Vec<NodeId>) {
    let mut answers = ask_each(core, view, back.into_iter().map(|node| (node, Vec::new())));
    while let Some((node, _, answer)) = answers.next().await {
        if let (Some(answer), Some(since)) = (answer, view.up.get(&node))
            && inventory.heard(node, *since, &answer.lineage)
        {
            tracing::info!(node = %node.short(), "a node has lost what it had: its stripes are asked about");
            core.scores.lost(node);
        }
    }
}
