//! Deals the columns of all waiting reads out to the holders' lines, in the order of the reads. Sends nothing.
//!
//! The plan covers all that waits, but only its first requests on each line are sent. So a slow line gets a column that
//! is not needed until that line can deliver it, and near the end it gets none. A second holder is asked only for a
//! request that is far later than predicted.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::schedule::{HOME_RATE, LineEstimate};

use super::choice::{ColumnNeed, Distance, Offer};
use super::rows::{ROW_LEN, overlap, rows_of};
use super::{NodeFacts, ReadAction, ReadSchedule, SentRequest, ShardRequest, Ticket, TooFewShards};

/// A line gets requests until it has work for this long beyond its round trip. An urgent read waits about as long.
const LINE_LEAD: Duration = Duration::from_millis(300);

/// Most requests to one node at a time. The node's other permits are left for other calls.
const REQUESTS_PER_NODE: usize = 24;

/// A plan ends after so many bytes that are here, on their way or planned. That bounds the reads' memory.
const PLANNED_BYTES: u64 = 80 << 20;

/// A request is as long as a line delivers in this time, within these numbers of rows. Each answer repeats up to 9 kB
/// of hashes, and may cost a seek.
const REQUEST_TIME: Duration = Duration::from_millis(200);
const FEWEST_ROWS: u64 = 4;
const MOST_ROWS: u64 = 64;

/// The rate that is assumed for a node in this house, in bytes per second.
const HOUSE_RATE: u64 = 25_000_000;

/// The time that is assumed for connecting and asking.
const UNKNOWN_ROUND_TRIP: Duration = Duration::from_millis(100);

/// A request is late after this many times its predicted time. Answers share a line, which alone can double that time.
const LATE_FACTOR: u32 = 3;

/// No request is late while it keeps this many bytes per second. A busy processor must not look like a failing node.
const BRISK_RATE: f64 = 4e6;

/// Added to a node's delay, so that it is asked only if the others are too few. A damaged shard may lack the wanted
/// blocks, and a relay uses a third member's line.
const DAMAGED_PENALTY: Duration = Duration::from_secs(300);
const RELAYED_PENALTY: Duration = Duration::from_secs(600);
const STALLED_PENALTY: Duration = Duration::from_secs(1200);

/// Packet headers and hashes add about one byte to so many of a shard.
const HEADERS_PART: u64 = 25;

/// A node's line as one plan sees it.
struct PlannedLine {
    facts: NodeFacts,
    estimate: LineEstimate,
    requests: usize,
    /// The node is silent, or one of its requests is late.
    is_stalled: bool,
    /// The bytes that this plan has given to the line without sending their requests.
    queued: u64,
}

impl PlannedLine {
    fn delay(&self, bytes: u64, now: Duration) -> Duration {
        let penalty = match self.facts.distance {
            _ if self.is_stalled => STALLED_PENALTY,
            Distance::Relayed => RELAYED_PENALTY,
            _ => Duration::ZERO,
        };
        self.estimate.delivers_in(self.queued + bytes, now) + penalty
    }

    fn has_room(&self, now: Duration) -> bool {
        let lead = LINE_LEAD + self.facts.round_trip.unwrap_or_default();
        self.requests < REQUESTS_PER_NODE && self.estimate.backlog(now) < lead
    }
}

/// Neighbouring rows of a stripe that need the same shards.
struct Column {
    stripe: StripeId,
    rows: Range<u64>,
    /// The range of each shard.
    span: Range<u64>,
    need: ColumnNeed,
}

/// One plan while it is being made.
struct Planner<'a> {
    schedule: &'a mut ReadSchedule,
    facts: &'a dyn Fn(&NodeId) -> NodeFacts,
    now: Duration,
    number: u64,
    lines: BTreeMap<NodeId, PlannedLine>,
    late: Vec<ShardRequest>,
    /// See [`PLANNED_BYTES`].
    bytes: u64,
}

impl ReadSchedule {
    /// The longest time between two plans while reads wait. Lines drain and requests turn late without any event.
    pub(in crate::cluster) const INTERVAL: Duration = Duration::from_millis(50);

    /// What is to be done now.
    pub(in crate::cluster) fn plan(&mut self, now: Duration, facts: &dyn Fn(&NodeId) -> NodeFacts) -> Vec<ReadAction> {
        self.cancel_needless(now);
        let number = self.next_number();
        let tickets = Vec::from_iter(self.reads.keys().copied());
        let mut planner =
            Planner { schedule: self, facts, now, number, lines: BTreeMap::new(), late: Vec::new(), bytes: 0 };
        planner.review_requests();
        for ticket in tickets {
            if planner.bytes >= PLANNED_BYTES {
                break;
            }
            if let Err(failure) = planner.plan_read(ticket) {
                planner.schedule.actions.push(ReadAction::Finish(ticket, Err(failure)));
                planner.schedule.withdraw(ticket);
            }
        }
        let lines = planner.lines;
        self.lines.extend(lines.into_iter().map(|(node, line)| (node, line.estimate)));
        if self.reads.is_empty() {
            self.cancel_needless(now);
        }
        std::mem::take(&mut self.actions)
    }

    /// Cancels the requests for whose rows no read waits any more.
    fn cancel_needless(&mut self, now: Duration) {
        let is_awaited = |request: &ShardRequest| {
            self.stripes.get(&request.stripe).is_some_and(|stripe| {
                stripe.rows.range(rows_of(&request.range)).any(|(_, row)| row.is_awaited(stripe.layout.scheme.k()))
            })
        };
        let needless = self.requests.iter().filter(|(_, sent)| !is_awaited(&sent.request)).map(|(call, _)| *call);
        for call in Vec::from_iter(needless) {
            self.end_request(call, false, now);
            self.actions.push(ReadAction::Cancel(call));
        }
    }

    /// Takes so many bytes from the download limit, unless that is spent for now.
    fn spend(&mut self, bytes: u64, now: Duration) -> bool {
        let Some(limit) = self.download_limit else { return true };
        if self.spent_until > now {
            return false;
        }
        // The time since the last plan may be made up for, but no longer pause.
        let from = self.spent_until.max(now.saturating_sub(2 * Self::INTERVAL));
        self.spent_until = from + Duration::from_secs_f64((bytes + bytes / HEADERS_PART) as f64 / limit as f64);
        true
    }
}

impl Planner<'_> {
    fn line(&mut self, node: NodeId) -> &mut PlannedLine {
        self.lines.entry(node).or_insert_with(|| {
            let facts = (self.facts)(&node);
            let mut estimate = self.schedule.lines.get(&node).copied().unwrap_or_default();
            let rate = if facts.distance == Distance::House { HOUSE_RATE } else { HOME_RATE };
            estimate.assume(facts.round_trip.unwrap_or(UNKNOWN_ROUND_TRIP), rate);
            PlannedLine { facts, estimate, requests: 0, is_stalled: facts.is_silent, queued: 0 }
        })
    }

    /// Counts the requests of each line, and stops counting on the late ones. These go on, and may still be first.
    fn review_requests(&mut self) {
        let now = self.now;
        let mut requests = std::mem::take(&mut self.schedule.requests);
        for SentRequest { request, late_at } in requests.values_mut() {
            let line = self.line(request.node);
            let turns_late = late_at.take_if(|at| *at <= now || line.facts.is_silent).is_some();
            line.requests += 1;
            line.is_stalled |= late_at.is_none();
            self.late.extend(late_at.is_none().then(|| request.clone()));
            if let Some(stripe) = self.schedule.stripes.get_mut(&request.stripe).filter(|_| turns_late) {
                stripe.stop_counting_on(request);
            }
        }
        self.schedule.requests = requests;
    }

    fn plan_read(&mut self, ticket: Ticket) -> Result<(), TooFewShards> {
        let read = &self.schedule.reads[&ticket];
        let stripe = read.stripe;
        let parts = read.parts.clone();
        if self.schedule.stripes[&stripe].holders.are_outdated() {
            self.search(ticket, stripe, true);
        }
        let mut width = None;
        for (index, part) in parts {
            let mut rows = rows_of(&part);
            while let Some(first) = self.first_unmet(stripe, rows.clone()) {
                let width = *width.get_or_insert_with(|| self.survey_holders(stripe));
                let column = self.column(stripe, first, width);
                rows.start = column.rows.end.min(rows.end);
                self.plan_column(ticket, index, &column)?;
            }
        }
        Ok(())
    }

    /// The first of these rows that needs more requests, and is not in this plan yet.
    fn first_unmet(&mut self, stripe: StripeId, rows: Range<u64>) -> Option<u64> {
        let stripe = self.schedule.stripes.get_mut(&stripe)?;
        let k = stripe.layout.scheme.k();
        for (number, row) in stripe.rows.range_mut(rows) {
            if row.planned == self.number {
                continue;
            }
            let need = row.need(k);
            if !need.is_met() {
                return Some(*number);
            }
            row.planned = self.number;
            self.bytes += u64::from(need.covered.count_ones()) * ROW_LEN;
        }
        None
    }

    /// Looks at the lines of a stripe's holders. Returns the rows of a request, which suit the k fastest of them.
    fn survey_holders(&mut self, id: StripeId) -> u64 {
        let now = self.now;
        let stripe = &self.schedule.stripes[&id];
        let k = stripe.layout.scheme.k();
        let mut rates = Vec::new();
        let mut in_house = vec![false; stripe.layout.scheme.n()];
        for (index, node) in Vec::from_iter(stripe.holders.usable()) {
            let line = self.line(node);
            rates.push(line.estimate.rate(now) as u64);
            in_house[index] |= line.facts.distance == Distance::House && !line.is_stalled;
        }
        self.schedule.stripes.entry(id).and_modify(|stripe| stripe.is_local = !in_house[..k].contains(&false));
        rates.sort_unstable();
        let rate = rates.get(rates.len().saturating_sub(k)).copied().unwrap_or(0);
        let rate = rate.min(self.schedule.download_limit.unwrap_or(u64::MAX));
        let rows = (rate as f64 * REQUEST_TIME.as_secs_f64()) as u64 / ROW_LEN;
        // Powers of two keep the columns' edges in place while the rates change.
        1 << rows.clamp(FEWEST_ROWS, MOST_ROWS).ilog2()
    }

    /// The column from the row `first` up to the next multiple of `width`, or to the first row that differs.
    fn column(&self, id: StripeId, first: u64, width: u64) -> Column {
        let stripe = &self.schedule.stripes[&id];
        let k = stripe.layout.scheme.k();
        let need = stripe.rows[&first].need(k);
        let damaged = &stripe.rows[&first].damaged;
        let mut rows = first..first;
        for (number, row) in stripe.rows.range(first..(first + 1).next_multiple_of(width)) {
            if *number != rows.end || row.planned == self.number || row.need(k) != need || row.damaged != *damaged {
                break;
            }
            rows.end += 1;
        }
        Column { stripe: id, span: stripe.layout.span(&rows), rows, need }
    }

    fn late_requests(&self, column: &Column) -> impl Iterator<Item = &ShardRequest> {
        self.late.iter().filter(|late| late.stripe == column.stripe && overlap(&late.range, &column.span) > 0)
    }

    /// The best holder of each shard that a column lacks.
    fn offers(&self, column: &Column) -> Vec<Offer> {
        let mut offers: Vec<Offer> = Vec::new();
        let stripe = &self.schedule.stripes[&column.stripe];
        let damaged = &stripe.rows[&column.rows.start].damaged;
        for (index, node) in stripe.holders.usable().filter(|holder| !damaged.contains(holder)) {
            let is_covered = column.need.covered >> index & 1 == 1;
            if is_covered || self.late_requests(column).any(|late| late.index == index && late.node == node) {
                continue;
            }
            let line = &self.lines[&node];
            let mut delay = line.delay(column.span.end - column.span.start, self.now);
            if stripe.holders.is_damaged(index, node) {
                delay += DAMAGED_PENALTY;
            }
            let offer = Offer { index, node, distance: line.facts.distance, delay };
            match offers.iter_mut().find(|other| other.index == index) {
                Some(other) => *other = std::cmp::min_by_key(*other, offer, Offer::rank),
                None => offers.push(offer),
            }
        }
        offers
    }

    /// Plans a column for a read that wants its shard `index`.
    fn plan_column(&mut self, ticket: Ticket, index: usize, column: &Column) -> Result<(), TooFewShards> {
        let awaits_search = self.schedule.stripes[&column.stripe].holders.is_worth_waiting(self.now);
        let chosen = column.need.choose(self.offers(column), awaits_search);
        let shards = u64::from(column.need.covered.count_ones()) + chosen.len() as u64;
        self.bytes += shards * (column.span.end - column.span.start);
        let sent = chosen.iter().filter(|offer| self.assign(ticket, column, offer));
        let sent = sent.fold(0, |set, offer| set | 1 << offer.index);
        let is_met = column.need.is_met_by(&chosen);
        let mut has_hope = !chosen.is_empty() || self.late_requests(column).next().is_some();
        let Some(stripe) = self.schedule.stripes.get_mut(&column.stripe) else { return Ok(()) };
        for (_, row) in stripe.rows.range_mut(column.rows.clone()) {
            row.coming |= sent;
            has_hope |= row.coming != 0;
            // Each read has to find out for itself that a row has nobody left to ask.
            row.planned = if has_hope { self.number } else { 0 };
        }
        // A stalled node is a last resort, so other holders are looked for meanwhile.
        if is_met && chosen.iter().all(|offer| offer.delay < STALLED_PENALTY) {
            return Ok(());
        }
        let is_searching = self.search(ticket, column.stripe, has_hope);
        if has_hope || is_searching || column.need.covered >> index & 1 == 1 {
            return Ok(());
        }
        Err(TooFewShards { reachable: column.need.covered.count_ones() as usize })
    }

    /// Gives one shard of a column to a line. Returns whether its request goes out now.
    fn assign(&mut self, ticket: Ticket, column: &Column, &Offer { index, node, .. }: &Offer) -> bool {
        let now = self.now;
        let bytes = column.span.end - column.span.start;
        if !self.line(node).has_room(now) || !self.schedule.spend(bytes, now) {
            self.line(node).queued += bytes;
            return false;
        }
        let line = self.line(node);
        let expected = line.estimate.delivers_in(bytes, now);
        let allowed = (LATE_FACTOR * expected).max(Duration::from_secs_f64(bytes as f64 / BRISK_RATE));
        let late_at = Some(now + line.facts.patience + allowed);
        line.estimate.asked(bytes, now);
        line.requests += 1;
        let request = ShardRequest { stripe: column.stripe, index, node, range: column.span.clone(), expected };
        let call = self.schedule.next_number();
        self.schedule.requests.insert(call, SentRequest { request: request.clone(), late_at });
        self.schedule.actions.push(ReadAction::Fetch(call, ticket, request));
        true
    }

    /// Widens the search for a stripe's holders if it can. Returns whether a search is running.
    fn search(&mut self, ticket: Ticket, id: StripeId, has_hope: bool) -> bool {
        let call = self.schedule.next_number();
        let Some(stripe) = self.schedule.stripes.get_mut(&id) else { return false };
        if self.schedule.reads[&ticket].may_search
            && let Some(circle) = stripe.holders.widen(has_hope, self.now)
        {
            self.schedule.searches.insert(call, id);
            self.schedule.actions.push(ReadAction::Search(call, ticket, circle));
        }
        stripe.holders.is_searching()
    }
}
