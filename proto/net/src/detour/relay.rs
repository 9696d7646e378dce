//! Decides which packets a relay forwards, and when. It sends nothing, and cannot read the packets.
//!
//! Each direction of a circuit is a lane. Within the budget packets pass at once. Beyond it they wait in short queues
//! that take turns, so a sender sees a slow line rather than a lossy one. Light traffic, such as gossip and heads, is
//! exempt from the budget.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use potluck_proto::wire;
use potluck_proto::wire::Code;
use tokio::time::Instant;

use super::routes::Hop;
use crate::limits::LARGEST_PACKET;
use crate::line::allowance::Allowance;
use crate::{Caller, Rate, Role};

/// Most circuits in total, and most opened by one node or vault.
const CIRCUITS: usize = 8192;
const CIRCUITS_PER_PARTY: usize = 512;

/// How long a circuit waits for its first packet.
const OFFERED: Duration = Duration::from_secs(5);

/// Bytes of a lane that are exempt from the budget: per second, and burst. A handshake fits.
const FREE: (u32, u32) = (2000, 16_000);

/// The same for all lanes together.
const ALL_FREE: (u32, u32) = (64_000, 512_000);

/// Waiting lanes share this much queueing time, but each may queue at least a few packets.
const QUEUE_TIME: Duration = Duration::from_millis(200);
const LANE_LEAST: usize = 4 * LARGEST_PACKET as usize;

/// Most bytes that wait in all lanes together.
const WAITING: usize = 16 << 20;

/// The node or vault that a caller is charged to. A vault can create any number of devices.
pub(super) fn party(caller: &Caller) -> [u8; 32] {
    match &caller.role {
        Role::Device(cert) => cert.vault().0,
        Role::Node(_) | Role::Stranger => caller.key.0,
    }
}

/// The direction towards one end of a circuit.
#[derive(Debug)]
struct Lane {
    end: Caller,
    hop: Hop,
    free: Allowance,
    queue: VecDeque<Vec<u8>>,
    queued: usize,
    /// Bytes that it may still send in its turn.
    credit: usize,
}

#[derive(Debug)]
struct Circuit {
    /// Towards the end that opened it, and towards the other end.
    lanes: [Lane; 2],
    used: Instant,
    /// It has carried a packet. Most circuits never do, because hole punching succeeds.
    is_needed: bool,
}

/// The circuits through this process.
#[derive(Debug)]
pub(crate) struct Relay {
    budget: Option<Rate>,
    free: Allowance,
    circuits: BTreeMap<u64, Circuit>,
    /// Lanes in which packets wait, the next one first.
    turns: VecDeque<(u64, usize)>,
    waiting: usize,
    /// Bytes forwarded, and packets dropped.
    pub(crate) bytes: u64,
    pub(crate) drops: u64,
}

impl Relay {
    /// A relay that forwards `per_second` bytes per second. With 0 it opens no circuits.
    pub(super) fn new(per_second: u64) -> Self {
        let budget = (per_second > 0).then(|| Rate::new(per_second));
        Self {
            budget,
            free: Allowance::new(ALL_FREE, Instant::now()),
            circuits: BTreeMap::new(),
            turns: VecDeque::new(),
            waiting: 0,
            bytes: 0,
            drops: 0,
        }
    }

    /// Finds or opens the circuit between two ends, on behalf of the first. A new circuit gets the number `fresh`.
    pub(super) fn open(&mut self, ends: [(Caller, Hop); 2], fresh: u64, now: Instant) -> Result<u64, wire::Error> {
        if self.budget.is_none() {
            return Err(wire::Error::new(Code::Forbidden, "this node relays for nobody"));
        }
        // One device may run several commands at once, each at an address of its own.
        let is_same = |known: &Circuit| {
            known.lanes.iter().zip(&ends).all(|(lane, (end, hop))| (lane.end.key, lane.hop) == (end.key, *hop))
        };
        if let Some((number, known)) = self.circuits.iter_mut().find(|(_, known)| is_same(known)) {
            known.used = now;
            return Ok(*number);
        }
        let of_party =
            self.circuits.values().filter(|circuit| party(&circuit.lanes[0].end) == party(&ends[0].0)).count();
        if self.circuits.len() >= CIRCUITS || of_party >= CIRCUITS_PER_PARTY || self.circuits.contains_key(&fresh) {
            return Err(wire::Error::new(Code::Overloaded, "this node relays too many connections"));
        }
        let lanes = ends.map(|(end, hop)| Lane {
            end,
            hop,
            free: Allowance::new(FREE, now),
            queue: VecDeque::new(),
            queued: 0,
            credit: 0,
        });
        self.circuits.insert(fresh, Circuit { lanes, used: now, is_needed: false });
        Ok(fresh)
    }

    /// Takes packets of `stride` bytes. Returns their next hop if they may go now; otherwise queues or drops them.
    pub(super) fn take(
        &mut self,
        number: u64,
        from: SocketAddr,
        packets: &[u8],
        stride: usize,
        now: Instant,
    ) -> Option<Hop> {
        let budget = self.budget.as_ref()?;
        let circuit = self.circuits.get_mut(&number)?;
        let side = 1 - circuit.lanes.iter().position(|lane| lane.hop.address == from)?;
        let lane = &mut circuit.lanes[side];
        (circuit.used, circuit.is_needed) = (now, true);
        let is_in_budget = self.turns.is_empty() && budget.busy_until(now).is_none();
        if is_in_budget {
            budget.turn(packets.len(), now);
        }
        if is_in_budget
            || (lane.queue.is_empty() && lane.free.take(packets.len(), now) && self.free.take(packets.len(), now))
        {
            self.bytes += packets.len() as u64;
            return Some(lane.hop);
        }
        let room = (budget.in_time(QUEUE_TIME) as usize / self.turns.len().max(1)).max(LANE_LEAST);
        for packet in packets.chunks(stride) {
            if lane.queued + packet.len() > room || self.waiting + packet.len() > WAITING {
                self.drops += 1;
                continue;
            }
            self.turns.extend(lane.queue.is_empty().then_some((number, side)));
            lane.queue.push_back(packet.to_vec());
            lane.queued += packet.len();
            self.waiting += packet.len();
        }
        None
    }

    /// When the next queued packet is due; `None` if the queues are empty.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        self.turns.front().and(self.budget.as_ref()).map(|budget| budget.busy_until(now).unwrap_or(now))
    }

    /// The next packet that is due, by deficit round robin (Shreedhar and Varghese, 1996).
    pub(super) fn next(&mut self, now: Instant) -> Option<(Hop, Vec<u8>)> {
        let budget = self.budget.as_ref().filter(|budget| budget.busy_until(now).is_none())?;
        loop {
            let (number, side) = self.turns.pop_front()?;
            let lane = &mut self.circuits.get_mut(&number)?.lanes[side];
            if lane.credit < lane.queue.front()?.len() {
                lane.credit += usize::from(crate::SMALLEST_PACKET);
                self.turns.push_back((number, side));
                continue;
            }
            let packet = lane.queue.pop_front()?;
            lane.credit -= packet.len();
            lane.queued -= packet.len();
            self.waiting -= packet.len();
            self.bytes += packet.len() as u64;
            if !lane.queue.is_empty() {
                self.turns.push_front((number, side));
            }
            budget.turn(packet.len(), now);
            return Some((lane.hop, packet));
        }
    }

    /// Removes idle circuits, and those with an end that is no longer admitted.
    pub(crate) fn live_set(&mut self, unused: Duration, is_admitted: impl Fn(&Caller) -> bool, now: Instant) {
        let lasts = |circuit: &Circuit| circuit.used + if circuit.is_needed { unused } else { OFFERED };
        self.circuits
            .retain(|_, circuit| now < lasts(circuit) && circuit.lanes.iter().all(|lane| is_admitted(&lane.end)));
        self.turns.retain(|(number, _)| self.circuits.contains_key(number));
        self.waiting = self.circuits.values().flat_map(|circuit| &circuit.lanes).map(|lane| lane.queued).sum();
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::key::PublicKey;

    use super::*;

    fn end(number: u8, port: u16) -> (Caller, Hop) {
        let address = SocketAddr::from(([192, 0, 2, number], port));
        (Caller { key: PublicKey([number; 32]), role: Role::Stranger, address }, Hop { address, local: None })
    }

    #[test]
    fn only_the_two_ends_use_a_circuit_and_only_while_they_are_admitted() {
        let mut relay = Relay::new(1000);
        let now = Instant::now();
        assert_eq!([7, 8].map(|fresh| relay.open([end(1, 1), end(2, 1)], fresh, now)), [Ok(7), Ok(7)]);
        let mut pass = |circuit, from| relay.take(circuit, end(from, 1).1.address, &[0; 50], 50, now);
        assert_eq!(
            [pass(7, 1), pass(7, 2), pass(7, 3), pass(8, 1)],
            [Some(end(2, 1).1), Some(end(1, 1).1), None, None]
        );
        relay.take(7, end(1, 1).1.address, &[0; 60_000], 1200, now);
        assert!(relay.drops > 0 && (1..=LANE_LEAST).contains(&relay.waiting));
        relay.live_set(Duration::from_secs(60), |end| end.key.0[0] != 2, now);
        assert_eq!((relay.take(7, end(1, 1).1.address, &[0], 1, now), relay.due(now), relay.waiting), (None, None, 0));
    }

    #[test]
    fn many_circuits_are_no_way_around_the_budget() {
        let mut relay = Relay::new(1000);
        let now = Instant::now();
        for port in 1..500 {
            let circuit = relay.open([end(1, port), end(2, 1)], port.into(), now).unwrap();
            relay.take(circuit, end(1, port).1.address, &[0; 12_000], 1200, now);
        }
        assert!(relay.bytes < 600_000, "{}", relay.bytes);
    }

    #[test]
    fn one_party_takes_no_more_than_its_part_of_the_circuits() {
        let mut relay = Relay::new(1000);
        let now = Instant::now();
        let opened = (1..2000).filter(|port| relay.open([end(1, *port), end(2, 1)], (*port).into(), now).is_ok());
        assert_eq!(opened.count(), CIRCUITS_PER_PARTY);
        assert!(relay.open([end(3, 1), end(2, 1)], 5000, now).is_ok());
    }
}
