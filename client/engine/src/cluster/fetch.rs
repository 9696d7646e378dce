//! Reads data from the ring: from the likely holders first, then from any node that holds a shard.
//!
//! Bytes are verified against the stripe's header, and the header against the stripe's id, unless the caller verifies
//! them itself ([`Proof::Later`]). `gather` decides what to request; this file makes the calls.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use potluck_proto::blocks::{BLOCK_LEN, widen};
use potluck_proto::buffers::{Buffer, Pool};
use potluck_proto::codec::Codec;
use potluck_proto::id::{Digest, NodeId, StripeId};
use potluck_proto::stripe::SignedHeader;
use potluck_proto::transport::CallError;
use potluck_proto::whereabouts::Way;
use potluck_proto::wire::{self, Code, reply, request};
use tokio::time::Instant;

use super::gather::{Action, Circle, Distance, Failure, Gather, Outcome};
use super::headers::{SEARCHES, Wanted};
use super::members::View;
use super::{Cluster, ReadError, verify};

/// Timeout for a shard range, excluding transfer time.
const DEADLINE: Duration = Duration::from_secs(15);

/// The slowest downlink allowed for, in bytes per second.
const SLOW_RATE: u64 = 128 << 10;

/// Timeout for a holder's check of a shard that arrived damaged.
const REPORT_DEADLINE: Duration = Duration::from_secs(30);

/// How long a read waits for a search before it also tries to rebuild.
const SEARCH_HEDGE: Duration = Duration::from_millis(500);

/// How long a node in this house may take to say what it holds.
const HOUSE_WAIT: Duration = Duration::from_millis(200);

/// Attempts per read.
const ROUNDS: usize = 2;

/// Average pause between attempts.
const PAUSE: Duration = Duration::from_millis(400);

/// Most bytes of idle rebuild buffers kept for reuse.
const POOL_LIMIT: usize = 16 << 20;

static POOL: LazyLock<Pool> = LazyLock::new(|| Pool::new(POOL_LIMIT));

/// Shard ranges up to this many bytes are cached. Longer ones are usually read only once.
const CACHED_RANGE: u64 = 4 * BLOCK_LEN as u64;

/// Pieces of shards that were fetched and checked.
type Pieces = Vec<(usize, Range<u64>, Bytes)>;

/// When fetched bytes are verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    /// Before they are returned.
    Now,
    /// By the caller, as it decodes them. On a mismatch it reads again with [`Proof::Now`], which identifies and avoids
    /// the faulty node.
    Later,
}

enum Event {
    Fetched(usize, NodeId, Range<u64>, Result<Bytes, Failure>),
    Slow(usize, NodeId),
    Found(NodeId, wire::Holding),
    SearchEnded,
    SearchSlow,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fetched(index, node, range, Ok(_)) => write!(f, "{} gave {range:?} of shard {index}", node.short()),
            Self::Fetched(index, node, _, Err(failure)) => {
                write!(f, "{} gave no shard {index}: {failure:?}", node.short())
            }
            Self::Slow(index, node) => write!(f, "{} is slow with shard {index}", node.short()),
            Self::Found(node, holding) => write!(f, "{} holds {:?}", node.short(), holding.live),
            Self::SearchEnded => f.write_str("the search has ended"),
            Self::SearchSlow => f.write_str("the search is slow"),
        }
    }
}

impl Cluster {
    /// Reads a range of a stripe's data.
    pub async fn read(&self, stripe: StripeId, range: Range<u64>) -> Result<Bytes, ReadError> {
        self.read_pieces(stripe, range, Proof::Now).await.map(StripeBytes::join)
    }

    /// Reads a range of a stripe's data without joining the pieces. Short ranges are always verified and cached.
    pub fn read_pieces(
        &self,
        stripe: StripeId,
        range: Range<u64>,
        proof: Proof,
    ) -> BoxFuture<'_, Result<StripeBytes, ReadError>> {
        Box::pin(self.read_range(stripe, range, proof))
    }

    async fn read_range(&self, stripe: StripeId, range: Range<u64>, proof: Proof) -> Result<StripeBytes, ReadError> {
        if range.is_empty() {
            return Ok(StripeBytes::default());
        }
        if let Some(parts) = self.read_nearby(stripe, range.clone(), proof == Proof::Now).await? {
            return Ok(StripeBytes(parts));
        }
        let header = self.find_header(stripe, Wanted::FirstBlock).await?;
        let data_len = u64::from(header.data_len);
        if range.end > data_len {
            return Err(ReadError::Range { stripe, start: range.start, end: range.end, data_len });
        }
        let parts = parts(&header, &range);
        let wanted: BTreeMap<usize, Range<u64>> = parts
            .iter()
            .map(|(index, part)| (*index, widen(part.start, part.end - part.start, u64::from(header.shard_len))))
            .collect();
        let (mut cached, mut _flight) = (self.cached(stripe, &wanted), None);
        if cached.is_none()
            && let Some((&index, range)) = wanted.first_key_value()
            && range.end - range.start <= CACHED_RANGE
        {
            // A block holds many small objects, so concurrent readers share one fetch.
            _flight = self.cache.flight(stripe, index, range.start / BLOCK_LEN as u64).await;
            cached = self.cached(stripe, &wanted);
        }
        let pieces = match cached {
            Some(pieces) => pieces,
            None => {
                let lengths = || wanted.values().map(|range| range.end - range.start);
                let (sum, widest) = (lengths().sum::<u64>(), lengths().max().unwrap_or(0));
                let result = range.end - range.start;
                // Reserve memory for the ranges or a column of siblings, plus the result.
                let bytes = sum.max(widest * header.scheme.k() as u64) + result;
                let _share = self.calls.reads.take(bytes as usize).await;
                let proof = if sum > CACHED_RANGE { proof } else { Proof::Now };
                let pieces = self.gather(&header, wanted, proof).await?;
                if proof == Proof::Now {
                    self.keep(stripe, &pieces);
                }
                pieces
            }
        };
        assemble(&pieces, &parts).ok_or_else(|| ReadError::Internal("a wanted piece is missing".into()))
    }

    /// Whether a data shard is probably unreachable. Rebuilding it fetches about as much as reading the whole stripe.
    pub fn lacks_data(&self, stripe: &StripeId) -> bool {
        let scheme = self.cache.header(stripe).map(|header| header.scheme).or_else(|| self.cache.scheme());
        let (Some(scheme), view) = (scheme, self.members().view()) else { return false };
        let homes = view.ring.walk_stripe(stripe, scheme).take(scheme.k());
        homes.iter().any(|node| !view.up.contains(node) || self.calls.is_unreached(node))
    }

    /// Whether a stripe is best read whole: a data shard is away, or a shard in this house can take the place of one.
    pub(crate) fn is_best_whole(&self, stripe: &StripeId) -> bool {
        self.lacks_data(stripe) || !self.in_house().is_empty()
    }

    /// The nodes in this house, if there are others beyond the line.
    fn in_house(&self) -> Vec<NodeId> {
        let all = self.calls.distances();
        let has_line = all.iter().any(|(_, distance)| matches!(distance, Distance::Near | Distance::Far));
        let here = all.into_iter().filter(|(_, distance)| has_line && *distance == Distance::House);
        here.map(|(node, _)| node).filter(|node| !self.calls.is_unreached(node)).collect()
    }

    /// The [likely](Self::likely) holders, after those in this house. These are asked, as that costs next to nothing.
    async fn house_first(&self, header: &SignedHeader) -> Vec<Vec<NodeId>> {
        let (stripe, mut likely) = (header.id(), self.likely(header));
        let ask =
            |node| async move { Some((node, tokio::time::timeout(HOUSE_WAIT, self.have(node, stripe)).await.ok()??)) };
        for (node, holding) in join_all(self.in_house().into_iter().map(ask)).await.into_iter().flatten() {
            let damaged = self.cache.known(&stripe).damaged;
            for (index, nodes) in likely.iter_mut().enumerate() {
                nodes.retain(|other| *other != node);
                if holding.live.contains(&(index as u32)) && !damaged.contains(&(index, node)) {
                    nodes.insert(0, node);
                }
            }
        }
        likely
    }

    fn cached(&self, stripe: StripeId, wanted: &BTreeMap<usize, Range<u64>>) -> Option<Pieces> {
        let block_len = BLOCK_LEN as u64;
        wanted
            .iter()
            .map(|(&index, range)| {
                if range.end - range.start > CACHED_RANGE {
                    return None;
                }
                let blocks = range.start / block_len..range.end.div_ceil(block_len);
                let blocks = blocks.map(|block| self.cache.block(stripe, index, block));
                let mut blocks: Vec<Bytes> = blocks.collect::<Option<_>>()?;
                let bytes = if blocks.len() == 1 { blocks.remove(0) } else { blocks.concat().into() };
                Some((index, range.clone(), bytes))
            })
            .collect()
    }

    fn keep(&self, stripe: StripeId, pieces: &Pieces) {
        for (index, range, bytes) in pieces {
            if range.end - range.start <= CACHED_RANGE {
                let first = range.start / BLOCK_LEN as u64;
                for (block, bytes) in (first..).zip(bytes.chunks(BLOCK_LEN)) {
                    self.cache.keep_block(stripe, *index, block, bytes);
                }
            }
        }
    }

    /// Fetches or rebuilds these ranges of data shards.
    async fn gather(
        &self,
        header: &SignedHeader,
        wanted: BTreeMap<usize, Range<u64>>,
        proof: Proof,
    ) -> Result<Pieces, ReadError> {
        let stripe = header.id();
        let gather = Gather::new(header.scheme, wanted, self.house_first(header).await);
        let mut gather = gather.with_distances(|node| self.calls.distance(node));
        let mut events: FuturesUnordered<BoxFuture<'_, Event>> = FuturesUnordered::new();
        let mut pieces: Pieces = Vec::new();
        let mut rounds = 1;
        // The running search, if any. It asks many nodes, a limited number at a time.
        let mut search: Option<stream::BoxStream<'_, Event>> = None;
        loop {
            while let Some(action) = gather.next() {
                tracing::trace!(stripe = %stripe.short(), ?action, "next");
                match action {
                    Action::Fetch { index, node, range } => {
                        let length = range.end - range.start;
                        let turn = self.calls.turn(length);
                        let slow = turn + self.calls.hedge_after(node, length as usize);
                        events.push(Box::pin(async move {
                            tokio::time::sleep_until(slow).await;
                            self.calls.lags(node, length, turn).await;
                            Event::Slow(index, node)
                        }));
                        events.push(Box::pin(async move {
                            if turn > Instant::now() {
                                tokio::time::sleep_until(turn).await;
                            }
                            let fetched = self.fetch(header, index, node, &range, proof).await;
                            Event::Fetched(index, node, range, fetched)
                        }));
                    }
                    Action::Search(circle) => {
                        let slow = Instant::now() + SEARCH_HEDGE;
                        events.push(Box::pin(async move {
                            tokio::time::sleep_until(slow).await;
                            Event::SearchSlow
                        }));
                        search = Some(self.search(header, circle));
                    }
                }
            }
            match gather.verdict() {
                Some(Outcome::Direct) => return Ok(pieces),
                Some(Outcome::Rebuild { column, from, missing }) => {
                    // Cancel the remaining calls, which would hold their permits during the rebuild.
                    drop((events, search));
                    pieces.extend(self.rebuild(header, &pieces, &column, &from, &missing, proof).await?);
                    return Ok(pieces);
                }
                Some(Outcome::Failed { reachable }) if rounds >= ROUNDS => {
                    return Err(ReadError::Unreadable { stripe, needed: header.scheme.k(), reachable });
                }
                Some(Outcome::Failed { .. }) => {
                    rounds += 1;
                    tokio::time::sleep(self.calls.jitter(PAUSE)).await;
                    self.try_refresh().await;
                    gather.again();
                    continue;
                }
                None => {}
            }
            let event = match &mut search {
                Some(search) => tokio::select! {
                    biased;
                    found = search.next() => found.unwrap_or(Event::SearchEnded),
                    Some(event) = events.next() => event,
                },
                None => match events.next().await {
                    Some(event) => event,
                    None => return Err(ReadError::Internal("a read waits for nothing".into())),
                },
            };
            tracing::trace!(stripe = %stripe.short(), %event, "event");
            match event {
                Event::Fetched(index, node, range, Ok(bytes)) => {
                    gather.arrived(index, node, range.clone());
                    pieces.push((index, range, bytes));
                }
                Event::Fetched(index, node, _, Err(failure)) => gather.failed(index, node, failure),
                Event::Slow(index, node) => gather.slow(index, node),
                Event::Found(node, holding) => {
                    gather.found(node, holding.live.iter().chain(&holding.trash).map(|index| *index as usize));
                }
                Event::SearchEnded => {
                    search = None;
                    gather.search_ended();
                }
                Event::SearchSlow => gather.search_slow(),
            }
        }
    }

    /// The likely holders of each shard: its known holders and its home. Omits nodes that are unreachable or have sent
    /// the shard damaged.
    fn likely(&self, header: &SignedHeader) -> Vec<Vec<NodeId>> {
        let known = self.cache.known(&header.id());
        let view = self.members().view();
        let homes = view.ring.walk_stripe(&header.id(), header.scheme).take(header.scheme.n());
        let there = |node: &NodeId| view.up.contains(node) && !self.calls.is_unreached(node);
        let mut likely: Vec<Vec<NodeId>> = (0..header.scheme.n())
            .map(|index| {
                let before = known.holders.get(&index).into_iter().flatten().copied();
                let mut nodes: Vec<NodeId> = before
                    .chain(homes.get(index).copied())
                    .filter(|node| there(node) && !known.damaged.contains(&(index, *node)))
                    .collect();
                nodes.dedup();
                nodes
            })
            .collect();
        // A relay is slow and uses another member's bandwidth. If the others fail, a search finds these again.
        let is_dear = |node: &NodeId| {
            self.calls.is_relayed(node) || (view.table.way(node) == Way::Relayed && !self.calls.is_connected(node))
        };
        if likely.iter().filter(|nodes| !nodes.iter().all(is_dear)).count() >= header.scheme.k() {
            likely.iter_mut().for_each(|nodes| nodes.retain(|node| !is_dear(node)));
        }
        likely
    }

    /// Asks the nodes of a circle, in walk order, which shards they hold.
    fn search<'a>(&'a self, header: &'a SignedHeader, circle: Circle) -> stream::BoxStream<'a, Event> {
        let known = self.cache.known(&header.id());
        let nodes = circle_nodes(&self.members().view(), header, circle);
        let stripe = header.id();
        let holdings = stream::iter(nodes)
            .map(move |node| async move { Some((node, self.have(node, stripe).await?)) })
            .buffer_unordered(SEARCHES);
        let found = holdings.filter_map(move |found| {
            let found = found.map(|(node, mut holding)| {
                if circle != Circle::All {
                    let damaged = |index: &u32| known.damaged.contains(&(*index as usize, node));
                    holding.live.retain(|index| !damaged(index));
                    holding.trash.retain(|index| !damaged(index));
                }
                Event::Found(node, holding)
            });
            std::future::ready(found)
        });
        Box::pin(found)
    }

    /// Fetches a shard range from a node and checks the reply. Verifies the bytes too with [`Proof::Now`].
    async fn fetch(
        &self,
        header: &SignedHeader,
        index: usize,
        node: NodeId,
        range: &Range<u64>,
        proof: Proof,
    ) -> Result<Bytes, Failure> {
        let stripe = header.id();
        let length = range.end - range.start;
        let id = Bytes::copy_from_slice(stripe.as_bytes());
        let call =
            wire::GetShard { stripe: id, index: Some(index as u32), offset: range.start, length, header_only: false };
        let deadline = DEADLINE + Duration::from_secs(length / SLOW_RATE);
        let answer = self.calls.call(node, request::Kind::GetShard(call), Bytes::new(), deadline).await;
        let mismatch = match answer {
            Ok((reply::Kind::GetShard(reply), payload)) => {
                let checked = match proof {
                    Proof::Now => {
                        let (header, range) = (header.clone(), range.clone());
                        let check = move || verify::check(&header, index, &range, &reply, &payload).map(|()| payload);
                        self.executor.run_on(length as usize, check).await
                    }
                    Proof::Later => Ok(verify::check_answer(index, range, &reply, &payload).map(|()| payload)),
                };
                match checked {
                    Ok(Ok(bytes)) => {
                        self.cache.note(&stripe, |known| {
                            known.holders.entry(index).or_default().insert(node);
                        });
                        return Ok(bytes);
                    }
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => return Err(Failure::Away),
                }
            }
            Ok(_) => "not an answer to a get".into(),
            Err(error) => {
                tracing::debug!(stripe = %stripe.short(), index, node = %node.short(), %error, "no shard");
                let failure = failure_of(&error);
                if failure == Failure::NotThere {
                    self.cache.note(&stripe, |known| {
                        if let Some(holders) = known.holders.get_mut(&index) {
                            holders.remove(&node);
                        }
                    });
                }
                return Err(failure);
            }
        };
        self.damaged(stripe, index, node, &mismatch);
        Err(Failure::NotThere)
    }

    /// Records that a node sent a damaged shard, and tells the node.
    fn damaged(&self, stripe: StripeId, index: usize, node: NodeId, why: &str) {
        tracing::warn!(stripe = %stripe.short(), index, node = %node.short(), why, "a node sent a damaged shard");
        self.cache.note(&stripe, |known| {
            known.damaged.insert((index, node));
            if let Some(holders) = known.holders.get_mut(&index) {
                holders.remove(&node);
            }
        });
        self.report_damage(node, stripe, index);
    }

    /// Asks a node to check a shard that arrived damaged. Nodes serve clients without verifying the bytes.
    pub(super) fn report_damage(&self, node: NodeId, stripe: StripeId, index: usize) {
        let check = wire::CheckShard { stripe: Bytes::copy_from_slice(stripe.as_bytes()), index: index as u32 };
        self.calls.report(node, request::Kind::CheckShard(check), REPORT_DEADLINE);
    }

    /// Rebuilds a column of the missing shards from the others, which are verified unless the caller does that.
    async fn rebuild(
        &self,
        header: &SignedHeader,
        pieces: &Pieces,
        column: &Range<u64>,
        from: &[usize],
        missing: &[usize],
        proof: Proof,
    ) -> Result<Pieces, ReadError> {
        let present: Option<Vec<(usize, Bytes)>> =
            from.iter().map(|&index| Some((index, part_of(pieces, index, column)?))).collect();
        let present = present.ok_or_else(|| ReadError::Internal("a fetched piece is missing".into()))?;
        let (codec, wanted) = (Codec::new(header.scheme), missing.to_vec());
        // Verified ranges decode to the range that was coded. Only a whole shard has a hash to confirm that.
        let whole = proof == Proof::Now && column.start == 0 && column.end == u64::from(header.shard_len);
        let (checked, len) = (header.clone(), (column.end - column.start) as usize);
        let rebuilt = self.executor.run(move || {
            let present: Vec<(usize, &[u8])> = present.iter().map(|(index, bytes)| (*index, &bytes[..])).collect();
            let mut rebuilt: Vec<Buffer> = wanted.iter().map(|_| POOL.take(len)).collect();
            let mut room: Vec<&mut [u8]> = rebuilt.iter_mut().map(|buffer| &mut buffer[..]).collect();
            codec.rebuild_into(&present, &wanted, &mut room).map_err(|error| ReadError::Internal(error.to_string()))?;
            let sound = |(index, bytes): (&usize, &Buffer)| Digest::of(bytes) == checked.shards[*index];
            if whole && !wanted.iter().zip(&rebuilt).all(sound) {
                return Err(ReadError::Malformed { stripe: checked.id() });
            }
            Ok(rebuilt)
        });
        let rebuilt = rebuilt.await.map_err(|error| ReadError::Internal(error.to_string()))??;
        Ok(missing.iter().zip(rebuilt).map(|(&index, bytes)| (index, column.clone(), bytes.freeze())).collect())
    }
}

fn failure_of(error: &CallError) -> Failure {
    match error.code() {
        Some(Code::Overloaded | Code::Stopping | Code::Internal) => Failure::Away,
        Some(_) => Failure::NotThere,
        None => match error {
            CallError::BadReply(_) | CallError::BadRequest(_) => Failure::NotThere,
            _ => Failure::Away,
        },
    }
}

/// The nodes that a search asks, nearest on the walk first.
fn circle_nodes(view: &View, header: &SignedHeader, circle: Circle) -> Vec<NodeId> {
    let walk = view.ring.walk_stripe(&header.id(), header.scheme);
    let near = 2 * header.scheme.n();
    let up = |node: &NodeId| view.up.contains(node);
    match circle {
        Circle::Walk => walk.among(&view.ring.present(up)).take(near),
        Circle::Up | Circle::All => {
            let leaving = view.holders().into_iter().filter(|node| !view.ring.contains(node));
            walk.iter().chain(leaving).filter(|node| circle == Circle::All || up(node)).collect()
        }
    }
}

/// The ranges of data shards that hold these data bytes, in order.
fn parts(header: &SignedHeader, range: &Range<u64>) -> Vec<(usize, Range<u64>)> {
    let shard_len = u64::from(header.shard_len);
    let mut parts = Vec::new();
    let mut at = range.start;
    while at < range.end {
        let (index, offset) = header.locate(at);
        let length = (shard_len - offset).min(range.end - at);
        parts.push((index, offset..offset + length));
        at += length;
    }
    parts
}

/// Slices a shard range out of the piece that contains it.
fn part_of(pieces: &Pieces, index: usize, range: &Range<u64>) -> Option<Bytes> {
    let (_, piece, bytes) = pieces
        .iter()
        .find(|(found, piece, _)| *found == index && piece.start <= range.start && range.end <= piece.end)?;
    Some(bytes.slice((range.start - piece.start) as usize..(range.end - piece.start) as usize))
}

fn assemble(pieces: &Pieces, parts: &[(usize, Range<u64>)]) -> Option<StripeBytes> {
    let parts = parts.iter().map(|(index, range)| part_of(pieces, *index, range)).collect::<Option<Vec<_>>>()?;
    Some(StripeBytes(parts))
}

/// A range of a stripe's data, in the pieces that nodes sent. Most pieces never need joining.
#[derive(Debug, Clone, Default)]
pub struct StripeBytes(Vec<Bytes>);

impl From<Bytes> for StripeBytes {
    fn from(bytes: Bytes) -> Self {
        Self(vec![bytes])
    }
}

impl StripeBytes {
    /// A subrange, copied only if it spans pieces; `None` if it extends past the end.
    #[must_use]
    pub fn get(&self, range: Range<usize>) -> Option<Bytes> {
        let (mut begin, mut joined) = (0, BytesMut::new());
        for piece in &self.0 {
            let end = begin + piece.len();
            let (from, to) = (range.start.max(begin), range.end.min(end));
            if from < to {
                let part = piece.slice(from - begin..to - begin);
                if part.len() == range.len() {
                    return Some(part);
                }
                if joined.is_empty() {
                    joined.reserve(range.len());
                }
                joined.extend_from_slice(&part);
            }
            begin = end;
        }
        (joined.len() == range.len() && range.end <= begin).then(|| joined.freeze())
    }

    /// Joins the pieces.
    #[must_use]
    pub fn join(self) -> Bytes {
        let len = self.0.iter().map(Bytes::len).sum();
        self.get(0..len).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_joined_only_where_they_have_to_be() {
        let whole = Bytes::from_static(b"0123456789");
        let bytes = StripeBytes(vec![whole.slice(0..4), whole.slice(4..4), whole.slice(4..5), whole.slice(5..10)]);
        for begin in 0..12 {
            for end in begin..12 {
                let expected = (end <= 10).then(|| whole.slice(begin..end));
                assert_eq!(bytes.get(begin..end), expected, "{begin}..{end}");
            }
        }
        assert_eq!(bytes.get(5..9).unwrap().as_ptr(), whole[5..].as_ptr(), "not copied");
        assert_eq!(bytes.join(), whole);
    }
}
