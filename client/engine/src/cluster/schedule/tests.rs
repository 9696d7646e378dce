//! Tests the read schedule against modelled nodes, each of which answers its requests in turn at its own rate.

use potluck_proto::stripe::Scheme;
use proptest::collection::vec;
use proptest::prelude::{Just, Strategy, prop_assert_eq, prop_oneof, proptest};

use super::*;

const STRIPE: StripeId = StripeId([1; 32]);
const MB: u64 = 1 << 20;

/// Node `MOVED + i` has shard i if that has left its home, which is node i.
const MOVED: usize = 100;

/// How the home of a shard behaves.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Home {
    /// At so many bytes per second.
    Serves(Distance, u64),
    Away,
    Hangs,
    HasMovedIt,
}

const REMOTE: Home = Home::Serves(Distance::Internet, 2 * MB);

fn node(number: usize) -> NodeId {
    NodeId([number as u8; 32])
}

struct Model {
    schedule: ReadSchedule,
    layout: StripeLayout,
    homes: Vec<Home>,
    now: Duration,
    /// The calls by the time of their answers; `None` for a search.
    calls: BTreeMap<(Duration, CallId), Option<ShardRequest>>,
    /// The bytes that were requested of each shard.
    asked: Vec<u64>,
}

impl Model {
    fn new(k: usize, shard_len: u64, homes: &[Home]) -> Self {
        let scheme = Scheme::new(k, homes.len() - k).unwrap();
        Self {
            schedule: ReadSchedule::new(None),
            layout: StripeLayout { scheme, shard_len, data_len: k as u64 * shard_len },
            homes: homes.into(),
            now: Duration::ZERO,
            calls: BTreeMap::new(),
            asked: vec![0; homes.len()],
        }
    }

    fn home(homes: &[Home], node: &NodeId) -> Home {
        homes.get(usize::from(node.0[0])).copied().unwrap_or(REMOTE)
    }

    /// Reads these ranges at once, each with its lead. Returns when each has ended, or `None` if it has failed.
    fn read_all(&mut self, reads: &[(Range<u64>, u64)]) -> Vec<Option<Duration>> {
        let mut ended = vec![Some(self.now); reads.len()];
        let mut waiting = BTreeMap::new();
        for (number, (range, lead)) in reads.iter().cloned().enumerate() {
            let ticket = self.schedule.ticket(lead);
            if self
                .schedule
                .add(ticket, &WantedRange { stripe: STRIPE, layout: self.layout, range, may_search: true })
                .is_none()
            {
                self.schedule.add_holders(&STRIPE, (0..self.homes.len()).map(|index| (index, node(index))));
                waiting.insert(ticket, number);
            }
        }
        while !waiting.is_empty() {
            assert!(self.now < Duration::from_secs(600), "a read does not end");
            for (ticket, result) in self.step() {
                let number = waiting.remove(&ticket).unwrap();
                result.iter().for_each(|segments| self.assert_covers(&reads[number].0, segments));
                ended[number] = result.ok().map(|_| self.now);
            }
        }
        assert!(self.calls.is_empty() && self.schedule.stripes.is_empty(), "something outlives the reads");
        ended
    }

    fn read(&mut self, range: Range<u64>) -> Option<Duration> {
        self.read_all(&[(range, 0)])[0]
    }

    /// Every byte of a shard is that shard's index.
    fn assert_covers(&self, range: &Range<u64>, segments: &[DataSegment]) {
        let mut at = range.start;
        for segment in segments {
            let (index, len) = match segment {
                DataSegment::Fetched(bytes) => (usize::from(bytes[0]), bytes.len()),
                DataSegment::NeedsDecoding { index, other_shards } => {
                    let distinct = BTreeMap::from_iter(other_shards.iter().map(|(_, bytes)| (bytes[0], bytes.len())));
                    assert_eq!(
                        Vec::from_iter(distinct.into_values()),
                        vec![other_shards[0].1.len(); self.layout.scheme.k()]
                    );
                    (*index, other_shards[0].1.len())
                }
            };
            assert_eq!(index as u64, at / self.layout.shard_len);
            at += len as u64;
        }
        assert_eq!(at, range.end);
    }

    fn step(&mut self) -> Vec<(ReadTicket, Result<Vec<DataSegment>, TooFewShards>)> {
        let facts = |node: &NodeId| ConnectionInfo {
            distance: if let Home::Serves(it, _) = Self::home(&self.homes, node) { it } else { Distance::Internet },
            round_trip: Some(Duration::ZERO),
            usual_latency: Duration::from_millis(100),
            is_silent: false,
        };
        let mut finished = Vec::new();
        for action in self.schedule.plan(self.now, &facts) {
            match action {
                ReadAction::Fetch(call, _, request) => self.send(call, request),
                ReadAction::Search(call, ..) => _ = self.calls.insert((self.now, call), None),
                ReadAction::Cancel(call) => self.calls.retain(|(_, other), _| *other != call),
                ReadAction::Finish(ticket, result) => finished.push((ticket, result)),
            }
        }
        self.now += ReadSchedule::INTERVAL;
        if let Some(due) = self.calls.first_entry().filter(|due| due.key().0 <= self.now) {
            let ((time, call), request) = due.remove_entry();
            self.now = time;
            self.answer(call, request);
        }
        finished
    }

    fn send(&mut self, call: CallId, request: ShardRequest) {
        let last = self.calls.iter().rfind(|(_, other)| other.as_ref().is_some_and(|it| it.node == request.node));
        let free = last.map_or(self.now, |((time, _), _)| *time);
        let due = match Self::home(&self.homes, &request.node) {
            Home::Serves(_, rate) => free + Duration::from_secs_f64(request.bytes() as f64 / rate as f64),
            Home::Hangs => self.now + Duration::from_secs(15),
            Home::Away | Home::HasMovedIt => self.now,
        };
        self.asked[request.index] += request.bytes();
        self.calls.insert((due, call), Some(request));
    }

    fn answer(&mut self, call: CallId, request: Option<ShardRequest>) {
        let Some(request) = request else {
            let moved = (0..self.homes.len()).filter(|index| self.homes[*index] == Home::HasMovedIt);
            self.schedule.add_holders(&STRIPE, moved.map(|index| (index, node(MOVED + index))));
            return self.schedule.search_ended(call);
        };
        let answer = match Self::home(&self.homes, &request.node) {
            Home::Serves(..) => Ok(ShardReply {
                bytes: vec![request.index as u8; request.bytes() as usize].into(),
                damaged_rows: Vec::new(),
            }),
            Home::Away | Home::Hangs => Err(FetchFailure::Unreachable),
            Home::HasMovedIt => Err(FetchFailure::Refused),
        };
        self.schedule.on_reply(call, answer, self.now);
    }
}

#[test]
fn a_short_read_asks_only_for_its_own_block_and_only_once() {
    let mut model = Model::new(3, MB, &[REMOTE; 5]);
    model.read_all(&[(MB + 5..MB + 10, 0), (MB + 20..MB + 30, 0)]);
    model.read(MB + 40..MB + 50).unwrap();
    assert_eq!(model.asked, [0, ROW_LEN, 0, 0, 0]);
}

#[test]
fn a_moved_shard_is_fetched_from_its_new_holder() {
    let mut model = Model::new(2, MB, &[Home::HasMovedIt, REMOTE, REMOTE]);
    model.read(0..10).unwrap();
    assert_eq!(model.asked, [2 * ROW_LEN, 0, 0]);
}

#[test]
fn unequal_links_finish_together() {
    let rates = [MB / 8, MB / 2, MB, 2 * MB, 2 * MB];
    let mut model = Model::new(2, 8 * MB, &rates.map(|rate| Home::Serves(Distance::Internet, rate)));
    let seconds = model.read(0..16 * MB).unwrap().as_secs_f64();
    assert!(seconds < 1.2 * (16 * MB) as f64 / rates.iter().sum::<u64>() as f64, "{seconds}");
}

#[test]
fn siblings_that_one_read_has_fetched_serve_the_next() {
    let mut model = Model::new(3, MB, &[Home::Away, REMOTE, Home::Away, REMOTE, REMOTE]);
    for start in (0..3 * MB).step_by(700_000) {
        model.read(start..(3 * MB).min(start + 700_000)).unwrap();
    }
    assert_eq!([1, 3, 4].map(|index| model.asked[index]), [MB; 3]);
    // Nothing is kept of a stripe that was read to its end.
    model.read(0..3 * MB).unwrap();
    assert_eq!(model.asked[1], 2 * MB);
}

#[test]
fn a_lan_node_comes_first_and_a_relay_last() {
    let relayed = Home::Serves(Distance::Relayed, 100 * MB);
    let mut model = Model::new(2, 4 * MB, &[relayed, REMOTE, REMOTE, Home::Serves(Distance::Lan, 20 * MB)]);
    model.read(0..8 * MB).unwrap();
    assert_eq!([model.asked[0], model.asked[1] + model.asked[2], model.asked[3]], [0, 4 * MB, 4 * MB]);
}

#[test]
fn a_holder_that_hangs_is_not_waited_for() {
    assert!(Model::new(2, MB, &[Home::Hangs, REMOTE, REMOTE]).read(0..10).unwrap() < Duration::from_secs(1));
}

#[test]
fn an_urgent_read_overtakes_the_read_ahead() {
    let ended = Model::new(1, 16 * MB, &[REMOTE]).read_all(&[(0..15 * MB, MB), (15 * MB..15 * MB + 10, 0)]);
    assert!(ended[1].unwrap() < Duration::from_secs(1) && ended[0].unwrap() > Duration::from_secs(7), "{ended:?}");
}

#[test]
fn a_download_limit_is_kept_and_causes_no_second_request() {
    let mut model = Model { schedule: ReadSchedule::new(Some(MB / 4)), ..Model::new(2, 4 * MB, &[REMOTE; 4]) };
    assert!((32..34).contains(&model.read(0..8 * MB).unwrap().as_secs()), "{:?}", model.now);
    assert_eq!(model.asked.iter().sum::<u64>(), 8 * MB);
}

fn any_home() -> impl Strategy<Value = Home> {
    let distance = prop_oneof![Just(Distance::Lan), Just(Distance::Internet), Just(Distance::Relayed)];
    let gives = (distance, 16..26).prop_map(|(distance, bits)| Home::Serves(distance, 1_u64 << bits));
    prop_oneof![3 => gives, 2 => Just(Home::Away), 1 => Just(Home::Hangs), 1 => Just(Home::HasMovedIt)]
}

proptest! {
    /// Each read ends. It succeeds exactly if k shards can be had, or all that it wants.
    #[test]
    fn a_read_succeeds_if_enough_shards_can_be_had(
        k in 1usize..5, m in 0usize..4, homes in vec(any_home(), 8), ends in vec((0..4 * MB, 0..4 * MB, 0..MB), 1..5),
    ) {
        let mut model = Model::new(k, 400_000, &homes[..k + m]);
        let len = model.layout.data_len;
        let read = |(one, other, lead): (u64, u64, u64)| ((one % len).min(other % len)..(one % len).max(other % len) + 1, lead);
        let reads = Vec::from_iter(ends.into_iter().map(read));
        let can_be_had = |index: &usize| !matches!(homes[*index], Home::Away | Home::Hangs);
        for ((range, _), ended) in reads.iter().zip(model.read_all(&reads)) {
            let has_own = model.layout.shard_ranges(range).iter().all(|(index, _)| can_be_had(index));
            prop_assert_eq!(ended.is_some(), has_own || (0..k + m).filter(can_be_had).count() >= k);
        }
    }
}
