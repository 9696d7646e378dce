//! Decides which node is asked for which bytes, for all reads of a session together. It sends nothing and has no clock.
//!
//! A *row* is the 64 KiB blocks at one offset in all shards of a stripe, and any k of them give the row's data. Reads
//! of one stripe share its rows. A partly read row is cached for a while, so that no block is fetched twice. After each
//! event, `planning` makes a new plan, and a node gets a request only when its link is about to fall idle.
//!
//! A damaged block rules its holder out for that row only, so a read fails only if one of its rows has too few blocks.
//! A *holder* is a node that may have a shard, and a *search* asks nodes which shards they hold. The *driver*
//! (`fetch/driver.rs`) makes the calls and reports their results. All times are durations since the schedule began.

mod choice;
mod holders;
mod planning;
mod rows;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::placement::link_estimate::LinkEstimate;

pub(super) use self::choice::Distance;
use self::holders::HolderSearch;
pub(super) use self::holders::SearchScope;
pub(super) use self::rows::{DataSegment, StripeLayout};
use self::rows::{ROW_LEN, Row, ShardSlice, overlap, rows_of};
use crate::lru::Lru;

/// Most bytes of cached rows that no read waits for. This exceeds a stripe, whose last read needs the rows of its
/// first.
const ROW_CACHE_BYTES: usize = 24 << 20;

/// The memory that a cached row takes besides its data, in bytes.
const ROW_OVERHEAD: usize = 512;

/// The rows of a read of up to this many bytes are always cached. Such reads are of small objects, which share blocks.
pub(super) const SHORT_READ_BYTES: u64 = 4 * ROW_LEN;

/// Identifies a read. Reads are served in the order of their tickets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReadTicket {
    /// The session's count of delivered bytes at which the caller will need the read.
    needed_at: u64,
    number: u64,
}

/// Identifies a request or a search.
pub(super) type CallId = u64;

/// A read, as its caller describes it.
pub(super) struct WantedRange {
    pub(super) stripe: StripeId,
    pub(super) layout: StripeLayout,
    /// Bytes of the stripe's data; not empty.
    pub(super) range: Range<u64>,
    /// Whether the read may search for more holders than were suggested.
    pub(super) may_search: bool,
}

/// The state of the connection to a node.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectionInfo {
    pub(super) distance: Distance,
    pub(super) round_trip: Option<Duration>,
    /// The longest time that the node usually takes for a short answer.
    pub(super) usual_latency: Duration,
    /// The node leaves packets unanswered.
    pub(super) is_silent: bool,
}

/// How a request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FetchFailure {
    /// The node is unreachable, or has not answered in time.
    Away,
    /// The node has answered, but not with the shard.
    Refused,
}

/// A request for whole blocks of a shard.
#[derive(Debug, Clone)]
pub(super) struct ShardRequest {
    pub(super) stripe: StripeId,
    pub(super) index: usize,
    pub(super) node: NodeId,
    pub(super) range: Range<u64>,
    /// How long the answer should take.
    pub(super) expected: Duration,
}

impl ShardRequest {
    pub(super) fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }
}

/// The reply to a shard request.
#[derive(Debug)]
pub(super) struct ShardReply {
    pub(super) bytes: Bytes,
    /// The rows whose blocks in `bytes` are wrong, in order. All other blocks are verified.
    pub(super) damaged_rows: Vec<u64>,
}

/// A read has no node left to ask.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TooFewShards {
    /// The number of shards that were found.
    pub(super) reachable: usize,
}

/// What the driver has to do next. The ticket of a fetch or a search is that of a read that needs it.
#[derive(Debug)]
pub(super) enum ReadAction {
    Fetch(CallId, ReadTicket, ShardRequest),
    /// Ask the nodes in this scope which shards they hold.
    Search(CallId, ReadTicket, SearchScope),
    Cancel(CallId),
    Finish(ReadTicket, Result<Vec<DataSegment>, TooFewShards>),
}

#[derive(Debug)]
struct PendingRead {
    stripe: StripeId,
    /// Ranges of data shards, in order.
    parts: Vec<(usize, Range<u64>)>,
    may_search: bool,
}

#[derive(Debug)]
struct SentRequest {
    request: ShardRequest,
    /// When another holder is asked too; `None` once that time has come.
    late_at: Option<Duration>,
}

/// A stripe for which reads wait.
#[derive(Debug)]
struct ActiveStripe {
    layout: StripeLayout,
    holders: HolderSearch,
    /// Only the rows that those reads touch.
    rows: BTreeMap<u64, Row>,
    /// All data shards are on the LAN, so fetching a block again costs less than caching it.
    is_local: bool,
}

impl ActiveStripe {
    /// Whether all rows of a read can be decoded.
    fn can_serve(&self, read: &PendingRead) -> bool {
        let k = self.layout.scheme.k();
        read.parts.iter().all(|(index, part)| self.rows.range(rows_of(part)).all(|(_, row)| row.can_serve(*index, k)))
    }

    /// Returns the bytes of a read for which `can_serve` holds.
    fn segments(&self, read: &PendingRead) -> Vec<DataSegment> {
        let mut segments = Vec::new();
        for (index, part) in &read.parts {
            let mut at = part.start;
            while at < part.end {
                let (segment, end) = self.rows[&(at / ROW_LEN)].segment(*index, at..part.end);
                segments.push(segment);
                at = end;
            }
        }
        segments
    }

    /// Stores each run of intact blocks in its rows, and records the damaged blocks.
    fn store_reply(&mut self, request: &ShardRequest, answer: &ShardReply) {
        let ShardRequest { index, node, ref range, .. } = *request;
        let Range { start: mut first, end } = rows_of(range);
        for run_end in answer.damaged_rows.iter().copied().chain([end]) {
            if first < run_end {
                let span = self.layout.span(&(first..run_end));
                let bytes = answer.bytes.slice((span.start - range.start) as usize..(span.end - range.start) as usize);
                let piece = ShardSlice { index, start: span.start, bytes, is_detached: false };
                for (_, row) in self.rows.range_mut(first..run_end) {
                    row.put(piece.clone(), self.layout.scheme.k());
                }
            }
            first = run_end + 1;
        }
        for number in &answer.damaged_rows {
            self.holders.add_damaged(index, node);
            if let Some(row) = self.rows.get_mut(number) {
                row.damaged.insert((index, node));
            }
        }
    }

    /// Stops expecting a request's blocks, so that the next plan may ask another holder.
    fn stop_counting_on(&mut self, request: &ShardRequest) {
        for (_, row) in self.rows.range_mut(rows_of(&request.range)) {
            row.in_flight &= !(1 << request.index);
        }
    }
}

/// All waiting reads, and the calls made for them. The callers' read-ahead windows bound the number of reads.
#[derive(Debug)]
pub(super) struct ReadSchedule {
    reads: BTreeMap<ReadTicket, PendingRead>,
    stripes: BTreeMap<StripeId, ActiveStripe>,
    requests: BTreeMap<CallId, SentRequest>,
    searches: BTreeMap<CallId, StripeId>,
    /// The estimated link of each holder. The member table bounds their number.
    links: BTreeMap<NodeId, LinkEstimate>,
    /// Rows that no read waits for, by stripe and row number.
    row_cache: Lru<(StripeId, u64), Row>,
    /// Most bytes fetched per second.
    download_limit: Option<u64>,
    /// The time up to which the download limit's allowance is spent.
    spent_until: Duration,
    /// The bytes of all finished reads.
    delivered: u64,
    /// The source of the numbers for tickets, calls and plans.
    counter: u64,
    actions: Vec<ReadAction>,
}

impl ReadSchedule {
    pub(super) fn new(download_limit: Option<u64>) -> Self {
        Self {
            reads: BTreeMap::new(),
            stripes: BTreeMap::new(),
            requests: BTreeMap::new(),
            searches: BTreeMap::new(),
            links: BTreeMap::new(),
            row_cache: Lru::new(ROW_CACHE_BYTES),
            download_limit: download_limit.map(|limit| limit.max(1)),
            spent_until: Duration::ZERO,
            delivered: 0,
            counter: 0,
            actions: Vec::new(),
        }
    }

    /// Forgets all reads, calls and measurements.
    pub(super) fn clear(&mut self) {
        *self = Self { counter: self.counter, ..Self::new(self.download_limit) };
    }

    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// Returns a position in the queue, for a caller that will consume `lead` other bytes before it needs this read. An
    /// urgent read thus overtakes the read-ahead of others, but cannot starve it.
    pub(super) fn ticket(&mut self, lead: u64) -> ReadTicket {
        ReadTicket { needed_at: self.delivered.saturating_add(lead), number: self.next_number() }
    }

    /// Adds a read. Returns its result if all rows are cached. Otherwise the caller must add holders next.
    pub(super) fn add(&mut self, ticket: ReadTicket, wanted: &WantedRange) -> Option<Vec<DataSegment>> {
        let read = PendingRead {
            stripe: wanted.stripe,
            parts: wanted.layout.parts(&wanted.range),
            may_search: wanted.may_search,
        };
        let stripe = self.stripes.entry(wanted.stripe).or_insert_with(|| ActiveStripe {
            layout: wanted.layout,
            holders: HolderSearch::default(),
            rows: BTreeMap::new(),
            is_local: false,
        });
        for (index, part) in &read.parts {
            for number in rows_of(part) {
                let cached = || self.row_cache.remove(&(wanted.stripe, number)).unwrap_or_default();
                stripe.rows.entry(number).or_insert_with(cached).wanted.push(*index);
            }
        }
        let segments = stripe.can_serve(&read).then(|| stripe.segments(&read));
        match segments {
            Some(_) => self.release(&read, true),
            None => _ = self.reads.insert(ticket, read),
        }
        segments
    }

    /// Adds possible holders of a stripe that is being read, each with the index of its shard.
    pub(super) fn add_holders(&mut self, stripe: &StripeId, holders: impl IntoIterator<Item = (usize, NodeId)>) {
        let Some(stripe) = self.stripes.get_mut(stripe) else { return };
        for (index, node) in holders.into_iter().filter(|(index, _)| *index < stripe.layout.scheme.n()) {
            stripe.holders.add(index, node);
        }
    }

    /// Adds holders of damaged shards, which are asked only if the others are too few.
    pub(super) fn add_damaged_holders(
        &mut self,
        stripe: &StripeId,
        holders: impl IntoIterator<Item = (usize, NodeId)>,
    ) {
        let Some(stripe) = self.stripes.get_mut(stripe) else { return };
        for (index, node) in holders {
            stripe.holders.add_damaged(index, node);
        }
    }

    /// Forgets which holders of a stripe have failed, and lets its search also reach nodes that seem to be down.
    pub(super) fn start_over(&mut self, stripe: &StripeId) {
        if let Some(stripe) = self.stripes.get_mut(stripe) {
            stripe.holders.start_over();
        }
    }

    /// Drops a read whose caller has gone.
    pub(super) fn withdraw(&mut self, ticket: ReadTicket) {
        if let Some(read) = self.reads.remove(&ticket) {
            self.release(&read, false);
        }
    }

    /// Caches the verified first block of a shard, which arrived with the stripe's header.
    pub(super) fn keep_first_block(&mut self, stripe: StripeId, k: usize, index: usize, bytes: Bytes) {
        let span = 0..bytes.len() as u64;
        let mut row = self.row_cache.remove(&(stripe, 0)).unwrap_or_default();
        row.put(ShardSlice { index, start: 0, bytes, is_detached: false }, k);
        let cost = row.detach(&span) + ROW_OVERHEAD;
        self.row_cache.insert((stripe, 0), row, cost);
    }

    /// Estimates how long a node would take to send one more block.
    pub(super) fn block_delay(&self, node: &NodeId, now: Duration) -> Duration {
        self.links.get(node).copied().unwrap_or_default().delivery_time(ROW_LEN, now)
    }

    /// Records the reply to a request, or its failure.
    pub(super) fn on_reply(&mut self, call: CallId, answer: Result<ShardReply, FetchFailure>, now: Duration) {
        let Some(request) = self.end_request(call, answer.is_ok(), now) else { return };
        let Some(stripe) = self.stripes.get_mut(&request.stripe) else { return };
        match answer {
            Ok(answer) => {
                stripe.store_reply(&request, &answer);
                self.finish_reads(request.stripe);
            }
            Err(FetchFailure::Refused) => stripe.holders.on_refused(request.index, request.node),
            Err(FetchFailure::Away) => {
                for stripe in self.stripes.values_mut() {
                    stripe.holders.on_unreachable(request.node);
                }
            }
        }
    }

    pub(super) fn search_ended(&mut self, call: CallId) {
        if let Some(stripe) = self.searches.remove(&call).and_then(|stripe| self.stripes.get_mut(&stripe)) {
            stripe.holders.search_ended();
        }
    }

    /// Removes a request, and updates its link's estimate. `has_delivered` is false after a failure or a cancellation.
    fn end_request(&mut self, call: CallId, has_delivered: bool, now: Duration) -> Option<ShardRequest> {
        let SentRequest { request, late_at } = self.requests.remove(&call)?;
        let link = self.links.entry(request.node).or_default();
        if has_delivered {
            link.on_delivered(request.bytes(), now);
        } else {
            link.on_abandoned(request.bytes(), now);
        }
        // A late request's blocks were already written off when it became late.
        if late_at.is_some()
            && let Some(stripe) = self.stripes.get_mut(&request.stripe)
        {
            stripe.stop_counting_on(&request);
        }
        Some(request)
    }

    /// Finishes the reads of a stripe whose rows have all arrived.
    fn finish_reads(&mut self, id: StripeId) {
        let stripe = &self.stripes[&id];
        let complete = self.reads.extract_if(.., |_, read| read.stripe == id && stripe.can_serve(read));
        for (ticket, read) in Vec::from_iter(complete) {
            self.actions.push(ReadAction::Finish(ticket, Ok(self.stripes[&id].segments(&read))));
            self.release(&read, true);
        }
    }

    /// Releases a read's rows. Those that a later read may need move to the cache. `was_served` is false for a
    /// withdrawn read.
    fn release(&mut self, read: &PendingRead, was_served: bool) {
        let Some(stripe) = self.stripes.get_mut(&read.stripe) else { return };
        let bytes: u64 = read.parts.iter().map(|(_, part)| part.end - part.start).sum();
        self.delivered += if was_served { bytes } else { 0 };
        for (index, part) in &read.parts {
            let unwanted = stripe.rows.extract_if(rows_of(part), |number, row| {
                if let Some(position) = row.wanted.iter().position(|wanted| wanted == index) {
                    row.wanted.swap_remove(position);
                }
                row.served += if was_served { overlap(part, &stripe.layout.span(&(*number..number + 1))) } else { 0 };
                row.wanted.is_empty()
            });
            for (number, mut row) in unwanted {
                let has_unread_data = !stripe.is_local && row.served < stripe.layout.data_in(number);
                if row.received != 0 && (bytes <= SHORT_READ_BYTES || has_unread_data) {
                    row.in_flight = 0;
                    // Repair may have replaced those blocks before the next read.
                    row.damaged.clear();
                    let cost = row.detach(&stripe.layout.span(&(number..number + 1))) + ROW_OVERHEAD;
                    self.row_cache.insert((read.stripe, number), row, cost);
                }
            }
        }
        if stripe.rows.is_empty() {
            self.stripes.remove(&read.stripe);
            let searches = self.searches.extract_if(.., |_, stripe| *stripe == read.stripe);
            self.actions.extend(searches.map(|(call, _)| ReadAction::Cancel(call)));
        }
    }
}

#[cfg(test)]
mod tests;
