//! Judges the answers about a batch of stripes: how each stands, and when this node is to repair it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::ring::Present;
use potluck_proto::short::Reason;
use tokio::time::Instant;

use super::Ledger;
use crate::policy::agenda::Cause;
use crate::policy::budget::repair_cost;
use crate::policy::census::{Answers, Census, Claim, has, shards};
use crate::policy::grace::{self, Seen, Urgency};
use crate::policy::locations::Judgement;
use crate::policy::moves::Assessed;
use crate::policy::plan::{Condition, Hindrance, Plan, StripeFacts, holders, plan};
use crate::policy::reason::{Known, Lack, reason};
use crate::policy::refusals;
use crate::policy::scores::Trust;
use crate::policy::sharing;
use crate::policy::situation::Situation;

/// What is remembered of a stripe that lacks shards.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shortage {
    since: Instant,
    /// When the grace period ended. The turns of later leaders count from there.
    ready: Option<Instant>,
    pub(super) judgement: Judgement,
    /// Reachable shards that share a node with another.
    pub(super) doubled: usize,
    /// Its put was not acknowledged, so nobody would miss it.
    pub(super) is_left_over: bool,
    /// This node had a shard outside its trash.
    pub(super) was_live_here: bool,
    pub(super) asked: Instant,
    /// The first pass after this time asks about the stripe again.
    pub(super) recheck: Instant,
    /// Bytes that its repair will move, if this node is the first leader.
    pub(super) bytes: u64,
    /// Why it is still short, if this node is the first leader.
    pub(super) lack: Option<Lack>,
    /// Repairs in a row that failed, and the end of the pause after the last.
    failures: u32,
    pub(super) retry: Option<Instant>,
}

impl Shortage {
    /// Whether all looks at the stripe may have met the same running put.
    pub(super) fn is_new(&self) -> bool {
        self.asked < self.since + grace::UPLOAD_PATIENCE
    }

    /// Whether its grace period is over, and no failure has paused its repair.
    pub(super) fn is_due(&self) -> bool {
        self.ready.is_some() && self.retry.is_none()
    }

    /// Whether it has been due for longer than the time between two passes.
    pub(super) fn stays_due(&self, at: &Situation<'_>) -> bool {
        self.is_due() && self.ready.is_some_and(|ready| at.now - ready > at.config.survey_interval)
    }

    /// Whether the stripe is in danger, or its repair is stuck for lack of nodes.
    pub(super) fn needs_arrivals(&self) -> bool {
        matches!(self.judgement.condition, Condition::AtRisk | Condition::Unreadable)
            || self.lack.is_some_and(|lack| matches!(lack.reason, Reason::CutOff | Reason::TooFewNodes))
    }
}

/// How a repair ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Every step was done.
    Whole,
    /// Some steps failed. The stripe is tried again after a pause.
    Partly,
    /// The rebuilt shards do not match the header.
    Malformed,
}

/// What holds for all stripes of one look.
struct Look<'a> {
    at: &'a Situation<'a>,
    cause: Cause,
    answers: &'a Answers,
    answered: BTreeSet<NodeId>,
    unanswered: BTreeSet<NodeId>,
    up: BTreeSet<NodeId>,
    present: Present,
    doubted: BTreeMap<NodeId, Trust>,
    /// See [`grace::silent`].
    is_any_silent: bool,
    is_any_away: bool,
    has_majority: bool,
    shares_repair: bool,
}

impl<'a> Look<'a> {
    fn new(at: &'a Situation<'a>, cause: Cause, answers: &'a Answers) -> Self {
        let view = &at.view;
        let lineages = &answers.lineages;
        let (answered, unanswered) = lineages.keys().partition(|node| lineages[node].is_some());
        let heard = &view.up.keys().copied().collect::<BTreeSet<_>>() - &unanswered;
        let up = &heard - &at.scores.excluded();
        let members = || view.table.members().map(|record| record.node());
        Self {
            present: view.ring.present(|node| up.contains(node)),
            doubted: at.scores.doubted(),
            is_any_silent: grace::silent(members(), view.up.keys().copied(), &heard, at.uptime),
            is_any_away: members().any(|node| !view.is_up(&node)),
            has_majority: view.majority(),
            shares_repair: sharing::is_known_to_all(&view.table),
            at,
            cause,
            answers,
            answered,
            unanswered,
            up,
        }
    }
}

/// One stripe of a look, with its plan.
struct Case<'a> {
    stripe: StripeId,
    census: &'a Census,
    plan: Plan,
    judgement: Judgement,
    /// This node's place among the leaders.
    turn: Option<usize>,
    /// The stripe was never seen whole, so its upload may still be running.
    may_be_uploading: bool,
    is_left_over: bool,
    is_over_quota: bool,
}

impl Case<'_> {
    fn cost(&self) -> u64 {
        repair_cost(self.census, self.plan.steps.len())
    }
}

impl Ledger {
    /// Learns from [completed](Self::complete) answers, and queues the stripes that this node is to repair.
    pub fn assess(&mut self, at: &Situation<'_>, cause: Cause, mut answers: Answers) -> Assessed {
        let excluded = at.scores.excluded();
        for (stripe, census) in &mut answers.stripes {
            excluded.iter().for_each(|node| census.discount(*node));
            let live: BTreeSet<usize> = shards(&census.live).map(|(_, index)| index).collect();
            let asleep = self.locations.asleep(stripe, self.patience(at, stripe), at.now);
            for (index, node) in asleep.filter(|(index, _)| !live.contains(index)) {
                census.asleep.entry(node).or_default().insert(index);
            }
        }
        let look = Look::new(at, cause, &answers);
        let mut plans = Vec::new();
        for (stripe, census) in &answers.stripes {
            if let Some(case) = self.judge(&look, *stripe, census)
                && self.record_shortage(&look, &case)
            {
                plans.push((*stripe, case.plan));
            }
        }
        Assessed { view: at.view.clone(), up: look.up, stripes: answers.stripes, plans }
    }

    /// Plans a stripe and remembers its holders. Returns it if it lacks shards.
    fn judge<'a>(&mut self, look: &Look<'_>, stripe: StripeId, census: &'a Census) -> Option<Case<'a>> {
        let at = look.at;
        let scheme = census.scheme;
        let walk = at.walk(&stripe, scheme);
        let refusing = at.refusals.of(census.vault, census.len, at.now);
        let present = at.view.ring.walk_stripe(&stripe, scheme).among(&look.present);
        let mut stand_ins: Vec<NodeId> = present.iter().filter(|node| at.takes(node, &refusing)).collect();
        stand_ins.sort_by_key(|node| look.doubted.contains_key(node));
        let complete = census.complete || self.locations.was_whole(&stripe);
        let facts = StripeFacts { stand_ins: &stand_ins, complete, ..census.facts(&walk, &look.up) };
        let mut plan = plan(&facts);
        // Other nodes have run longer since the vault ended, and have deleted their shards.
        if plan.condition == Condition::Unreadable && census.is_ending {
            self.close(&stripe);
            return None;
        }
        let homes = walk.iter().take(scheme.n());
        let unheard = homes.filter(|home| !at.view.is_up(home) && !self.locations.has_heard(home)).count();
        let is_first_look = !look.cause.searches() && self.locations.scheme(&stripe).is_none();
        if is_first_look && complete && plan.reachable + unheard < scheme.n() {
            self.agenda.add(stripe, at.now, Cause::Search);
            return None;
        }
        self.learn(look, stripe, census.len, &facts);
        let is_left_over = !complete && self.is_left_over(at, &stripe, census, plan.reachable);
        if is_left_over {
            // Repair may still complete it, but nothing is at risk.
            plan.condition = Condition::Unconfirmed;
        }
        let has_no_taker = matches!(plan.hindrance, Some(Hindrance::Nodes | Hindrance::Room));
        if has_no_taker && at.view.does_without_third_copy(scheme, scheme.n() - plan.missing) {
            plan.condition = Condition::Whole;
        }
        let turn = plan.leaders.iter().position(|node| *node == at.view.me);
        let first = plan.leaders.first().copied().unwrap_or(at.view.me);
        let judgement =
            Judgement { condition: plan.condition, first, spare: plan.reachable.saturating_sub(scheme.k()) };
        if self.pass.pending.remove(&stripe) && turn == Some(0) {
            self.count(at, &stripe, judgement);
        }
        if plan.condition.is_kept() {
            self.locations.set_whole(&stripe);
            self.close(&stripe);
            return None;
        }
        Some(Case {
            stripe,
            census,
            plan,
            judgement,
            turn,
            may_be_uploading: !complete,
            is_left_over,
            is_over_quota: refusing.over_quota,
        })
    }

    /// Whether a stripe that is not complete is what a refused or interrupted put has left.
    fn is_left_over(&self, at: &Situation<'_>, stripe: &StripeId, census: &Census, reachable: usize) -> bool {
        let acknowledged = census.scheme.degraded_minimum();
        match census.claim {
            Claim::Pending => reachable < acknowledged,
            Claim::Unheard => reachable + self.may_have_been(at, stripe, census.scheme) < acknowledged,
            Claim::Unknown => false,
        }
    }

    fn learn(&mut self, look: &Look<'_>, stripe: StripeId, len: u32, facts: &StripeFacts<'_>) {
        let at = look.at;
        let locations = &mut self.locations;
        let n = facts.scheme.n();
        let position = |node: &NodeId| crate::policy::plan::turn(facts.walk, node);
        locations.learn(stripe, (facts.scheme, len), &holders(facts), &look.answered, position);
        // A silent holder is asked again. Otherwise the next pass would count its shard from memory. While some shard's
        // holder is unknown, any silent node may be that.
        let silent = look.unanswered.iter().filter(|node| look.answers.was_asked(node, &stripe));
        let may_hold = |node| position(node) < n || locations.holds(node, &stripe) || locations.is_unsure(&stripe);
        let again: Vec<NodeId> = silent.filter(|node| may_hold(node)).copied().collect();
        locations.doubt(stripe, again);
        if look.cause == Cause::Loss {
            locations.lacks(&stripe);
        }
        // Shards that nobody claims are taken to be on the homes that have been away since this node started.
        let mut unsure: BTreeSet<usize> = locations.unsure(&stripe).collect();
        for (place, home) in facts.walk.iter().take(n).enumerate() {
            if !at.view.is_up(home)
                && !locations.has_heard(home)
                && let Some(index) = unsure.take(&place).or_else(|| unsure.pop_first())
            {
                let generation = at.view.table.record(home).map(|record| record.generation);
                locations.suppose(&stripe, index, *home, at.scores.away_since(home, generation, at.now));
            }
        }
    }

    pub(super) fn close(&mut self, stripe: &StripeId) {
        self.shortages.remove(stripe);
        self.queue.remove(stripe);
    }

    /// Records that a stripe is short, and why. Returns whether its plan is to be carried out now.
    fn record_shortage(&mut self, look: &Look<'_>, case: &Case<'_>) -> bool {
        let &Situation { now, config, .. } = look.at;
        let &Case { stripe, census, ref plan, judgement, .. } = case;
        let before = self.shortages.get(&stripe).copied();
        let is_first = case.turn == Some(0);
        if before.is_none() && plan.condition == Condition::Unreadable && is_first {
            let reachable = plan.reachable;
            let needed = census.scheme.k();
            tracing::debug!(stripe = %stripe, reachable, needed, "unreadable until more of its holders are back");
        }
        let since = before.map_or(now, |before| before.since);
        let planned = before.map(|before| before.recheck).filter(|time| !look.cause.searches() && *time > now);
        let mut shortage = Shortage {
            since,
            ready: before.and_then(|before| before.ready).filter(|_| !plan.steps.is_empty()),
            judgement,
            doubled: (plan.reachable + plan.missing).saturating_sub(census.scheme.n()),
            is_left_over: case.is_left_over,
            was_live_here: shards(&census.live).any(|(node, _)| node == look.at.view.me),
            asked: now,
            recheck: planned.unwrap_or(now + grace::recheck(now - since, config.survey_interval)),
            bytes: if is_first && !plan.steps.is_empty() { case.cost() } else { 0 },
            lack: None,
            failures: before.map_or(0, |before| before.failures),
            retry: before.and_then(|before| before.retry).filter(|until| now < *until),
        };
        // The pause grows with a shortage's age. A holder that is up and has missed one question must not wait so long.
        if look.unanswered.iter().any(|node| look.answers.was_asked(node, &stripe)) {
            shortage.recheck = shortage.recheck.min(now + grace::SILENCE_PATIENCE);
        }
        shortage.recheck = shortage.recheck.min(self.sleepers_until(look.at, &stripe).unwrap_or(shortage.recheck));
        let malformed = self.malformed.contains(&stripe);
        let turn = case.turn.filter(|_| !plan.steps.is_empty() && !malformed);
        let until = match (turn, shortage.retry) {
            (Some(_), Some(retry)) => {
                shortage.recheck = shortage.recheck.min(retry);
                Some(retry)
            }
            (Some(turn), None) if look.cause != Cause::Repair => self.schedule(look, case, turn, &mut shortage),
            _ => None,
        };
        // Nobody misses an upload that died, or the data of an ended vault.
        if is_first && plan.condition != Condition::Unconfirmed && !(case.is_over_quota && census.is_ending) {
            let waits = until.is_some_and(|until| until > now + grace::SILENCE_PATIENCE);
            let hindrance = plan.hindrance;
            let over_quota = case.is_over_quota;
            let majority = look.has_majority;
            let reason = reason(Known { hindrance, malformed, waits, over_quota, majority });
            let until = until.or_else(|| self.sleepers_until(look.at, &stripe)).filter(|_| reason == Reason::Away);
            shortage.lack = Some(Lack { reason, bytes: plan.missing as u64 * u64::from(census.len), until });
        }
        self.shortages.insert(stripe, shortage);
        look.cause == Cause::Repair && turn.is_some() && shortage.retry.is_none()
    }

    /// Queues a stripe if its grace period is over and this node's `turn` has come. Otherwise returns the due time.
    fn schedule(&mut self, look: &Look<'_>, case: &Case<'_>, turn: usize, shortage: &mut Shortage) -> Option<Instant> {
        let at @ &Situation { now, config, .. } = look.at;
        let &Case { stripe, census, ref plan, .. } = case;
        let patience = self.patience(at, &stripe);
        let sleepers = || self.locations.asleep(&stripe, patience, now);
        let asleep = shards(&census.asleep).count();
        let alerted = look.cause == Cause::Loss;
        // The plan was made before `learn` supposed further sleepers. The next look knows them.
        if !alerted && sleepers().count() > asleep {
            return self.sleepers_until(at, &stripe);
        }
        let away = look.is_any_away
            && self.locations.is_unsure(&stripe)
            && !self.window.has_waited(config.repair_lazy_after, now);
        let may_sleep = if away { census.scheme.n() } else { asleep };
        let seen = Seen::new(census.scheme, plan.condition, plan.reachable, may_sleep);
        let seen = Seen { away, silent: look.is_any_silent, uploading: case.may_be_uploading, alerted, ..seen };
        let mut wait = grace::wait(seen, config.repair_lazy_after);
        if let Some(until) = census.arrives_until.filter(|_| !alerted && !self.locations.was_whole(&stripe)) {
            wait = wait.max(until.saturating_duration_since(shortage.since));
        }
        shortage.ready = (now - shortage.since >= wait).then(|| shortage.ready.unwrap_or(now));
        let due = match shortage.ready {
            Some(ready) if look.shares_repair && sharing::is_large(census.len) => {
                let due = ready + sharing::takeover(turn);
                if due > now {
                    // The lines would idle until the next pass.
                    self.agenda.add(stripe, due, Cause::Search);
                }
                Some(due)
            }
            Some(ready) => ready.checked_add(grace::takeover(turn, config.survey_interval)),
            None => shortage.since.checked_add(wait),
        }?;
        if due <= now {
            let sleepers = sleepers().filter(|(index, node)| has(&census.asleep, node, *index));
            let presences = sleepers.map(|(_, node)| at.scores.presence(&node));
            self.queue.insert(stripe, Urgency::new(case.judgement.spare, turn, presences), case.cost());
            return None;
        }
        shortage.recheck = shortage.recheck.min(due.max(now + config.survey_interval / 2));
        let uploaded = shortage.since + grace::UPLOAD_PATIENCE;
        if case.may_be_uploading && now < uploaded {
            let awaited = at.likely(&stripe, census.scheme).into_iter().filter(|node| !census.live.contains_key(node));
            self.locations.doubt(stripe, awaited);
            self.agenda.add(stripe, uploaded, Cause::Search);
        }
        Some(due)
    }

    pub(super) fn patience(&self, at: &Situation<'_>, stripe: &StripeId) -> Duration {
        self.locations.patience(stripe, at.config.repair_lazy_after, at.now)
    }

    /// When repair stops waiting for the first of a stripe's sleeping holders.
    fn sleepers_until(&self, at: &Situation<'_>, stripe: &StripeId) -> Option<Instant> {
        self.locations.waits_until(stripe, at.config.repair_lazy_after, at.now)
    }

    /// How long a stripe has been short.
    #[must_use]
    pub fn short_for(&self, stripe: &StripeId, now: Instant) -> Option<Duration> {
        self.shortages.get(stripe).map(|shortage| now - shortage.since)
    }

    /// Takes in how a repair ended, and whether it `placed` any shard. After a failure the next pass finds the reason.
    pub fn repaired(&mut self, at: &Situation<'_>, stripe: StripeId, outcome: Outcome, placed: bool) {
        let Some(shortage) = self.shortages.get_mut(&stripe) else { return };
        shortage.recheck = at.now;
        match outcome {
            Outcome::Whole => self.close(&stripe),
            Outcome::Partly => {
                shortage.failures = if placed { 1 } else { shortage.failures + 1 };
                shortage.retry = Some(at.now + refusals::pause(at.config.survey_interval / 2, shortage.failures));
            }
            Outcome::Malformed => _ = self.malformed.insert(stripe),
        }
    }
}
