//! The roll call: finds a holder for each stripe on the rolls that this node does not hold itself.
//!
//! One holder is enough, since its margin then covers the stripe. That holder is remembered, so a later call asks only
//! about the stripes of the nodes that have gone or restarted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::StreamExt;
use potluck_proto::id::{NodeId, StripeId, VaultId};
use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::mark;
use potluck_proto::wire;
use tokio::time::Instant;

use super::called::{Basis, Called};
use super::{Entry, Found, Key};
use crate::core::Core;
use crate::membership::View;
use crate::repair::act::{poll, rebuild};
use crate::repair::decide::agenda::BATCH;
use crate::repair::decide::census::live_indices;
use crate::repair::decide::grace::SILENCE_PATIENCE;
use crate::repair::decide::ledger::restarted;
use crate::store::{ShardState, VaultTag};
use crate::vaults::sweeps;

/// The state of things now.
pub(crate) fn basis(core: &Core) -> Basis {
    let view = core.membership.view();
    let sweeps = view.table.vaults().map(|cert| core.sweeps.number(&cert.vault())).fold(0, u64::wrapping_add);
    Basis { figures: [core.rolls.version(), core.store.usage().shards, core.store.lost(), sweeps], view }
}

/// A call under way.
struct Call<'a> {
    core: &'a Arc<Core>,
    view: &'a View,
    /// The marks of the nodes that have come, gone or restarted since the last call.
    disturbed: BTreeSet<u32>,
    has_new_ring: bool,
    asks_for_missing: bool,
    /// Stripes that sweeps have condemned.
    dropped: Vec<Key>,
    called: Called,
}

/// Calls the rolls of these `vaults`, and takes the stripes that are no longer needed off them.
pub(super) async fn run(core: &Arc<Core>, vaults: &[VaultId], last: Option<&Called>, is_sure: bool) -> Called {
    let (basis, (keepers, missing, silent)) = (basis(core), Default::default());
    let view = basis.view.clone();
    let before = last.map_or(&view, |last| &last.basis.view);
    let changed = |node: &&NodeId| before.up.get(node) != view.up.get(node);
    let disturbed = before.up.keys().chain(view.up.keys()).filter(changed).copied().chain(restarted(before, &view));
    let has_all_vaults = vaults.len() == view.table.vaults().count();
    let mut call = Call {
        core,
        view: &view,
        disturbed: disturbed.map(|node| mark(&node.0)).collect(),
        has_new_ring: !Arc::ptr_eq(&before.ring, &view.ring),
        asks_for_missing: last.is_some_and(Called::is_open),
        dropped: Vec::new(),
        called: Called {
            keepers,
            missing,
            silent,
            narrowest: None,
            is_unconfirmed: false,
            is_sure,
            has_all_vaults,
            basis,
            at: Instant::now(),
        },
    };
    for vault in vaults {
        call.vault(*vault).await;
    }
    let Call { dropped, called, .. } = call;
    if !dropped.is_empty()
        && let Err(error) = core.blocking(move |core| core.rolls.remove(&dropped)).await.flatten()
    {
        tracing::warn!(%error, "the list of acknowledged stripes cannot be written");
    }
    called
}

impl Call<'_> {
    async fn vault(&mut self, vault: VaultId) {
        let (core, tag) = (self.core, VaultTag::from(&vault));
        let (mut after, mut missing, mut is_news) = (None, Vec::new(), false);
        // Nobody misses the data of an ended vault.
        let is_ending = self.view.table.ends(&vault);
        loop {
            let mut page = core.rolls.page(tag, after, BATCH);
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            page.retain(|(stripe, entry)| {
                let is_dropped = core.sweeps.has_dropped(&vault, stripe, entry.sweep);
                self.dropped.extend(is_dropped.then_some((tag, *stripe)));
                let is_here = live_indices(&core.store.held(stripe)).next().is_some();
                if is_here && entry.found != Found::Unasked {
                    core.rolls.set_found(&(tag, *stripe), Found::Unasked);
                }
                !is_dropped && !is_ending && !is_here
            });
            let open = page.iter().filter(|(_, entry)| self.is_open(entry)).map(|(stripe, _)| *stripe);
            let answers = self.find(open.collect()).await;
            for (stripe, entry) in page {
                let (answer, width) = answers.get(&stripe).copied().unzip();
                answer.inspect(|found| core.rolls.set_found(&(tag, stripe), *found));
                width.inspect(|width| core.rolls.set_width(&(tag, stripe), *width));
                let width = Some(width.unwrap_or(0).max(entry.width)).filter(|width| *width > 0);
                self.called.narrowest = self.called.narrowest.into_iter().chain(width).min();
                is_news |= answer == Some(Found::Missing);
                match answer.unwrap_or(entry.found) {
                    Found::AtHome(node) | Found::Elsewhere(node) => _ = self.called.keepers.insert(node),
                    Found::Remains(node) => {
                        self.called.keepers.insert(node);
                        self.called.narrowest = Some(1);
                        self.called.is_unconfirmed |= !self.called.silent.is_empty();
                    }
                    Found::Missing => missing.push((stripe, entry)),
                    Found::Unasked | Found::Scattered => {}
                }
            }
            tokio::task::yield_now().await;
        }
        // This node may have slept through a prune. Without a majority it cannot find out.
        if is_news && self.view.majority() {
            self.called.is_unconfirmed |= sweeps::follow::look(core, self.view, vault).await.is_none();
            missing.retain(|(stripe, entry)| !core.sweeps.has_dropped(&vault, stripe, entry.sweep));
        }
        if !missing.is_empty() {
            let callers = self.view.head_list(&vault).members().filter(|node| self.view.is_up(node)).count();
            let bytes: u64 = missing.iter().map(|(_, entry)| u64::from(entry.bytes)).sum();
            self.called.missing.insert(vault, bytes / callers.max(1) as u64);
        }
    }

    /// Whether a stripe must be asked about.
    fn is_open(&self, entry: &Entry) -> bool {
        let is_any_disturbed = self.has_new_ring || !self.disturbed.is_empty();
        match entry.found {
            Found::Unasked => true,
            Found::AtHome(node) => self.has_new_ring || self.disturbed.contains(&node),
            Found::Elsewhere(_) | Found::Scattered => is_any_disturbed,
            Found::Missing | Found::Remains(_) => is_any_disturbed || self.asks_for_missing,
        }
    }

    /// Asks the first node on each stripe's walk, and then all nodes about the stripes that are still not found, or
    /// of which this node should have a shard. Each result comes with the stripe's width.
    async fn find(&mut self, stripes: Vec<StripeId>) -> BTreeMap<StripeId, (Found, u8)> {
        let (core, view) = (self.core, self.view);
        let mut searches: BTreeMap<StripeId, Search> = stripes.iter().map(|id| (*id, Search::default())).collect();
        let mut questions: BTreeMap<NodeId, Vec<StripeId>> = BTreeMap::new();
        for stripe in &stripes {
            let walk = view.ring.walk(stripe.as_bytes(), usize::MAX, usize::MAX);
            if let Some(first) = walk.iter().find(|node| *node != view.me && view.is_up(node)) {
                questions.entry(first).or_default().push(*stripe);
            }
        }
        self.ask(questions, &mut searches).await;
        let mut rest = stripes;
        rest.retain(|stripe| searches[stripe].keeper.is_none() || searches[stripe].belongs_here(view, stripe));
        rest.iter().for_each(|stripe| searches.entry(*stripe).or_default().has_asked_all = true);
        let others = view.others_up().filter(|_| !rest.is_empty());
        self.ask(others.map(|node| (node, rest.clone())).collect(), &mut searches).await;
        let mut found = BTreeMap::new();
        for (stripe, mut search) in searches {
            for held in core.store.held(&stripe) {
                search.indices.insert(held.index as u32);
                search.needed = held.scheme.k() as u32;
                search.trashed.extend((held.state != ShardState::Live).then_some((view.me, held.index)));
            }
            let is_back = search.is_in_trash() && self.revive(stripe, &search).await;
            found.insert(stripe, (if is_back { Found::Unasked } else { search.found() }, search.width));
        }
        found
    }

    /// Takes a shard of a stripe that nobody reports out of the trash. Its holder then counts and repairs the stripe.
    async fn revive(&mut self, stripe: StripeId, search: &Search) -> bool {
        // A node that is cut off, or has just started, would take back all that it has handed on.
        if !self.view.majority() {
            return false;
        }
        if self.core.uptime() < SILENCE_PATIENCE || !self.called.silent.is_empty() {
            self.called.is_unconfirmed = true;
            return false;
        }
        for (node, index) in &search.trashed {
            if rebuild::take_from_trash(self.core, self.view, stripe, *node, *index).await {
                self.core.rolls.stir();
                return true;
            }
        }
        false
    }

    async fn ask(&mut self, mut questions: BTreeMap<NodeId, Vec<StripeId>>, searches: &mut BTreeMap<StripeId, Search>) {
        // A node that has just timed out would hold the call up again.
        questions.retain(|node, _| !self.called.silent.contains(node));
        let mut replies = poll::ask_each(self.core, self.view, questions.into_iter());
        while let Some((node, stripes, reply)) = replies.next().await {
            self.called.silent.extend(reply.is_none().then_some(node));
            for (stripe, holding) in stripes.iter().zip(reply.into_iter().flat_map(|reply| reply.holdings)) {
                searches.entry(*stripe).or_default().hear(node, &holding);
            }
        }
    }
}

/// The answers about one stripe.
#[derive(Debug, Default)]
pub(super) struct Search {
    keeper: Option<Found>,
    indices: BTreeSet<u32>,
    has_asked_all: bool,
    has_live: bool,
    is_condemned: bool,
    /// One shard of each node that has some in its trash.
    trashed: BTreeMap<NodeId, usize>,
    needed: u32,
    width: u8,
}

impl Search {
    pub(super) fn hear(&mut self, node: NodeId, holding: &wire::Holding) {
        // A holder that takes the stripe for an interrupted upload does not report it.
        if holding.complete && !holding.live.is_empty() && !matches!(self.keeper, Some(Found::AtHome(_))) {
            self.keeper = Some(if holding.home { Found::AtHome } else { Found::Elsewhere }(mark(&node.0)));
        }
        self.indices.extend(holding.live.iter().chain(&holding.trash).take(potluck_proto::stripe::SHARDS_LIMIT));
        self.has_live |= !holding.live.is_empty();
        self.is_condemned |= holding.condemned;
        self.trashed.extend(holding.trash.first().map(|index| (node, *index as usize)));
        self.needed = self.needed.max(holding.needed);
        self.width = self.width.max(holding.width.try_into().unwrap_or(u8::MAX));
    }

    /// Whether this node is one of the stripe's homes.
    fn belongs_here(&self, view: &View, stripe: &StripeId) -> bool {
        let (k, n) = (self.needed as usize, usize::from(self.width));
        let scheme = Scheme::new(k, n.saturating_sub(k));
        scheme.is_ok_and(|scheme| view.ring.walk_stripe(stripe, scheme).take(n).contains(&view.me))
    }

    fn is_readable(&self) -> bool {
        self.indices.len() >= self.needed.max(1) as usize
    }

    /// Whether a stripe that is still needed can be read from the trash alone. No margin covers it then.
    fn is_in_trash(&self) -> bool {
        self.is_readable() && !self.has_live && !self.is_condemned
    }

    pub(super) fn found(&self) -> Found {
        let is_short = self.has_asked_all && !self.is_readable() && !self.is_condemned;
        match self.keeper {
            Some(Found::AtHome(node) | Found::Elsewhere(node)) if is_short => Found::Remains(node),
            Some(keeper) => keeper,
            None if self.is_readable() && !self.is_in_trash() => Found::Scattered,
            None => Found::Missing,
        }
    }
}
