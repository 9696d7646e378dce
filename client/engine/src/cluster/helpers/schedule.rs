//! Decides when a stripe leaves the house, whether through a helper, and how long that is worth waiting for.
//!
//! Stripes take the uplink one after the other. Each goes to the helper that will have passed it on first, if that is
//! soon enough to keep the uplink busy, and directly otherwise. Pure: it sends nothing and reads no clock.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_proto::id::NodeId;
use tokio::time::Instant;

/// Most stripes with helpers. An upload has room for two more, so the uplink never waits for a helper.
const WITH_HELPERS: usize = 4;

/// A helper may need this many times as long as sending directly. Slower ones would keep the places from faster ones.
const HORIZON: u32 = 3;

/// The next stripe starts after this part of the time of the one before, which hides the round trips between them.
const OVERLAP: f64 = 0.9;

/// A helper must save so many round trips and this time, for its calls and its coding.
const DETOUR: (u32, Duration) = (8, Duration::from_millis(200));

/// An uplink is idle after this long without a stripe. A shorter pause may be the coding of the next one.
const IDLE: Duration = Duration::from_secs(1);

/// Time for a helper's connections and the holders' disks.
const SLACK: Duration = Duration::from_secs(2);

/// How long a helper that has declined is passed over.
const DECLINED: Duration = Duration::from_secs(60);

/// The same for one that has failed. Each try costs an upload, so the time doubles. A rate is kept for as long.
const REST: Duration = Duration::from_secs(600);
const DOUBLINGS: u32 = 5;

/// The weight that earlier stripes keep in a rate.
const KEPT: f64 = 0.75;

/// A stripe that is to leave the house.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    /// Bytes of its data, and of each shard.
    pub(super) data: usize,
    pub(super) shard: usize,
    /// Its shards for other houses.
    pub(super) far: usize,
    /// Its writer has more to send.
    pub(super) is_followed: bool,
}

impl Load {
    fn direct(&self) -> usize {
        self.far * self.shard
    }
}

/// A node that could help with a stripe.
#[derive(Debug, Clone, Copy)]
pub(super) struct Offer {
    pub(super) node: NodeId,
    /// The shards that it would have to send.
    pub(super) shards: usize,
    pub(super) round_trip: Duration,
}

/// The rate of a line, over the time in which it had work.
#[derive(Debug, Default)]
struct Meter {
    bytes: f64,
    seconds: f64,
    /// The time since the last stripe ended.
    running: Duration,
}

impl Meter {
    /// Ends a stripe. Without `bytes`, its time says nothing about the line.
    fn end(&mut self, bytes: Option<usize>) {
        let running = std::mem::take(&mut self.running).as_secs_f64().max(1e-3);
        if let Some(bytes) = bytes {
            (self.bytes, self.seconds) = (self.bytes * KEPT + bytes as f64, self.seconds * KEPT + running);
        }
    }

    fn time_for(&self, bytes: usize) -> Option<Duration> {
        (self.bytes > 0.0).then(|| Duration::from_secs_f64(bytes as f64 * self.seconds / self.bytes))
    }
}

#[derive(Debug, Default)]
struct Helper {
    meter: Meter,
    /// When it should be done with its stripes.
    due: Option<Instant>,
    rests_until: Option<Instant>,
    failures: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting,
    /// It uses the uplink, directly or on its way to a helper.
    Leaving(Option<Offered>),
    With(Offered),
    /// Its helper would end later than the idle uplink.
    Recalled(Offered),
    /// What a helper has not delivered uses the uplink.
    Resending,
    Left,
}

/// A stripe's helper, and the shards that this has to send.
type Offered = (NodeId, usize);

impl Stage {
    fn uses_line(self) -> bool {
        matches!(self, Self::Leaving(_) | Self::Recalled(_) | Self::Resending)
    }

    fn helper(self) -> Option<NodeId> {
        match self {
            Self::Leaving(Some((node, _))) | Self::With((node, _)) => Some(node),
            _ => None,
        }
    }
}

#[derive(Debug)]
struct Stripe {
    load: Load,
    stage: Stage,
    since: Instant,
    /// The uplink had nothing to do when it came, so a helper would gain no time.
    found_idle: bool,
}

/// Names a stripe from [`WriteSchedule::arrive`] until [`WriteSchedule::forget`].
pub(super) type Ticket = u64;

#[derive(Debug, Default)]
pub(super) struct WriteSchedule {
    stripes: BTreeMap<Ticket, Stripe>,
    tickets: Ticket,
    /// The last stripe to come of those that have left.
    newest_left: Ticket,
    /// The member table's limit bounds this.
    helpers: BTreeMap<NodeId, Helper>,
    line: Meter,
    /// When a stripe last changed its stage, and when one last began or ceased to use the uplink.
    changed: Option<Instant>,
    line_changed: Option<Instant>,
}

impl WriteSchedule {
    pub(super) fn arrive(&mut self, load: Load, now: Instant) -> Ticket {
        let stripe = Stripe { load, stage: Stage::Waiting, since: now, found_idle: self.is_idle(now) };
        self.tickets += 1;
        self.stripes.insert(self.tickets, stripe);
        self.tickets
    }

    /// Whether a stripe's turn has come. One that no node can help with waits for nothing.
    pub(super) fn may_leave(&self, ticket: Ticket, offers: &[Offer], now: Instant) -> bool {
        let Some(Stripe { load, .. }) = self.stripes.get(&ticket) else { return true };
        let is_first = self.stripes.range(..ticket).all(|(_, it)| it.stage != Stage::Waiting);
        let is_free = match Vec::from_iter(self.stripes.values().filter(|it| it.stage.uses_line()))[..] {
            [] => true,
            [only] => {
                let bytes = if only.stage.helper().is_some() { only.load.data } else { only.load.direct() };
                self.line.time_for(bytes).is_some_and(|time| self.line_unchanged_for(now) >= time.mul_f64(OVERLAP))
            }
            _ => false,
        };
        (is_first && is_free) || !offers.iter().any(|offer| self.is_useful(offer, load, now))
    }

    /// Lets a stripe leave. Returns its helper, if it gets one. Ask again after [`Self::declined`].
    pub(super) fn route(&mut self, ticket: Ticket, offers: &[Offer], now: Instant) -> Option<NodeId> {
        self.enter(ticket, Stage::Leaving(None), now);
        let (due, Offer { node, shards, .. }) = self.best_offer(ticket, offers, now)?;
        self.enter(ticket, Stage::Leaving(Some((node, shards))), now);
        let helper = self.helpers.entry(node).or_default();
        if helper.due.is_some_and(|due| due + REST < now) {
            helper.meter = Meter::default();
        }
        helper.due = Some(due);
        Some(node)
    }

    pub(super) fn declined(&mut self, ticket: Ticket, helper: NodeId, now: Instant) {
        self.enter(ticket, Stage::Leaving(None), now);
        self.helpers.entry(helper).or_default().rests_until = Some(now + DECLINED);
    }

    /// Most of a stripe's bytes have arrived: at its helper, or else at its holders.
    pub(super) fn left(&mut self, ticket: Ticket, now: Instant) {
        let Some(&Stripe { load, stage: Stage::Leaving(helper), since, .. }) = self.stripes.get(&ticket) else {
            return;
        };
        self.enter(ticket, helper.map_or(Stage::Left, Stage::With), now);
        // A helper's downlink may be narrower than this uplink. But all stripes are slow while they share the uplink,
        // or if its rate was overrated.
        self.newest_left = self.newest_left.max(ticket);
        let allowed = if ticket < self.newest_left { 1.5 } else { HORIZON.into() };
        let is_slow = self.line.time_for(load.direct()).is_some_and(|direct| now - since > direct.mul_f64(allowed));
        if let Some((node, _)) = helper.filter(|_| is_slow) {
            self.rest(node, now);
        }
        self.line.end(Some(if helper.is_some() { load.data } else { load.direct() }));
    }

    /// The longest time that a helper gets for a stripe.
    pub(super) fn patience(&self, load: &Load) -> Duration {
        SLACK + self.line.time_for(load.direct()).unwrap_or_default() * HORIZON * 3 / 2
    }

    /// Whether to stop waiting for a stripe's helper, as the uplink is idle and would be done sooner. A helper that is
    /// late is taken to need as long again.
    pub(super) fn recalls(&mut self, ticket: Ticket, now: Instant) -> bool {
        let Some(&Stripe { load, stage: Stage::With(offered), .. }) = self.stripes.get(&ticket) else { return false };
        let due = self.helpers.get(&offered.0).and_then(|helper| helper.due).unwrap_or(now);
        let remains = due.saturating_duration_since(now).max(now.saturating_duration_since(due));
        let recalls = self.is_idle(now) && self.line.time_for(load.direct()).is_some_and(|direct| remains > direct);
        if recalls && now < due {
            self.enter(ticket, Stage::Recalled(offered), now);
        }
        recalls
    }

    /// A helper has ended, and so many shards are `missing`.
    pub(super) fn helped(&mut self, ticket: Ticket, missing: usize, now: Instant) {
        let Some(&Stripe { load, stage, .. }) = self.stripes.get(&ticket) else { return };
        let (Stage::Leaving(Some((node, shards))) | Stage::With((node, shards)) | Stage::Recalled((node, shards))) =
            stage
        else {
            return;
        };
        self.enter(ticket, if missing > 0 { Stage::Resending } else { Stage::Left }, now);
        let has_more = self.stripes_of(node) > 0;
        let helper = self.helpers.entry(node).or_default();
        helper.meter.end((missing == 0).then_some(shards * load.shard));
        helper.due = helper.due.filter(|_| has_more).or(Some(now));
        // One shard among several is rather its holder's fault.
        let is_excused = matches!(stage, Stage::Recalled(_)) || (missing == 1 && shards > 1);
        if missing == 0 && helper.rests_until.is_none_or(|until| until <= now) {
            helper.failures = 0;
        } else if missing > 0 && !is_excused {
            self.rest(node, now);
        }
    }

    pub(super) fn forget(&mut self, ticket: Ticket, now: Instant) {
        self.enter(ticket, Stage::Left, now);
        self.stripes.remove(&ticket);
    }

    /// The offer that ends first and its end, if the whole job gains by it.
    fn best_offer(&self, ticket: Ticket, offers: &[Offer], now: Instant) -> Option<(Instant, Offer)> {
        let Stripe { load, found_idle, .. } = self.stripes.get(&ticket)?;
        if *found_idle || self.stripes.values().filter(|it| it.stage.helper().is_some()).count() >= WITH_HELPERS {
            return None;
        }
        let handed_over = now + self.line.time_for(load.data)?;
        let direct = self.line.time_for(load.direct())?;
        let mut latest = handed_over + direct * HORIZON;
        // Once the job's end is in sight, a helper must be done when the uplink would have been.
        let mut bytes = 0;
        for (_, stripe) in self.stripes.range(ticket..).filter(|(at, it)| **at == ticket || it.stage == Stage::Waiting)
        {
            bytes += stripe.load.direct();
            if !stripe.load.is_followed {
                latest = latest.min(now + self.line.time_for(bytes)?);
                break;
            }
        }
        let end = |offer: &Offer| {
            let bytes = offer.shards * load.shard;
            let stripes = self.stripes_of(offer.node);
            let busy_until = self.helpers.get(&offer.node).and_then(|it| it.due).filter(|_| stripes > 0);
            // A helper gets its next stripe while it sends one. An unmeasured one may be as fast as this line.
            let takes = match (self.measured_time(offer.node, bytes, now), stripes) {
                (Some(takes), 0 | 1) => takes,
                (None, 0) => self.line.time_for(bytes)?,
                _ => return None,
            };
            Some((busy_until.unwrap_or(now).max(handed_over) + takes, *offer))
        };
        let useful = offers.iter().filter(|offer| self.is_useful(offer, load, now));
        useful.filter_map(end).filter(|(end, _)| *end <= latest).min_by_key(|(end, _)| *end)
    }

    /// Whether a helper may save time with such a stripe, once it is free. On a fast line none does.
    fn is_useful(&self, offer: &Offer, load: &Load, now: Instant) -> bool {
        let rests = self.helpers.get(&offer.node).and_then(|it| it.rests_until).is_some_and(|until| now < until);
        let saved = self.line.time_for(load.direct().saturating_sub(load.data));
        let takes = self.measured_time(offer.node, offer.shards * load.shard, now);
        !rests
            && saved.is_none_or(|saved| saved >= offer.round_trip * DETOUR.0 + DETOUR.1)
            && takes.zip(self.line.time_for(load.direct())).is_none_or(|(takes, direct)| takes <= direct * HORIZON)
    }

    fn measured_time(&self, node: NodeId, bytes: usize, now: Instant) -> Option<Duration> {
        self.helpers.get(&node).filter(|it| it.due.is_some_and(|due| now <= due + REST))?.meter.time_for(bytes)
    }

    fn stripes_of(&self, node: NodeId) -> usize {
        self.stripes.values().filter(|it| it.stage.helper() == Some(node)).count()
    }

    fn rest(&mut self, node: NodeId, now: Instant) {
        let helper = self.helpers.entry(node).or_default();
        helper.rests_until = Some(now + REST * (1 << helper.failures));
        helper.failures = DOUBLINGS.min(helper.failures + 1);
    }

    fn line_unchanged_for(&self, now: Instant) -> Duration {
        self.line_changed.map_or(Duration::MAX, |changed| now - changed)
    }

    fn is_idle(&self, now: Instant) -> bool {
        self.line_unchanged_for(now) >= IDLE
            && self.stripes.values().all(|it| !it.stage.uses_line() && it.stage != Stage::Waiting)
    }

    /// Changes a stripe's stage, and gives the time since the last change to the lines that had work.
    fn enter(&mut self, ticket: Ticket, stage: Stage, now: Instant) {
        let passed = now - self.changed.replace(now).unwrap_or(now);
        let any = |holds: &dyn Fn(Stage) -> bool| self.stripes.values().any(|it| holds(it.stage));
        let run = |meter: &mut Meter, has_work| {
            meter.running = if has_work { meter.running + passed } else { Duration::ZERO };
        };
        run(&mut self.line, any(&|stage| matches!(stage, Stage::Leaving(_))));
        for (node, helper) in &mut self.helpers {
            run(&mut helper.meter, any(&|stage| matches!(stage, Stage::With((with, _)) if with == *node)));
        }
        let Some(stripe) = self.stripes.get_mut(&ticket) else { return };
        if stripe.stage.uses_line() != stage.uses_line() {
            self.line_changed = Some(now);
        }
        (stripe.stage, stripe.since) = (stage, now);
    }
}
