//! Vetting: tracks when each node was first seen, and decides which nodes can be relied on.
//!
//! A thief who has stolen an inviting node can admit any number of fake nodes. So a node counts as *vetted* only once
//! it is *aged* (known for 30 days), or the cluster key has confirmed it. Every node and device uses the time of its
//! own first sighting, because an inviter could write any date into a certificate.
//!
//! That time is a `DualTimestamp`: it has the wall time, if other nodes have confirmed the clock, and this node's total
//! running time, which cannot jump.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{MemberStatus, MemberTable, SignedRecord};
use crate::clocks::DualTimestamp;
use crate::encoding::{DecodeError, Decoder, Encoder};
use crate::id::NodeId;

/// How long a node must be known before it is vetted.
pub const VETTING_PERIOD: Duration = Duration::from_secs(30 * 86_400);

/// With fewer vetted nodes than this, a cluster has no choice but to rely on its new ones.
pub const MIN_VETTED_NODES: usize = 3;

const VERSION: u16 = 1;

/// When each node was first seen on this machine. Layout: FORMAT.md, "Arrivals".
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Arrivals(BTreeMap<NodeId, Arrival>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Arrival {
    first_seen: DualTimestamp,
    /// Whether the node joined later, rather than being in the first table that this machine saw.
    joined_after_first_table: bool,
}

impl Arrivals {
    /// Records the nodes of a table. Returns whether anything has changed and should be saved.
    pub fn observe(&mut self, table: &MemberTable, now: DualTimestamp) -> bool {
        let before = self.clone();
        let joined_after_first_table = !self.0.is_empty();
        for node in table.records().map(SignedRecord::node) {
            let is_aged =
                self.0.get(&node).is_some_and(|arrival| arrival.first_seen.remaining(VETTING_PERIOD, now).is_zero());
            match table.status(&node) {
                Some(MemberStatus::Member) => {
                    let arrival = self.0.entry(node).or_insert(Arrival { first_seen: now, joined_after_first_table });
                    // Add the wall time if the clock was unconfirmed at the first sighting.
                    arrival.first_seen.backfill(now);
                }
                // A lost node that has served its period stays vetted.
                Some(MemberStatus::Lost) if is_aged => {}
                // Any other node starts over on its return. Otherwise a fake node could join, leave at once so that
                // nobody notices it, and come back vetted a month later.
                _ => {
                    self.0.remove(&node);
                }
            }
        }
        // Keep the entries of nodes that the table lacks, as long as there is space. If the table was lost, it fills
        // again, and its nodes should stay vetted.
        if self.0.len() > 2 * super::MEMBER_LIMIT {
            self.0.retain(|node, _| table.record(node).is_some());
        }
        *self != before
    }

    /// Returns the nodes that have been known for the whole vetting period. Part of it must have passed in running
    /// time, so that a jump of the wall clock is not enough.
    #[must_use]
    pub fn aged(&self, now: DualTimestamp) -> AgedNodes {
        self.aged_where(|first_seen| first_seen.has_elapsed(VETTING_PERIOD, now))
    }

    /// Like `aged`, but judges only by the wall time, in milliseconds since 1970.
    #[must_use]
    pub fn aged_by_wall_clock(&self, wall_ms: u64) -> AgedNodes {
        self.aged_where(|first_seen| {
            first_seen.remaining(VETTING_PERIOD, DualTimestamp { wall_ms: Some(wall_ms), running_ms: 0 }).is_zero()
        })
    }

    /// Like `aged`, with the caller's own test of each first sighting. Devices use this, as they have no running time.
    #[must_use]
    pub(crate) fn aged_where(&self, is_old: impl Fn(DualTimestamp) -> bool) -> AgedNodes {
        AgedNodes(self.0.iter().filter(|(_, arrival)| is_old(arrival.first_seen)).map(|(node, _)| *node).collect())
    }

    /// Returns the time until all members are vetted.
    #[must_use]
    pub fn vetting_left(&self, table: &MemberTable, now: DualTimestamp) -> Duration {
        let unconfirmed =
            table.members().map(SignedRecord::node).filter(|node| !table.delegations().is_confirmed(node));
        let left = |node| {
            self.0.get(&node).map_or(VETTING_PERIOD, |arrival| arrival.first_seen.remaining(VETTING_PERIOD, now))
        };
        unconfirmed.map(left).max().unwrap_or_default()
    }

    /// Returns when a node joined, in milliseconds since 1970; `None` if it was in the first table that was seen.
    #[must_use]
    pub fn joined_ms(&self, node: &NodeId) -> Option<u64> {
        self.0.get(node).filter(|arrival| arrival.joined_after_first_table)?.first_seen.wall_ms
    }

    /// Encodes the file `arrivals`.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.u16(VERSION);
        for (node, Arrival { first_seen, joined_after_first_table }) in &self.0 {
            first_seen.encode(encoder.raw(node.as_bytes()).u8((*joined_after_first_table).into()));
        }
        encoder.into_bytes()
    }

    /// Reads what [`Arrivals::encode`] wrote.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        let mut arrivals = BTreeMap::new();
        decoder.version("arrivals", VERSION)?;
        while decoder.left() > 0 {
            let node = decoder.id("node")?;
            let joined_after_first_table = decoder.u8("joined")? == 1;
            arrivals
                .insert(node, Arrival { first_seen: DualTimestamp::decode(&mut decoder)?, joined_after_first_table });
        }
        Ok(Self(arrivals))
    }
}

/// The nodes that have been known for the whole vetting period.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgedNodes(BTreeSet<NodeId>);

impl AgedNodes {
    /// Whether a node is vetted, by its age or by the cluster key's confirmation.
    #[must_use]
    pub fn is_vetted(&self, table: &MemberTable, node: &NodeId) -> bool {
        self.0.contains(node) || table.delegations().is_confirmed(node)
    }

    /// Returns the number of vetted nodes on the ring, if some nodes are unvetted and enough are vetted to do without
    /// them.
    #[must_use]
    pub fn vetted_count_if_sufficient(&self, table: &MemberTable) -> Option<usize> {
        let ring_nodes = || table.members().filter(|record| !record.leaving).map(SignedRecord::node);
        let vetted_count = ring_nodes().filter(|node| self.is_vetted(table, node)).count();
        let has_unvetted_nodes = vetted_count < ring_nodes().count();
        (vetted_count >= MIN_VETTED_NODES && has_unvetted_nodes).then_some(vetted_count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cert::{Issuer, MemberCert};
    use crate::key::SecretKey;
    use crate::member::MemberRecord;

    fn key(seed: u8) -> SecretKey {
        SecretKey::from_seed(&[seed; 32])
    }

    fn admit(table: &mut MemberTable, issuer: Issuer<'_>, seed: u8) -> NodeId {
        let cert = MemberCert::issue(issuer, key(seed).public().into(), "", 0, 0);
        let addresses = Vec::new();
        let software = String::new();
        let left = false;
        let leaving = false;
        let full = false;
        let record = MemberRecord {
            cert,
            generation: 1,
            start_count: 1,
            addresses,
            capacity: 1,
            left,
            leaving,
            full,
            used_sixteenths: 0,
            software,
        };
        assert!(table.add_record(record.sign(&key(seed))));
        key(seed).public().into()
    }

    #[test]
    fn only_time_or_a_confirmation_vets_a_node_that_a_delegate_has_admitted() {
        let cluster = key(1);
        let mut arrivals = Arrivals::default();
        let mut table = MemberTable::new(cluster.public().into());
        let day = |day: u64| DualTimestamp { wall_ms: Some((1 + day) * 86_400_000), running_ms: day * 3 * 3_600_000 };
        let [founder, ..] = [2, 3, 4].map(|seed| admit(&mut table, (&cluster).into(), seed));
        table.merge(&table.delegations().sign_permission(&cluster, founder));
        assert!(arrivals.observe(&table, day(0)) && !arrivals.observe(&table, day(1)));

        let delegation = table.delegations().permission(&founder).cloned();
        let admitted =
            [5, 6].map(|seed| admit(&mut table, Issuer { key: &key(2), delegation: delegation.as_ref() }, seed));
        arrivals.observe(&table, day(10));
        table.merge(&table.delegations().sign_dismissal(&cluster, founder));
        assert_eq!([founder, admitted[0]].map(|node| arrivals.joined_ms(&node)), [None, day(10).wall_ms]);
        assert_eq!([39, 40].map(|then| arrivals.aged(day(then)).vetted_count_if_sufficient(&table)), [Some(3), None]);
        table.merge(&MemberTable::sign_confirmation(&cluster, admitted[1]));
        assert_eq!(admitted.map(|node| arrivals.aged(day(11)).is_vetted(&table, &node)), [false, true]);
        assert_eq!(Arrivals::decode(&arrivals.encode()).unwrap(), arrivals);

        for (generation, left, then) in [(2, true, 12), (3, false, 50)] {
            let old = MemberRecord::clone(table.record(&admitted[0]).unwrap());
            table.add_record(MemberRecord { generation, left, ..old }.sign(&key(5)));
            arrivals.observe(&table, day(then));
        }
        assert_eq!(arrivals.joined_ms(&admitted[0]), day(50).wall_ms, "it has hidden as gone");
    }
}
