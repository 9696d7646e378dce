//! Decides when a large stripe may use this device's uplink, whether it goes through a helper, and how long to wait for
//! that helper. This file sends nothing and reads no clock.
//!
//! A *helper* is a node that receives a stripe's data once, computes the parity, and forwards the shards to their
//! *holders*. Stripes use the uplink one after another. Each goes to the helper that will finish forwarding it first,
//! if that is soon enough to keep the uplink busy, and directly to its holders otherwise. To *recall* a stripe is to
//! stop waiting for its helper, and to send the missing shards directly.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_proto::id::NodeId;
use tokio::time::Instant;

/// Most stripes that are at helpers at once. A writer keeps two more in flight, so the uplink never waits for a helper.
const MAX_STRIPES_AT_HELPERS: usize = 4;

/// A helper may take this many times as long as sending directly. Slower helpers would block the faster ones' slots.
const MAX_HELPER_SLOWDOWN: u32 = 3;

/// The next stripe starts after this fraction of the previous one's time, which hides the round trips between them.
const OVERLAP: f64 = 0.9;

/// A helper must save this many round trips, to pay for the calls to it.
const HELPER_ROUND_TRIPS: u32 = 8;

/// A helper must also save this much time, to pay for its erasure coding.
const HELPER_CODING_TIME: Duration = Duration::from_millis(200);

/// An uplink is idle after this long without a stripe. A shorter pause may be the coding of the next one.
const IDLE_AFTER: Duration = Duration::from_secs(1);

/// Extra time for a helper's connections and the holders' disks.
const HELPER_SLACK: Duration = Duration::from_secs(2);

/// How long a helper that has declined is skipped.
const DECLINE_BACKOFF: Duration = Duration::from_secs(60);

/// How long a helper that has failed is skipped. Each try costs an upload, so the time doubles with each failure, up to
/// `MAX_DOUBLINGS` times. A helper's measured rate expires after the same time.
const FAILURE_BACKOFF: Duration = Duration::from_secs(600);
const MAX_DOUBLINGS: u32 = 5;

/// The weight of earlier stripes in the moving average of a rate.
const HISTORY_WEIGHT: f64 = 0.75;

/// The sizes of a stripe that is to be uploaded.
#[derive(Debug, Clone, Copy)]
pub(super) struct StripeLoad {
    /// Bytes of data in the stripe.
    pub(super) data: usize,
    /// Bytes in each shard.
    pub(super) shard: usize,
    /// The number of shards for nodes outside the LAN.
    pub(super) remote_shards: usize,
    /// The writer has more stripes to send.
    pub(super) has_more_stripes: bool,
}

impl StripeLoad {
    /// Returns the bytes that cross the uplink without a helper.
    fn direct_bytes(&self) -> usize {
        self.remote_shards * self.shard
    }
}

/// A node that could help with a stripe.
#[derive(Debug, Clone, Copy)]
pub(super) struct HelperOffer {
    pub(super) node: NodeId,
    /// The number of shards that the node would have to forward.
    pub(super) shards: usize,
    pub(super) round_trip: Duration,
}

/// Measures a link's rate over the time in which it was busy.
#[derive(Debug, Default)]
struct RateMeter {
    bytes: f64,
    seconds: f64,
    /// The time that the link has been busy since the last stripe ended.
    running: Duration,
}

impl RateMeter {
    /// Ends a stripe's measurement. With `None`, the sample is discarded.
    fn end(&mut self, bytes: Option<usize>) {
        let running = std::mem::take(&mut self.running).as_secs_f64().max(1e-3);
        if let Some(bytes) = bytes {
            self.bytes = self.bytes * HISTORY_WEIGHT + bytes as f64;
            self.seconds = self.seconds * HISTORY_WEIGHT + running;
        }
    }

    /// Estimates the time to send `bytes`. Returns `None` before the first sample.
    fn time_for(&self, bytes: usize) -> Option<Duration> {
        (self.bytes > 0.0).then(|| Duration::from_secs_f64(bytes as f64 * self.seconds / self.bytes))
    }
}

/// The measured forwarding rate of one helper, and its failures.
#[derive(Debug, Default)]
struct HelperStats {
    meter: RateMeter,
    /// When the helper should be done with its stripes.
    due: Option<Instant>,
    /// The helper is skipped until this time.
    backoff_until: Option<Instant>,
    failures: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UploadStage {
    Waiting,
    /// The stripe is on the uplink: to a helper if one is given, and otherwise to its holders.
    Uploading(Option<HelperAssignment>),
    /// A helper has the stripe, and forwards its shards.
    AtHelper(HelperAssignment),
    /// The helper was given up, because the idle uplink would finish sooner.
    Recalled(HelperAssignment),
    /// The shards that a helper has not delivered are on the uplink.
    Resending,
    Done,
}

/// A stripe's helper, and the number of shards that it has to forward.
type HelperAssignment = (NodeId, usize);

impl UploadStage {
    fn uses_uplink(self) -> bool {
        matches!(self, Self::Uploading(_) | Self::Recalled(_) | Self::Resending)
    }

    fn helper(self) -> Option<NodeId> {
        match self {
            Self::Uploading(Some((node, _))) | Self::AtHelper((node, _)) => Some(node),
            _ => None,
        }
    }
}

#[derive(Debug)]
struct ScheduledStripe {
    load: StripeLoad,
    stage: UploadStage,
    since: Instant,
    /// The uplink was idle when the stripe was added, so a helper would save no time.
    found_idle: bool,
}

/// Identifies a stripe from `WriteSchedule::add` until `WriteSchedule::remove`.
pub(super) type UploadTicket = u64;

/// The stripes that are being uploaded, and the measured rates of the uplink and the helpers.
#[derive(Debug, Default)]
pub(super) struct WriteSchedule {
    stripes: BTreeMap<UploadTicket, ScheduledStripe>,
    /// The last ticket that was issued.
    tickets: UploadTicket,
    /// The newest stripe that has finished using the uplink.
    newest_uploaded: UploadTicket,
    /// The member table's limit bounds this.
    helpers: BTreeMap<NodeId, HelperStats>,
    uplink: RateMeter,
    /// When a stripe last changed its stage.
    changed: Option<Instant>,
    /// When a stripe last began or ceased to use the uplink.
    uplink_changed: Option<Instant>,
}

impl WriteSchedule {
    /// Adds a stripe at the end of the queue.
    pub(super) fn add(&mut self, load: StripeLoad, now: Instant) -> UploadTicket {
        let stripe = ScheduledStripe { load, stage: UploadStage::Waiting, since: now, found_idle: self.is_idle(now) };
        self.tickets += 1;
        self.stripes.insert(self.tickets, stripe);
        self.tickets
    }

    /// Whether a stripe may start now: it is first in the queue, and the uplink is free or nearly so. A stripe that no
    /// helper could speed up never waits.
    pub(super) fn may_start(&self, ticket: UploadTicket, offers: &[HelperOffer], now: Instant) -> bool {
        let Some(ScheduledStripe { load, .. }) = self.stripes.get(&ticket) else { return true };
        let is_first = self.stripes.range(..ticket).all(|(_, it)| it.stage != UploadStage::Waiting);
        let is_free = match Vec::from_iter(self.stripes.values().filter(|it| it.stage.uses_uplink()))[..] {
            [] => true,
            [only] => {
                let bytes = if only.stage.helper().is_some() { only.load.data } else { only.load.direct_bytes() };
                self.uplink.time_for(bytes).is_some_and(|time| self.uplink_unchanged_for(now) >= time.mul_f64(OVERLAP))
            }
            _ => false,
        };
        (is_first && is_free) || !offers.iter().any(|offer| self.is_useful(offer, load, now))
    }

    /// Starts a stripe, and returns its helper if it gets one. Call it again if that helper declines.
    pub(super) fn start(&mut self, ticket: UploadTicket, offers: &[HelperOffer], now: Instant) -> Option<NodeId> {
        self.set_stage(ticket, UploadStage::Uploading(None), now);
        let (due, HelperOffer { node, shards, .. }) = self.best_offer(ticket, offers, now)?;
        self.set_stage(ticket, UploadStage::Uploading(Some((node, shards))), now);
        let helper = self.helpers.entry(node).or_default();
        // Discard a rate that was measured long ago.
        if helper.due.is_some_and(|due| due + FAILURE_BACKOFF < now) {
            helper.meter = RateMeter::default();
        }
        helper.due = Some(due);
        Some(node)
    }

    /// Records that a helper was not ready, and skips it for a while.
    pub(super) fn on_declined(&mut self, ticket: UploadTicket, helper: NodeId, now: Instant) {
        self.set_stage(ticket, UploadStage::Uploading(None), now);
        self.helpers.entry(helper).or_default().backoff_until = Some(now + DECLINE_BACKOFF);
    }

    /// Records that most of a stripe's bytes have arrived: at its helper, or else at its holders.
    pub(super) fn on_uploaded(&mut self, ticket: UploadTicket, now: Instant) {
        let Some(&ScheduledStripe { load, stage: UploadStage::Uploading(helper), since, .. }) =
            self.stripes.get(&ticket)
        else {
            return;
        };
        self.set_stage(ticket, helper.map_or(UploadStage::Done, UploadStage::AtHelper), now);
        // Skip a helper for a while if its downlink is slower than this uplink. But all stripes are slow while they
        // share the uplink, or if its rate was overestimated. So the strict factor applies only if a later stripe has
        // overtaken this one.
        self.newest_uploaded = self.newest_uploaded.max(ticket);
        let allowed = if ticket < self.newest_uploaded { 1.5 } else { MAX_HELPER_SLOWDOWN.into() };
        let is_slow =
            self.uplink.time_for(load.direct_bytes()).is_some_and(|direct| now - since > direct.mul_f64(allowed));
        if is_slow && let Some((node, _)) = helper {
            self.back_off(node, now);
        }
        self.uplink.end(Some(if helper.is_some() { load.data } else { load.direct_bytes() }));
    }

    /// Returns the longest time that a helper gets for a stripe.
    pub(super) fn time_limit(&self, load: &StripeLoad) -> Duration {
        HELPER_SLACK + self.uplink.time_for(load.direct_bytes()).unwrap_or_default() * MAX_HELPER_SLOWDOWN * 3 / 2
    }

    /// Whether to stop waiting for a stripe's helper, because the uplink is idle and would finish sooner. A helper that
    /// is late is assumed to need as long again.
    pub(super) fn should_recall(&mut self, ticket: UploadTicket, now: Instant) -> bool {
        let Some(&ScheduledStripe { load, stage: UploadStage::AtHelper(offered), .. }) = self.stripes.get(&ticket)
        else {
            return false;
        };
        let due = self.helpers.get(&offered.0).and_then(|helper| helper.due).unwrap_or(now);
        let remains = due.saturating_duration_since(now).max(now.saturating_duration_since(due));
        let recalls =
            self.is_idle(now) && self.uplink.time_for(load.direct_bytes()).is_some_and(|direct| remains > direct);
        // `Recalled` marks a helper that was not late yet, so that it does not count as having failed.
        if recalls && now < due {
            self.set_stage(ticket, UploadStage::Recalled(offered), now);
        }
        recalls
    }

    /// Records that a helper has finished with a stripe, of which `missing` shards were not delivered.
    pub(super) fn on_helper_finished(&mut self, ticket: UploadTicket, missing: usize, now: Instant) {
        let Some(&ScheduledStripe { load, stage, .. }) = self.stripes.get(&ticket) else { return };
        let (UploadStage::Uploading(Some((node, shards)))
        | UploadStage::AtHelper((node, shards))
        | UploadStage::Recalled((node, shards))) = stage
        else {
            return;
        };
        self.set_stage(ticket, if missing > 0 { UploadStage::Resending } else { UploadStage::Done }, now);
        let has_more = self.stripes_of(node) > 0;
        let helper = self.helpers.entry(node).or_default();
        helper.meter.end((missing == 0).then_some(shards * load.shard));
        helper.due = helper.due.filter(|_| has_more).or(Some(now));
        // If only one of several shards is missing, its holder is more likely at fault.
        let is_excused = matches!(stage, UploadStage::Recalled(_)) || (missing == 1 && shards > 1);
        if missing == 0 && helper.backoff_until.is_none_or(|until| until <= now) {
            helper.failures = 0;
        } else if missing > 0 && !is_excused {
            self.back_off(node, now);
        }
    }

    pub(super) fn remove(&mut self, ticket: UploadTicket, now: Instant) {
        self.set_stage(ticket, UploadStage::Done, now);
        self.stripes.remove(&ticket);
    }

    /// Returns the offer that would finish first and its finishing time, if it makes the whole job faster.
    fn best_offer(&self, ticket: UploadTicket, offers: &[HelperOffer], now: Instant) -> Option<(Instant, HelperOffer)> {
        let ScheduledStripe { load, found_idle, .. } = self.stripes.get(&ticket)?;
        if *found_idle
            || self.stripes.values().filter(|it| it.stage.helper().is_some()).count() >= MAX_STRIPES_AT_HELPERS
        {
            return None;
        }
        let handed_over = now + self.uplink.time_for(load.data)?;
        let direct = self.uplink.time_for(load.direct_bytes())?;
        let mut latest = handed_over + direct * MAX_HELPER_SLOWDOWN;
        // Near the end of the job, a helper must finish no later than the uplink alone would.
        let mut bytes = 0;
        for (_, stripe) in
            self.stripes.range(ticket..).filter(|(at, it)| **at == ticket || it.stage == UploadStage::Waiting)
        {
            bytes += stripe.load.direct_bytes();
            if !stripe.load.has_more_stripes {
                latest = latest.min(now + self.uplink.time_for(bytes)?);
                break;
            }
        }
        let end = |offer: &HelperOffer| {
            let bytes = offer.shards * load.shard;
            let stripes = self.stripes_of(offer.node);
            let busy_until = self.helpers.get(&offer.node).and_then(|it| it.due).filter(|_| stripes > 0);
            // A helper gets its next stripe while it forwards one. Assume that an unmeasured helper is as fast as this
            // uplink.
            let takes = match (self.measured_time(offer.node, bytes, now), stripes) {
                (Some(takes), 0 | 1) => takes,
                (None, 0) => self.uplink.time_for(bytes)?,
                _ => return None,
            };
            Some((busy_until.unwrap_or(now).max(handed_over) + takes, *offer))
        };
        let useful = offers.iter().filter(|offer| self.is_useful(offer, load, now));
        useful.filter_map(end).filter(|(end, _)| *end <= latest).min_by_key(|(end, _)| *end)
    }

    /// Whether a helper could save time on such a stripe, once it is free. On a fast uplink, no helper can.
    fn is_useful(&self, offer: &HelperOffer, load: &StripeLoad, now: Instant) -> bool {
        let is_backing_off =
            self.helpers.get(&offer.node).and_then(|it| it.backoff_until).is_some_and(|until| now < until);
        let saved = self.uplink.time_for(load.direct_bytes().saturating_sub(load.data));
        let takes = self.measured_time(offer.node, offer.shards * load.shard, now);
        let pays_for_detour =
            saved.is_none_or(|saved| saved >= offer.round_trip * HELPER_ROUND_TRIPS + HELPER_CODING_TIME);
        let direct = self.uplink.time_for(load.direct_bytes());
        let is_fast_enough = takes.zip(direct).is_none_or(|(takes, direct)| takes <= direct * MAX_HELPER_SLOWDOWN);
        !is_backing_off && pays_for_detour && is_fast_enough
    }

    /// Estimates how long a helper needs to forward `bytes`. Returns `None` without a recent measurement.
    fn measured_time(&self, node: NodeId, bytes: usize, now: Instant) -> Option<Duration> {
        self.helpers
            .get(&node)
            .filter(|it| it.due.is_some_and(|due| now <= due + FAILURE_BACKOFF))?
            .meter
            .time_for(bytes)
    }

    /// Counts the stripes that are at a helper or on their way to it.
    fn stripes_of(&self, node: NodeId) -> usize {
        self.stripes.values().filter(|it| it.stage.helper() == Some(node)).count()
    }

    /// Skips a helper for a time that doubles with each failure.
    fn back_off(&mut self, node: NodeId, now: Instant) {
        let helper = self.helpers.entry(node).or_default();
        helper.backoff_until = Some(now + FAILURE_BACKOFF * (1 << helper.failures));
        helper.failures = MAX_DOUBLINGS.min(helper.failures + 1);
    }

    fn uplink_unchanged_for(&self, now: Instant) -> Duration {
        self.uplink_changed.map_or(Duration::MAX, |changed| now - changed)
    }

    fn is_idle(&self, now: Instant) -> bool {
        self.uplink_unchanged_for(now) >= IDLE_AFTER
            && self.stripes.values().all(|it| !it.stage.uses_uplink() && it.stage != UploadStage::Waiting)
    }

    /// Changes a stripe's stage, and charges the time since the last change to the links that were busy.
    fn set_stage(&mut self, ticket: UploadTicket, stage: UploadStage, now: Instant) {
        let passed = now - self.changed.replace(now).unwrap_or(now);
        let any = |holds: &dyn Fn(UploadStage) -> bool| self.stripes.values().any(|it| holds(it.stage));
        let run = |meter: &mut RateMeter, has_work| {
            meter.running = if has_work { meter.running + passed } else { Duration::ZERO };
        };
        run(&mut self.uplink, any(&|stage| matches!(stage, UploadStage::Uploading(_))));
        for (node, helper) in &mut self.helpers {
            run(&mut helper.meter, any(&|stage| matches!(stage, UploadStage::AtHelper((with, _)) if with == *node)));
        }
        let Some(stripe) = self.stripes.get_mut(&ticket) else { return };
        if stripe.stage.uses_uplink() != stage.uses_uplink() {
            self.uplink_changed = Some(now);
        }
        stripe.stage = stage;
        stripe.since = now;
    }
}
